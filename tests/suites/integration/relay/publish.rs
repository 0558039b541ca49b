//! Every committed event is published, in order within its aggregate.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use outbox_runtime::transport::Destination;
use outbox_test_support::{
    Kind, TestDb,
    fixtures::{self, order::Order},
    publisher::{Gated, Recorder},
    relay::{fast_relay, long_lease_relay, pending, save_orders},
};
use sea_orm::TransactionTrait as _;
use uuid::Uuid;

#[databases(sqlite, postgres, mariadb)]
async fn committed_events_are_published_in_sequence_order(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut order = Order::place(100);
    let id = order.save(&db.conn).await.unwrap().aggregate_id.clone();
    let recorder = Recorder::new();
    let relay = long_lease_relay(&db.conn, recorder.clone()).start().await.unwrap();
    for by in 1..=20 {
        order.raise(by);
        order.save(&db.conn).await.unwrap();
    }
    recorder.wait_for(21).await;
    assert_eq!(recorder.sequences(&id), (1..=21).collect::<Vec<_>>());
    relay.stop().await.unwrap();
    assert_eq!(pending(&db).await, 0);
    assert_eq!(db.count("SELECT count(*) FROM outbox_lanes WHERE claimed_by IS NOT NULL").await, 0);
    assert_eq!(db.count("SELECT count(*) FROM outbox_relays").await, 0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn backlog_of_many_aggregates_is_published_once_in_order(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 300, 10).await;
    let recorder = Recorder::new();
    let relay = fast_relay(&db.conn, recorder.clone()).fetch_size(100).start().await.unwrap();
    relay.status().wait_for(|status| status.published >= 3_000 && status.caught_up).await.unwrap();
    let log = recorder.log();
    assert_eq!(log.len(), 3_000, "events must not be duplicated without a failure");
    assert_eq!(recorder.ids().into_iter().collect::<BTreeSet<Uuid>>().len(), 3_000);
    for id in ids {
        assert_eq!(recorder.sequences(&id.to_string()), (1..=10).collect::<Vec<_>>());
    }
    relay.stop().await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn event_stays_pending_until_it_is_acknowledged(db: TestDb) {
    fixtures::create_tables(&db).await;
    let publisher = Gated::new();
    let relay = fast_relay(&db.conn, publisher.clone()).start().await.unwrap();
    save_orders(&db, 1, 1).await;
    publisher.wait_for_arrivals(1).await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_eq!(db.rows("outbox_pending").await, 1);
    publisher.let_through(1);
    db.until("SELECT count(*) FROM outbox_pending", 0).await;
    relay.stop().await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn backlog_of_one_aggregate_is_published_in_order(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 1, 2_000).await;
    let recorder = Recorder::new();
    let relay = long_lease_relay(&db.conn, recorder.clone()).fetch_size(50).start().await.unwrap();
    recorder.wait_for(2_000).await;
    assert_eq!(recorder.sequences(&ids[0].to_string()), (1..=2_000).collect::<Vec<_>>());
    relay.stop().await.unwrap();
    assert_eq!(pending(&db).await, 0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn slow_aggregate_does_not_delay_others(db: TestDb) {
    fixtures::create_tables(&db).await;
    // These events are first in the queue and far exceed the buffer limit per aggregate.
    let slow = save_orders(&db, 1, 500).await[0].to_string();
    let others = save_orders(&db, 200, 2).await;
    let gated = Gated::new();
    let publisher = SlowForAggregate { slow: slow.clone(), gated: gated.clone(), others: Recorder::new() };
    let relay = fast_relay(&db.conn, publisher.clone())
        .publish_timeout(Duration::from_millis(1_100))
        .fetch_size(20)
        .start()
        .await
        .unwrap();
    publisher.others.wait_for(400).await;
    for id in others {
        assert_eq!(publisher.others.sequences(&id.to_string()), [1, 2]);
    }
    gated.let_through(10_000);
    gated.recorder.wait_for(500).await;
    let mut seen = gated.recorder.sequences(&slow);
    seen.dedup();
    assert_eq!(seen, (1..=500).collect::<Vec<_>>());
    relay.stop().await.unwrap();
}

#[derive(Clone)]
struct SlowForAggregate {
    slow: String,
    gated: Gated,
    others: Recorder,
}

impl outbox_runtime::transport::Publisher for SlowForAggregate {
    async fn publish(&self, event: &outbox_runtime::Envelope) -> Result<(), outbox_runtime::transport::PublishError> {
        if event.context.aggregate_id == self.slow {
            self.gated.publish(event).await
        } else {
            self.others.publish(event).await
        }
    }

    fn destination(&self) -> Destination {
        Destination::unchecked()
    }
}

/// Positions are allocated before commit, so a plain cursor would skip the late event. This cannot happen on SQLite,
/// which has one writer at a time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn late_commit_with_lower_position_is_published() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let recorder = Recorder::new();
    let relay = fast_relay(&db.conn, recorder.clone()).start().await.unwrap();
    let late = db.conn.begin().await.unwrap();
    let first = Order::place(1).save(&late).await.unwrap().events[0].event_id;
    let second = Order::place(2).save(&db.conn).await.unwrap().events[0].event_id;
    recorder.wait_for(1).await;
    assert_eq!(recorder.ids(), [second]);
    late.commit().await.unwrap();
    recorder.wait_for(2).await;
    assert_eq!(recorder.ids(), [second, first]);
    relay.stop().await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn concurrent_writers_and_relays_preserve_aggregate_order(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 8, 1).await;
    let recorder = Recorder::new();
    let relays = [
        fast_relay(&db.conn, recorder.clone()).start().await.unwrap(),
        fast_relay(&db.connect().await, recorder.clone()).start().await.unwrap(),
    ];
    let rounds: i64 = if db.kind == Kind::Sqlite { 10 } else { 40 };
    let writers: Vec<_> = (0..16)
        .map(|writer: usize| {
            let db = db.conn.clone();
            let id = ids[writer % ids.len()];
            tokio::spawn(async move {
                for _ in 0..rounds {
                    outbox_runtime::transact(&db, async |tx| {
                        let mut order = Order::load(tx, id).await?;
                        order.raise(1);
                        order.save(tx).await?;
                        Ok::<_, outbox_runtime::BoxError>(())
                    })
                    .await
                    .unwrap();
                }
            })
        })
        .collect();
    for writer in writers {
        writer.await.unwrap();
    }
    // Handovers can cause duplicates, so the recorder's count does not show when publishing is done.
    db.until("SELECT count(*) FROM outbox_pending", 0).await;
    let mut first_deliveries: BTreeMap<String, Vec<i64>> = BTreeMap::new();
    for event in recorder.log() {
        let seen = first_deliveries.entry(event.context.aggregate_id).or_default();
        if !seen.contains(&event.context.aggregate_sequence) {
            seen.push(event.context.aggregate_sequence);
        }
    }
    let expected: Vec<i64> = (1..=1 + 2 * rounds).collect();
    assert!(
        first_deliveries.values().all(|seen| *seen == expected),
        "events are missing or out of order: {first_deliveries:?}"
    );
    for relay in relays {
        relay.stop().await.unwrap();
    }
    assert_eq!(pending(&db).await, 0);
}
