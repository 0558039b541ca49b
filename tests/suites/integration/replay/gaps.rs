//! A resumed replay detects events that were deleted while it was stopped.

use std::time::Duration;

use outbox_runtime::{
    Envelope,
    replay::{Replay, ReplayError, Selection},
    transport::PublishError,
};
use outbox_test_support::{
    TestDb, fixtures,
    publisher::{Failing, Recorder},
    relay::{long_lease_relay, pending, save_orders},
};
use uuid::Uuid;

use super::publisher::track;

async fn publish_all(db: &TestDb) {
    let recorder = Recorder::new();
    let waiting = usize::try_from(pending(db).await).unwrap();
    let relay = long_lease_relay(&db.conn, recorder.clone()).start().await.unwrap();
    tokio::time::timeout(Duration::from_mins(1), recorder.wait_for(waiting)).await.unwrap();
    relay.stop().await.unwrap();
}

/// Runs a replay that fails at the given event. Returns the resume point and the publisher's recorder.
pub(super) async fn fail_replay_at(db: &TestDb, aggregate: Uuid, sequence: i64) -> (String, Recorder) {
    let recorder = Recorder::new();
    let decide = move |event: &Envelope| {
        let context = &event.context;
        let is_target = context.aggregate_id == aggregate.to_string() && context.aggregate_sequence == sequence;
        if is_target { Err(PublishError::rejected("stop here")) } else { Ok(()) }
    };
    let publisher = Failing { recorder: recorder.clone(), decide };
    let replay = Replay::publish(db.conn.clone(), Selection::of("order"), publisher);
    let (replay, point) = track(replay);
    let stopped = replay.run().await;
    assert!(matches!(stopped, Err(ReplayError::Rejected { .. })), "{stopped:?}");
    (point.last(), recorder)
}

/// Asserts that resuming fails at the gap without sending anything, and succeeds with `accept_gaps`.
async fn assert_gap(db: &TestDb, replay: &str, aggregate: Uuid, first_missing: i64, found: Option<i64>) -> Recorder {
    let rest = Recorder::new();
    let gap = Replay::resume(db.conn.clone(), replay, rest.clone()).run().await;
    let Err(ReplayError::HistoryGap { sequence_id, expected: missing, found: next, .. }) = &gap else {
        panic!("{gap:?}")
    };
    assert_eq!((sequence_id.as_str(), *missing, *next), (&*aggregate.to_string(), first_missing, found));
    assert_eq!(rest.log().len(), 0);
    let outcome = Replay::resume(db.conn.clone(), replay, rest.clone()).accept_gaps().run().await.unwrap();
    assert!(!outcome.was_stopped);
    rest
}

async fn delete(db: &TestDb, aggregate: Uuid, condition: &str) {
    db.run(&format!("DELETE FROM outbox_events WHERE aggregate_id = '{aggregate}' AND aggregate_sequence {condition}"))
        .await;
}

async fn published_orders(db: &TestDb) -> Vec<Uuid> {
    fixtures::create_tables(db).await;
    let mut ids = Vec::new();
    for _ in 0..4 {
        ids.extend(save_orders(db, 1, 6).await);
    }
    publish_all(db).await;
    ids
}

#[databases(sqlite, postgres, mariadb)]
async fn resume_detects_deleted_start_of_later_aggregate(db: TestDb) {
    let ids = published_orders(&db).await;
    let (replay, _) = fail_replay_at(&db, ids[1], 3).await;
    delete(&db, ids[3], "<= 2").await;
    let rest = assert_gap(&db, &replay, ids[3], 1, Some(3)).await;
    assert_eq!(rest.sequences(&ids[3].to_string()), [3, 4, 5, 6]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn resume_detects_fully_deleted_aggregate(db: TestDb) {
    let ids = published_orders(&db).await;
    let (replay, _) = fail_replay_at(&db, ids[1], 3).await;
    delete(&db, ids[2], "> 0").await;
    let rest = assert_gap(&db, &replay, ids[2], 1, None).await;
    assert_eq!(rest.sequences(&ids[3].to_string()), [1, 2, 3, 4, 5, 6]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn resume_detects_deleted_events_at_cursor(db: TestDb) {
    let ids = published_orders(&db).await;
    let (replay, _) = fail_replay_at(&db, ids[1], 4).await;
    delete(&db, ids[1], "IN (3, 4, 5)").await;
    let rest = assert_gap(&db, &replay, ids[1], 3, Some(6)).await;
    assert_eq!(rest.sequences(&ids[1].to_string()), [6]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn resume_detects_deleted_tail_of_current_aggregate(db: TestDb) {
    let ids = published_orders(&db).await;
    let (replay, _) = fail_replay_at(&db, ids[1], 4).await;
    delete(&db, ids[1], "> 3").await;
    assert_gap(&db, &replay, ids[1], 4, None).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn resume_detects_gap_inside_later_aggregate(db: TestDb) {
    let ids = published_orders(&db).await;
    let (replay, _) = fail_replay_at(&db, ids[1], 4).await;
    delete(&db, ids[2], "= 5").await;
    let rest = assert_gap(&db, &replay, ids[2], 5, Some(6)).await;
    assert_eq!(rest.sequences(&ids[2].to_string()).last(), Some(&6));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn resume_reports_no_gap_in_complete_log(db: TestDb) {
    let ids = published_orders(&db).await;
    for (sequence, left) in [(1, 18), (4, 15), (6, 13)] {
        let (replay, before) = fail_replay_at(&db, ids[1], sequence).await;
        let rest = Recorder::new();
        let resumed = Replay::resume(db.conn.clone(), replay, rest.clone()).skip_rejected().run();
        assert_eq!(usize::try_from(resumed.await.unwrap().sent).unwrap(), left);
        assert_eq!((before.log().len(), rest.log().len()), (24 - left, left));
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn time_range_may_start_late_but_must_be_contiguous(db: TestDb) {
    let ids = published_orders(&db).await;
    let now = chrono::Utc::now();
    let hour = chrono::TimeDelta::hours(1);
    let selection = Selection::all().recorded(now - hour, now + hour);
    let replay = || Replay::publish(db.conn.clone(), selection.clone(), Recorder::new()).run();
    delete(&db, ids[1], "<= 2").await;
    assert_eq!(replay().await.unwrap().sent, 22);
    delete(&db, ids[1], "= 4").await;
    let gap = replay().await;
    assert!(matches!(gap, Err(ReplayError::HistoryGap { expected: 4, found: Some(5), .. })), "{gap:?}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn retryable_rejection_is_retried_up_to_a_limit(db: TestDb) {
    let ids = published_orders(&db).await;
    let attempts = std::sync::Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let counter = std::sync::Arc::clone(&attempts);
    let decide = move |_: &Envelope| match counter.fetch_add(1, std::sync::atomic::Ordering::SeqCst) {
        0..5 => Err(PublishError::rejected_retryable("quota")),
        _ => Ok(()),
    };
    let recorder = Recorder::new();
    let replay = Replay::publish(db.conn.clone(), Selection::of("order"), Failing { recorder, decide })
        .backoff(Duration::from_millis(1), Duration::from_millis(5));
    assert_eq!(replay.run().await.unwrap().sent, 24);
    let decide = |_: &Envelope| Err(PublishError::rejected_retryable("quota"));
    let always_rejecting = Failing { recorder: Recorder::new(), decide };
    let one = Selection::of("order").aggregate(ids[0].to_string()).sequences(1, 1);
    let replay = Replay::publish(db.conn.clone(), one, always_rejecting)
        .backoff(Duration::from_millis(1), Duration::from_millis(5))
        .skip_rejected();
    let outcome = replay.run().await.unwrap();
    assert_eq!((outcome.sent, outcome.rejected), (0, 1));
}
