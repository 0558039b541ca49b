//! `obix` with singleton subscribers, which `consume` single events or `collect` batches.
#![recursion_limit = "256"]

use anyhow::{Result, anyhow};
use job::{JobSvcConfig, JobType, Jobs};
use obix::{
    EventCtx, EventDelivery, FlushOp, Handled, InsertOrder, MailboxConfig, Outbox, OutboxEventJobConfig,
    SingletonSubscriber, prelude::es_entity::AtomicOperation as _,
};
use peer_driver::{Change, Contender, Event, Events, Handler, Settings, StreamExt as _};
use sqlx::{PgConnection, PgPool, postgres::PgPoolOptions};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

struct Obix {
    pool: PgPool,
    outbox: Outbox<Event>,
    jobs: Option<Jobs>,
}

impl Contender for Obix {
    async fn install(settings: &Settings) -> Result<()> {
        let pool = connect(settings).await?;
        Jobs::init(JobSvcConfig::builder().pool(pool.clone()).exec_migrations(true).build()?).await?;
        sqlx::raw_sql(include_str!(env!("OBIX_MIGRATION"))).execute(&pool).await?;
        Ok(())
    }

    async fn open(settings: &Settings) -> Result<Self> {
        let pool = connect(settings).await?;
        let outbox = Outbox::<Event>::init(&pool, MailboxConfig::builder().build()).await?;
        Ok(Self { pool, outbox, jobs: None })
    }

    async fn start(settings: &Settings) -> Result<Self> {
        let Self { pool, outbox, .. } = Self::open(settings).await?;
        let mut jobs = Jobs::init(JobSvcConfig::builder().pool(pool.clone()).build()?).await?;
        for handler in Handler::all(settings) {
            let name: &'static str = handler.name().leak();
            let config =
                OutboxEventJobConfig::new(JobType::new(name)).with_max_batch_size(settings.batch_size as usize);
            let subscriber = Subscriber { handler, collects: settings.batch_size > 1, multi_row: settings.multi_row };
            outbox.register_singleton_subscriber::<Subscriber, InsertOrder>(&mut jobs, config, subscriber).await?;
        }
        jobs.start_poll().await?;
        Ok(Self { pool, outbox, jobs: Some(jobs) })
    }

    async fn watch(settings: &Settings) -> Result<(Self, Events)> {
        let obix = Self::open(settings).await?;
        let events = obix.outbox.listen_persisted(None).map(|item| item.map(drop).map_err(|error| anyhow!("{error}")));
        Ok((obix, events.boxed()))
    }

    async fn save(&self, change: Change) -> Result<()> {
        let sql = if change.is_insert() {
            "INSERT INTO bench_orders (id, cents) VALUES ($1, $2)"
        } else {
            "UPDATE bench_orders SET cents = $2 WHERE id = $1"
        };
        let mut op = self.outbox.begin_op().await?;
        sqlx::query(sql).bind(change.id).bind(change.cents()).execute(op.connection()).await?;
        self.outbox.publish_persisted_in_op(&mut op, change.event).await?;
        Ok(op.commit().await?)
    }

    async fn modify(&self, change: Change) -> Result<()> {
        let mut op = self.outbox.begin_op().await?;
        let select = sqlx::query_scalar::<_, i64>("SELECT cents FROM bench_orders WHERE id = $1 FOR UPDATE");
        let cents = select.bind(change.id).fetch_one(op.connection()).await?;
        let update = sqlx::query("UPDATE bench_orders SET cents = $2 WHERE id = $1");
        update.bind(change.id).bind(cents + 1).execute(op.connection()).await?;
        self.outbox.publish_persisted_in_op(&mut op, change.event).await?;
        Ok(op.commit().await?)
    }

    async fn append(&self, changes: &[Change]) -> Result<()> {
        let events: Vec<Event> = changes.iter().map(|change| change.event.clone()).collect();
        let mut op = self.outbox.begin_op().await?;
        self.outbox.publish_all_persisted(&mut op, events).await?;
        Ok(op.commit().await?)
    }

    async fn count_applied(&self) -> Result<i64> {
        Ok(sqlx::query_scalar::<_, i64>(Handler::COUNT_ROWS).fetch_one(&self.pool).await?)
    }

    async fn stop(self) -> Result<()> {
        if let Some(jobs) = &self.jobs {
            jobs.shutdown().await?;
        }
        Ok(())
    }
}

async fn connect(settings: &Settings) -> Result<PgPool> {
    // The outbox keeps one connection for `LISTEN`.
    let options = PgPoolOptions::new().max_connections(settings.connections() + 1).test_before_acquire(false);
    Ok(options.connect(&settings.url).await?)
}

struct Subscriber {
    handler: Handler,
    collects: bool,
    multi_row: bool,
}

impl SingletonSubscriber<Event> for Subscriber {
    type Batch = Vec<Event>;

    async fn handle_persistent<'inv>(
        &self,
        ctx: EventCtx<'inv, Vec<Event>>,
        event: &EventDelivery<Event>,
    ) -> Result<Handled<'inv>, BoxError> {
        let Some(event) = &event.payload else { return Ok(ctx.skip()) };
        if self.collects {
            return Ok(ctx.collect(event.clone()));
        }
        let mut op = ctx.consume().await?;
        insert_row(self.handler, op.connection(), event).await?;
        Ok(op.commit())
    }

    async fn flush(&self, op: &mut FlushOp<'_, InsertOrder>, events: Vec<Event>) -> Result<(), BoxError> {
        if self.multi_row {
            insert_rows(self.handler, op.connection(), &events).await?;
        } else {
            for event in &events {
                insert_row(self.handler, op.connection(), event).await?;
            }
        }
        Ok(())
    }
}

async fn insert_row(handler: Handler, connection: &mut PgConnection, event: &Event) -> sqlx::Result<()> {
    handler.work().await;
    let query = sqlx::query(Handler::INSERT_ROW).bind(handler.consumer).bind(event.aggregate).bind(event.sequence);
    query.execute(connection).await?;
    handler.inserted(1);
    Ok(())
}

async fn insert_rows(handler: Handler, connection: &mut PgConnection, events: &[Event]) -> sqlx::Result<()> {
    handler.work().await;
    let (aggregates, sequences): (Vec<i32>, Vec<i32>) =
        events.iter().map(|event| (event.aggregate, event.sequence)).unzip();
    let query = sqlx::query(Handler::INSERT_ROWS).bind(handler.consumer).bind(aggregates).bind(sequences);
    query.execute(connection).await?;
    handler.inserted(events.len());
    Ok(())
}

fn main() -> Result<()> {
    peer_driver::main::<Obix>()
}
