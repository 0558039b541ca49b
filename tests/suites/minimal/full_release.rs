//! A release with `relay` and `sagas`. Usage: `full-release write|maintain DATABASE_URL`.

// The macros and `shop` must use the complete library here.
extern crate full_runtime as outbox_runtime;

mod shop;

use std::time::Duration;

use anyhow::Context as _;
use outbox_runtime::{
    admin::{
        repair::{self, Audit, Change, EventRepair, Replacement, Target},
        sagas,
    },
    prelude::*,
    saga::{Repair, Saga},
    testing::TestService,
};
use sea_orm::{Database, DatabaseConnection};
use shop::{Customer, Ordered, Paid};

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "checkout.state", version = 1)]
struct Checkout {
    order: i64,
}

/// Rejects each event with an error that quotes its payload.
struct Rejecting;

impl Publisher for Rejecting {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        Err(PublishError::rejected(format!("refused {}", event.payload)))
    }

    fn destination(&self) -> Destination {
        Destination::broker("rejecting", None)
    }
}

async fn pay(db: &DatabaseConnection, customer: &str, order: i64, payer: &str) -> anyhow::Result<()> {
    let paid = Paid { order, payer: payer.to_owned() };
    transact(db, async |tx| anyhow::Ok(Customer::append(tx, customer.to_owned(), paid.clone()).await?)).await?;
    Ok(())
}

/// Writes an abandoned instance, a running one and two buffered events, all long ago.
async fn write_saga_data(db: &DatabaseConnection) -> anyhow::Result<()> {
    let saga = Saga::builder("checkout")
        .starts_on(|event: Ordered| (event.order, Checkout { order: event.order }))
        .wait_for("payment", Duration::from_hours(24), |event: &Paid| event.order)
        .ignore_unused::<Paid>()
        .read_only()
        .build()?;
    let service = Service::builder(db.clone()).consumer("orders", |consumer| consumer.on(shop::ignore).saga(saga));
    let service = TestService::builder().service(service).start_at("2020-01-01T00:00:00Z".parse()?).start().await?;
    for order in [1, 2] {
        transact(db, async |tx| anyhow::Ok(Customer::append(tx, "ada".to_owned(), Ordered { order }).await?)).await?;
    }
    pay(db, "ada", 3, "Lovelace").await?;
    pay(db, "grace", 4, "Hopper").await?;
    service.settle().await?;
    let instance = sagas::find(db, "checkout", "1").await?.context("the saga has not started")?;
    Ok(sagas::repair(db, &instance, Repair::Abandon, Audit::new("operator", "Lovelace has cancelled")).await?)
}

/// Writes the holds of three customers, and a repair for one of them.
async fn write_relay_data(db: &DatabaseConnection) -> anyhow::Result<()> {
    let relay = Relay::builder(db.clone(), Rejecting).beside_feed().start().await?;
    pay(db, "ada", 5, "Lovelace").await?;
    pay(db, "augusta", 6, "Lovelace").await?;
    pay(db, "grace", 7, "Hopper").await?;
    let held = loop {
        let held = repair::list(db, Target::Outbox, None, 10).await?;
        if held.len() == 3 {
            break held;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    relay.stop().await?;
    let event = held.iter().find(|event| event.aggregate_id == "augusta").context("the event is not held")?;
    let change = Change::Replace(Replacement::from_event(&Paid { order: 6, payer: "A. Lovelace".into() })?);
    Ok(EventRepair::new(Target::Outbox, event.event_id, change).apply(db, Audit::new("operator", "typo")).await?)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let db = Database::connect(std::env::args().nth(2).context("the database URL is missing")?).await?;
    if std::env::args().nth(1).as_deref() == Some("write") {
        outbox_runtime::migrate(&db).await?;
        write_saga_data(&db).await?;
        tokio::time::timeout(Duration::from_mins(1), write_relay_data(&db)).await??;
    } else {
        print!("{}", shop::maintain(&db).await?);
    }
    Ok(db.close().await?)
}
