//! Deployments that add or remove a handler while another instance of the consumer runs.

use std::time::Duration;

use outbox_runtime::{
    event::SKIPPED_EVENT,
    prelude::*,
    replay::{Replay, ReplayError, Selection},
    testing::advance_clock,
};

use super::{
    fixture::*,
    heartbeat::until_health,
    shop::{Change, book, booked, bookings, shop, unbook},
};
use crate::{
    fixtures::order::{OrderPlaced, OrderRaised},
    relay::age,
    support::TestDb,
};

/// No parked event is retried until the test advances the clock.
const INTERVAL: Duration = Duration::from_hours(1);

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "ledger.refunded", version = 1, formerly = "ledger.returned")]
struct Refunded {
    amount: i64,
}

#[derive(Debug, EventSet)]
enum Correction {
    Refunded(Refunded),
}

async fn refund(event: Refunded, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
    add::<1>(Added { amount: -event.amount }, delivery, tx).await
}

async fn correct(event: Correction, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
    let Correction::Refunded(event) = event;
    refund(event, delivery, tx).await
}

fn billing(db: &TestDb) -> ConsumerBuilder {
    Consumer::builder(db.conn.clone(), "billing").upgrade_retry_interval(INTERVAL).on(add::<1>)
}

async fn start(builder: ConsumerBuilder) -> (Consumer, Broker) {
    let (broker, source) = Broker::new();
    (within(builder.start(source)).await.unwrap(), broker)
}

#[databases(sqlite, postgres, mariadb)]
async fn old_instance_parks_events_for_an_added_handler(db: TestDb) {
    make_ledger(&db.conn).await;
    let (old, mut broker) = start(billing(&db)).await;
    broker.settle(&event_of("ledger.refunded", 1, "a", 1)).await;
    let (new, _broker) = start(billing(&db).on(correct)).await;
    broker.settle(&event_of("ledger.unknown", 1, "a", 2)).await;
    broker.settle(&event_of("ledger.refunded", 1, "a", 3)).await;
    broker.settle(&event("a", 4)).await;
    broker.settle(&event_of("ledger.returned", 1, "b", 1)).await;
    assert_eq!(parked(&db.conn, "a").await, ["3 newer_version 0", "4 behind_parked 0"]);
    assert_eq!(parked(&db.conn, "b").await, ["1 newer_version 0"]);

    old.stop().await.unwrap();
    advance_clock(&db.conn, INTERVAL).await.unwrap();
    until(&mut new.status(), |status| status.applied == 3).await;
    assert_eq!(effects(&db.conn, "a").await, [3, 4]);
    assert_eq!(effects(&db.conn, "b").await, [1]);
}

#[databases(sqlite, postgres, mariadb)]
async fn parked_events_are_skipped_once_no_live_instance_handles_them(db: TestDb) {
    make_ledger(&db.conn).await;
    let (remaining, mut broker) = start(billing(&db)).await;
    for (round, aggregate) in [(1, "stopped"), (2, "crashed")] {
        let (removed, _broker) = start(billing(&db).on(refund)).await;
        broker.settle(&event_of("ledger.refunded", 1, aggregate, 1)).await;
        broker.settle(&event(aggregate, 2)).await;
        assert_eq!(parked(&db.conn, aggregate).await, ["1 newer_version 0", "2 behind_parked 0"]);
        removed.stop().await.unwrap();
        if aggregate == "crashed" {
            age(&db, "consumer_instances", "steady_since", 1, "1 = 1").await;
            age(&db, "consumer_instances", "heartbeat_at", 1, "state = 'stopped'").await;
            db.run("UPDATE consumer_instances SET state = 'running'").await;
        }
        advance_clock(&db.conn, INTERVAL).await.unwrap();
        until(&mut remaining.status(), |status| (status.ignored, status.applied) == (round, round)).await;
        assert_eq!(effects(&db.conn, aggregate).await, [2]);
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn batch_parks_unhandled_events_for_an_added_raw_handler(db: TestDb) {
    make_ledger(&db.conn).await;
    let (_new, _broker) = start(billing(&db).on(async |_: Envelope, _: Delivery, _: &Tx| Ok(()))).await;
    // The events are queued before the consumer starts, so that it reads them as one batch.
    let (broker, source) = Broker::new();
    for (sequence, event_type) in (1..).zip(["ledger.added", "ledger.unknown", "ledger.added"]) {
        broker.deliver(&event_of(event_type, 1, "a", sequence)).await;
    }
    broker.deliver(&event_of(SKIPPED_EVENT, 1, "b", 1)).await;
    let old = within(billing(&db).concurrency(1).batch_size(50).start(source)).await.unwrap();
    db.until("SELECT count(*) FROM consumer_parked WHERE aggregate_id = 'a'", 2).await;
    until(&mut old.status(), |status| status.ignored == 1).await;
    assert_eq!(parked(&db.conn, "a").await, ["2 newer_version 0", "3 behind_parked 0"]);
    assert_eq!(effects(&db.conn, "a").await, [1]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn outage_does_not_hide_an_added_handler(db: TestDb) {
    make_ledger(&db.conn).await;
    let (old, mut broker) = start(billing(&db)).await;
    // The new instance has not reconnected after the outage, so it writes no heartbeat.
    let (new, _broker) = start(billing(&db).on(refund)).await;
    new.stop().await.unwrap();
    db.run("UPDATE consumer_instances SET state = 'running'").await;
    age(&db, "consumer_instances", "steady_since", 3, "1 = 1").await;
    age(&db, "consumer_instances", "heartbeat_at", 2, "1 = 1").await;
    broker.settle(&event_of("ledger.refunded", 1, "a", 1)).await;
    assert_eq!(parked(&db.conn, "a").await, ["1 newer_version 0"]);

    until_health(&db, |health| health.instances.len() == 1).await;
    broker.settle(&event_of("ledger.refunded", 1, "b", 1)).await;
    assert_eq!(parked(&db.conn, "b").await, ["1 newer_version 0"]);

    old.stop().await.unwrap();
    let (_restarted, mut broker) = start(billing(&db)).await;
    broker.settle(&event_of("ledger.refunded", 1, "c", 1)).await;
    assert_eq!(parked(&db.conn, "c").await, ["1 newer_version 0"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rebuild_without_an_added_handler_is_refused(db: TestDb) {
    let (ids, live) = shop(&db, 1, 2).await;
    let old = || Consumer::builder(db.conn.clone(), "billing").on(book);
    let rebuild = |consumer: ConsumerBuilder| {
        Box::pin(Replay::rebuild(db.conn.clone(), Selection::all(), consumer, unbook).run())
    };
    let (new, mut broker) = start(old().on(refund)).await;
    broker.settle(&live[0]).await;
    let refused = within(rebuild(old())).await;
    assert!(
        matches!(&refused, Err(ReplayError::InvalidConfig(problem)) if problem.contains("`ledger.refunded`")),
        "{refused:?}"
    );
    broker.settle(&live[1]).await;
    assert_eq!(booked(&db, ids[0]).await, bookings("live", 1..=2));

    within(rebuild(old().on(refund))).await.unwrap();
    new.stop().await.unwrap();
    within(rebuild(old())).await.unwrap();
    assert_eq!(booked(&db, ids[0]).await, bookings("replay", 1..=2));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rebuild_is_not_resumed_without_an_added_handler(db: TestDb) {
    let (ids, _) = shop(&db, 1, 2).await;
    let builder = || Consumer::builder(db.conn.clone(), "billing");
    let (_new, _broker) = start(builder().on(book).on(refund)).await;
    let failing = builder().on(refund).on(async |change: Change, delivery: Delivery, tx: &Tx| {
        if delivery.aggregate_sequence() == 2 {
            return Err(HandlerError::msg("no good"));
        }
        book(change, delivery, tx).await
    });
    let replay = Replay::rebuild(db.conn.clone(), Selection::all(), failing, unbook);
    let id = replay.id();
    let failed = within(Box::pin(replay.run())).await;
    assert!(matches!(&failed, Err(ReplayError::Failed { .. })), "{failed:?}");

    let resume =
        |consumer: ConsumerBuilder| Box::pin(Replay::resume_rebuild(db.conn.clone(), id, consumer, unbook).run());
    let refused = within(resume(builder().on(book))).await;
    assert!(
        matches!(&refused, Err(ReplayError::InvalidConfig(problem)) if problem.contains("`ledger.refunded`")),
        "{refused:?}"
    );
    assert_eq!(db.count("SELECT count(*) FROM consumer_rebuild_locks WHERE locked_by IS NOT NULL").await, 1);

    within(resume(builder().on(book).on(refund))).await.unwrap();
    db.until("SELECT count(*) FROM consumer_parked", 0).await;
    assert_eq!(booked(&db, ids[0]).await, bookings("replay", 1..=2));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn resumed_rebuild_does_not_repeat_events_for_a_handler_that_it_did_not_reset(db: TestDb) {
    let (_, live) = shop(&db, 1, 2).await;
    let builder = || Consumer::builder(db.conn.clone(), "billing");
    let full = || {
        builder()
            .on(async |_: OrderPlaced, _: Delivery, _: &Tx| Ok(()))
            .on(async |event: OrderRaised, delivery: Delivery, tx: &Tx| book(Change::Raised(event), delivery, tx).await)
    };
    let (running, mut broker) = start(full()).await;
    for event in &live {
        broker.settle(event).await;
    }
    running.stop().await.unwrap();
    let old = builder().on(async |_: OrderPlaced, _: Delivery, _: &Tx| Err(HandlerError::msg("no good")));
    let keep = async move |_: &Tx| -> Result<(), HandlerError> { Ok(()) };
    let replay = Replay::rebuild(db.conn.clone(), Selection::all(), old, keep);
    let id = replay.id();
    within(Box::pin(replay.run())).await.unwrap_err();

    let refused = within(Box::pin(Replay::resume_rebuild(db.conn.clone(), id, full(), unbook).run())).await;
    assert_eq!(db.rows("ledger").await, 1);
    assert!(matches!(&refused, Err(ReplayError::InvalidConfig(problem)) if problem.contains("replace")), "{refused:?}");
    let replacement = Replay::rebuild(db.conn.clone(), Selection::all(), full(), unbook).replaces(id);
    within(Box::pin(replacement.run())).await.unwrap();
    assert_eq!(db.rows("ledger").await, 1);
}
