//! `outbox-runtime` with the database transport. Consumers and projections tune only `batch_size`.

mod order;

use anyhow::{Context as _, Result, bail, ensure};
use outbox_runtime::{
    Delivery, Live, Service, Tx,
    aggregate::{Append as _, SaveError},
    consumer::{ConsumerBuilder, ConsumerState, kind::HasHandlers},
    live::Watched,
    transact,
    transport::DatabaseTransport,
};
use peer_driver::{Change, Contender, Events, Handler, Settings, StreamExt as _, Workload};
use sea_orm::{ConnectOptions, ConnectionTrait as _, Database, DatabaseConnection, DbBackend, Statement, Value};

use self::order::{Changed, Order};

struct Ours {
    db: DatabaseConnection,
    service: Option<Service>,
}

impl Contender for Ours {
    async fn install(settings: &Settings) -> Result<()> {
        outbox_runtime::migrate(&Self::open(settings).await?.db).await?;
        // The first start subscribes. Events that were saved earlier could be read by a catch-up.
        if settings.consumers > 0 {
            Self::start(settings).await?.stop().await?;
        }
        Ok(())
    }

    async fn open(settings: &Settings) -> Result<Self> {
        let mut options = ConnectOptions::new(settings.url.as_str());
        options.max_connections(settings.connections()).test_before_acquire(false).sqlx_logging(false);
        let db = Database::connect(options).await?;
        if settings.groups_writes {
            outbox_runtime::group_writes(&db).await;
        }
        Ok(Self { db, service: None })
    }

    async fn start(settings: &Settings) -> Result<Self> {
        let ours = Self::open(settings).await?;
        let mut builder = Service::builder(ours.db.clone());
        for handler in Handler::all(settings) {
            builder = if settings.projections {
                builder.projection(&handler.name(), |projection| {
                    // All handlers write the same table, which only one projection can declare.
                    let projection = if settings.consumers == 1 {
                        projection.table("bench_applied")
                    } else {
                        projection.unmanaged_tables()
                    };
                    configure(projection, handler, settings)
                })
            } else {
                builder.consumer(&handler.name(), |consumer| configure(consumer, handler, settings))
            };
        }
        let service = builder.start().await?;
        for handler in Handler::all(settings) {
            let mut status = service.status().consumer(&handler.name()).context("unknown consumer")?;
            status.wait_for(|status| status.state() == ConsumerState::Running).await?;
        }
        Ok(Self { service: Some(service), ..ours })
    }

    async fn watch(settings: &Settings) -> Result<(Self, Events)> {
        let db = Self::open(settings).await?.db;
        let live = Live::new();
        let mut builder = Service::builder(db.clone()).live(&live);
        if let Workload::Live { listens: true, .. } = settings.workload {
            builder = builder.transport(DatabaseTransport::new(db.clone()).listen(true)).add_notifier(db.clone());
        }
        let service = builder.start().await?;
        let mut stream = live.watch::<Changed>();
        ensure!(matches!(stream.next().await, Some(Watched::Resync)), "the stream did not start");
        let events = stream.map(|item| match item {
            Watched::Event(..) => Ok(()),
            _ => bail!("the stream has missed events"),
        });
        Ok((Self { db, service: Some(service) }, events.boxed()))
    }

    async fn save(&self, change: Change) -> Result<()> {
        if change.is_insert() {
            Order::create(change).save(&self.db).await?;
        } else {
            order::update(&self.db, change).await?;
        }
        Ok(())
    }

    async fn modify(&self, change: Change) -> Result<()> {
        let Change { id, event } = change;
        Order::modify(&self.db, id, move |order| order.raise(event)).await?;
        Ok(())
    }

    async fn append(&self, changes: &[Change]) -> Result<()> {
        let events: Vec<_> = changes.iter().map(|change| (change.id, Changed::from(change.event.clone()))).collect();
        let append = async move |tx: &Tx| Order::append_all(tx, events).await.map(drop);
        let result: Result<(), SaveError> = transact(&self.db, append).await;
        Ok(result?)
    }

    async fn count_applied(&self) -> Result<i64> {
        let row = self.db.query_one_raw(Statement::from_string(DbBackend::Postgres, Handler::COUNT_ROWS)).await?;
        Ok(row.context("query returned no rows")?.try_get_by_index::<i64>(0)?)
    }

    async fn stop(self) -> Result<()> {
        if let Some(service) = self.service {
            service.stop().await?;
        }
        Ok(())
    }
}

fn configure<K: HasHandlers>(
    consumer: ConsumerBuilder<K>,
    handler: Handler,
    settings: &Settings,
) -> ConsumerBuilder<K> {
    let consumer = if settings.batch_size == 1 { consumer } else { consumer.batch_size(settings.batch_size as usize) };
    if settings.multi_row {
        consumer.on_batch(async move |events: Vec<(Changed, Delivery)>, tx: &Tx| insert_rows(handler, events, tx).await)
    } else {
        consumer.on(async move |event: Changed, _: Delivery, tx: &Tx| insert_row(handler, event, tx).await)
    }
}

async fn insert_row(handler: Handler, event: Changed, tx: &Tx) -> Result<()> {
    handler.work().await;
    let values = [handler.consumer, event.aggregate, event.sequence].map(Value::from);
    tx.execute_raw(Statement::from_sql_and_values(DbBackend::Postgres, Handler::INSERT_ROW, values)).await?;
    handler.inserted(1);
    Ok(())
}

async fn insert_rows(handler: Handler, events: Vec<(Changed, Delivery)>, tx: &Tx) -> Result<()> {
    handler.work().await;
    let (aggregates, sequences): (Vec<i32>, Vec<i32>) =
        events.iter().map(|(event, _)| (event.aggregate, event.sequence)).unzip();
    let values = [Value::from(handler.consumer), Value::from(aggregates), Value::from(sequences)];
    tx.execute_raw(Statement::from_sql_and_values(DbBackend::Postgres, Handler::INSERT_ROWS, values)).await?;
    handler.inserted(events.len());
    Ok(())
}

fn main() -> Result<()> {
    peer_driver::main::<Ours>()
}
