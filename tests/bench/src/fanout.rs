//! Measures the effect of a relay on the throughput of the feed.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use outbox_runtime::{consumer::ConsumerState, prelude::*, relay::RelayStatus};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, Statement, sea_query::Query};

use crate::{
    cost::measure_cost,
    database::{BenchDatabase, DatabaseKind, connect_with},
    database_transport::{
        CONNECTIONS, WRITERS,
        setup::{CONSUMER, TIMEOUT, wait_for},
    },
    order::{Order, Placed},
    report::{Case, Goal, IS_SET, Measurement, RunOptions, Side, selected_or_all},
};

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct FanoutArguments {
    /// Cases to run. Defaults to all.
    #[arg(long = "case", value_enum)]
    cases: Vec<Broker>,
    #[arg(long, value_enum, default_value = "postgres")]
    pub(crate) database: DatabaseKind,
    /// Number of events per measurement.
    #[arg(long, default_value_t = 5_000, default_value_if("quick", IS_SET, "100"))]
    events: u32,
    /// Number of events that wait for the broker while it is down.
    #[arg(long, default_value_t = 1_000_000, default_value_if("quick", IS_SET, "3000"))]
    waiting: u32,
    /// Maximum number of events per transaction of the consumer.
    #[arg(long, default_value_t = 1)]
    batch_size: usize,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Broker {
    /// The broker acknowledges immediately.
    Up,
    /// The broker is unavailable, and the relay has a backlog.
    Down,
}

impl Publisher for Broker {
    async fn publish(&self, _: &Envelope) -> Result<(), PublishError> {
        match self {
            Self::Up => Ok(()),
            Self::Down => Err(PublishError::unavailable("the broker is down")),
        }
    }

    fn destination(&self) -> Destination {
        Destination::unchecked()
    }
}

pub(crate) async fn run(arguments: &FanoutArguments) -> Result<()> {
    let FanoutArguments { database, waiting, batch_size, .. } = *arguments;
    for &broker in selected_or_all(&arguments.cases) {
        let (state, floor) = match broker {
            Broker::Up => ("up".to_owned(), 0.7),
            Broker::Down => (format!("down and {waiting} events waiting"), 0.6),
        };
        let name = format!("local delivery with the broker {state}, batches of {batch_size}, {database:?}");
        let mut case = Case::pair("fanout", name, "events/s", "feed and relay", "feed alone", Goal::AtLeast(floor));
        let combined = Pipeline::create(arguments, Some(broker)).await?;
        let alone = Pipeline::create(arguments, None).await?;
        let run_once = async |side: Side| {
            let pipeline = if side == Side::Ours { &combined } else { &alone };
            pipeline.measure(arguments.events).await
        };
        case.measure(&arguments.options, run_once).await?;
        case.print(&arguments.options);
        combined.database.drop().await?;
        alone.database.drop().await?;
    }
    Ok(())
}

/// A database with a consumer of its feed, and with a relay if there is a broker.
struct Pipeline {
    database: BenchDatabase,
    broker: Option<Broker>,
    batch_size: usize,
}

impl Pipeline {
    async fn create(arguments: &FanoutArguments, broker: Option<Broker>) -> Result<Self> {
        let database = BenchDatabase::with_orders(arguments.database).await?;
        // The key makes a repeated event fail.
        database.conn.execute_unprepared("CREATE TABLE bench_applied (id varchar(64) PRIMARY KEY)").await?;
        let pipeline = Self { database, broker, batch_size: arguments.batch_size };
        // The first start subscribes, so that all measured events are delivered live.
        pipeline.start(&pipeline.database.conn).await?.stop().await?;
        if broker == Some(Broker::Down) {
            pipeline.fill_backlog(arguments.waiting).await?;
        }
        Ok(pipeline)
    }

    /// Inserts events that wait only for the relay.
    async fn fill_backlog(&self, events: u32) -> Result<()> {
        let database = &self.database;
        database.fill_log(events, events).await?;
        let (integer, analyze) = match database.kind {
            DatabaseKind::Postgres => ("integer", "VACUUM ANALYZE outbox_pending, outbox_events"),
            DatabaseKind::MariaDb => ("signed", "ANALYZE TABLE outbox_pending, outbox_events"),
            DatabaseKind::Sqlite => ("integer", "PRAGMA wal_checkpoint(TRUNCATE)"),
        };
        let queue = format!(
            "INSERT INTO outbox_pending (lane, event_id, in_feed) \
             SELECT CAST(aggregate_id AS {integer}) % 64, event_id, true FROM outbox_events ORDER BY event_id"
        );
        database.conn.execute_unprepared(&queue).await?;
        database.conn.execute_unprepared(analyze).await?;
        database.checkpoint(events.into()).await
    }

    async fn start(&self, db: &DatabaseConnection) -> Result<Service> {
        let mut builder =
            Service::builder(db.clone()).consumer(CONSUMER, |consumer| consumer.batch_size(self.batch_size).on(record));
        if let Some(broker) = self.broker {
            builder = builder.add_relay(Relay::builder(db.clone(), broker).beside_feed());
        }
        let service = builder.start().await?;
        wait_for(&service, CONSUMER, |status| status.state() == ConsumerState::Running).await?;
        if self.broker.is_some() {
            wait_for_relay(&service, |status| status.lanes > 0).await?;
        }
        Ok(service)
    }

    /// Returns events per second, from the first save until the consumer has applied the last event.
    async fn measure(&self, events: u32) -> Result<Measurement> {
        let conn = &self.database.conn;
        let total = u64::from(events);
        let before = self.count("bench_applied").await?;
        let waiting = self.count("outbox_pending").await?;
        // The handlers must not take the writers' connections.
        let db = connect_with(&self.database.url, CONNECTIONS).await?;
        let service = self.start(&db).await?;
        if self.broker == Some(Broker::Down) {
            wait_for_relay(&service, |status| status.broker_unavailable).await?;
        }
        let measurement = measure_cost(conn, async move || {
            let started = Instant::now();
            let saves = (0..WRITERS).map(|writer| async move {
                for _ in (0..events).skip(writer).step_by(WRITERS) {
                    Order::place(1).save(conn).await?;
                }
                anyhow::Ok(())
            });
            try_join_all(saves).await?;
            wait_for(&service, CONSUMER, |status| status.applied >= total).await?;
            let rate = f64::from(events) / started.elapsed().as_secs_f64();
            if self.broker == Some(Broker::Up) {
                // The cost includes the work that the relay has left.
                wait_for_relay(&service, |status| status.published >= total).await?;
            }
            service.stop().await?;
            db.close().await?;
            Ok((rate, total))
        });
        let measurement = measurement.await?;
        let applied = self.count("bench_applied").await? - before;
        ensure!(applied == i64::from(events), "{applied} of {events} events were applied");
        let pending = self.count("outbox_pending").await?;
        let expected = if self.broker == Some(Broker::Down) { waiting + applied } else { 0 };
        ensure!(pending == expected, "{pending} events are pending instead of {expected}");
        Ok(measurement)
    }

    async fn count(&self, table: &str) -> Result<i64> {
        let conn = &self.database.conn;
        let query = Statement::from_string(conn.get_database_backend(), format!("SELECT count(*) FROM {table}"));
        Ok(conn.query_one_raw(query).await?.context("query returned no rows")?.try_get_by_index(0)?)
    }
}

async fn record(_: Placed, delivery: Delivery, tx: &Tx) -> Result<()> {
    let mut insert = Query::insert();
    insert.into_table("bench_applied").columns(["id"]).values([delivery.aggregate_id().to_owned().into()])?;
    tx.execute(&insert).await?;
    Ok(())
}

async fn wait_for_relay(service: &Service, condition: impl FnMut(&RelayStatus) -> bool) -> Result<()> {
    let mut status = service.status().relay().context("the service has no relay")?;
    let reached = tokio::time::timeout(TIMEOUT, status.wait_for(condition)).await;
    reached.context("the relay made too little progress")?.context("the relay has stopped")?;
    Ok(())
}
