//! An idle service that runs alone writes no heartbeats, and checks for work with one statement per second.
//!
//! These tests keep the default leases, because an instance with a short one never becomes quiet.

mod commands;
mod cost;
mod failover;
mod takeover;
mod work;

use std::{env, future::pending, time::Duration};

use anyhow::Result;
use outbox_runtime::{
    Consumer, Delivery, Missed, Projection, Recurring, RetryPolicy, Service, ServiceBuilder, Tx,
    consumer::{ConsumerBuilder, ExternalIndex, Index, IndexWrite, ProjectionBuilder, permanent},
    retention::Retention,
    transport::{DatabaseTransport, StartFrom},
};
use outbox_test_support::{
    Kind, TestDb,
    child::{Child, notify_parent},
    consumer::fast_retries,
    database_transport::{append, consumer, create_tables, envelope, record},
    fixtures::{
        chore::{Chore, due, interval},
        tally::TallyEvent,
    },
    saga::saga,
    test_service::DAY,
    wait::within,
};
use sea_orm::{ConnectionTrait as _, Database, DatabaseConnection};
use tokio::{sync::watch, time::timeout};

/// The limit for work that takes a second or two. It allows for a loaded machine, but is shorter than a lease.
const SOON: Duration = Duration::from_secs(8);
const QUIET_INSTANCES: &str = "SELECT count(quiet_until) FROM outbox_consumer_instances";
const QUIET_CURSORS: &str = "SELECT count(DISTINCT instance_id) FROM outbox_subscribers WHERE is_quiet";

async fn soon<T>(what: &str, future: impl Future<Output = T>) -> T {
    timeout(SOON, Box::pin(future)).await.unwrap_or_else(|_| panic!("{what} took more than {SOON:?}"))
}

/// Waits until exactly this number of readers have a quiet instance and a quiet cursor.
async fn until_quiet(db: &TestDb, readers: i64) {
    db.until(QUIET_INSTANCES, readers).await;
    db.until(QUIET_CURSORS, readers).await;
}

/// Returns SQL for a duration that can be added to a time.
fn seconds(db: &TestDb, count: i64) -> String {
    match db.kind {
        Kind::Sqlite => format!("{count} * 1000000"),
        Kind::Postgres => format!("interval '{count} seconds'"),
        Kind::MariaDb => format!("INTERVAL {count} SECOND"),
    }
}

/// Makes all instance and cursor rows older by this number of seconds.
async fn age_rows(db: &TestDb, count: i64) {
    let time = seconds(db, count);
    let columns = ["started_at", "heartbeat_at", "expires_at", "quiet_until"];
    let changes = columns.map(|column| format!("{column} = {column} - {time}")).join(", ");
    db.run(&format!("UPDATE outbox_consumer_instances SET {changes}")).await;
    db.run(&format!("UPDATE outbox_subscribers SET heartbeat_until = heartbeat_until - {time}")).await;
}

/// Stores the first event of a tally as another process would, without a signal to this one.
async fn save_remotely(db: &TestDb, id: i64) {
    let mut event = envelope(&id.to_string(), 1);
    event.context.occurred_at = chrono::Utc::now();
    event.context.producer_id = db.texts("SELECT producer_id FROM outbox_meta").await.remove(0);
    append(&db.conn, &event).await.unwrap();
}

async fn create_all_tables(db: &TestDb) {
    create_tables(db).await;
    db.run("CREATE TABLE model (version bigint NOT NULL)").await;
}

/// Quarantines the events of tally 7, and retries those of tally 8 after a day.
fn flaky(builder: ConsumerBuilder) -> ConsumerBuilder {
    async fn handle(event: TallyEvent, delivery: Delivery, tx: &Tx) -> Result<()> {
        if delivery.aggregate_id() == "7" {
            return Err(permanent("injected failure"));
        }
        anyhow::ensure!(delivery.aggregate_id() != "8" || delivery.attempt() > 1, "injected failure");
        record(event, delivery, tx).await
    }
    builder.start_from(StartFrom::Beginning).retries(RetryPolicy::default().delays([DAY])).on(handle)
}

/// Returns a projection that stores its version once per event.
fn totals(db: &DatabaseConnection, version: u32) -> ProjectionBuilder {
    let builder = Projection::builder(db.clone(), "totals").table("model").version(version);
    builder.on(async move |_: TallyEvent, _: Delivery, tx: &Tx| {
        tx.execute_unprepared(&format!("INSERT INTO model VALUES ({version})")).await?;
        Ok(())
    })
}

/// An index in which a fill sends document 1, and an event sends document 2.
#[derive(Clone, Default)]
struct Search {
    /// The number of calls that have begun.
    calls: watch::Sender<usize>,
    /// No call ends while this is set.
    is_held: watch::Sender<bool>,
}

impl Search {
    fn calls(&self) -> usize {
        *self.calls.borrow()
    }

    async fn until_calls(&self, count: usize) {
        within(self.calls.subscribe().wait_for(|calls| *calls >= count)).await.map(drop).unwrap();
    }
}

impl ExternalIndex for Search {
    type Event = TallyEvent;
    type Id = i64;
    type Document = i64;

    async fn affected(&self, _: TallyEvent, _: &Delivery, _: &Tx) -> Result<Vec<i64>> {
        Ok(vec![2])
    }

    async fn erased(&self, _: &Delivery, _: &Tx) -> Result<Vec<i64>> {
        Ok(Vec::new())
    }

    async fn ids(&self, after: Option<i64>, _: u64, _: &DatabaseConnection) -> Result<Vec<i64>> {
        Ok(if after.is_none() { vec![1] } else { Vec::new() })
    }

    async fn load(&self, ids: &[i64], _: &DatabaseConnection) -> Result<Vec<(i64, i64)>> {
        Ok(ids.iter().map(|id| (*id, *id)).collect())
    }

    async fn send(&self, writes: Vec<IndexWrite<i64, i64>>) -> Result<()> {
        writes.iter().for_each(|write| notify_parent(&format!("sent {}", write.id)));
        self.calls.send_modify(|calls| *calls += 1);
        self.is_held.subscribe().wait_for(|is_held| !is_held).await.map(drop)?;
        Ok(())
    }
}

/// Returns a service whose only reader is `billing`.
fn billing(db: &DatabaseConnection) -> ServiceBuilder {
    Service::builder(db.clone()).consumer("billing", flaky)
}

/// Returns a service with three readers and every kind of loop except those of read models.
fn shop(db: &DatabaseConnection, retention: Retention) -> ServiceBuilder {
    let sweep = Recurring { aggregate: Chore, name: "sweep", schedule: interval(24), missed: Missed::All, event: due };
    let service = billing(db).consumer("audit", |audit| audit.on(record)).consumer("shop", |shop| shop.saga(saga()));
    service.recurring(sweep).retention(retention)
}

/// Adds the readers `totals` and `search`.
fn with_read_models(service: ServiceBuilder, db: &DatabaseConnection, search: &Search) -> ServiceBuilder {
    service.projection("totals", |_| totals(db, 1)).index("search", search.clone())
}

/// Runs the readers that `READERS` lists. `fatal` ends the process at the first event.
#[tokio::test]
#[ignore = "runs as a child process of other tests"]
async fn child_process() {
    let (Ok(url), Ok(readers)) = (env::var("OUTBOX_CHILD_URL"), env::var("OUTBOX_CHILD_READERS")) else { return };
    async fn crash(_: TallyEvent, _: Delivery, _: &Tx) -> Result<()> {
        std::process::exit(1)
    }
    let db = Database::connect(url).await.unwrap();
    let transport = DatabaseTransport::new(db.clone());
    let mut service = Service::builder(db.clone());
    for name in readers.split(' ') {
        let reader: ConsumerBuilder = match name {
            "billing" => flaky(Consumer::builder(db.clone(), name)),
            "totals" => totals(&db, 1).into(),
            "search" => Index::builder(db.clone(), name, Search::default()).into(),
            "fatal" => Consumer::builder(db.clone(), name).retries(fast_retries()).on(crash),
            _ => consumer(&db, name),
        };
        service = service.add_consumer(reader, transport.source());
    }
    let _service = service.start().await.unwrap();
    pending::<()>().await;
}

/// Starts another process. Dropping a service would not do for a crash, because its transport ends the cursors.
fn start_child(db: &TestDb, readers: &str) -> Child {
    Child::start_program("consumer::quiet::child_process", &[("URL", db.url.as_str()), ("READERS", readers)], &[])
}

/// Creates the tables, starts another process, and waits until all of its readers are quiet.
async fn start_quiet_child(db: &TestDb, readers: &str) -> Child {
    create_all_tables(db).await;
    let child = start_child(db, readers);
    until_quiet(db, readers.split(' ').count().try_into().unwrap()).await;
    child
}
