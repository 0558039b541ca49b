//! Privileges of the `outbox_consumer` role.

use std::time::Duration;

use checkout::events::OutOfStock;
use outbox_runtime::{
    __private::test_hooks::advance_clock,
    Consumer, Delivery, Envelope, HandlerError, Projection, Tx,
    admin::{Rebuild, Sampler},
    consumer::{
        Index,
        effects::{CallError, Effects},
    },
    retention::CleanupConfig,
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind,
    consumer::{AUDIT, Added, Broker, add, event, event_of, fast_retries, parked, until},
    retention::age,
    saga::{self, Orchestrator, prepaid},
    wait::within,
};

use super::{Client, RoleFixture, assert_minimal, assert_sufficient, service::EmptyIndex};

const HOUR: Duration = Duration::from_hours(1);

/// Adds a ledger row, or fails if the amount is 13.
async fn handle(added: Added, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    if added.amount == 13 {
        anyhow::bail!("unlucky");
    }
    add(added, delivery, tx).await
}

/// Exercises delivery, deduplication, gaps, retries, quarantine, erasure and batching.
async fn consume(fixture: &RoleFixture, Client { db, .. }: &Client) {
    let consumer = Consumer::builder(db.clone(), "billing").retries(fast_retries()).batch_size(10).on(handle);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    let running = tokio::spawn(consumer.run(source));
    let events: Vec<Envelope> = (1..=14).map(|sequence| event("a", sequence)).collect();
    broker.settle(&events[0]).await;
    broker.settle(&events[0]).await;
    broker.settle(&events[2]).await;
    for event in &events[1..] {
        broker.deliver(event).await;
    }
    for _ in &events[1..] {
        broker.acknowledged().await;
    }
    until(&mut status, |status| status.applied == 12 && status.quarantined == 1).await;
    assert_eq!(parked(&fixture.db.conn, "a").await, ["13 quarantined 3", "14 behind_parked 0"]);
    let retry = "INSERT INTO outbox_consumer_repairs (repair_id, consumer_name, event_id, kind, original, actor, \
                 reason, aggregate_key, aggregate_sequence) \
                 SELECT event_id, consumer_name, event_id, 'retry', envelope, 'ada', 'again', ordering_key, \
                 aggregate_sequence FROM outbox_consumer_parked";
    fixture.db.run(retry).await;
    broker.settle(&event_of("outbox.erased", 1, "a", 15)).await;
    broker.settle(&event_of("ledger.unhandled", 1, "u", 1)).await;
    drop(broker);
    within(running).await.unwrap().unwrap();

    // Repeat without ordering.
    let consumer = Consumer::builder(db.clone(), "search").unordered().retries(fast_retries()).on(handle);
    let (mut broker, source) = Broker::new();
    let running = tokio::spawn(consumer.run(source));
    for event in events.iter().rev() {
        broker.settle(event).await;
    }
    // An erased event that the handler keeps rejecting is omitted, and its row is then marked as unhandled.
    let mut erased = event("e", 13);
    erased.context.headers.insert(outbox_runtime::event::ERASED_HEADER.into(), "true".into());
    broker.settle(&erased).await;
    let unhandled = "SELECT count(unhandled_type) FROM outbox_consumer_processed WHERE consumer_name = 'search'";
    fixture.db.until(unhandled, 1).await;
    drop(broker);
    within(running).await.unwrap().unwrap();
    Sampler::new(db.clone()).sample().await.unwrap();
}

/// Exercises the effect journal and inbox cleanup.
async fn run_effects_and_cleanup(fixture: &RoleFixture, Client { db, .. }: &Client) {
    let consumer = Consumer::builder(db.clone(), "mail")
        .inbox_retention(HOUR)
        .cleanup_config(CleanupConfig::default().interval(Duration::from_millis(20)).pause_factor(0))
        .retries(fast_retries())
        .effects(async |event: Added, _: Delivery, effects: Effects| {
            let send = async || match event.amount {
                2 => Err(CallError::rejected("no such address")),
                amount => Ok(amount),
            };
            effects.at_least_once("mail", send).await?;
            Ok(())
        })
        .on(handle);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    let running = tokio::spawn(consumer.run(source));
    broker.settle(&event("b", 1)).await;
    broker.settle(&event("b", 2)).await;
    until(&mut status, |status| status.quarantined == 1).await;
    age(&fixture.db, "outbox_consumer_processed", "processed_at", 2, "consumer_name = 'mail'").await;
    until(&mut status, |status| status.cleaned == 1).await;
    drop(broker);
    within(running).await.unwrap().unwrap();
}

async fn run_projection(fixture: &RoleFixture, Client { db, .. }: &Client) {
    // A new projection waits until its table is empty.
    fixture.db.run("DELETE FROM ledger").await;
    let totals = Projection::builder(db.clone(), "totals")
        .table("ledger")
        .order_by_aggregate()
        .outbox(fixture.db.conn.clone())
        .on(handle);
    let (mut broker, source) = Broker::new();
    let projection = within(totals.start(source)).await.unwrap();
    broker.settle(&event("p", 1)).await;
    until(&mut projection.status(), |status| status.applied == 1).await;
    // The event is in no log.
    within(Rebuild::new("totals").accept_partial_history(true).run(&fixture.db.conn, AUDIT)).await.unwrap();
    if fixture.db.kind == Kind::Postgres {
        // The table now appears to have been recreated.
        fixture.db.run("UPDATE outbox_consumer_tables SET table_id = 'orders'::regclass").await;
        fixture.db.until("SELECT count(*) FROM outbox_consumer_tables WHERE table_id = 'ledger'::regclass", 1).await;
    }
    projection.stop().await.unwrap();
}

async fn run_index(fixture: &RoleFixture, Client { db, .. }: &Client) {
    let (mut broker, source) = Broker::new();
    let index = Index::builder(db.clone(), "orders", EmptyIndex).outbox(fixture.db.conn.clone());
    let index = within(index.start(source)).await.unwrap();
    let mut raised = event("i", 1);
    raised.event_type = "order.raised".into();
    raised.payload = serde_json::json!({ "by_cents": 1 });
    broker.settle(&raised).await;
    fixture.db.until("SELECT count(*) FROM outbox_consumer_documents", 0).await;
    index.stop().await.unwrap();
}

/// Exercises a saga's replies, deadlines, retention and buffer, which also need the writer role.
async fn run_saga(fixture: &RoleFixture, client: &Client) {
    let combined = fixture.login_as(&["outbox_consumer", "outbox_writer"]).await;
    let mut shop = Orchestrator::start(&combined.db, saga::builder().retention(HOUR).build().unwrap()).await;
    shop.send(saga::placed(1)).await;
    shop.send(saga::placed(2)).await;
    shop.send(OutOfStock { order: 2 }).await;
    advance_clock(&fixture.db.conn, 2 * HOUR).await.unwrap();
    saga::wait_for(&combined.db, 1, "compensating reserve").await;
    fixture.db.until("SELECT count(*) FROM outbox_consumer_sagas WHERE saga_key = '2'", 0).await;
    // An old start event with a used key looks for an operator's retry.
    let mut late = saga::envelope(&saga::placed(2));
    late.context.occurred_at = chrono::Utc::now() - 3 * HOUR;
    shop.broker.settle(&late).await;
    // An erased start event is recorded as an omission.
    let mut erased = saga::envelope(&saga::placed(4));
    erased.context.headers.insert(outbox_runtime::event::ERASED_HEADER.into(), "true".into());
    shop.broker.settle(&erased).await;
    shop.stop().await;
    let mut shop = Orchestrator::start(&combined.db, prepaid::saga()).await;
    shop.send(prepaid::paid(3, "a")).await;
    shop.send(saga::placed(3)).await;
    shop.send(OutOfStock { order: 3 }).await;
    shop.stop().await;
    assert_eq!(saga::sent(&fixture.db, 3).await, ["stock.reserve", "prepaid.refund_due"]);
    client.merge_statements(&combined, "outbox_consumer_saga");
    client.merge_statements(&combined, "outbox_consumer_repairs");
    client.merge_statements(&combined, "outbox_consumer_omissions");
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn consumer_privileges_are_sufficient_and_minimal() {
    let optional = [
        "DELETE FROM outbox_consumer_processed",
        "DELETE FROM outbox_consumer_positions",
        "DELETE FROM outbox_consumer_omissions",
    ];
    assert_sufficient("outbox_consumer", consume, &optional).await;
    let full_workload = async |fixture: &RoleFixture, client: &Client| {
        consume(fixture, client).await;
        run_effects_and_cleanup(fixture, client).await;
        run_projection(fixture, client).await;
        run_index(fixture, client).await;
        run_saga(fixture, client).await;
    };
    let denied = [
        "INSERT INTO outbox_events (event_id) VALUES ('00000000-0000-7000-8000-000000000000')",
        "SELECT payload FROM outbox_events",
        "DELETE FROM outbox_pending",
        "INSERT INTO outbox_pending (lane, event_id) VALUES (1, '00000000-0000-7000-8000-000000000000')",
        "UPDATE outbox_sequences SET last_sequence = 0",
        "UPDATE outbox_lanes SET claimed_by = 'x'",
        "SELECT response FROM outbox_idempotency_keys",
        "DELETE FROM outbox_consumer_registry",
        "DELETE FROM outbox_consumer_repairs",
        "DELETE FROM outbox_consumer_erasures",
        "DROP TABLE outbox_consumer_processed",
    ];
    assert_minimal("outbox_consumer", full_workload, &denied).await;
}
