//! Child processes of the soak test. Each runs until it is killed.

use std::time::Duration;

use anyhow::Result;
use outbox_runtime::{prelude::*, retention::Retention, testing::LocalTransport, transport::StartFrom};
use rand::Rng as _;
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbBackend, EntityTrait as _, Statement};
use tokio::time::MissedTickBehavior;
use uuid::Uuid;

use crate::{
    database::connect,
    order::{self, Order, OrderEvent},
};

/// Retention of published events and inbox rows.
const RETENTION: Duration = Duration::from_mins(1);
const WRITERS: u32 = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Role {
    Writer,
    /// A relay, a broker and a consumer.
    Pipeline,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ChildArguments {
    #[arg(long, value_enum)]
    pub(crate) role: Role,
    #[arg(long)]
    pub(crate) url: String,
    /// Events per second.
    #[arg(long, default_value_t = 500)]
    pub(crate) rate: u32,
}

pub(crate) async fn run_child(arguments: &ChildArguments) -> Result<()> {
    let db = connect(&arguments.url).await?;
    match arguments.role {
        Role::Writer => run_writers(&db, arguments.rate).await,
        Role::Pipeline => run_pipeline(db).await,
    }
}

async fn run_writers(db: &DatabaseConnection, rate: u32) -> Result<()> {
    #[allow(clippy::print_stderr, reason = "reports write errors to the user")]
    let log_error = |error: BoxError| eprintln!("{error}");

    // Orders with a negative total belong to the grouped writes.
    let orders = order::Entity::find().all(db).await?;
    let ids: Vec<Uuid> = orders.into_iter().filter(|order| order.cents >= 0).map(|order| order.id).collect();
    let writer = async || {
        let mut ticks = tokio::time::interval(Duration::from_secs(1) * WRITERS / rate.max(1));
        // Do not catch up on writes missed during an outage.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let Some(id) = ids.get(rand::rng().random_range(0..ids.len())).copied() else { continue };
            let raised: Result<(), BoxError> = transact(db, async |tx| {
                let mut order = Order::load(tx, id).await?;
                order.raise(1);
                order.save(tx).await?;
                Ok(())
            })
            .await;
            if let Err(error) = raised {
                log_error(error);
            }
        }
    };
    tokio::join!(writer(), writer(), writer(), writer(), writer(), writer());
    Ok(())
}

async fn run_pipeline(db: DatabaseConnection) -> Result<()> {
    let transport = LocalTransport::new(["soak"])?;
    let source = transport.source("soak")?;
    let _relay = Relay::builder(db.clone(), transport)
        .lease(Duration::from_secs(5))
        .publish_timeout(Duration::from_secs(3))
        .retention(Retention::For(RETENTION))
        .start()
        .await?;
    let consumer = Consumer::builder(db, "soak").inbox_retention(RETENTION).on(record_effect);
    Ok(consumer.start_from(StartFrom::Beginning).run(source).await?)
}

/// Records the event's end-to-end latency, aggregate and sequence number.
async fn record_effect(_: OrderEvent, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    let lag = (chrono::Utc::now() - delivery.occurred_at()).num_microseconds().unwrap_or(i64::MAX);
    let sql = "INSERT INTO soak_effects (lag_us, aggregate_id, sequence) VALUES ($1, $2, $3)";
    let values = [lag.into(), delivery.aggregate_id().into(), delivery.aggregate_sequence().into()];
    tx.execute_raw(Statement::from_sql_and_values(DbBackend::Postgres, sql, values)).await?;
    Ok(())
}
