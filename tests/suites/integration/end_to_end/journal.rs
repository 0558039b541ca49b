//! A projection that prices each sale from its own table, so that its rows depend on the order between aggregates.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use outbox_runtime::{
    admin::{self, ConsumerProgress, verify::Verify},
    consumer::permanent,
    prelude::*,
};
use sea_orm::{ConnectionTrait as _, Statement};
use uuid::Uuid;

use crate::{consumer::fixture::fast_retries, support::TestDb};

pub const NAME: &str = "revenue";

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "tariff.priced", version = 1)]
pub struct Priced {
    pub cents: i64,
}

/// Only the new release handles this type.
#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "tariff.discounted", version = 1)]
pub struct Discounted {
    pub cents: i64,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "campaign.launched", version = 1)]
pub struct Launched {
    pub cents: i64,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "sale.sold", version = 1, redact(buyer))]
pub struct Sold {
    pub buyer: String,
}

#[aggregate(name = "tariff", key = i64, events(Priced, Discounted))]
pub struct Tariff;

/// Only the new release reads this aggregate.
#[aggregate(name = "campaign", key = i64, events(Launched))]
pub struct Campaign;

#[aggregate(name = "sale", key = i64, events(Sold))]
pub struct Sale;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Release {
    Old,
    New,
}

/// How the handler fails for one event, after it has written its row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    Once,
    UntilFixed,
    Permanent,
}

/// The handlers. Each event adds a row with the price and the revenue after it.
#[derive(Clone, Default)]
pub struct Journal {
    faults: Arc<Mutex<BTreeMap<Uuid, Fault>>>,
}

impl Journal {
    pub async fn create(db: &TestDb) -> Self {
        db.run("CREATE TABLE journal (nth bigint PRIMARY KEY, event text, price bigint, revenue bigint)").await;
        Self::default()
    }

    pub fn fail(&self, event_id: Uuid, fault: Fault) {
        self.faults.lock().unwrap().insert(event_id, fault);
    }

    pub fn fix(&self, event_id: Uuid) {
        self.faults.lock().unwrap().remove(&event_id);
    }

    pub fn projection(&self, db: &TestDb, release: Release) -> ProjectionBuilder {
        self.named(db, NAME, release)
    }

    pub fn named(&self, db: &TestDb, name: &str, release: Release) -> ProjectionBuilder {
        let mut builder = Projection::builder(db.conn.clone(), name).table("journal").retries(fast_retries());
        builder = self.add_price_handler(builder, |event: Priced| event.cents);
        if release == Release::New {
            builder = self.add_price_handler(builder, |event: Discounted| event.cents);
            builder = self.add_price_handler(builder, |event: Launched| event.cents);
        }
        let journal = self.clone();
        builder.on(async move |event: Sold, delivery: Delivery, tx: &Tx| {
            anyhow::ensure!(!event.buyer.is_empty(), "the sale has no buyer");
            journal.add_row(None, &delivery, tx).await
        })
    }

    fn add_price_handler<E: EventSet + Send + 'static>(
        &self,
        builder: ProjectionBuilder,
        price: fn(E) -> i64,
    ) -> ProjectionBuilder {
        let journal = self.clone();
        builder.on(async move |event: E, delivery: Delivery, tx: &Tx| {
            journal.add_row(Some(price(event)), &delivery, tx).await
        })
    }

    /// Records a new price, or else a sale at the current one.
    async fn add_row(&self, new_price: Option<i64>, delivery: &Delivery, tx: &Tx) -> Result<(), HandlerError> {
        let sql = "SELECT nth, price, revenue FROM journal ORDER BY nth DESC LIMIT 1";
        let last = tx.query_one_raw(Statement::from_string(tx.get_database_backend(), sql)).await?;
        let (nth, mut price, mut revenue): (i64, i64, i64) =
            last.map(|row| row.try_get_many_by_index()).transpose()?.unwrap_or_default();
        match new_price {
            Some(cents) => price = cents,
            None => revenue += price,
        }
        let event = format!("{}/{}", delivery.aggregate_type(), delivery.aggregate_id());
        tx.execute_unprepared(&format!("INSERT INTO journal VALUES ({nth} + 1, '{event}', {price}, {revenue})"))
            .await?;
        let fault = self.faults.lock().unwrap().get(&delivery.event_id()).copied();
        match fault {
            None => return Ok(()),
            Some(Fault::Permanent) => return Err(permanent("injected failure")),
            Some(Fault::Once) => self.fix(delivery.event_id()),
            Some(Fault::UntilFixed) => {}
        }
        anyhow::bail!("injected failure")
    }
}

/// Returns the aggregate, price and revenue of each row, in the order of application.
pub async fn rows(db: &TestDb) -> Vec<String> {
    db.texts("SELECT event || ' ' || CAST(price AS text) || ' ' || CAST(revenue AS text) FROM journal ORDER BY nth")
        .await
}

pub fn verification(db: &TestDb) -> Verify {
    Verify::new(db.conn.clone(), NAME).outbox(db.conn.clone())
}

/// Returns whether the projection claims to have applied everything that was committed before `time`.
pub async fn is_caught_up_to(db: &TestDb, time: Instant) -> bool {
    // SQLite's clock has a resolution of one millisecond.
    let max_lag = time.elapsed().saturating_sub(Duration::from_millis(2));
    Projection::is_caught_up(&db.conn, NAME, max_lag).await.unwrap()
}

pub async fn wait_until_caught_up(db: &TestDb, timeout: Duration) -> bool {
    Box::pin(Projection::wait_until_caught_up(&db.conn, NAME, timeout)).await.unwrap()
}

pub async fn is_stopped_at(db: &TestDb, id: Uuid) -> bool {
    let consumers = admin::consumer_health(&db.conn).await.unwrap();
    consumers.iter().any(|one| matches!(one.progress, ConsumerProgress::Stopped { event_id, .. } if event_id == id))
}
