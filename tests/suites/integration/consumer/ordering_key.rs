//! Consumers order events by their ordering key, across producers, renames and restores.

use chrono::{DateTime, TimeDelta, Utc};
use outbox_runtime::{
    Consumer, Envelope, Projection,
    admin::{
        RebuildError,
        repair::{self, Audit, Change, EventRepair, Target},
    },
    consumer::{ConsumerState, ConsumerStatus},
    event::UNREADABLE_EVENT,
    replay::{Replay, Selection},
};
use outbox_test_support::{
    ConsumerBuilderExt as _, TestDb,
    consumer::{
        Broker, add, effects, event, event_of, make_ledger, parked,
        shop::{book, booked, publish, raise, shop},
        until,
    },
    projection::rebuild_running,
    publisher::Recorder,
    wait::within,
};
use tokio::sync::watch;

const BILLING: Target<'static> = Target::Consumer("billing");
const AUDIT: Audit<'static> = Audit::new("ada", "invalid");

fn start(db: &TestDb, batch: usize) -> (Broker, watch::Receiver<ConsumerStatus>) {
    let consumer = Consumer::builder(db.conn.clone(), "billing").batch_size(batch).on(add::<1>).on(book);
    let status = consumer.status();
    let (broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    (broker, status)
}

fn from_producer(producer_id: &str, mut event: Envelope) -> Envelope {
    event.context.producer_id = producer_id.into();
    event
}

fn renamed(mut event: Envelope) -> Envelope {
    event.context.sequence_name = Some(std::mem::replace(&mut event.context.aggregate_type, "journal".into()));
    event
}

/// Deletes the consumer's state, like a restore of a backup from before its first event.
async fn restore_empty_backup(db: &TestDb) {
    for table in ["ledger", "outbox_consumer_processed", "outbox_consumer_positions"] {
        db.run(&format!("DELETE FROM {table}")).await;
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn producers_with_equal_aggregates_are_independent(db: TestDb) {
    make_ledger(&db.conn).await;
    for batch in [1, 50] {
        let (broker, mut status) = start(&db, batch);
        let ids: Vec<String> = (1..=10).map(|id| format!("{batch}-{id}")).collect();
        let rounds = [("a", "unknown.type", 1), ("b", "ledger.added", 1), ("b", "ledger.added", 2)];
        for (producer, event_type, sequence) in rounds {
            for id in &ids {
                broker.deliver(&from_producer(producer, event_of(event_type, 1, id, sequence))).await;
            }
        }
        let status = until(&mut status, |status| status.applied + status.unhandled + status.parked == 30).await;
        assert_eq!((status.applied, status.unhandled), (20, 10));
        for id in &ids {
            assert_eq!(effects(&db.conn, id).await, [1, 2]);
        }
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn order_is_kept_during_a_rolling_rename(db: TestDb) {
    make_ledger(&db.conn).await;
    let (mut broker, mut status) = start(&db, 1);
    for event in [event("a", 1), event_of("ledger.added", 2, "a", 2), event("a", 3), renamed(event("a", 4))] {
        broker.settle(&event).await;
    }
    assert_eq!(parked(&db.conn, "a").await, ["2 newer_version 0", "3 behind_parked 0", "4 behind_parked 0"]);
    drop(broker);
    until(&mut status, |status| status.state() == ConsumerState::Stopped).await;

    let (mut broker, source) = Broker::new();
    tokio::spawn(Consumer::builder(db.conn.clone(), "billing").on(add::<2>).run(source));
    db.until("SELECT count(*) FROM ledger", 4).await;
    broker.settle(&event("a", 5)).await;
    broker.settle(&renamed(event("a", 6))).await;
    assert_eq!(effects(&db.conn, "a").await, [1, 2, 3, 4, 5, 6]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn aggregates_can_share_a_sequence(db: TestDb) {
    make_ledger(&db.conn).await;
    let (mut broker, mut status) = start(&db, 1);
    for mut event in [event("b", 2), event("a", 1), event("a", 3)] {
        event.context.sequence_id = Some("all/0".into());
        broker.settle(&event).await;
    }
    until(&mut status, |status| status.applied == 3).await;
    assert_eq!(db.texts("SELECT aggregate FROM ledger ORDER BY id").await, ["a", "b", "a"]);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn skipping_a_corrupt_envelope_keeps_its_key(db: TestDb) {
    make_ledger(&db.conn).await;
    let (mut broker, mut status) = start(&db, 1);
    let mut first = from_producer("shop", renamed(event("a", 1)));
    first.payload["amount"] = "invalid".into();
    broker.settle(&first).await;
    db.run("UPDATE outbox_consumer_parked SET envelope = '{}'").await;
    broker.settle(&from_producer("shop", event("a", 2))).await;
    EventRepair::new(BILLING, first.context.event_id, Change::Skip).apply(&db.conn, AUDIT).await.unwrap();
    until(&mut status, |status| status.applied == 1).await;
    assert_eq!(effects(&db.conn, "a").await, [2]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn invalid_keys_are_quarantined_and_do_not_collide(db: TestDb) {
    make_ledger(&db.conn).await;
    let (mut broker, _status) = start(&db, 1);
    // The first and last keys are both displayed as `shop/ledger/ledger/a`.
    broker.settle(&from_producer("shop/ledger", event("a", 1))).await;
    broker.settle(&from_producer(&"x".repeat(400), event("a", 1))).await;
    broker.settle(&from_producer("shop", event("ledger/a", 1))).await;
    assert_eq!(db.texts("SELECT aggregate FROM ledger").await, ["ledger/a"]);
    let stuck = repair::list(&db.conn, BILLING, None, 10).await.unwrap();
    assert_eq!(stuck.iter().map(|event| event.event_type.as_str()).collect::<Vec<_>>(), [UNREADABLE_EVENT; 2]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn restored_consumer_waits_for_the_replay(db: TestDb) {
    let (ids, placed) = shop(&db, 1, 1).await;
    let (mut broker, mut status) = start(&db, 1);
    broker.settle(&placed[0]).await;
    restore_empty_backup(&db).await;
    raise(&db.conn, ids[0], 1).await;
    broker.settle(&publish(&db).await[0]).await;
    assert_eq!(parked(&db.conn, &ids[0].to_string()).await, ["2 gap 0"]);

    let recorder = Recorder::new();
    let since_backup = Selection::all().recorded(DateTime::UNIX_EPOCH, Utc::now() + TimeDelta::hours(1));
    let replay = Replay::publish(db.conn.clone(), since_backup.recipient("billing"), recorder.clone());
    within(replay.run()).await.unwrap();
    for event in recorder.log() {
        broker.settle(&event).await;
    }
    raise(&db.conn, ids[0], 1).await;
    broker.settle(&publish(&db).await[0]).await;
    until(&mut status, |status| status.applied == 4).await;
    assert_eq!(booked(&db, ids[0]).await, ["live 1", "live 2", "live 3"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rebuild_with_several_producers_is_refused(db: TestDb) {
    let (ids, _) = shop(&db, 1, 1).await;
    let billing = || {
        Projection::builder(db.conn.clone(), "billing")
            .table("ledger")
            .order_by_aggregate()
            .outbox(db.conn.clone())
            .on(add::<1>)
            .on(book)
    };
    let (mut broker, source) = Broker::new();
    tokio::spawn(billing().run(source));
    broker.settle(&from_producer("warehouse", event("a", 1))).await;
    let result = rebuild_running(&db, "billing").await;
    let Err(RebuildError::IncompleteHistory(problem)) = &result else { panic!("{result:?}") };
    assert!(problem.contains("warehouse"), "{problem}");
    raise(&db.conn, ids[0], 1).await;
    broker.settle(&publish(&db).await[0]).await;
    assert_eq!(booked(&db, ids[0]).await, ["live 1", "live 2"]);
    assert_eq!(effects(&db.conn, "a").await, [1]);
}
