//! Compares saga transitions with a handwritten handler, and with many waiting instances. PostgreSQL only.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use outbox_runtime::{
    Envelope, consumer::ConsumerState, event::CAUSATION_HEADER, prelude::*, saga::Saga, transport::Incoming,
};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbBackend, Statement};
use tokio::sync::mpsc;
use uuid::Uuid;

use crate::{
    database::{BenchDatabase, DatabaseKind, connect_with},
    machine,
    report::{Case, Goal, IS_SET, RunOptions},
};

const CONCURRENCY: u32 = 8;

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct SagaArguments {
    /// Number of sagas per measurement. Each receives two replies.
    #[arg(long, default_value_t = 4_000, default_value_if("quick", IS_SET, "100"))]
    sagas: u32,
    /// Number of additional sagas that are waiting for a reply.
    #[arg(long, default_value_t = 100_000, default_value_if("quick", IS_SET, "1000"))]
    waiting: u32,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

macro_rules! events {
    ($($name:ident $event_type:literal)*) => {$(
        #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
        #[event(type = $event_type, version = 1)]
        pub(crate) struct $name {
            id: Uuid,
        }
    )*};
}

events!(State "job.state" Started "job.started" Work "job.work" FirstDone "job.first_done" SecondDone "job.second_done");

#[aggregate(name = "bench_job", key = Uuid, events(Work))]
pub(crate) struct Job;

#[derive(Debug, EventSet)]
enum Reply {
    First(FirstDone),
    Second(SecondDone),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Variant {
    Saga,
    Waiting,
    Handwritten,
}

pub(crate) fn saga() -> Result<Saga> {
    let day = Duration::from_hours(24);
    let work = |state: &State| Work { id: state.id };
    let builder = Saga::builder("job")
        .starts_on(|event: Started| (event.id, State { id: event.id }))
        .step("first", day, work)
        .done_on(|event: &FirstDone| event.id)
        .read_only()
        .step("second", day, work)
        .done_on(|event: &SecondDone| event.id)
        .read_only()
        .on_completed(work);
    Ok(builder.build()?)
}

/// Updates one row and emits one event.
async fn handwritten(reply: Reply, _: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    let (Reply::First(FirstDone { id }) | Reply::Second(SecondDone { id })) = reply;
    let sql = "UPDATE bench_jobs SET step = step + 1 WHERE id = $1";
    tx.execute_raw(Statement::from_sql_and_values(DbBackend::Postgres, sql, [id.into()])).await?;
    Job::append(tx, id, Work { id }).await?;
    Ok(())
}

pub(crate) async fn run(SagaArguments { sagas, waiting, options }: &SagaArguments) -> Result<()> {
    let empty = BenchDatabase::create(DatabaseKind::Postgres).await?;
    empty.conn.execute_unprepared("CREATE TABLE bench_jobs (id uuid PRIMARY KEY, step integer NOT NULL)").await?;
    let crowded = BenchDatabase::create(DatabaseKind::Postgres).await?;
    start(&crowded.conn, &[Uuid::now_v7()]).await?;
    let copy = format!(
        "INSERT INTO outbox_consumer_sagas (saga_name, saga_key, phase, step, record, revision, started_at, deadline)
         SELECT saga_name, gen_random_uuid(), phase, step, record, revision, started_at, deadline
         FROM outbox_consumer_sagas, generate_series(2, {waiting})"
    );
    crowded.conn.execute_unprepared(&copy).await?;
    crowded.checkpoint((*waiting).into()).await?;

    let name = format!("{sagas} sagas, concurrency {CONCURRENCY}");
    let crowd = format!("{waiting} waiting sagas");
    let mut rate = Case::new("saga", name, "transitions/s", Variant::Saga, "saga").against(
        Variant::Handwritten,
        "handler that updates a row and emits an event",
        Goal::ReportOnly,
    );
    let against_empty = |unit, goal| {
        Case::new("saga", crowd.clone(), unit, Variant::Waiting, "waiting").against(Variant::Saga, "none waiting", goal)
    };
    let mut growth = against_empty("transitions/s", Goal::AtLeast(0.8));
    let mut memory = against_empty("peak kB", Goal::AtMost(1.2));
    let url = |variant| if variant == Variant::Waiting { &crowded.url } else { &empty.url };
    for round in 0..options.round_count {
        let mut variants = [Variant::Saga, Variant::Handwritten, Variant::Waiting];
        variants.rotate_left(round as usize % 3);
        for variant in variants {
            let measurement = measure(url(variant), *sagas, variant == Variant::Handwritten).await?;
            rate.record(variant, measurement);
            growth.record(variant, measurement);
        }
    }
    let count = (sagas / 10).to_string();
    memory
        .measure(options, async |variant| machine::child_peak_memory(&["saga-child", url(variant), &count]).await)
        .await?;
    for case in [rate, growth, memory] {
        case.print(options);
    }
    empty.drop().await?;
    crowded.drop().await
}

pub(crate) async fn run_child(url: &str, sagas: u32) -> Result<()> {
    measure(url, sagas, false).await?;
    machine::print_peak_memory()
}

/// Creates `count` jobs, and returns the rate at which their replies are applied.
async fn measure(url: &str, count: u32, is_handwritten: bool) -> Result<f64> {
    let db = connect_with(url, CONCURRENCY + 2).await?;
    let ids: Vec<Uuid> = (0..count).map(|_| Uuid::now_v7()).collect();
    if is_handwritten {
        let sql = "INSERT INTO bench_jobs SELECT unnest($1::uuid[]), 0";
        db.execute_raw(Statement::from_sql_and_values(DbBackend::Postgres, sql, [ids.clone().into()])).await?;
    } else {
        start(&db, &ids).await?;
    }
    // The consumer polls deadlines after two idle seconds. Those polls are part of the cost.
    let warm_up = Duration::from_millis(2_200);
    let mut seconds_per_job = 0.0;
    // A reply names its command, so the second replies can be built only after the first have been applied.
    for mut replies in [events::<FirstDone>(&ids, "worker", 1), events::<SecondDone>(&ids, "worker", 2)] {
        let builder = if is_handwritten {
            consumer(&db).on(handwritten)
        } else {
            set_causes(&db, &mut replies).await?;
            consumer(&db).saga(saga()?)
        };
        seconds_per_job += 1.0 / consume(builder, replies, warm_up).await?;
    }
    db.close().await?;
    Ok(2.0 / seconds_per_job)
}

/// Makes each event the reply to the last command of its job.
async fn set_causes(db: &DatabaseConnection, replies: &mut [Envelope]) -> Result<()> {
    let sql = "SELECT aggregate_id, event_id::text FROM outbox_events
               WHERE aggregate_type = 'job' AND aggregate_id = ANY ($1) ORDER BY aggregate_sequence";
    let jobs: Vec<String> = replies.iter().map(|reply| reply.context.aggregate_id.clone()).collect();
    let mut commands = HashMap::<String, String>::new();
    for row in db.query_all_raw(Statement::from_sql_and_values(DbBackend::Postgres, sql, [jobs.into()])).await? {
        commands.insert(row.try_get_by_index(0)?, row.try_get_by_index(1)?);
    }
    for reply in replies {
        let command = commands.remove(&reply.context.aggregate_id).context("a job has no command")?;
        reply.context.headers.insert(CAUSATION_HEADER.to_owned(), command);
    }
    Ok(())
}

async fn start(db: &DatabaseConnection, ids: &[Uuid]) -> Result<()> {
    consume(consumer(db).saga(saga()?), events::<Started>(ids, "request", 1), Duration::ZERO).await.map(drop)
}

fn consumer(db: &DatabaseConnection) -> ConsumerBuilder {
    Consumer::builder(db.clone(), "bench")
        .start_from(outbox_runtime::transport::StartFrom::Beginning)
        .concurrency(CONCURRENCY as usize)
}

/// Returns one event per job.
fn events<E: Payload>(ids: &[Uuid], aggregate_type: &str, sequence: i64) -> Vec<Envelope> {
    let event = |id: &Uuid| {
        let mut event = Envelope::new(E::TYPE, E::VERSION, serde_json::json!({ "id": id }));
        event.context.event_id = Uuid::now_v7();
        event.context.aggregate_type = aggregate_type.into();
        event.context.aggregate_id = id.to_string();
        event.context.aggregate_sequence = sequence;
        event.context.occurred_at = chrono::Utc::now();
        event
    };
    ids.iter().map(event).collect()
}

/// Delivers `events` after `warm_up` and returns the number applied per second.
async fn consume(consumer: ConsumerBuilder, events: Vec<Envelope>, warm_up: Duration) -> Result<f64> {
    let count = u32::try_from(events.len())?;
    let (broker, deliveries) = mpsc::channel(events.len());
    let consumer = consumer.start(deliveries).await?;
    let mut status = consumer.status();
    tokio::time::sleep(warm_up).await;
    for event in events {
        broker.try_send(Incoming::new(event, async || Ok(()))).ok().context("delivery channel is full")?;
    }
    drop(broker);
    let started = Instant::now();
    // An error means that the consumer has ended too.
    let _ = status.wait_for(|status| status.state() == ConsumerState::Stopped).await;
    let elapsed = started.elapsed();
    consumer.stop().await?;
    let applied = status.borrow().applied;
    ensure!(applied == u64::from(count), "{applied} of {count} events were applied");
    Ok(f64::from(count) / elapsed.as_secs_f64())
}
