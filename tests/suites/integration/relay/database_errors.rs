//! The relay recovers promptly from transient database errors, regardless of its poll interval.

use std::time::Duration;

use outbox_runtime::{Envelope, RetryPolicy, transport::PublishError};
use outbox_test_support::{
    Kind, TestDb, fixtures,
    proxy::Wiretap,
    publisher::{Failing, Gated, Recorder},
    relay::{fast_relay, long_lease_relay, pending, save_orders},
};

const MAX_POLL_INTERVAL: Duration = Duration::from_hours(1);
const TIMEOUT: Duration = Duration::from_secs(25);

async fn with_timeout<F: Future>(step: &str, future: F) -> F::Output {
    tokio::time::timeout(TIMEOUT, future).await.unwrap_or_else(|_| panic!("{step}: timed out after {TIMEOUT:?}"))
}

#[databases(sqlite, postgres, mariadb)]
async fn failed_completions_and_reads_are_retried(db: TestDb) {
    fixtures::create_tables(&db).await;
    let bad = save_orders(&db, 3, 2).await[0].to_string();
    let gated = Gated::new();
    let relay = fast_relay(&db.conn, gated.clone())
        .poll_interval(Duration::from_millis(5), MAX_POLL_INTERVAL)
        .lease(Duration::from_secs(30))
        .publish_timeout(Duration::from_secs(20))
        .start()
        .await
        .unwrap();
    gated.wait_for_arrivals(3).await;
    db.run("ALTER TABLE outbox_lanes RENAME TO hidden_lanes").await;
    gated.let_through(6);
    let mut status = relay.status();
    let failed = |operation: &'static str| {
        move |status: &outbox_runtime::relay::RelayStatus| {
            status.last_error.as_deref().is_some_and(|error| error.contains(operation))
        }
    };
    with_timeout("completion failure", status.wait_for(failed("complete"))).await.unwrap();
    db.run("ALTER TABLE hidden_lanes RENAME TO outbox_lanes").await;
    with_timeout("completions", status.wait_for(|status| status.published == 6)).await.unwrap();
    with_timeout("stop", relay.stop()).await.unwrap();

    let decide = move |event: &Envelope| {
        if event.context.aggregate_id == bad { Err(PublishError::rejected_retryable("later")) } else { Ok(()) }
    };
    let publisher = Failing { recorder: Recorder::new(), decide };
    let relay = long_lease_relay(&db.conn, publisher.clone())
        .poll_interval(Duration::from_millis(5), MAX_POLL_INTERVAL)
        .retries(RetryPolicy::default().max_attempts(2).backoff(Duration::from_millis(5), Duration::from_millis(5)))
        .start()
        .await
        .unwrap();
    db.run("ALTER TABLE outbox_holds RENAME TO hidden_holds").await;
    let mut status = relay.status();
    with_timeout("read failure", status.wait_for(failed("read"))).await.unwrap();
    db.run("ALTER TABLE hidden_holds RENAME TO outbox_holds").await;
    save_orders(&db, 1, 1).await;
    with_timeout("new event", publisher.recorder.wait_for(1)).await;
    with_timeout("stop", relay.stop()).await.unwrap();
    assert_eq!(pending(&db).await, 0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn failing_hold_write_does_not_block_other_holds(db: TestDb) {
    fixtures::create_tables(&db).await;
    let bad = save_orders(&db, 1, 1).await[0];
    let trigger = format!(
        "CREATE TRIGGER refusal BEFORE INSERT ON outbox_holds WHEN NEW.sequence_id = '{bad}' \
         BEGIN SELECT RAISE(ABORT, 'refusal'); END"
    );
    let check = format!("ALTER TABLE outbox_holds ADD CONSTRAINT refusal CHECK (sequence_id <> '{bad}')");
    db.run(db.by_kind(&trigger, &check, &check)).await;
    let decide = |_: &Envelope| Err(PublishError::rejected("poison"));
    let publisher = Failing { recorder: Recorder::new(), decide };
    let relay = fast_relay(&db.conn, publisher).rejection_threshold(1_000).start().await.unwrap();
    let mut status = relay.status();
    let violated_constraint = |status: &outbox_runtime::relay::RelayStatus| {
        status.last_error.as_deref().is_some_and(|error| error.contains("refusal"))
    };
    with_timeout("hold write failure", status.wait_for(violated_constraint)).await.unwrap();
    save_orders(&db, 10, 1).await;
    with_timeout("other holds", status.wait_for(|status| status.quarantined == 10)).await.unwrap();
    let drop_check = "ALTER TABLE outbox_holds DROP CONSTRAINT refusal";
    db.run(db.by_kind("DROP TRIGGER refusal", drop_check, drop_check)).await;
    with_timeout("first hold", status.wait_for(|status| status.quarantined == 11)).await.unwrap();
    relay.stop().await.unwrap();
}

/// Each row takes 10 ms to read, so a full batch takes longer than the lease.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn read_timeout_reduces_batch_size() {
    let db = TestDb::with_one_lane(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    save_orders(&db, 200, 1).await;
    db.run(
        "CREATE FUNCTION slow(payload jsonb) RETURNS jsonb LANGUAGE plpgsql STABLE AS \
         $$ BEGIN PERFORM pg_sleep(0.01); RETURN payload; END $$",
    )
    .await;
    db.run("ALTER TABLE outbox_events RENAME TO stored_events").await;
    db.run(
        "CREATE VIEW outbox_events AS SELECT event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, \
         schema_version, slow(payload) AS payload, headers, occurred_at, recorded_at, \
         producer_id, sequence_name, sequence_id, size_bytes FROM stored_events",
    )
    .await;
    let recorder = Recorder::new();
    let relay = fast_relay(&db.conn, recorder.clone()).fetch_size(200).start().await.unwrap();
    with_timeout("all events", recorder.wait_for(200)).await;
    drop(relay);
}

/// The relay drops a lane's buffered events to hand it over, but the other relay disappears first.
#[databases(extended(sqlite, postgres, mariadb))]
async fn lane_is_rescanned_after_cancelled_handover(db: TestDb) {
    fixtures::create_tables(&db).await;
    let gated = Gated::new();
    let relay = fast_relay(&db.conn, gated.clone())
        .poll_interval(Duration::from_millis(5), MAX_POLL_INTERVAL)
        .lease(Duration::from_secs(9))
        .publish_timeout(Duration::from_secs(7))
        .start()
        .await
        .unwrap();
    // Every lane has an event in flight, so no handover can finish.
    save_orders(&db, 1_000, 1).await;
    gated.wait_for_arrivals(256).await;
    let other = fast_relay(&db.conn, gated.clone()).start().await.unwrap();
    let mut status = relay.status();
    status.wait_for(|status| status.live_relays == 2).await.unwrap();
    drop(other);
    status.wait_for(|status| status.live_relays == 1).await.unwrap();
    gated.let_through(10_000);
    with_timeout("all events", status.wait_for(|status| status.published >= 1_000)).await.unwrap();
    relay.stop().await.unwrap();
}

/// An event acknowledged under one lease must not be completed under the next.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn acknowledgements_are_discarded_when_lane_is_lost() {
    let db = TestDb::with_one_lane(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    save_orders(&db, 1, 1).await;
    let tap = Wiretap::start(db.address().to_owned()).await;
    let pool = tap.pool(&db, 8).await;
    let gated = Gated::new();
    let relay = fast_relay(&pool, gated.clone()).lease(Duration::from_secs(4)).start().await.unwrap();
    gated.wait_for_arrivals(1).await;
    // The completion never reaches the server and times out after one lease.
    tap.block(Some("DELETE FROM outbox_pending"));
    gated.let_through(1);
    tap.wait_until(|statements| statements.iter().any(|sql| sql.contains("DELETE FROM outbox_pending"))).await;
    db.run("UPDATE outbox_lanes SET fence = fence + 1, claimed_by = 'another'").await;
    relay.status().wait_for(|status| status.lost_lanes == 1).await.unwrap();
    // Simulate the other relay quarantining the event and releasing the lane.
    db.run("UPDATE outbox_pending SET held = true").await;
    db.run(
        "INSERT INTO outbox_holds (sequence_name, sequence_id, lane, event_id, aggregate_sequence, state) \
        SELECT aggregate_type, aggregate_id, 0, event_id, 1, 'quarantined' FROM outbox_events",
    )
    .await;
    db.run("UPDATE outbox_lanes SET claimed_by = NULL, claim_until = NULL").await;
    relay.status().wait_for(|status| status.lanes == 1).await.unwrap();
    tap.block(None);
    // This event is in the same lane, so its completion would include a stale acknowledgement.
    save_orders(&db, 1, 1).await;
    gated.let_through(1);
    relay.status().wait_for(|status| status.published > 0).await.unwrap();
    relay.stop().await.unwrap();
    assert_eq!(db.texts("SELECT state FROM outbox_status WHERE state <> 'published'").await, ["quarantined"]);
}
