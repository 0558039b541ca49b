//! Counts the statements of an idle service on PostgreSQL, and its commits on SQLite.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use outbox_runtime::{Delivery, Service, Tx};
use sea_orm::{ConnectionTrait as _, DatabaseConnection};
use tokio::{
    io::{self, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{
        TcpListener, TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    time::{sleep, timeout},
};

use crate::{
    database::{BenchDatabase, DatabaseKind, connect_with},
    order::Raised,
    report::{Case, Goal, IS_SET, RunOptions, Side},
};

/// The time in which the delays between polls reach their maximum.
const WARM_UP: Duration = Duration::from_secs(4);

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct IdleArguments {
    /// Duration of each measurement.
    #[arg(long, default_value_t = 60, default_value_if("quick", IS_SET, "4"))]
    seconds: u64,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

pub(crate) async fn run(arguments: &IdleArguments) -> Result<()> {
    let IdleArguments { seconds, options } = arguments;
    // A projection stores its progress twice per heartbeat, so the lowest possible ratio of commits is 2.
    // The target is 1.5 times the 61 commits of one consumer before commits were shared. One consumer now has 37.
    for (kind, name, limit) in
        [(DatabaseKind::Postgres, "statements on PostgreSQL", 1.3), (DatabaseKind::Sqlite, "commits on SQLite", 2.4)]
    {
        let mut case = Case::pair(
            "idle",
            format!("{name}, ten projections"),
            "per minute",
            "ten projections",
            "one consumer",
            Goal::AtMost(limit),
        );
        case.measure(options, async |side| measure(kind, side, Duration::from_secs(*seconds)).await).await?;
        case.print(options);
    }
    Ok(())
}

async fn measure(kind: DatabaseKind, side: Side, duration: Duration) -> Result<f64> {
    let database = BenchDatabase::create(kind).await?;
    let count = Arc::new(AtomicU32::new(0));
    let db = if kind == DatabaseKind::Sqlite {
        count_commits(&database, Arc::clone(&count)).await?
    } else {
        count_statements(&database, Arc::clone(&count)).await?
    };
    let service = start(&db, side).await?;
    sleep(WARM_UP).await;
    count.store(0, Ordering::Relaxed);
    let started = Instant::now();
    sleep(duration).await;
    let rate = f64::from(count.load(Ordering::Relaxed)) * 60.0 / started.elapsed().as_secs_f64();
    ensure!(service.status().health().ready, "the service is not ready");
    service.stop().await?;
    db.close().await?;
    database.drop().await?;
    Ok(rate)
}

/// Starts ten projections or one consumer, and waits until they have caught up.
async fn start(db: &DatabaseConnection, side: Side) -> Result<Service> {
    let readers = if side == Side::Ours { 10 } else { 1 };
    let names: Vec<_> = (0..readers).map(|index| format!("reader_{index}")).collect();
    let mut builder = Service::builder(db.clone());
    for name in &names {
        builder = if side == Side::Ours {
            db.execute_unprepared(&format!("CREATE TABLE {name} (id bigint PRIMARY KEY)")).await?;
            builder.projection(name, |view| view.table(name).on(async |_: Raised, _: Delivery, _: &Tx| Ok(())))
        } else {
            builder.consumer(name, |consumer| consumer.on(async |_: Raised, _: Delivery, _: &Tx| Ok(())))
        };
    }
    let service = builder.start().await?;
    for name in &names {
        let mut status = service.status().consumer(name).context("the reader has no status")?;
        timeout(Duration::from_mins(1), status.wait_for(|status| status.caught_up)).await??;
    }
    Ok(service)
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

/// Opens a PostgreSQL pool through a proxy. Unlike a metric callback, that also sees the library's own connections.
async fn count_statements(database: &BenchDatabase, count: Arc<AtomicU32>) -> Result<DatabaseConnection> {
    let options = database.conn.get_postgres_connection_pool().connect_options();
    let server = format!("{}:{}", options.get_host(), options.get_port());
    ensure!(database.url.contains(&server), "the server's URL must have a host and a port");
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = database.url.replace(&server, &listener.local_addr()?.to_string());
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(forward(client, server.clone(), Arc::clone(&count)));
        }
    });
    connect_with(&format!("{url}?sslmode=disable"), 16).await
}

async fn forward(mut client: TcpStream, address: String, count: Arc<AtomicU32>) -> Result<()> {
    let mut server = TcpStream::connect(address).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (from_client, mut to_client) = client.split();
    let (mut from_server, to_server) = server.split();
    tokio::select! {
        result = forward_requests(from_client, to_server, &count) => result,
        result = io::copy(&mut from_server, &mut to_client) => Ok(result.map(drop)?),
    }
}

/// Counts the `Execute` and `Query` messages. Each message has a length, and all but the first begin with a type.
async fn forward_requests(client: ReadHalf<'_>, mut server: WriteHalf<'_>, count: &AtomicU32) -> Result<()> {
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
