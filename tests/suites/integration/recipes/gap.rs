//! Closing a consumer's gap with a snapshot of the producer's current state.

use std::{process::ExitCode, time::Duration};

// ANCHOR: imports
use outbox_runtime::prelude::*;
use sea_orm::{Set, entity::prelude::*, sea_query::OnConflict};

// ANCHOR_END: imports
use outbox_test_support::{
    TestDb,
    cli::{CliOutput, outbox},
    consumer::{Broker, parked},
    fixtures::create_tables,
    relay::save_orders,
};

use super::order::{self, Order, OrderEvent, OrderPlaced, OrderSnapshot};

mod total {
    use sea_orm::entity::prelude::*;

    #[sea_orm::model]
    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "totals")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub id: i64,
        pub cents: i64,
    }

    impl ActiveModelBehavior for ActiveModel {}
}

// ANCHOR: handler
async fn update_total(event: OrderEvent, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
    let id: i64 = delivery.aggregate_key()?;
    match event {
        OrderEvent::OrderPlaced(OrderPlaced { total_cents })
        | OrderEvent::OrderSnapshot(OrderSnapshot { total_cents }) => {
            total::Entity::insert(total::ActiveModel { id: Set(id), cents: Set(total_cents) })
                .on_conflict(OnConflict::column(total::Column::Id).update_column(total::Column::Cents).to_owned())
                .exec_without_returning(tx)
                .await?;
        }
        OrderEvent::OrderRaised(raised) => {
            // The row is missing if `OrderPlaced` was lost. The snapshot will include this change.
            let Some(row) = total::Entity::find_by_id(id).one(tx).await? else { return Ok(()) };
            total::ActiveModel { id: Set(id), cents: Set(row.cents + raised.by_cents) }.update(tx).await?;
        }
    }
    Ok(())
}
// ANCHOR_END: handler

// ANCHOR: snapshots
async fn emit_snapshots(producer: &DatabaseConnection) -> anyhow::Result<()> {
    let progress = Order::modify_each(producer, order::Entity::find(), Order::emit_snapshot).await?;
    anyhow::ensure!(progress.rejected == 0, "rejected orders: {:?}", progress.rejections);
    Ok(())
}
// ANCHOR_END: snapshots

/// A producer with six events of order 7, and a consumer in another database that never receives the `lost` ones.
struct Scenario {
    producer: TestDb,
    consumer: TestDb,
    broker: Broker,
    lost: &'static [i64],
}

impl Scenario {
    async fn start(producer: TestDb, lost: &'static [i64]) -> Self {
        let consumer = TestDb::new(producer.kind).await;
        producer.create_table(order::Entity).await;
        consumer.create_table(total::Entity).await;
        let (broker, source) = Broker::new();
        tokio::spawn(Consumer::builder(consumer.conn.clone(), "billing").on(update_total).run(source));

        let mut scenario = Self { producer, consumer, broker, lost };
        Order::place(7, 1).save(&scenario.producer.conn).await.unwrap();
        scenario.raise(&[2, 4, 8, 16, 32]).await;
        scenario.deliver().await;
        scenario
    }

    async fn raise(&self, amounts: &[i64]) {
        for &cents in amounts {
            Order::modify(&self.producer.conn, 7, |order| order.raise(cents)).await.unwrap();
        }
    }

    /// Publishes the pending events, and waits until the consumer has applied or parked those that are not lost.
    async fn deliver(&mut self) {
        let publisher = outbox_runtime::testing::RecordingPublisher::new();
        let relay = Relay::builder(self.producer.conn.clone(), publisher.clone()).start().await.unwrap();
        self.producer.until("SELECT count(*) FROM outbox_pending", 0).await;
        relay.stop().await.unwrap();
        for event in publisher.log() {
            if !self.lost.contains(&event.context.aggregate_sequence) {
                self.broker.settle(&event).await;
            }
        }
    }

    async fn expire_log(&self) {
        use outbox_runtime::{__private::test_hooks::advance_clock, admin::Cleanup};

        advance_clock(&self.producer.conn, Duration::from_hours(2)).await.unwrap();
        Cleanup::older_than(Duration::from_hours(1)).run(&self.producer.conn).await.unwrap();
        assert_eq!(self.producer.rows("outbox_events").await, 0);
    }

    async fn verify(&self, flags: &[&str]) -> CliOutput {
        let args = ["verify", "--consumer=billing", "--assume-drained", "--wait=1s", "--outbox", &self.producer.url];
        outbox(&self.consumer, &[args.as_slice(), flags].concat()).await
    }

    async fn acknowledge(&self) {
        let output = self.verify(&["--accept-loss", "--actor=ada", "--reason=snapshots", "--yes"]).await;
        assert!(output.stdout.contains("without correcting any data"), "{output:?}");
    }

    async fn assert_both_totals(&mut self, cents: i64) {
        self.deliver().await;
        self.consumer.until("SELECT count(*) FROM outbox_consumer_parked", 0).await;
        assert_eq!(Order::read(&self.producer.conn, 7).await.unwrap().total_cents, cents);
        assert_eq!(total::Entity::find().all(&self.consumer.conn).await.unwrap(), [total::Model { id: 7, cents }]);
        let output = self.verify(&[]).await;
        assert_eq!(output.code, ExitCode::SUCCESS, "{output:?}");
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn parked_events_and_concurrent_saves_count_once(db: TestDb) {
    let mut scenario = Scenario::start(db, &[2, 3]).await;
    scenario.expire_log().await;
    assert_eq!(parked(&scenario.consumer.conn, "7").await.len(), 3);

    // One save precedes the snapshot and is undelivered, three race with it, and one follows it.
    scenario.raise(&[64]).await;
    let snapshots = Box::pin(emit_snapshots(&scenario.producer.conn));
    let ((), emitted) = tokio::join!(scenario.raise(&[128, 256, 512]), snapshots);
    emitted.unwrap();
    scenario.acknowledge().await;
    scenario.raise(&[1024]).await;

    scenario.assert_both_totals(2047).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn lost_creation_and_second_gap_are_closed(db: TestDb) {
    let mut scenario = Scenario::start(db, &[1, 4]).await;
    scenario.expire_log().await;
    emit_snapshots(&scenario.producer.conn).await.unwrap();
    scenario.raise(&[64]).await;
    scenario.deliver().await;
    scenario.acknowledge().await;

    // The second gap can be acknowledged once the events before it are applied.
    scenario.consumer.until("SELECT count(*) FROM outbox_consumer_parked WHERE aggregate_sequence < 4", 0).await;
    scenario.acknowledge().await;
    scenario.assert_both_totals(127).await;

    emit_snapshots(&scenario.producer.conn).await.unwrap();
    scenario.assert_both_totals(127).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn idle_order_is_corrected_even_if_its_loss_was_accepted_first(db: TestDb) {
    let mut scenario = Scenario::start(db, &[2, 3, 4, 5, 6]).await;
    scenario.expire_log().await;
    assert_eq!(scenario.consumer.rows("outbox_consumer_parked").await, 0);
    let advice = scenario.verify(&[]).await.stdout;
    assert!(advice.contains("5 unrecoverable") && advice.contains("First emit snapshot events"), "{advice}");

    scenario.acknowledge().await;
    emit_snapshots(&scenario.producer.conn).await.unwrap();
    scenario.assert_both_totals(63).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn gap_of_an_unhandled_aggregate_needs_no_snapshot(db: TestDb) {
    let mut scenario = Scenario::start(db, &[2]).await;
    create_tables(&scenario.producer).await;
    save_orders(&scenario.producer, 1, 3).await;
    scenario.deliver().await;
    scenario.expire_log().await;
    assert_eq!(scenario.consumer.rows("outbox_consumer_parked").await, 5);

    emit_snapshots(&scenario.producer.conn).await.unwrap();
    scenario.deliver().await;
    scenario.acknowledge().await;
    scenario.assert_both_totals(63).await;
}
