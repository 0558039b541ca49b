//! Compares the response time of each dashboard page on a large and a small database. PostgreSQL only.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use outbox_dashboard::{Access, Dashboard};
use sea_orm::{ConnectionTrait as _, sqlx};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use uuid::Uuid;

use crate::{
    database::{BenchDatabase, DatabaseKind},
    report::{Case, Goal, IS_SET, RunOptions, Side},
};

/// `EVENT` and `HELD` stand for event IDs, and `AGGREGATE` for an aggregate ID.
const PAGES: [&str; 15] = [
    "overview",
    "events",
    "events?aggregate_type=order&aggregate_id=AGGREGATE",
    "events?aggregate_type=unknown",
    "events?event_type=unknown",
    "events?state=unpublished",
    "events?state=published",
    "events?state=quarantined",
    "events?until=2020-01-01T00:00",
    "event?id=EVENT",
    "parked",
    "parked-event?id=HELD",
    "sagas",
    "catalogue",
    "audit",
];
/// The overview is cached for this long.
const CACHE_TTL: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct DashboardArguments {
    /// Number of events in the log, the queue and the inbox of the large database.
    #[arg(long, default_value_t = 1_000_000, default_value_if("quick", IS_SET, "2000"))]
    large: u32,
    /// The same for the small database.
    #[arg(long, default_value_t = 10_000, default_value_if("quick", IS_SET, "1000"))]
    small: u32,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

pub(crate) async fn run(DashboardArguments { large, small, options }: &DashboardArguments) -> Result<()> {
    let sites = (Site::start(*large).await?, Site::start(*small).await?);
    let ours = format!("{large} events");
    let baseline = format!("{small} events");
    for page in PAGES {
        let mut case = Case::pair("dashboard", page.into(), "ms", &ours, &baseline, Goal::AtMost(3.0));
        // Warm up.
        tokio::try_join!(sites.0.get(page), sites.1.get(page))?;
        let run_once = async |side| {
            if page == "overview" {
                tokio::time::sleep(CACHE_TTL).await;
            }
            if side == Side::Ours { &sites.0 } else { &sites.1 }.get(page).await
        };
        case.measure(options, run_once).await?;
        case.print(options);
    }
    sites.0.database.drop().await?;
    sites.1.database.drop().await
}

struct Site {
    database: BenchDatabase,
    url: String,
    held: Uuid,
}

impl Site {
    async fn start(events: u32) -> Result<Self> {
        let database = BenchDatabase::create(DatabaseKind::Postgres).await?;
        database.fill_log(events, events / 5).await?;
        database.fill_holds(10, 10).await?;
        database.fill_queue().await?;
        for sql in [
            "INSERT INTO outbox_consumer_registry (consumer_name, record) VALUES ('bench', '{\"stage\":\"live\"}')",
            "INSERT INTO outbox_consumer_processed (consumer_name, event_id) SELECT 'bench', event_id \
             FROM outbox_events",
            "VACUUM ANALYZE",
        ] {
            database.conn.execute_unprepared(sql).await?;
        }
        database.checkpoint(events.into()).await?;
        let pool = database.conn.get_postgres_connection_pool();
        let held = sqlx::query_scalar("SELECT event_id FROM outbox_holds LIMIT 1").fetch_one(pool).await?;
        let server = Dashboard::new(database.conn.clone(), |_| Access::repair("bench")).bind_local(0).await?;
        let url = server.url().to_owned();
        tokio::spawn(server.run());
        Ok(Self { database, url, held })
    }

    /// Returns the response time in milliseconds.
    async fn get(&self, page: &str) -> Result<f64> {
        let page = page.replace("EVENT", "00000000-0000-7000-8000-000000000500");
        let page = page.replace("HELD", &self.held.to_string()).replace("AGGREGATE", &format!("{:036}", 7));
        let (address, prefix) = self.url.trim_start_matches("http://").split_once('/').context("invalid URL")?;
        let started = Instant::now();
        let mut response = String::new();
        let mut connection = TcpStream::connect(address).await?;
        connection.write_all(format!("GET /{prefix}/{page} HTTP/1.0\r\n\r\n").as_bytes()).await?;
        connection.read_to_string(&mut response).await?;
        ensure!(response.starts_with("HTTP/1.0 200"), "{page}: {response}");
        Ok(started.elapsed().as_secs_f64() * 1e3)
    }
}
