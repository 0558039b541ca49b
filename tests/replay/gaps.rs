//! What cleanup has deleted while a replay stood still is never left out in silence.

use std::time::Duration;

use outbox_runtime::{
    Envelope, PublishError,
    replay::{Gaps, OnBadEvent, Replay, ReplayError, Selection},
};
use uuid::Uuid;

use crate::{
    fixtures,
    relay::{orders, patient, pending},
    support::{
        TestDb, each_database,
        publisher::{Failing, Recorder},
    },
};

async fn publish_all(db: &TestDb) {
    let recorder = Recorder::new();
    let waiting = usize::try_from(pending(db).await).unwrap();
    let relay = patient(&db.conn, recorder.clone()).start().await.unwrap();
    tokio::time::timeout(Duration::from_mins(1), recorder.wait_for(waiting)).await.unwrap();
    relay.stop().await.unwrap();
}

/// Fails at this event, so that the replay stands still behind what came before it.
async fn stopped_at(db: &TestDb, aggregate: Uuid, sequence: i64) -> (Uuid, Recorder) {
    let recorder = Recorder::new();
    let judge = move |event: &Envelope| {
        let context = &event.context;
        let is_it = context.aggregate_id == aggregate.to_string() && context.aggregate_sequence == sequence;
        if is_it { Err(PublishError::rejected("stop here")) } else { Ok(()) }
    };
    let publisher = Failing { recorder: recorder.clone(), judge };
    let replay = Replay::to_publisher(db.conn.clone(), Selection::of("order"), publisher);
    let id = replay.id();
    let stopped = replay.run().await;
    assert!(matches!(stopped, Err(ReplayError::Rejected { .. })), "{stopped:?}");
    (id, recorder)
}

/// A gap is refused, sends nothing behind it, and is passed over by those who say so.
async fn assert_gap(db: &TestDb, replay: Uuid, aggregate: Uuid, wanted: i64, found: Option<i64>) -> Recorder {
    let rest = Recorder::new();
    let gap = Replay::resume(db.conn.clone(), replay, rest.clone()).run().await;
    let Err(ReplayError::HistoryGap { aggregate_id, expected: missing, found: next, .. }) = &gap else {
        panic!("{gap:?}")
    };
    assert_eq!((aggregate_id.as_str(), *missing, *next), (&*aggregate.to_string(), wanted, found));
    assert!(rest.sequences(&aggregate.to_string()).iter().all(|sent| *sent < wanted), "{:?}", rest.log());
    let outcome = Replay::resume(db.conn.clone(), replay, rest.clone()).gaps(Gaps::Accept).run().await.unwrap();
    assert!(!outcome.was_stopped);
    rest
}

async fn delete(db: &TestDb, aggregate: Uuid, condition: &str) {
    db.run(&format!("DELETE FROM outbox_events WHERE aggregate_id = '{aggregate}' AND aggregate_sequence {condition}"))
        .await;
}

async fn sorted(db: &TestDb) -> Vec<Uuid> {
    fixtures::create_tables(db).await;
    let mut ids = orders(db, 4, 6).await;
    publish_all(db).await;
    ids.sort_by_key(Uuid::to_string);
    ids
}

each_database! {
    async fn the_beginning_of_an_aggregate_further_on(db: TestDb) {
        let ids = sorted(&db).await;
        let (replay, _) = stopped_at(&db, ids[1], 3).await;
        delete(&db, ids[3], "<= 2").await;
        let rest = assert_gap(&db, replay, ids[3], 1, Some(3)).await;
        assert_eq!(rest.sequences(&ids[3].to_string()), [3, 4, 5, 6]);
    }
}

each_database! {
    async fn all_of_an_aggregate_further_on(db: TestDb) {
        let ids = sorted(&db).await;
        let (replay, _) = stopped_at(&db, ids[1], 3).await;
        delete(&db, ids[2], "> 0").await;
        let rest = assert_gap(&db, replay, ids[2], 1, None).await;
        assert_eq!(rest.sequences(&ids[3].to_string()), [1, 2, 3, 4, 5, 6]);
    }
}

each_database! {
    async fn the_next_of_the_aggregate_at_which_it_stood(db: TestDb) {
        let ids = sorted(&db).await;
        let (replay, _) = stopped_at(&db, ids[1], 4).await;
        delete(&db, ids[1], "IN (3, 4, 5)").await;
        let rest = assert_gap(&db, replay, ids[1], 4, None).await;
        assert_eq!(rest.sequences(&ids[1].to_string()), [6]);
    }
}

each_database! {
    async fn the_rest_of_the_aggregate_at_which_it_stood(db: TestDb) {
        let ids = sorted(&db).await;
        let (replay, _) = stopped_at(&db, ids[1], 4).await;
        delete(&db, ids[1], "> 3").await;
        assert_gap(&db, replay, ids[1], 4, None).await;
    }
}

each_database! {
    async fn a_hole_in_the_midst(db: TestDb) {
        let ids = sorted(&db).await;
        let (replay, _) = stopped_at(&db, ids[1], 4).await;
        delete(&db, ids[2], "= 5").await;
        let rest = assert_gap(&db, replay, ids[2], 5, Some(6)).await;
        assert_eq!(rest.sequences(&ids[2].to_string()).last(), Some(&6));
    }
}

each_database! {
    async fn where_nothing_was_deleted_nothing_is_missed(db: TestDb) {
        let ids = sorted(&db).await;
        for (sequence, left) in [(1, 18), (4, 15), (6, 13)] {
            let (replay, before) = stopped_at(&db, ids[1], sequence).await;
            let rest = Recorder::new();
            let resumed = Replay::resume(db.conn.clone(), replay, rest.clone()).on_rejected(OnBadEvent::Continue).run();
            assert_eq!(resumed.await.unwrap().sent, 24);
            assert_eq!((before.log().len(), rest.log().len()), (24 - left, left));
        }
    }
}

each_database! {
    async fn of_an_aggregate_that_was_put_back(db: TestDb) {
        let ids = sorted(&db).await;
        // Its fifth event and what follows were pending when the replay came by.
        db.run(&format!(
            "INSERT INTO outbox_pending (lane, event_id) SELECT 0, event_id FROM outbox_events \
             WHERE aggregate_id = '{}' AND aggregate_sequence >= 5",
            ids[2]
        )).await;
        let (said, mut passes) = tokio::sync::watch::channel(0);
        let recorder = Recorder::new();
        let replay = Replay::to_publisher(db.conn.clone(), Selection::of("order"), recorder.clone())
            .on_progress(move |at| { said.send_replace(at.pass); });
        let (id, stop_handle) = (replay.id(), replay.stop_handle());
        let running = tokio::spawn(replay.run());
        tokio::time::timeout(Duration::from_mins(1), passes.wait_for(|pass| *pass >= 2)).await.unwrap().unwrap();
        stop_handle.stop();
        assert!(running.await.unwrap().unwrap().was_stopped);
        db.run("DELETE FROM outbox_pending").await;
        delete(&db, ids[2], "= 5").await;
        let rest = assert_gap(&db, id, ids[2], 5, Some(6)).await;
        assert_eq!(rest.sequences(&ids[2].to_string()), [6]);
    }
}

each_database! {
    async fn a_rejection_for_now_is_tried_again(db: TestDb) {
        let ids = sorted(&db).await;
        let tries = std::sync::Arc::new(std::sync::atomic::AtomicUsize::new(0));
        let counted = std::sync::Arc::clone(&tries);
        let judge = move |_: &Envelope| match counted.fetch_add(1, std::sync::atomic::Ordering::SeqCst) {
            0..5 => Err(PublishError::rejected_retryable("quota")),
            _ => Ok(()),
        };
        let recorder = Recorder::new();
        let replay = Replay::to_publisher(db.conn.clone(), Selection::of("order"), Failing { recorder, judge })
            .backoff(Duration::from_millis(1), Duration::from_millis(5));
        assert_eq!(replay.run().await.unwrap().sent, 24);
        let judge = |_: &Envelope| Err(PublishError::rejected_retryable("quota"));
        let never = Failing { recorder: Recorder::new(), judge };
        let one = Selection::of("order").aggregate(ids[0].to_string()).sequences(1, 1);
        let replay = Replay::to_publisher(db.conn.clone(), one, never)
            .backoff(Duration::from_millis(1), Duration::from_millis(5))
            .on_rejected(OnBadEvent::Continue);
        let outcome = replay.run().await.unwrap();
        assert_eq!((outcome.sent, outcome.rejected), (0, 1));
    }
}
