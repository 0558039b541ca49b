//! `cf-gears-toolkit-db` with its `high_throughput` profile and transactional handlers.
#![recursion_limit = "256"]

mod order;

use std::sync::Arc;

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use peer_driver::{CONCURRENCY, Change, Contender, Event, Handler, Settings};
use sea_orm::{
    ColumnTrait as _, ConnectionTrait as _, Database, DatabaseConnection, DatabaseExecutor, DbBackend,
    EntityTrait as _, QueryFilter as _, QuerySelect as _, Set, Statement, Value, sea_query::Expr,
};
use toolkit_db::{
    ConnectOpts, Db, DbTx, connect_db,
    migration_runner::run_migrations_for_gear,
    outbox::{
        HandlerResult, Outbox, OutboxHandle, OutboxMessage, OutboxProfile, Partitions, Record, Records,
        TransactionalHandler, TransactionalMessageHandler, Wake, WorkerTuning, in_transaction, outbox_migrations,
    },
    secure::{AccessScope, SecureEntityExt as _, SecureUpdateExt as _, secure_insert},
};

/// As in the README's example for this profile.
const PARTITIONS: u16 = 16;
const PAYLOAD_TYPE: &str = "application/json";
/// The queue of the first consumer.
const FIRST_QUEUE: &str = "bench0";

struct Gears {
    db: Db,
    outbox: Arc<Outbox>,
    /// A queue has one handler, so a save enqueues its event once per consumer.
    queues: Arc<Vec<String>>,
    /// The workers, and a connection for plain SQL, which `Db` does not offer.
    running: Option<(OutboxHandle, DatabaseConnection)>,
}

impl Contender for Gears {
    async fn install(settings: &Settings) -> Result<()> {
        run_migrations_for_gear(&connect(settings).await?, "bench", outbox_migrations()).await?;
        Ok(())
    }

    async fn open(settings: &Settings) -> Result<Self> {
        let db = connect(settings).await?;
        // Only a started pipeline provides an `Outbox`, which can still enqueue after the workers have stopped.
        let handle = Outbox::builder(db.clone()).start().await?;
        let outbox = Arc::clone(handle.outbox());
        handle.stop().await;
        outbox.register_queue(&db, FIRST_QUEUE, PARTITIONS).await?;
        Ok(Self { db, outbox, queues: Arc::new(vec![FIRST_QUEUE.to_owned()]), running: None })
    }

    async fn start(settings: &Settings) -> Result<Self> {
        let db = connect(settings).await?;
        let mut builder = Outbox::builder(db.clone())
            .profile(OutboxProfile::high_throughput())
            .processor_tuning(WorkerTuning::processor_high_throughput().batch_size(settings.batch_size))
            .processors((settings.consumers * CONCURRENCY) as usize);
        let mut queues = Vec::new();
        for handler in Handler::all(settings) {
            let queue = builder.queue(&handler.name(), Partitions::of(PARTITIONS));
            builder = if settings.multi_row {
                queue.batch_transactional(InsertRows(handler))
            } else {
                queue.transactional(InsertRow(handler))
            };
            queues.push(handler.name());
        }
        let handle = builder.start().await?;
        let outbox = Arc::clone(handle.outbox());
        let plain = Database::connect(settings.url.as_str()).await?;
        Ok(Self { db, outbox, queues: Arc::new(queues), running: Some((handle, plain)) })
    }

    async fn save(&self, change: Change) -> Result<()> {
        let outbox = Arc::clone(&self.outbox);
        let queues = Arc::clone(&self.queues);
        in_transaction::<_, (), anyhow::Error>(&self.db, move |tx| {
            Box::pin(async move {
                write_row(tx, &change).await?;
                let mut wake = Wake::empty();
                for queue in queues.iter() {
                    let payload = serde_json::to_vec(&change.event)?;
                    let record = Record::to(queue, partition(&change)).payload(payload, PAYLOAD_TYPE).build()?;
                    wake += outbox.enqueue(tx, record).await?;
                }
                Ok(((), wake))
            })
        })
        .await
    }

    async fn modify(&self, mut change: Change) -> Result<()> {
        let outbox = Arc::clone(&self.outbox);
        in_transaction::<_, (), anyhow::Error>(&self.db, move |tx| {
            Box::pin(async move {
                let scope = AccessScope::allow_all();
                let select = order::Entity::find_by_id(change.id).lock_exclusive();
                let row = select.secure().scope_with(&scope).one(tx).await?.context("the order is missing")?;
                change.event.sequence = i32::try_from(row.cents + 1)?;
                write_row(tx, &change).await?;
                let payload = serde_json::to_vec(&change.event)?;
                let record = Record::to(FIRST_QUEUE, partition(&change)).payload(payload, PAYLOAD_TYPE).build()?;
                Ok(((), outbox.enqueue(tx, record).await?))
            })
        })
        .await
    }

    async fn append(&self, changes: &[Change]) -> Result<()> {
        let mut records = Records::to(FIRST_QUEUE).payload_type(PAYLOAD_TYPE);
        for change in changes {
            records = records.push(partition(change), serde_json::to_vec(&change.event)?);
        }
        let outbox = Arc::clone(&self.outbox);
        let records = records.build()?;
        in_transaction::<_, (), anyhow::Error>(&self.db, move |tx| {
            Box::pin(async move { Ok(((), outbox.enqueue_batch(tx, records).await?)) })
        })
        .await
    }

    async fn count_applied(&self) -> Result<i64> {
        let (_, plain) = self.running.as_ref().context("the consumers are not running")?;
        let row = plain.query_one_raw(Statement::from_string(DbBackend::Postgres, Handler::COUNT_ROWS)).await?;
        Ok(row.context("query returned no rows")?.try_get_by_index::<i64>(0)?)
    }

    async fn stop(self) -> Result<()> {
        if let Some((handle, _)) = self.running {
            handle.stop().await;
        }
        Ok(())
    }
}

async fn connect(settings: &Settings) -> Result<Db> {
    let options =
        ConnectOpts { max_conns: Some(settings.connections()), test_before_acquire: false, ..ConnectOpts::default() };
    Ok(connect_db(&settings.url, options).await?)
}

/// Selects a partition by the random bits of the row's ID.
fn partition(change: &Change) -> u32 {
    (change.id.as_u128() % u128::from(PARTITIONS)) as u32
}

async fn write_row(tx: &DbTx<'_>, change: &Change) -> Result<()> {
    let scope = AccessScope::allow_all();
    if change.is_insert() {
        let row = order::ActiveModel { id: Set(change.id), cents: Set(change.cents()) };
        secure_insert::<order::Entity>(row, &scope, tx).await?;
    } else {
        let update = order::Entity::update_many()
            .col_expr(order::Column::Cents, Expr::value(change.cents()))
            .filter(order::Column::Id.eq(change.id));
        update.secure().scope_with(&scope).exec(tx).await?;
    }
    Ok(())
}

struct InsertRow(Handler);

#[async_trait]
impl TransactionalMessageHandler for InsertRow {
    async fn handle(&self, tx: &DatabaseExecutor<'_>, message: &OutboxMessage) -> HandlerResult {
        retry_on_error(insert_row(self.0, tx, message).await)
    }
}

async fn insert_row(handler: Handler, tx: &DatabaseExecutor<'_>, message: &OutboxMessage) -> Result<()> {
    let event: Event = serde_json::from_slice(&message.payload)?;
    handler.work().await;
    let values = [handler.consumer, event.aggregate, event.sequence].map(Value::from);
    tx.execute_raw(Statement::from_sql_and_values(DbBackend::Postgres, Handler::INSERT_ROW, values)).await?;
    handler.inserted(1);
    Ok(())
}

struct InsertRows(Handler);

#[async_trait]
impl TransactionalHandler for InsertRows {
    async fn handle(&self, tx: &DatabaseExecutor<'_>, messages: &[OutboxMessage]) -> HandlerResult {
        retry_on_error(insert_rows(self.0, tx, messages).await)
    }
}

async fn insert_rows(handler: Handler, tx: &DatabaseExecutor<'_>, messages: &[OutboxMessage]) -> Result<()> {
    let mut aggregates = Vec::<i32>::new();
    let mut sequences = Vec::<i32>::new();
    for message in messages {
        let event: Event = serde_json::from_slice(&message.payload)?;
        aggregates.push(event.aggregate);
        sequences.push(event.sequence);
    }
    handler.work().await;
    let values = [Value::from(handler.consumer), Value::from(aggregates), Value::from(sequences)];
    tx.execute_raw(Statement::from_sql_and_values(DbBackend::Postgres, Handler::INSERT_ROWS, values)).await?;
    handler.inserted(messages.len());
    Ok(())
}

fn retry_on_error(result: Result<()>) -> HandlerResult {
    match result {
        Ok(()) => HandlerResult::Success,
        Err(error) => {
            eprintln!("handler failed: {error:#}");
            HandlerResult::Retry { reason: error.to_string() }
        }
    }
}

fn main() -> Result<()> {
    peer_driver::main::<Gears>()
}
