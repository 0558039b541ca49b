//! Published order events and a handler that books them in the ledger.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::BoxFuture;
use outbox_runtime::{Consumer, Delivery, Envelope, EventSet, HandlerError, Tx, retention::CleanupConfig, transact};
use sea_orm::{ConnectionTrait as _, DatabaseConnection};
use tokio::sync::{Semaphore, watch};
use uuid::Uuid;

use crate::{
    Failed, Kind, TestDb,
    consumer::{Broker, make_ledger},
    fixtures::{
        self,
        order::{Order, OrderPlaced, OrderRaised},
    },
    publisher::Recorder,
    relay::{long_lease_relay, pending, save_orders},
    retention::age,
    wait::within,
};

#[derive(Debug, EventSet)]
pub enum Change {
    Placed(OrderPlaced),
    Raised(OrderRaised),
}

/// Inserts one ledger row per event.
pub async fn book(change: Change, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    let amount = match change {
        Change::Placed(placed) => placed.total_cents,
        Change::Raised(raised) => raised.by_cents,
    };
    let aggregate = delivery.aggregate_id();
    let sequence = delivery.aggregate_sequence();
    tx.execute_unprepared(&format!(
        "INSERT INTO ledger (consumer, aggregate, seq, amount) VALUES ('live', '{aggregate}', {sequence}, {amount})"
    ))
    .await?;
    Ok(())
}

/// Deletes the rows written by [`book`].
pub async fn unbook(tx: &Tx) -> Result<(), HandlerError> {
    tx.execute_unprepared("DELETE FROM ledger").await?;
    Ok(())
}

/// Creates the tables and publishes `count` orders with `events` events each. Returns the order IDs and the events.
pub fn shop(db: &TestDb, count: usize, events: i64) -> BoxFuture<'_, (Vec<Uuid>, Vec<Envelope>)> {
    Box::pin(async move {
        fixtures::create_tables(db).await;
        make_ledger(&db.conn).await;
        let ids = save_orders(db, count, events).await;
        let live = publish(db).await;
        (ids, live)
    })
}

/// Publishes all pending events and returns them.
pub fn publish(db: &TestDb) -> BoxFuture<'_, Vec<Envelope>> {
    Box::pin(async move {
        let recorder = Recorder::new();
        let waiting = usize::try_from(pending(db).await).unwrap();
        let relay = long_lease_relay(&db.conn, recorder.clone()).start().await.unwrap();
        within(recorder.wait_for(waiting)).await;
        relay.stop().await.unwrap();
        assert_eq!(pending(db).await, 0);
        recorder.log()
    })
}

/// Saves an `OrderRaised` event for the order.
pub fn raise(db: &DatabaseConnection, id: Uuid, by: i64) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        let raised = transact(db, async |tx: &Tx| {
            let mut order = Order::load(tx, id).await?;
            order.raise(by);
            order.save(tx).await?;
            Ok::<_, Failed>(())
        });
        raised.await.unwrap();
    })
}

/// Returns the order's ledger rows as `origin sequence`, in insertion order.
pub async fn booked(db: &TestDb, id: Uuid) -> Vec<String> {
    let sql = format!("SELECT consumer || ' ' || CAST(seq AS text) FROM ledger WHERE aggregate = '{id}' ORDER BY id");
    match db.kind {
        Kind::MariaDb => {
            let sql = sql.replace("consumer || ' ' || CAST(seq AS text)", "CONCAT(consumer, ' ', seq)");
            db.texts(&sql).await
        }
        _ => db.texts(&sql).await,
    }
}

/// Builds the expected result of [`booked`].
pub fn bookings(origin: &str, sequences: std::ops::RangeInclusive<i64>) -> Vec<String> {
    sequences.map(|sequence| format!("{origin} {sequence}")).collect()
}

/// Blocks the handlers of matching deliveries until it is opened.
#[derive(Clone)]
pub struct Gate {
    blocks: Arc<Mutex<Box<dyn Fn(&Delivery) -> bool + Send>>>,
    permits: Arc<Semaphore>,
    arrived: watch::Sender<usize>,
}

impl Gate {
    pub fn new(blocks: impl Fn(&Delivery) -> bool + Send + 'static) -> Self {
        let blocks: Box<dyn Fn(&Delivery) -> bool + Send> = Box::new(blocks);
        Self {
            blocks: Arc::new(Mutex::new(blocks)),
            permits: Arc::new(Semaphore::new(0)),
            arrived: watch::Sender::new(0),
        }
    }

    pub async fn pass(&self, delivery: &Delivery) {
        let blocks = (self.blocks.lock().unwrap())(delivery);
        if blocks {
            self.arrived.send_modify(|arrived| *arrived += 1);
            self.permits.acquire().await.unwrap().forget();
        }
    }

    pub fn open(&self) {
        self.permits.add_permits(1_000);
    }

    pub fn arrivals(&self) -> usize {
        *self.arrived.borrow()
    }

    pub async fn wait_for_arrivals(&self, count: usize) {
        within(self.arrived.subscribe().wait_for(|arrived| *arrived >= count)).await.unwrap();
    }
}

/// Lets the consumer `billing` delete all of its inbox rows, with a retention of less than two hours.
pub fn expire_inbox(db: &TestDb, retention: Duration) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        age(db, "outbox_consumer_processed", "processed_at", 2, "1 = 1").await;
        let consumer = Consumer::builder(db.conn.clone(), "billing")
            .inbox_retention(retention)
            .cleanup_config(CleanupConfig::default().interval(Duration::from_millis(20)).pause_factor(0))
            .on(book);
        let (broker, source) = Broker::new();
        let running = tokio::spawn(consumer.run(source));
        db.until("SELECT count(*) FROM outbox_consumer_processed", 0).await;
        drop(broker);
        within(running).await.unwrap().unwrap();
    })
}
