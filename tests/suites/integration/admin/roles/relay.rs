//! Privileges of the `outbox_relay` role.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use chrono::Utc;
use outbox_runtime::{
    Envelope, Relay, Service,
    admin::{
        Sampler,
        erasure::{self, EraseOptions},
        repair::{self, RepairFilter, Target},
    },
    notify::Notifications,
    relay::RelayStatus,
    retention::{CleanupConfig, Retention},
    transport::PublishError,
};
use outbox_test_support::{
    Kind, RETRY,
    fixtures::order::{Order, OrderRaised},
    notify::insert_without_notification,
    publisher::{Failing, Recorder},
    relay::{fast_relay, pending, save_orders},
    retention::age,
};

use super::{Client, RoleFixture, assert_minimal, assert_sufficient};

const HOUR: Duration = Duration::from_hours(1);

async fn wait_for_relay(relay: &Relay, reached: impl FnMut(&RelayStatus) -> bool) {
    let mut status = relay.status();
    let waiting = tokio::time::timeout(Duration::from_secs(20), status.wait_for(reached)).await;
    waiting.unwrap_or_else(|_| panic!("{:?}", relay.status().borrow())).unwrap();
}

/// Returns a publisher that rejects events with `by_cents == 13` while `rejecting` is set.
fn rejecting_publisher(
    rejecting: &Arc<AtomicBool>,
) -> Failing<impl Fn(&Envelope) -> Result<(), PublishError> + Clone + use<>> {
    let rejecting = Arc::clone(rejecting);
    let decide = move |event: &Envelope| match event.payload["by_cents"].as_i64() {
        Some(13) if rejecting.load(Ordering::SeqCst) => Err(PublishError::rejected("unlucky")),
        _ => Ok(()),
    };
    Failing { recorder: Recorder::new(), decide }
}

/// Exercises publishing, a timer that fires and one that fails, holds, retries and lane rebalancing.
async fn publish_events(fixture: &RoleFixture, Client { db, .. }: &Client) {
    let owner = &fixture.db;
    save_orders(owner, 5, 15).await;
    let mut order = Order::place(0);
    for name in ["valid", "corrupt"] {
        order.schedule_timer(name, Utc::now(), OrderRaised { by_cents: 1 });
    }
    order.save(&owner.conn).await.unwrap();
    owner.run("UPDATE outbox_timers SET headers = '[]' WHERE name = 'corrupt'").await;
    let rejecting = Arc::new(AtomicBool::new(true));
    let relay = fast_relay(db, rejecting_publisher(&rejecting)).start().await.unwrap();
    wait_for_relay(&relay, |status| status.quarantined == 5 && status.published == 67).await;
    owner.until("SELECT count(*) FROM outbox_timers WHERE last_error IS NOT NULL", 1).await;
    rejecting.store(false, Ordering::SeqCst);
    repair::retry_all(&owner.conn, Target::Outbox, &RepairFilter::default(), RETRY).await.unwrap();
    wait_for_relay(&relay, |status| status.published == 77).await;
    owner.until("SELECT count(*) FROM outbox_holds", 0).await;
    let other = fast_relay(db, Recorder::new()).start().await.unwrap();
    wait_for_relay(&other, |status| status.lanes == 32).await;
    relay.stop().await.unwrap();
    wait_for_relay(&other, |status| status.lanes == 64).await;
    other.stop().await.unwrap();
    assert_eq!((pending(owner).await, owner.rows("outbox_holds").await), (0, 0));
    Sampler::new(db.clone()).sample().await.unwrap();
}

/// Exercises `LISTEN`. The poll interval is so long that only a notification can wake the relay.
async fn wake_on_notification(fixture: &RoleFixture, Client { db, .. }: &Client) {
    if fixture.db.kind != Kind::Postgres {
        return;
    }
    let relay =
        fast_relay(db, Recorder::new()).lease(HOUR).poll_interval(HOUR, HOUR).listen(true).start().await.unwrap();
    wait_for_relay(&relay, |status| status.notifications == Notifications::Working && status.caught_up).await;
    insert_without_notification(&fixture.db, 1).await;
    let channel = "SELECT 'outbox_' || oid::text FROM pg_namespace WHERE nspname = current_schema()";
    fixture.db.run(&format!("NOTIFY {}, 'committed'", fixture.db.texts(channel).await[0])).await;
    wait_for_relay(&relay, |status| status.published == 1).await;
    relay.stop().await.unwrap();
}

/// Exercises the retention of a service without a relay.
async fn advertise_retention(fixture: &RoleFixture, client: &Client) {
    let combined = fixture.login_as(&["outbox_writer", "outbox_relay"]).await;
    let service = Service::builder(combined.db.clone());
    let service = service.retention(Retention::Forever).start().await.unwrap();
    service.stop().await.unwrap();
    client.merge_statements(&combined, "outbox_retentions");
    // The retention outlasts the service, and would prevent cleanup.
    fixture.db.run("DELETE FROM outbox_retentions").await;
}

/// Exercises deletion by age.
async fn run_cleanup(fixture: &RoleFixture, Client { db, .. }: &Client) {
    let owner = &fixture.db;
    let config = CleanupConfig::default().interval(Duration::from_millis(20)).pause_factor(0);
    let builder = fast_relay(db, Recorder::new()).cleanup_config(config);
    save_orders(owner, 2, 2).await;
    // Late publications are recorded.
    age(owner, "outbox_events", "recorded_at", 2, "1 = 1").await;
    let relay = builder.retention(Retention::For(HOUR)).start().await.unwrap();
    wait_for_relay(&relay, |status| status.published == 4).await;
    for (table, column) in [("outbox_events", "recorded_at"), ("outbox_published", "published_at")] {
        age(owner, table, column, 2, "1 = 1").await;
    }
    owner.until("SELECT count(*) FROM outbox_events", 0).await;
    relay.stop().await.unwrap();
    assert_eq!((owner.rows("outbox_events").await, owner.rows("outbox_published").await), (0, 0));
}

/// Exercises the clearing of a response that precedes an erasure.
async fn clear_response(fixture: &RoleFixture, Client { db, .. }: &Client) {
    let owner = &fixture.db;
    owner
        .run("INSERT INTO outbox_idempotency_keys (idempotency_key, fingerprint, response) VALUES ('a', 'f', '1')")
        .await;
    let id = uuid::Uuid::now_v7();
    Order::place_as(id, 1).save(&owner.conn).await.unwrap();
    erasure::erase(&owner.conn, "order", &id.to_string(), RETRY, EraseOptions::default()).await.unwrap();
    let config = CleanupConfig::default().erased_response_retention(Duration::ZERO);
    let relay = fast_relay(db, Recorder::new()).cleanup_config(config).start().await.unwrap();
    owner.until("SELECT count(*) FROM outbox_idempotency_keys WHERE response = '1' OR fingerprint = 'f'", 0).await;
    relay.stop().await.unwrap();
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn relay_clears_responses_without_the_grant_for_request_hashes() {
    super::on_both_databases(true, async |fixture| {
        let owner = &fixture.db;
        let revoke = "REVOKE SELECT (fingerprint), UPDATE (fingerprint) ON outbox_idempotency_keys FROM outbox_relay";
        owner.run(&fixture.prefix_roles(revoke)).await;
        let insert = "INSERT INTO outbox_idempotency_keys (idempotency_key, fingerprint, response)";
        for key in ["a", "b", "c"] {
            owner.run(&format!("{insert} VALUES ('{key}', 'f', '1')")).await;
        }
        let id = uuid::Uuid::now_v7();
        Order::place_as(id, 1).save(&owner.conn).await.unwrap();
        let id = id.to_string();
        erasure::erase(&owner.conn, "order", &id, RETRY, EraseOptions::default()).await.unwrap();

        let client = fixture.login_as(&["outbox_relay"]).await;
        let config = CleanupConfig::default().erased_response_retention(Duration::ZERO).delete_batch_size(1);
        let relay = fast_relay(&client.db, Recorder::new()).cleanup_config(config).start().await.unwrap();
        owner.until("SELECT count(*) FROM outbox_idempotency_keys WHERE response = '1'", 0).await;
        relay.stop().await.unwrap();
        let report = erasure::report(&owner.conn, "order", &id, None, &[]).await.unwrap().unwrap();
        assert!(report.newest_response.is_some(), "the hashes remain");
    })
    .await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn relay_privileges_are_sufficient_and_minimal() {
    let basic_workload = async |fixture: &RoleFixture, client: &Client| {
        publish_events(fixture, client).await;
        wake_on_notification(fixture, client).await;
    };
    let denied = [
        "DELETE FROM outbox_events",
        "INSERT INTO outbox_repairs (actor) VALUES ('x')",
        "SELECT response FROM outbox_idempotency_keys",
    ];
    assert_sufficient("outbox_relay", basic_workload, &denied).await;
    let full_workload = async |fixture: &RoleFixture, client: &Client| {
        advertise_retention(fixture, client).await;
        publish_events(fixture, client).await;
        run_cleanup(fixture, client).await;
        clear_response(fixture, client).await;
    };
    let denied = [
        "UPDATE outbox_events SET payload = NULL",
        "UPDATE outbox_timers SET payload = '{}'",
        "UPDATE outbox_pending SET lane = 0",
        "DELETE FROM outbox_sequences",
        "DELETE FROM outbox_idempotency_keys",
        "SELECT reason FROM outbox_audit",
        "SELECT envelope FROM outbox_consumer_parked",
        "DELETE FROM outbox_consumer_processed",
        "SELECT last_sequence FROM outbox_consumer_positions",
        "DROP TABLE outbox_events",
    ];
    assert_minimal("outbox_relay", full_workload, &denied).await;
}
