//! The log, sent once more.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use outbox_runtime::{
    Envelope, PublishError, Publisher as _, REPLAY_HEADER, RetryPolicy, Tx, TxPolicy,
    admin::{
        Cleanup,
        repair::{self, Audit, Target},
    },
    replay::{Gaps, OnBadEvent, Replay, ReplayError, Selection},
    transact,
};
use uuid::Uuid;

use crate::{
    fixtures,
    fixtures::order::{Order, OrderRaised},
    relay::{age, orders, patient, pending, quick},
    support::{
        Failed, TestDb, each_database,
        publisher::{Failing, Gated, Recorder},
    },
};

const LONG: Duration = Duration::from_mins(1);

/// Publishes all that is pending; what the broker got.
async fn publish_all(db: &TestDb) -> Recorder {
    let recorder = Recorder::new();
    let waiting = usize::try_from(pending(db).await).unwrap();
    let relay = patient(&db.conn, recorder.clone()).start().await.unwrap();
    tokio::time::timeout(LONG, recorder.wait_for(waiting)).await.unwrap();
    relay.stop().await.unwrap();
    assert_eq!(pending(db).await, 0);
    recorder
}

async fn raise(db: &TestDb, id: Uuid, by: &[i64]) {
    let by = by.to_vec();
    let raised = transact(&db.conn, TxPolicy::default(), async |tx: &Tx| {
        let mut order = Order::load(tx, id).await?;
        by.iter().for_each(|by| order.raise(*by));
        order.save(tx).await?;
        Ok::<_, Failed>(())
    });
    raised.await.unwrap();
}

fn assert_in_order(recorder: &Recorder, ids: &[Uuid], events: i64) {
    for id in ids {
        assert_eq!(recorder.sequences(&id.to_string()), (1..=events).collect::<Vec<_>>());
    }
}

each_database! {
    async fn ids_sequences_and_payloads_are_those_of_the_log(db: TestDb) {
        fixtures::create_tables(&db).await;
        let ids = orders(&db, 50, 7).await;
        let live = publish_all(&db).await;
        let again = Recorder::new();
        let replay = Replay::to_publisher(db.conn.clone(), Selection::of("order"), again.clone());
        let replay_id = replay.id();
        let outcome = replay.run().await.unwrap();
        assert_eq!((outcome.sent, outcome.held.len(), outcome.was_stopped), (350, 0, false));
        assert_in_order(&again, &ids, 7);
        for event in again.log() {
            let mut first = live.log().into_iter().find(|e| e.context.event_id == event.context.event_id).unwrap();
            assert_eq!(first.deduplication_id(), event.context.event_id.to_string());
            assert_eq!(event.deduplication_id(), format!("{}:{replay_id}", event.context.event_id));
            first.context.headers.insert(REPLAY_HEADER.into(), replay_id.to_string());
            assert_eq!(first, event);
        }
        let done = Replay::resume(db.conn.clone(), replay_id, again).run().await;
        assert!(matches!(done, Err(ReplayError::AlreadyCompleted(_))), "{done:?}");
    }
}

each_database! {
    async fn a_selection_leaves_out_everything_else(db: TestDb) {
        fixtures::create_tables(&db).await;
        let ids = orders(&db, 3, 9).await;
        publish_all(&db).await;
        let replayed = async |selection: Selection| {
            let recorder = Recorder::new();
            Replay::to_publisher(db.conn.clone(), selection, recorder.clone()).run().await.unwrap();
            recorder
        };
        let one = replayed(Selection::of("order").aggregate(ids[1].to_string()).sequences(3, 5)).await;
        assert_eq!(one.sequences(&ids[1].to_string()), [3, 4, 5]);
        assert_eq!(one.log().len(), 3);
        assert_eq!(replayed(Selection::all().event_type("order.placed")).await.log().len(), 3);
        assert_eq!(replayed(Selection::of("nothing")).await.log().len(), 0);
        let now = chrono::Utc::now();
        let hour = chrono::TimeDelta::hours(1);
        assert_eq!(replayed(Selection::all().recorded(now - hour, now + hour)).await.log().len(), 27);
        assert_eq!(replayed(Selection::all().recorded(now - hour * 2, now - hour)).await.log().len(), 0);
    }
}

each_database! {
    async fn a_replay_that_was_cut_off_is_resumed_and_skips_nothing(db: TestDb) {
        fixtures::create_tables(&db).await;
        let ids = orders(&db, 60, 10).await;
        publish_all(&db).await;
        let gated = Gated::new();
        let replay = Replay::to_publisher(db.conn.clone(), Selection::all(), gated.clone()).lease(LONG);
        let (id, stop_handle) = (replay.id(), replay.stop_handle());
        let running = tokio::spawn(replay.run());
        // In the second page.
        gated.let_through(255);
        tokio::time::timeout(LONG, gated.wait_for_arrivals(256)).await.unwrap();
        let taken = Replay::resume(db.conn.clone(), id, Recorder::new()).run().await;
        assert!(matches!(taken, Err(ReplayError::AlreadyRunning(_))), "{taken:?}");
        if db.kind == crate::support::Kind::MariaDb {
            stop_handle.stop();
            gated.let_through(1);
            assert!(running.await.unwrap().unwrap().was_stopped);
        } else {
            running.abort();
            assert!(running.await.unwrap_err().is_cancelled());
        }
        // Its lease is over.
        db.run(db.either(
            "UPDATE outbox_replays SET heartbeat_until = 0",
            "UPDATE outbox_replays SET heartbeat_until = clock_timestamp()",
            "UPDATE outbox_replays SET heartbeat_until = UTC_TIMESTAMP(6)",
        )).await;
        let rest = Recorder::new();
        let outcome = Replay::resume(db.conn.clone(), id, rest.clone()).run().await.unwrap();
        assert!(!outcome.was_stopped);
        let before = gated.recorder.log().len();
        assert!((255..=256).contains(&before));
        // At most a page is sent twice, and the first page is not.
        assert!(rest.log().len() <= 400 && rest.log().len() + before >= 600, "{} and {before}", rest.log().len());
        let mut all: Vec<Uuid> = gated.recorder.ids();
        all.extend(rest.ids());
        all.sort_unstable();
        all.dedup();
        assert_eq!(all.len(), 600);
        for id in ids {
            let sequences = rest.sequences(&id.to_string());
            assert!(sequences.windows(2).all(|pair| pair[1] == pair[0] + 1), "{sequences:?}");
        }
    }
}

each_database! {
    async fn of_two_that_resume_one_wins_and_the_other_hears_of_it(db: TestDb) {
        fixtures::create_tables(&db).await;
        orders(&db, 1, 3).await;
        publish_all(&db).await;
        let gated = Gated::new();
        let replay = Replay::to_publisher(db.conn.clone(), Selection::all(), gated.clone());
        let id = replay.id();
        let first = tokio::spawn(replay.run());
        tokio::time::timeout(LONG, gated.wait_for_arrivals(1)).await.unwrap();
        db.run(db.either(
            "UPDATE outbox_replays SET heartbeat_until = 0",
            "UPDATE outbox_replays SET heartbeat_until = clock_timestamp()",
            "UPDATE outbox_replays SET heartbeat_until = UTC_TIMESTAMP(6)",
        )).await;
        let resume = || Replay::resume(db.conn.clone(), id, Recorder::new()).run();
        let (a, b) = tokio::join!(resume(), resume());
        assert!(a.is_ok() != b.is_ok(), "{a:?} {b:?}");
        gated.let_through(10);
        let lost = first.await.unwrap();
        assert!(matches!(lost, Err(ReplayError::TakenOver(_))), "{lost:?}");
        assert_eq!(db.count("SELECT count(*) FROM outbox_replays WHERE state = 'done'").await, 1);
    }
}

each_database! {
    async fn a_pending_event_is_waited_for_and_never_overtaken(db: TestDb) {
        fixtures::create_tables(&db).await;
        let ids = orders(&db, 4, 5).await;
        let again = Recorder::new();
        let (said, mut passes) = tokio::sync::watch::channel(Vec::new());
        let replay = Replay::to_publisher(db.conn.clone(), Selection::all(), again.clone())
            .on_progress(move |at| said.send_modify(|passes: &mut Vec<u64>| passes.push(at.pass)));
        let running = tokio::spawn(replay.run());
        let third = passes.wait_for(|passes| passes.contains(&3));
        let told = tokio::time::timeout(LONG, third).await.unwrap().unwrap().clone();
        // Whenever something is written it is told: once for a pass, not for each aggregate that waits.
        assert!(told.windows(2).all(|pair| pair[0] < pair[1]), "{told:?}");
        assert_eq!(again.log().len(), 0);
        publish_all(&db).await;
        let outcome = tokio::time::timeout(LONG, running).await.unwrap().unwrap().unwrap();
        assert_eq!(outcome.sent, 20);
        assert_in_order(&again, &ids, 5);
        assert_eq!(db.rows("outbox_replay_deferred").await, 0);
    }
}

each_database! {
    async fn behind_a_quarantined_head_it_ends_and_says_so(db: TestDb) {
        fixtures::create_tables(&db).await;
        let ids = orders(&db, 3, 1).await;
        publish_all(&db).await;
        let event_id = Uuid::parse_str(&db.log().await[0].event_id).unwrap();
        raise(&db, ids[0], &[13, 1]).await;
        let judge = |event: &Envelope| match event.payload["by_cents"].as_i64() {
            Some(13) => Err(PublishError::rejected("unlucky")),
            _ => Ok(()),
        };
        let (quarantined, mut seen) = tokio::sync::mpsc::unbounded_channel();
        let relay = quick(&db.conn, Failing { recorder: Recorder::new(), judge })
            .on_quarantine(move |event| quarantined.send(event.event_id).unwrap())
            .start()
            .await
            .unwrap();
        let held = seen.recv().await.unwrap();
        assert_ne!(held, event_id);
        let again = Recorder::new();
        let outcome = Replay::to_publisher(db.conn.clone(), Selection::all(), again.clone()).run().await.unwrap();
        assert_eq!(outcome.held, [("order".to_owned(), ids[0].to_string(), 2)]);
        assert_eq!(outcome.sent, 3);
        // Once it is replaced, the replacement is what a replay sends.
        let audit = Audit { actor: "ada", reason: "unlucky" };
        repair::replace(&db.conn, Target::Outbox, held, &OrderRaised { by_cents: 12 }, audit).await.unwrap();
        let whole = Recorder::new();
        let outcome = Replay::to_publisher(db.conn.clone(), Selection::all(), whole.clone()).run().await.unwrap();
        relay.stop().await.unwrap();
        assert_eq!((outcome.sent, outcome.held.len()), (5, 0));
        assert_eq!(whole.sequences(&ids[0].to_string()), [1, 2, 3]);
        let replaced = whole.log().into_iter().find(|e| e.context.event_id == held).unwrap();
        assert_eq!(replaced.payload["by_cents"], 12);
    }
}

each_database! {
    async fn behind_a_head_that_has_failed_for_long_it_ends_and_says_so(db: TestDb) {
        fixtures::create_tables(&db).await;
        let ids = orders(&db, 2, 2).await;
        let failing = ids[0].to_string();
        let judge = move |event: &Envelope| {
            if event.context.aggregate_id == failing { Err(PublishError::rejected_retryable("no topic")) } else { Ok(()) }
        };
        let relay = quick(&db.conn, Failing { recorder: Recorder::new(), judge })
            .retries(RetryPolicy::default().delays(LONG, LONG));
        let relay = relay.start().await.unwrap();
        db.until("SELECT count(*) FROM outbox_holds WHERE state = 'retrying'", 1).await;
        db.until("SELECT count(*) FROM outbox_pending", 2).await;
        relay.stop().await.unwrap();
        let (said, mut passes) = tokio::sync::watch::channel(0);
        let replay = Replay::to_publisher(db.conn.clone(), Selection::all(), Recorder::new())
            .on_progress(move |at| { said.send_replace(at.pass); });
        let running = tokio::spawn(replay.run());
        // It may still be taken.
        tokio::time::timeout(LONG, passes.wait_for(|pass| *pass >= 3)).await.unwrap().unwrap();
        age(&db, "outbox_holds", "since", 1, "1 = 1").await;
        let outcome = tokio::time::timeout(LONG, running).await.unwrap().unwrap().unwrap();
        assert_eq!((outcome.sent, outcome.held), (2, vec![("order".to_owned(), ids[0].to_string(), 1)]));
        // After a repair it is about to be published, however old the hold is.
        repair::retry(&db.conn, Target::Outbox, Uuid::parse_str(&db.log().await[0].event_id).unwrap()).await.unwrap();
        let (said, mut passes) = tokio::sync::watch::channel(0);
        let replay = Replay::to_publisher(db.conn.clone(), Selection::all(), Recorder::new())
            .on_progress(move |at| { said.send_replace(at.pass); });
        let running = tokio::spawn(replay.run());
        tokio::time::timeout(LONG, passes.wait_for(|pass| *pass >= 3)).await.unwrap().unwrap();
        publish_all(&db).await;
        let outcome = tokio::time::timeout(LONG, running).await.unwrap().unwrap().unwrap();
        assert_eq!((outcome.sent, outcome.held.len()), (4, 0));
    }
}

each_database! {
    async fn it_begins_beside_a_save_that_somebody_leaves_open(db: TestDb) {
        if db.kind == crate::support::Kind::Sqlite {
            // One writer at a time, whoever it is.
            return;
        }
        fixtures::create_tables(&db).await;
        orders(&db, 2, 3).await;
        publish_all(&db).await;
        let open = db.begin().await;
        Order::place(1).save(&open).await.unwrap();
        let replay = Replay::to_publisher(db.conn.clone(), Selection::all(), Recorder::new());
        // Well below the time for which MariaDB waits for a lock (50 s).
        let outcome = tokio::time::timeout(LONG / 2, replay.run()).await.expect("it waits for nobody").unwrap();
        assert_eq!(outcome.sent, 6);
        open.rollback().await.unwrap();
    }
}

each_database! {
    async fn r2_a_history_gap_is_refused_before_anything_is_sent(db: TestDb) {
        fixtures::create_tables(&db).await;
        let ids = orders(&db, 2, 5).await;
        publish_all(&db).await;
        db.run(&format!("DELETE FROM outbox_events WHERE aggregate_id = '{}' AND aggregate_sequence < 4", ids[1])).await;
        let again = Recorder::new();
        let gap = Replay::to_publisher(db.conn.clone(), Selection::of("order"), again.clone()).run().await;
        let Err(ReplayError::HistoryGap { aggregate_id, expected: 1, found: Some(4), .. }) = &gap else { panic!("{gap:?}") };
        assert_eq!(*aggregate_id, ids[1].to_string());
        assert!(gap.unwrap_err().to_string().contains("history gap"));
        assert_eq!(again.log().len(), 0);
        let fourth = Selection::of("order").aggregate(ids[1].to_string()).sequences(4, 5);
        assert_eq!(Replay::to_publisher(db.conn.clone(), fourth, again.clone()).run().await.unwrap().sent, 2);
        let replay = Replay::to_publisher(db.conn.clone(), Selection::of("order"), again).gaps(Gaps::Accept);
        assert_eq!(replay.run().await.unwrap().sent, 7);
    }
}

each_database! {
    async fn v7_one_bad_row_in_ten_thousand_is_named_and_policy_decides(db: TestDb) {
        fixtures::create_tables(&db).await;
        let ids = orders(&db, 100, 100).await;
        db.run("DELETE FROM outbox_pending").await;
        let bad = ids[50];
        db.run(&format!(
            "UPDATE outbox_events SET payload = '{{\"by_cents\": \"many\"}}' WHERE aggregate_id = '{bad}' AND aggregate_sequence = 77"
        )).await;
        let again = Recorder::new();
        let replay = Replay::to_publisher(db.conn.clone(), Selection::of("order"), again.clone());
        let id = replay.id();
        let stopped = replay.run().await.unwrap_err();
        let ReplayError::Undecodable { event } = &stopped else { panic!("{stopped:?}") };
        assert_eq!((&*event.event_type, event.schema_version, event.aggregate_sequence), ("order.raised", 1, 77));
        assert_eq!((event.path.as_deref(), &*event.aggregate_id), (Some("by_cents"), &*bad.to_string()));
        let text = stopped.to_string();
        let named = event.event_id.to_string();
        assert!([&*named, "order.raised", "version 1", "`by_cents`"].iter().all(|part| text.contains(part)), "{text}");
        let replay = Replay::resume(db.conn.clone(), id, again.clone()).on_undecodable(OnBadEvent::Continue);
        let outcome = replay.run().await.unwrap();
        assert_eq!((outcome.sent, outcome.undecodable, outcome.bad_events.len()), (10_000, 1, 1));
        assert_eq!(outcome.bad_events[0].event_id, event.event_id);
        assert_in_order(&again, &ids, 100);
    }
}

each_database! {
    async fn an_unavailable_publisher_is_waited_for_and_a_rejection_is_a_matter_of_policy(db: TestDb) {
        fixtures::create_tables(&db).await;
        orders(&db, 2, 3).await;
        publish_all(&db).await;
        let calls = Arc::new(AtomicUsize::new(0));
        let judge = move |event: &Envelope| match calls.fetch_add(1, Ordering::SeqCst) {
            0..4 => Err(PublishError::unavailable("no connection")),
            _ if event.context.aggregate_sequence == 3 => Err(PublishError::rejected("three")),
            _ => Ok(()),
        };
        let publisher = Failing { recorder: Recorder::new(), judge };
        let replay = Replay::to_publisher(db.conn.clone(), Selection::all(), publisher.clone().boxed())
            .backoff(Duration::from_millis(1), Duration::from_millis(5));
        let id = replay.id();
        let rejected = replay.run().await.unwrap_err();
        assert!(matches!(&rejected, ReplayError::Rejected { event, .. } if event.aggregate_sequence == 3), "{rejected:?}");
        assert_eq!(publisher.recorder.log().len(), 2);
        let replay = Replay::resume(db.conn.clone(), id, publisher.clone()).on_rejected(OnBadEvent::Continue);
        let outcome = replay.run().await.unwrap();
        assert_eq!((outcome.sent, outcome.rejected, outcome.bad_events.len()), (4, 2, 2));
    }
}

each_database! {
    async fn a_rate_is_kept(db: TestDb) {
        fixtures::create_tables(&db).await;
        orders(&db, 3, 7).await;
        publish_all(&db).await;
        let begun = Instant::now();
        Replay::to_publisher(db.conn.clone(), Selection::all(), Recorder::new()).rate(20).run().await.unwrap();
        // Twenty gaps of 50 ms.
        assert!(begun.elapsed() >= Duration::from_secs(1), "{:?}", begun.elapsed());
    }
}

each_database! {
    async fn two_replays_beside_a_live_relay_each_send_all_in_order(db: TestDb) {
        fixtures::create_tables(&db).await;
        let ids = orders(&db, 20, 5).await;
        let live = Recorder::new();
        let relay = quick(&db.conn, live.clone()).start().await.unwrap();
        let (a, b) = (Recorder::new(), Recorder::new());
        let replay = |to: &Recorder| Replay::to_publisher(db.conn.clone(), Selection::all(), to.clone()).run();
        let writing = async {
            for id in &ids {
                raise(&db, *id, &[1]).await;
            }
        };
        let (first, second, ()) = tokio::join!(replay(&a), replay(&b), writing);
        tokio::time::timeout(LONG, live.wait_for(120)).await.unwrap();
        relay.stop().await.unwrap();
        assert!(first.unwrap().sent >= 100 && second.unwrap().sent >= 100);
        for recorder in [&a, &b] {
            for id in &ids {
                let sequences = recorder.sequences(&id.to_string());
                // What was committed before the beginning, and perhaps what came later.
                assert!((5..=6).contains(&sequences.len()), "{sequences:?}");
                assert!(sequences.iter().zip(1..).all(|(found, wanted)| *found == wanted), "{sequences:?}");
            }
        }
        assert_in_order(&live, &ids, 6);
    }
}

each_database! {
    async fn cleanup_spares_what_a_living_replay_may_want(db: TestDb) {
        fixtures::create_tables(&db).await;
        orders(&db, 3, 2).await;
        publish_all(&db).await;
        let gated = Gated::new();
        let replay = Replay::to_publisher(db.conn.clone(), Selection::all(), gated.clone());
        let running = tokio::spawn(replay.run());
        gated.wait_for_arrivals(1).await;
        let tick = Duration::from_millis(1);
        assert_eq!(Cleanup::older_than(tick).run(&db.conn).await.unwrap().deleted, 0);
        gated.let_through(6);
        assert_eq!(running.await.unwrap().unwrap().sent, 6);
        assert_eq!(Cleanup::older_than(tick).run(&db.conn).await.unwrap().deleted, 6);
    }
}
