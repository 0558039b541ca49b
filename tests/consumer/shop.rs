//! Orders in a log, all published, and a consumer that books them.

use std::sync::{Arc, Mutex};

use outbox_runtime::{Delivery, Envelope, EventSet, HandlerError, Tx, TxPolicy, transact};
use sea_orm::{ConnectionTrait as _, DatabaseConnection};
use tokio::sync::{Semaphore, watch};
use uuid::Uuid;

use super::fixture::{make_ledger, within};
use crate::{
    fixtures,
    fixtures::order::{Order, OrderPlaced, OrderRaised},
    relay::{orders, patient, pending},
    support::{Failed, TestDb, publisher::Recorder},
};

#[derive(Debug, EventSet)]
pub enum Change {
    Placed(OrderPlaced),
    Raised(OrderRaised),
}

/// The effect: one row per event, which says whether a replay has brought it.
pub async fn book(change: Change, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    let amount = match change {
        Change::Placed(placed) => placed.total_cents,
        Change::Raised(raised) => raised.by_cents,
    };
    let way = if delivery.is_replay() { "replay" } else { "live" };
    let (aggregate, sequence) = (delivery.aggregate_id(), delivery.aggregate_sequence());
    tx.execute_unprepared(&format!(
        "INSERT INTO ledger (consumer, aggregate, seq, amount) VALUES ('{way}', '{aggregate}', {sequence}, {amount})"
    ))
    .await?;
    Ok(())
}

/// Deletes what [`book`] has written.
pub async fn unbook(tx: &Tx) -> Result<(), HandlerError> {
    tx.execute_unprepared("DELETE FROM ledger").await?;
    Ok(())
}

/// Tables, orders with so many events each, and all of them published: ids, and what the broker has got.
pub async fn shop(db: &TestDb, count: usize, events: i64) -> (Vec<Uuid>, Vec<Envelope>) {
    fixtures::create_tables(db).await;
    make_ledger(&db.conn).await;
    let ids = orders(db, count, events).await;
    let live = publish(db).await;
    (ids, live)
}

/// Publishes what is pending; what the broker has got.
pub async fn publish(db: &TestDb) -> Vec<Envelope> {
    let recorder = Recorder::new();
    let waiting = usize::try_from(pending(db).await).unwrap();
    let relay = patient(&db.conn, recorder.clone()).start().await.unwrap();
    within(recorder.wait_for(waiting)).await;
    relay.stop().await.unwrap();
    assert_eq!(pending(db).await, 0);
    recorder.log()
}

/// The order's next event, saved.
pub async fn raise(db: &DatabaseConnection, id: Uuid, by: i64) {
    let raised = transact(db, TxPolicy::default(), async |tx: &Tx| {
        let mut order = Order::load(tx, id).await?;
        order.raise(by);
        order.save(tx).await?;
        Ok::<_, Failed>(())
    });
    raised.await.unwrap();
}

/// What is booked, as `way sequence`, in the order in which it was.
pub async fn booked(db: &TestDb, id: Uuid) -> Vec<String> {
    let sql = format!("SELECT consumer || ' ' || CAST(seq AS text) FROM ledger WHERE aggregate = '{id}' ORDER BY id");
    match db.kind {
        crate::support::Kind::MariaDb => {
            let sql = sql.replace("consumer || ' ' || CAST(seq AS text)", "CONCAT(consumer, ' ', seq)");
            db.texts(&sql).await
        }
        _ => db.texts(&sql).await,
    }
}

pub fn all(way: &str, sequences: std::ops::RangeInclusive<i64>) -> Vec<String> {
    sequences.map(|sequence| format!("{way} {sequence}")).collect()
}

/// All leases of replays are over.
pub async fn end_leases(db: &TestDb) {
    db.run(db.either(
        "UPDATE outbox_replays SET heartbeat_until = 0",
        "UPDATE outbox_replays SET heartbeat_until = clock_timestamp()",
        "UPDATE outbox_replays SET heartbeat_until = UTC_TIMESTAMP(6)",
    ))
    .await;
}

/// A gate in a handler, for the events that it is told to stop.
#[derive(Clone)]
pub struct Gate {
    stops: Arc<Mutex<Box<dyn Fn(&Delivery) -> bool + Send>>>,
    permits: Arc<Semaphore>,
    arrived: watch::Sender<usize>,
}

impl Gate {
    pub fn new(stops: impl Fn(&Delivery) -> bool + Send + 'static) -> Self {
        let stops: Box<dyn Fn(&Delivery) -> bool + Send> = Box::new(stops);
        Self {
            stops: Arc::new(Mutex::new(stops)),
            permits: Arc::new(Semaphore::new(0)),
            arrived: watch::Sender::new(0),
        }
    }

    pub async fn pass(&self, delivery: &Delivery) {
        let stops = (self.stops.lock().unwrap())(delivery);
        if stops {
            self.arrived.send_modify(|arrived| *arrived += 1);
            self.permits.acquire().await.unwrap().forget();
        }
    }

    pub fn open(&self) {
        self.permits.add_permits(1_000);
    }

    pub async fn wait_for_arrivals(&self, count: usize) {
        within(self.arrived.subscribe().wait_for(|arrived| *arrived >= count)).await.unwrap();
    }
}
