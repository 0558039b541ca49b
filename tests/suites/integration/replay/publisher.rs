//! Replaying the event log to a publisher.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use outbox_runtime::{
    Envelope, RetryPolicy, Tx,
    admin::{
        Cleanup,
        repair::{Audit, Change, EventRepair, Target},
    },
    aggregate::NotCancelSafe,
    event::REPLAY_HEADER,
    replay::{Replay, ReplayError, ReplayReport, Selection},
    transact,
    transport::{PublishError, Publisher},
};
use outbox_test_support::{
    Failed, Kind, RETRY, TestDb,
    fixtures::{
        self,
        order::{Order, OrderRaised},
    },
    publisher::{Failing, Gated, Recorder},
    relay::{fast_relay, hold_for_an_hour, long_lease_relay, pending, save_orders},
    replace,
    retention::age,
};
use tokio::{sync::watch, task::JoinHandle};
use uuid::Uuid;

const TIMEOUT: Duration = Duration::from_mins(1);

/// The resume points that a replay reports.
pub(super) struct Points(watch::Receiver<String>);

impl Points {
    pub(super) fn last(&self) -> String {
        self.0.borrow().clone()
    }
}

pub(super) fn track(replay: Replay) -> (Replay, Points) {
    let (sender, points) = watch::channel(String::new());
    (replay.on_progress(move |progress| drop(sender.send_replace(progress.resume_point.clone()))), Points(points))
}

/// Publishes all pending events and returns the recorder that received them.
async fn publish_all(db: &TestDb) -> Recorder {
    let recorder = Recorder::new();
    let waiting = usize::try_from(pending(db).await).unwrap();
    let relay = long_lease_relay(&db.conn, recorder.clone()).start().await.unwrap();
    tokio::time::timeout(TIMEOUT, recorder.wait_for(waiting)).await.unwrap();
    relay.stop().await.unwrap();
    assert_eq!(pending(db).await, 0);
    recorder
}

async fn raise(db: &TestDb, id: Uuid, by: &[i64]) {
    let by = by.to_vec();
    let raised = transact(&db.conn, async |tx: &Tx| {
        let mut order = Order::load(tx, id).await?;
        by.iter().for_each(|by| order.raise(*by));
        order.save(tx).await?;
        Ok::<_, Failed>(())
    });
    raised.await.unwrap();
}

/// Starts a replay, and returns when it has found pending events in its first page three times.
async fn waiting_replay(db: &TestDb, recorder: &Recorder) -> JoinHandle<Result<ReplayReport, ReplayError>> {
    let (sender, mut reports) = watch::channel(0);
    let replay = Replay::publish(db.conn.clone(), Selection::all(), recorder.clone())
        .on_progress(move |_| sender.send_modify(|count| *count += 1));
    let running = tokio::spawn(replay.run());
    tokio::time::timeout(TIMEOUT, reports.wait_for(|count| *count > 3)).await.unwrap().unwrap();
    assert_eq!(recorder.log().len(), 0);
    running
}

fn assert_in_order(recorder: &Recorder, ids: &[Uuid], events: i64) {
    for id in ids {
        assert_eq!(recorder.sequences(&id.to_string()), (1..=events).collect::<Vec<_>>());
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn replay_preserves_ids_sequences_and_payloads(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 50, 7).await;
    let live = publish_all(&db).await;
    let recorder = Recorder::new();
    let replay = Replay::publish(db.conn.clone(), Selection::of("order"), recorder.clone());
    let replay_id = replay.id();
    let outcome = replay.run().await.unwrap();
    assert_eq!((outcome.sent, outcome.held.len(), outcome.was_stopped), (350, 0, false));
    assert_in_order(&recorder, &ids, 7);
    for event in recorder.log() {
        let mut first = live.log().into_iter().find(|e| e.context.event_id == event.context.event_id).unwrap();
        assert_eq!(first.deduplication_id(), event.context.event_id.to_string());
        assert_eq!(event.deduplication_id(), format!("{}:{replay_id}", event.context.event_id));
        first.context.headers.insert(REPLAY_HEADER.into(), replay_id.to_string());
        assert_eq!(first, event);
    }
    let done = Replay::resume(db.conn.clone(), outcome.resume_point, recorder.clone()).run().await;
    assert_eq!(done.unwrap().sent, 0);
    let invalid = Replay::resume(db.conn.clone(), replay_id.to_string(), recorder).run().await;
    assert!(matches!(invalid, Err(ReplayError::InvalidConfig(_))), "{invalid:?}");
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn replay_sends_only_selected_events(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 3, 9).await;
    publish_all(&db).await;
    let replayed = async |selection: Selection| {
        let recorder = Recorder::new();
        Replay::publish(db.conn.clone(), selection, recorder.clone()).run().await.unwrap();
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

#[databases(sqlite, extended(postgres, mariadb))]
async fn interrupted_replay_resumes_without_losing_events(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 60, 10).await;
    publish_all(&db).await;
    let gated = Gated::new();
    let replay = Replay::publish(db.conn.clone(), Selection::all(), gated.clone());
    let (replay, point) = track(replay);
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let running = tokio::spawn(replay.run_until(stopped));
    // Block the replay after its first page.
    gated.let_through(255);
    tokio::time::timeout(TIMEOUT, gated.wait_for_arrivals(256)).await.unwrap();
    if db.kind == Kind::MariaDb {
        stop.send(()).unwrap();
        gated.let_through(1);
        assert!(running.await.unwrap().unwrap().was_stopped);
    } else {
        running.abort();
        assert!(running.await.unwrap_err().is_cancelled());
    }
    let rest = Recorder::new();
    let outcome = Replay::resume(db.conn.clone(), point.last(), rest.clone()).run().await.unwrap();
    assert!(!outcome.was_stopped);
    let before = gated.recorder.log().len();
    assert!((255..=256).contains(&before));
    // At most one page is sent twice.
    assert!((600..=800).contains(&(rest.log().len() + before)), "{} and {before}", rest.log().len());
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

#[databases(sqlite, extended(postgres, mariadb))]
async fn resume_excludes_successor_of_event_that_committed_behind_the_point(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 1, 3).await;
    publish_all(&db).await;
    age(&db, "outbox_events", "recorded_at", 1, "1 = 1").await;
    let (point, recorder) = super::gaps::fail_replay_at(&db, ids[0], 3).await;
    let late = save_orders(&db, 1, 2).await[0];
    publish_all(&db).await;
    age(&db, "outbox_events", "recorded_at", 2, &format!("aggregate_id = '{late}' AND aggregate_sequence = 1")).await;
    Replay::resume(db.conn.clone(), point, recorder.clone()).run().await.unwrap();
    assert_eq!(recorder.sequences(&ids[0].to_string()).last(), Some(&3));
    assert_eq!(recorder.sequences(&late.to_string()).len(), 0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn resume_point_does_not_pass_unsent_event_with_earlier_time(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 1, 3).await;
    publish_all(&db).await;
    age(&db, "outbox_events", "recorded_at", 1, "aggregate_sequence = 2").await;
    let (point, recorder) = super::gaps::fail_replay_at(&db, ids[0], 2).await;
    Replay::resume(db.conn.clone(), point, recorder.clone()).run().await.unwrap();
    let sequences: Vec<_> = recorder.log().iter().map(|event| event.context.aggregate_sequence).collect();
    assert_eq!(sequences, [1, 1, 2, 3]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn replay_waits_for_pending_events(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 4, 5).await;
    let recorder = Recorder::new();
    let running = waiting_replay(&db, &recorder).await;
    publish_all(&db).await;
    let outcome = tokio::time::timeout(TIMEOUT, running).await.unwrap().unwrap().unwrap();
    assert_eq!(outcome.sent, 20);
    assert_in_order(&recorder, &ids, 5);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn replay_reports_quarantined_aggregate_as_held(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 3, 1).await;
    publish_all(&db).await;
    let event_id = Uuid::parse_str(&db.log().await[0].event_id).unwrap();
    raise(&db, ids[0], &[13, 1]).await;
    let decide = |event: &Envelope| match event.payload["by_cents"].as_i64() {
        Some(13) => Err(PublishError::rejected("unlucky")),
        _ => Ok(()),
    };
    let relay = fast_relay(&db.conn, Failing { recorder: Recorder::new(), decide }).start().await.unwrap();
    relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
    let held = Uuid::parse_str(&db.texts("SELECT CAST(event_id AS text) FROM outbox_holds").await[0]).unwrap();
    assert_ne!(held, event_id);
    let recorder = Recorder::new();
    let outcome = Replay::publish(db.conn.clone(), Selection::all(), recorder.clone()).run().await.unwrap();
    assert_eq!(outcome.held, [("order".to_owned(), ids[0].to_string(), 2)]);
    assert_eq!(outcome.sent, 3);
    // After the repair, a replay sends the replacement.
    let audit = Audit::new("ada", "unlucky");
    EventRepair::new(Target::Outbox, held, replace(&OrderRaised { by_cents: 12 }))
        .apply(&db.conn, audit)
        .await
        .unwrap();
    let after_repair = Recorder::new();
    let outcome = Replay::publish(db.conn.clone(), Selection::all(), after_repair.clone()).run().await.unwrap();
    relay.stop().await.unwrap();
    assert_eq!((outcome.sent, outcome.held.len()), (5, 0));
    assert_eq!(after_repair.sequences(&ids[0].to_string()), [1, 2, 3]);
    let replaced = after_repair.log().into_iter().find(|e| e.context.event_id == held).unwrap();
    assert_eq!(replaced.payload["by_cents"], 12);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn replay_reports_long_failing_aggregate_as_held(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 2, 2).await;
    let failing = ids[0].to_string();
    let decide = move |event: &Envelope| {
        if event.context.aggregate_id == failing { Err(PublishError::rejected_retryable("no topic")) } else { Ok(()) }
    };
    let relay = fast_relay(&db.conn, Failing { recorder: Recorder::new(), decide })
        .retries(RetryPolicy::default().backoff(TIMEOUT, TIMEOUT));
    let relay = relay.start().await.unwrap();
    db.until("SELECT count(*) FROM outbox_holds WHERE state = 'retrying'", 1).await;
    db.until("SELECT count(*) FROM outbox_pending", 2).await;
    relay.stop().await.unwrap();
    // The replay keeps waiting while the hold is recent.
    let running = waiting_replay(&db, &Recorder::new()).await;
    age(&db, "outbox_holds", "since", 1, "1 = 1").await;
    let outcome = tokio::time::timeout(TIMEOUT, running).await.unwrap().unwrap().unwrap();
    assert_eq!((outcome.sent, outcome.held), (2, vec![("order".to_owned(), ids[0].to_string(), 1)]));
    // After a repair, the replay waits for the event regardless of the hold's age.
    EventRepair::new(Target::Outbox, Uuid::parse_str(&db.log().await[0].event_id).unwrap(), Change::Retry)
        .apply(&db.conn, RETRY)
        .await
        .unwrap();
    let running = waiting_replay(&db, &Recorder::new()).await;
    publish_all(&db).await;
    let outcome = tokio::time::timeout(TIMEOUT, running).await.unwrap().unwrap().unwrap();
    assert_eq!((outcome.sent, outcome.held.len()), (4, 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn held_aggregate_stays_excluded_after_release_until_resume(db: TestDb) {
    fixtures::create_tables(&db).await;
    let held = save_orders(&db, 1, 1).await[0];
    hold_for_an_hour(&db, "1 = 1").await;
    age(&db, "outbox_holds", "since", 1, "1 = 1").await;
    save_orders(&db, 1, 250).await;
    db.run("DELETE FROM outbox_pending WHERE NOT held").await;
    raise(&db, held, &[1]).await;
    let gated = Gated::new();
    let running = tokio::spawn(Replay::publish(db.conn.clone(), Selection::all(), gated.clone()).run());
    tokio::time::timeout(TIMEOUT, gated.wait_for_arrivals(1)).await.unwrap();
    db.run("DELETE FROM outbox_holds").await;
    db.run("DELETE FROM outbox_pending").await;
    gated.let_through(252);
    let outcome = running.await.unwrap().unwrap();
    assert_eq!((outcome.sent, outcome.held), (250, vec![("order".to_owned(), held.to_string(), 1)]));
    let rest = Recorder::new();
    Replay::resume(db.conn.clone(), outcome.resume_point, rest.clone()).run().await.unwrap();
    assert_in_order(&rest, &[held], 2);
}

/// SQLite allows only one writer at a time.
#[databases(postgres, extended(mariadb))]
async fn open_save_transaction_does_not_block_replay(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 2, 3).await;
    publish_all(&db).await;
    let open = db.begin().await;
    Order::place(1).save(&NotCancelSafe(&open)).await.unwrap();
    let replay = Replay::publish(db.conn.clone(), Selection::all(), Recorder::new());
    // Well below MariaDB's lock wait timeout of 50 s.
    let outcome = tokio::time::timeout(TIMEOUT / 2, replay.run()).await.expect("the replay should not block").unwrap();
    assert_eq!(outcome.sent, 6);
    open.rollback().await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn history_gap_fails_replay_before_sending(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 2, 5).await;
    publish_all(&db).await;
    db.run(&format!("DELETE FROM outbox_events WHERE aggregate_id = '{}' AND aggregate_sequence < 4", ids[1])).await;
    let recorder = Recorder::new();
    let gap = Replay::publish(db.conn.clone(), Selection::of("order"), recorder.clone()).run().await;
    let Err(ReplayError::HistoryGap { sequence_id, expected: 1, found: Some(4), .. }) = &gap else { panic!("{gap:?}") };
    assert_eq!(*sequence_id, ids[1].to_string());
    assert!(gap.unwrap_err().to_string().contains("history gap"));
    assert_eq!(recorder.log().len(), 0);
    let fourth = Selection::of("order").aggregate(ids[1].to_string()).sequences(4, 5);
    assert_eq!(Replay::publish(db.conn.clone(), fourth, recorder.clone()).run().await.unwrap().sent, 2);
    let replay = Replay::publish(db.conn.clone(), Selection::of("order"), recorder).accept_gaps();
    assert_eq!(replay.run().await.unwrap().sent, 7);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn undecodable_payload_is_sent_unchanged(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 1, 3).await;
    db.run("DELETE FROM outbox_pending").await;
    db.run(r#"UPDATE outbox_events SET payload = '{"by_cents": "many"}' WHERE aggregate_sequence = 2"#).await;
    let recorder = Recorder::new();
    Replay::publish(db.conn.clone(), Selection::of("order"), recorder.clone()).run().await.unwrap();
    assert_in_order(&recorder, &ids, 3);
    assert_eq!(recorder.log()[1].payload["by_cents"], "many");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn replay_retries_outages_and_applies_rejection_policy(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 1, 3).await;
    save_orders(&db, 1, 3).await;
    publish_all(&db).await;
    let calls = Arc::new(AtomicUsize::new(0));
    let decide = move |event: &Envelope| match calls.fetch_add(1, Ordering::SeqCst) {
        0..4 => Err(PublishError::unavailable("no connection")),
        _ if event.context.aggregate_sequence == 3 => Err(PublishError::rejected("three")),
        _ => Ok(()),
    };
    let publisher = Failing { recorder: Recorder::new(), decide };
    let replay = Replay::publish(db.conn.clone(), Selection::all(), publisher.clone().boxed())
        .backoff(Duration::from_millis(1), Duration::from_millis(5));
    let (replay, point) = track(replay);
    let rejected = replay.run().await.unwrap_err();
    assert!(matches!(&rejected, ReplayError::Rejected { event, .. } if event.aggregate_sequence == 3), "{rejected:?}");
    assert_eq!(publisher.recorder.log().len(), 2);
    let replay = Replay::resume(db.conn.clone(), point.last(), publisher.clone()).skip_rejected();
    let outcome = replay.run().await.unwrap();
    assert_eq!((outcome.sent, outcome.rejected, outcome.rejected_events.len()), (2, 2, 2));
    assert_eq!(publisher.recorder.log().len(), 4);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn replay_respects_retry_after_of_unavailable_publisher(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 1, 1).await;
    db.run("DELETE FROM outbox_pending").await;
    let calls = Arc::new(AtomicUsize::new(0));
    let delay = Duration::from_millis(700);
    let decide = move |_: &Envelope| match calls.fetch_add(1, Ordering::SeqCst) {
        0 => Err(PublishError::unavailable("too many requests").retry_after(delay)),
        _ => Ok(()),
    };
    let publisher = Failing { recorder: Recorder::new(), decide };
    let replay = Replay::publish(db.conn.clone(), Selection::all(), publisher)
        .backoff(Duration::from_millis(1), Duration::from_millis(5));
    let started = Instant::now();
    assert_eq!(replay.run().await.unwrap().sent, 1);
    assert!(started.elapsed() >= delay, "{:?}", started.elapsed());
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn byte_budget_limits_pages_when_large_events_follow_small_ones(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 1, 230).await;
    let payload = serde_json::json!({ "by_cents": 1, "note": "x".repeat(100_000) });
    db.run(&format!("UPDATE outbox_events SET payload = '{payload}' WHERE aggregate_sequence > 210")).await;
    db.update_event_sizes().await;
    db.run("DELETE FROM outbox_pending").await;
    for (budget, max_large_events) in [(250_000, 3), (50_000, 1)] {
        let (progress_tx, progress) = std::sync::mpsc::channel();
        let recorder = Recorder::new();
        let replay = Replay::publish(db.conn.clone(), Selection::all(), recorder.clone())
            .max_buffer_bytes(budget)
            .on_progress(move |progress| progress_tx.send(progress.sent.saturating_sub(210)).unwrap());
        let running = tokio::spawn(replay.run());
        assert_eq!(tokio::time::timeout(TIMEOUT, running).await.unwrap().unwrap().unwrap().sent, 230);
        assert_in_order(&recorder, &ids, 230);
        // Progress is reported after each page.
        let large_sent: Vec<u64> = progress.try_iter().collect();
        assert!(large_sent.windows(2).all(|pair| pair[1] - pair[0] <= max_large_events), "{large_sent:?}");
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn replay_respects_rate_limit(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 3, 7).await;
    publish_all(&db).await;
    let started = Instant::now();
    Replay::publish(db.conn.clone(), Selection::all(), Recorder::new()).rate_limit(20).run().await.unwrap();
    // 21 events are separated by 20 intervals of 50 ms.
    assert!(started.elapsed() >= Duration::from_secs(1), "{:?}", started.elapsed());
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn concurrent_replays_and_relay_each_keep_order(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 20, 5).await;
    let live = Recorder::new();
    let relay = fast_relay(&db.conn, live.clone()).start().await.unwrap();
    let a = Recorder::new();
    let b = Recorder::new();
    let replay = |to: &Recorder| Replay::publish(db.conn.clone(), Selection::all(), to.clone()).run();
    let writing = async {
        for id in &ids {
            raise(&db, *id, &[1]).await;
        }
    };
    let (first, second, ()) = tokio::join!(replay(&a), replay(&b), writing);
    tokio::time::timeout(TIMEOUT, live.wait_for(120)).await.unwrap();
    relay.stop().await.unwrap();
    assert!(first.unwrap().sent >= 100 && second.unwrap().sent >= 100);
    for recorder in [&a, &b] {
        for id in &ids {
            let sequences = recorder.sequences(&id.to_string());
            // The sixth event is committed concurrently, so the replay may or may not include it.
            assert!((5..=6).contains(&sequences.len()), "{sequences:?}");
            assert!(sequences.iter().zip(1..).all(|(found, expected)| *found == expected), "{sequences:?}");
        }
    }
    assert_in_order(&live, &ids, 6);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn replay_fails_if_cleanup_overtakes_it(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 1, 250).await;
    db.run("DELETE FROM outbox_pending").await;
    age(&db, "outbox_events", "recorded_at", 2, "1 = 1").await;
    let gated = Gated::new();
    let running = tokio::spawn(Replay::publish(db.conn.clone(), Selection::all(), gated.clone()).run());
    // The replay has read only its first page.
    tokio::time::timeout(TIMEOUT, gated.wait_for_arrivals(1)).await.unwrap();
    assert_eq!(Cleanup::older_than(Duration::from_hours(1)).run(&db.conn).await.unwrap().deleted, 250);
    gated.let_through(250);
    let result = running.await.unwrap();
    assert!(matches!(result, Err(ReplayError::HistoryGap { found: None, .. })), "{result:?}");
}
