//! Counts the statements, connections and commits of an idle service.
//!
//! The cases run concurrently. A commit wakes every service in its process, so each case has a process of its own.

use std::{
    env,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use chrono::{DateTime, DurationRound as _, TimeDelta, Utc};
use clap::ValueEnum;
use futures_util::future::try_join_all;
use outbox_runtime::{ServiceBuilder, prelude::*, retention::Retention};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, sqlx};
use tokio::{
    io::{self, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{
        TcpListener, TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    process::Command,
    time::{sleep, timeout},
};

use crate::{
    database::{BenchDatabase, DatabaseKind, connect_with},
    index::Orders,
    order::{Order, OrderEvent},
    report::{Case, Goal, IS_SET, RunOptions, Side, selected_or_all},
    saga::saga,
};

const MINUTE: Duration = Duration::from_mins(1);

/// The statements per minute of a handwritten poller that reads every five seconds.
const POLLER_READS: f64 = 12.0;

#[derive(Clone, Debug, clap::Args)]
#[command(mut_arg("round_count", |rounds| rounds.default_value("1")))]
pub(crate) struct IdleArguments {
    /// Cases to run. Defaults to all.
    #[arg(long = "case", value_enum)]
    cases: Vec<Workload>,
    /// Seconds before each measurement. A service finishes the work that follows its start after 30 seconds.
    #[arg(long, default_value_t = 40, default_value_if("quick", IS_SET, "2"))]
    warm_up: u64,
    /// Duration of each measurement, except that of `sqlite`.
    #[arg(long, default_value_t = 60, default_value_if("quick", IS_SET, "4"))]
    seconds: u64,
    /// Duration of the measurement of `sqlite`. It must end within 30 minutes of the start, when the pool replaces the
    /// connection that counts the commits.
    #[arg(long, default_value_t = 1_200, default_value_if("quick", IS_SET, "4"))]
    sqlite_seconds: u64,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct IdleChildArguments {
    #[arg(value_enum)]
    workload: Workload,
    warm_up: u64,
    seconds: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Workload {
    /// The statements of one consumer.
    OneConsumer,
    /// The statements of three consumers with a saga, a daily job and a retention.
    Service,
    /// Like `service`, with one event per minute.
    OneEvent,
    /// Like `service`, with a projection and an index.
    ReadModels,
    /// The statements of two replicas of `service` together.
    Replicas,
    /// The statements of ten projections.
    Projections,
    /// Like `service`, on MariaDB.
    Mariadb,
    /// The connections that `service` opens outside the application's pool.
    Connections,
    /// The commits of `service` on SQLite.
    Sqlite,
    /// The commits of ten projections on SQLite.
    SqliteProjections,
}

impl Workload {
    fn database(self) -> DatabaseKind {
        match self {
            Self::Mariadb => DatabaseKind::MariaDb,
            Self::Sqlite | Self::SqliteProjections => DatabaseKind::Sqlite,
            _ => DatabaseKind::Postgres,
        }
    }

    /// Returns the name of the case, and the highest acceptable result.
    fn name_and_limit(self) -> (&'static str, Option<f64>) {
        match self {
            Self::OneConsumer => ("one consumer", Some(80.0)),
            Self::Service => ("small service", Some(80.0)),
            Self::OneEvent => ("small service, one event per minute", Some(200.0)),
            Self::ReadModels => ("small service with a projection and an index", Some(450.0)),
            Self::Replicas => ("two replicas of the small service", None),
            Self::Projections => ("ten projections", Some(450.0)),
            Self::Mariadb => ("small service on MariaDB", None),
            Self::Connections => ("small service, outside its pool", Some(1.0)),
            Self::Sqlite => ("small service on SQLite", Some(3.0)),
            Self::SqliteProjections => ("ten projections on SQLite", Some(90.0)),
        }
    }

    /// Returns the unit, and the name and value of the baseline. A poller commits nothing, so it gives no ratio there.
    fn unit_and_baseline(self) -> (&'static str, &'static str, f64) {
        match self {
            Self::Connections => ("connections", "poller", 1.0),
            Self::Sqlite => ("commits in 20 minutes", "one commit per minute", 20.0),
            Self::SqliteProjections => ("commits per minute", "one commit per minute", 1.0),
            _ => ("statements per minute", "poller", POLLER_READS),
        }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "bench.report_due", version = 1)]
pub(crate) struct ReportDue {
    timestamp: i64,
}

#[aggregate(name = "bench_daily", key = String, events(ReportDue))]
pub(crate) struct Daily;

pub(crate) async fn run(arguments: &IdleArguments) -> Result<()> {
    let workloads = selected_or_all(&arguments.cases);
    for case in try_join_all(workloads.iter().map(|workload| measure(*workload, arguments))).await? {
        case.print(&arguments.options);
    }
    Ok(())
}

async fn measure(workload: Workload, arguments: &IdleArguments) -> Result<Case> {
    let (name, limit) = workload.name_and_limit();
    let (unit, baseline_name, baseline) = workload.unit_and_baseline();
    let goal = limit.map_or(Goal::ReportOnly, |limit| Goal::AtMost(limit / baseline));
    let mut case = Case::pair("idle", name.to_owned(), unit, "outbox", baseline_name, goal);

    let id = workload.to_possible_value().context("the case has no name")?.get_name().to_owned();
    let seconds = if workload == Workload::Sqlite { arguments.sqlite_seconds } else { arguments.seconds };
    let mut child = Command::new(env::current_exe()?);
    child.arg("idle-child").args([id, arguments.warm_up.to_string(), seconds.to_string()]).kill_on_drop(true);
    for _ in 0..arguments.options.round_count {
        let output = child.output().await?;
        ensure!(output.status.success(), "case `{name}` failed: {}", String::from_utf8_lossy(&output.stderr));
        case.record(Side::Ours, String::from_utf8(output.stdout)?.trim().parse::<f64>()?);
        case.record(Side::Baseline, baseline);
    }
    Ok(case)
}

/// Runs in the child process. Measures one case and prints its result.
pub(crate) async fn run_child(arguments: &IdleChildArguments) -> Result<()> {
    let &IdleChildArguments { workload, warm_up, seconds } = arguments;
    let database = BenchDatabase::with_orders(workload.database()).await?;
    let count = Arc::new(AtomicU32::new(0));
    let replica_count = if workload == Workload::Replicas { 2 } else { 1 };
    let mut replicas = Vec::new();
    for _ in 0..replica_count {
        let db = if database.kind == DatabaseKind::Sqlite {
            count_commits(&database, Arc::clone(&count)).await?
        } else {
            count_statements(&database, Arc::clone(&count)).await?
        };
        replicas.push((Box::pin(start(&db, workload)).await?, db));
    }
    sleep(Duration::from_secs(warm_up)).await;

    count.store(0, Ordering::Relaxed);
    let started = Instant::now();
    while let Some(remaining) = Duration::from_secs(seconds).checked_sub(started.elapsed()) {
        if let Some((_, db)) = replicas.first().filter(|_| workload == Workload::OneEvent) {
            Order::place(1).save(db).await?;
        }
        sleep(remaining.min(MINUTE)).await;
    }
    let per_minute = f64::from(count.load(Ordering::Relaxed)) * 60.0 / started.elapsed().as_secs_f64();
    let result = match workload {
        Workload::Connections => f64::from(own_connections(&database).await?),
        Workload::Sqlite => per_minute * 20.0,
        _ => per_minute,
    };

    for (service, db) in replicas {
        ensure!(service.status().health().ready, "the service is not ready");
        service.stop().await?;
        db.close().await?;
    }
    database.drop().await?;
    println!("{result}");
    Ok(())
}

/// Starts a service, and waits until its readers have caught up.
async fn start(db: &DatabaseConnection, workload: Workload) -> Result<Service> {
    let mut builder = Service::builder(db.clone());
    let mut names = Vec::new();
    let has_only_projections = matches!(workload, Workload::Projections | Workload::SqliteProjections);
    if !has_only_projections {
        builder = builder.consumer("orders", |consumer| consumer.on(async |_: OrderEvent, _: Delivery, _: &Tx| Ok(())));
        names.push("orders".to_owned());
        if workload != Workload::OneConsumer {
            builder = add_background_work(builder)?;
            names.extend(["reports", "jobs"].map(String::from));
        }
    }
    if workload == Workload::ReadModels {
        builder = builder.index("search", Orders::default());
        names.push("search".to_owned());
    }
    let projections = if has_only_projections { 10 } else { u8::from(workload == Workload::ReadModels) };
    for number in 0..projections {
        let name = format!("view_{number}");
        db.execute_unprepared(&format!("CREATE TABLE {name} (id bigint PRIMARY KEY)")).await?;
        builder = builder.projection(&name, |view| {
            view.table(&name).allow_log_expiry().on(async |_: OrderEvent, _: Delivery, _: &Tx| Ok(()))
        });
        names.push(name);
    }
    let service = builder.start().await?;
    for name in &names {
        let mut status = service.status().consumer(name).context("the reader has no status")?;
        timeout(MINUTE, status.wait_for(|status| status.caught_up)).await??;
    }
    Ok(service)
}

/// Adds a daily job and a saga, each with its consumer, and a retention.
fn add_background_work(builder: ServiceBuilder) -> Result<ServiceBuilder> {
    let jobs = saga()?;
    let report = Recurring {
        aggregate: Daily,
        name: "report",
        schedule: next_midnight,
        missed: Missed::All,
        event: |due_at: DateTime<Utc>| ReportDue { timestamp: due_at.timestamp() },
    };
    Ok(builder
        .recurring(report)
        .consumer("reports", |consumer| consumer.on(async |_: ReportDue, _: Delivery, _: &Tx| Ok(())))
        .consumer("jobs", |consumer| consumer.saga(jobs))
        .retention(Retention::For(Duration::from_hours(30 * 24))))
}

fn next_midnight(after: DateTime<Utc>) -> Option<DateTime<Utc>> {
    let day = TimeDelta::days(1);
    Some(after.duration_trunc(day).ok()? + day)
}

async fn own_connections(database: &BenchDatabase) -> Result<i32> {
    let sql = "SELECT count(*)::int FROM pg_stat_activity \
        WHERE datname = current_database() AND application_name LIKE 'outbox %'";
    Ok(sqlx::query_scalar(sql).fetch_one(database.conn.get_postgres_connection_pool()).await?)
}

/// Opens a pool of one SQLite connection that counts the commits of its writes.
async fn count_commits(database: &BenchDatabase, count: Arc<AtomicU32>) -> Result<DatabaseConnection> {
    let db = connect_with(&database.url, 1).await?;
    let mut connection = db.get_sqlite_connection_pool().acquire().await?;
    connection.lock_handle().await?.set_commit_hook(move || {
        count.fetch_add(1, Ordering::Relaxed);
        true
    });
    Ok(db)
}

/// Opens a pool through a proxy. Unlike a metric callback, that also sees the library's own connections.
async fn count_statements(database: &BenchDatabase, count: Arc<AtomicU32>) -> Result<DatabaseConnection> {
    let kind = database.kind;
    let server = database.url.rsplit(['/', '@']).nth(1).filter(|server| server.contains(':'));
    let server = server.context("the server's URL must have a host and a port")?.to_owned();
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = database.url.replace(&server, &listener.local_addr()?.to_string());
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(forward(kind, client, server.clone(), Arc::clone(&count)));
        }
    });
    let without_tls = if kind == DatabaseKind::Postgres { "sslmode=disable" } else { "ssl-mode=disabled" };
    connect_with(&format!("{url}?{without_tls}"), 16).await
}

async fn forward(kind: DatabaseKind, mut client: TcpStream, address: String, count: Arc<AtomicU32>) -> Result<()> {
    let mut server = TcpStream::connect(address).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (from_client, mut to_client) = client.split();
    let (mut from_server, to_server) = server.split();
    let requests = async {
        if kind == DatabaseKind::Postgres {
            forward_postgres(from_client, to_server, &count).await
        } else {
            forward_mysql(from_client, to_server, &count).await
        }
    };
    tokio::select! {
        result = requests => result,
        result = io::copy(&mut from_server, &mut to_client) => Ok(result.map(drop)?),
    }
}

/// Counts the `Execute` and `Query` messages. Each message has a length, and all but the first begin with a type.
async fn forward_postgres(client: ReadHalf<'_>, mut server: WriteHalf<'_>, count: &AtomicU32) -> Result<()> {
    let mut client = BufReader::new(client);
    let mut message = Vec::new();
    loop {
        let length = client.read_u32().await?;
        message.extend(length.to_be_bytes());
        (&mut client).take(u64::from(length.saturating_sub(4))).read_to_end(&mut message).await?;
        server.write_all(&message).await?;
        let kind = client.read_u8().await?;
        count.fetch_add(u32::from(matches!(kind, b'E' | b'Q')), Ordering::Relaxed);
        message = vec![kind];
    }
}

/// Counts `COM_QUERY` and `COM_STMT_EXECUTE`. Each packet begins with three bytes of length and a sequence number, which
/// is zero for a command.
async fn forward_mysql(client: ReadHalf<'_>, mut server: WriteHalf<'_>, count: &AtomicU32) -> Result<()> {
    let mut client = BufReader::new(client);
    loop {
        let header = client.read_u32_le().await?;
        let mut packet = header.to_le_bytes().to_vec();
        (&mut client).take(u64::from(header & 0x00ff_ffff)).read_to_end(&mut packet).await?;
        server.write_all(&packet).await?;
        count.fetch_add(u32::from(matches!(packet.as_slice(), [_, _, _, 0, 0x03 | 0x17, ..])), Ordering::Relaxed);
    }
}
