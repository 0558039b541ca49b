//! Usage: `deployment fanout POSTGRES_SERVER_URL DIRECTORY`
//!
//! Runs the quickstart's purchases through two replicas on the database transport. Halfway, a rolling deployment adds
//! three Kafka nodes. Kafka then stops for a minute, during which each replica is killed once. The local readers must
//! apply every purchase meanwhile, and their projection must equal its rebuild. A consumer that has its own database
//! and no access to the log must reach the same totals through Kafka.

use std::{cell::Cell, env, future::pending, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use chrono::{DateTime, Utc};
use outbox_brokers::KafkaTransport;
use outbox_runtime::{
    admin::{Rebuild, repair::Audit},
    prelude::*,
    replay::{Replay, Selection},
};
use sea_orm::{
    ConnectionTrait as _, Database, DatabaseConnection, DbBackend, EntityTrait as _, QueryOrder as _, Statement,
};
use tokio::{
    process::Command,
    signal::unix::{SignalKind, signal},
    time::{Instant, sleep, sleep_until, timeout},
};

use crate::{
    process::Process,
    purchases::{compare, configure, count, expected_effects, save},
    quickstart::{
        domain::{customer::PurchaseMade, loyalty, revenue, tiers},
        harness::{
            check::{self, EventKind},
            database, journal,
        },
        input::{self, Purchase},
    },
    servers::{Kafka, TIMEOUT, kafka_config, output, retry},
};

/// The local projection, and its table.
const LEDGER: &str = "ledger";
/// The consumer that reads from Kafka.
const FINANCE: &str = "finance";
const OUTAGE: Duration = Duration::from_mins(1);

const LINES: &str = "SELECT count(*) FROM ledger";
const EFFECTS: &str = "SELECT count(*) FROM journal";
const PENDING: &str = "SELECT count(*) FROM outbox_pending";
const RELAYS: &str = "SELECT count(*) FROM outbox_relays WHERE heartbeat_until > now()";

pub async fn run(arguments: &[&str]) -> Result<()> {
    match arguments {
        ["shop", url] => serve_shop(url, None).await,
        ["shop", url, servers] => serve_shop(url, Some(*servers)).await,
        ["finance", url, servers] => serve_finance(url, servers).await,
        [server, directory] => deploy(server, directory).await,
        _ => bail!("expected the URL of a PostgreSQL server, and a directory for Kafka"),
    }
}

async fn deploy(server: &str, directory: &str) -> Result<()> {
    let started = Instant::now();
    let purchases = input::purchases()?;
    let (first_half, second_half) = purchases.split_at(purchases.len() / 2);
    let mut parts = second_half.chunks(second_half.len().div_ceil(6));
    let mut next_part = || parts.next().context("no purchases are left");
    let (url, db) = create_database(server, "shop").await?;
    let (finance_url, finance_db) = create_database(server, FINANCE).await?;
    db.execute_unprepared("CREATE TABLE ledger (line bigint PRIMARY KEY, purchase integer, cents bigint)").await?;
    let mut replicas = [start("shop", &url, "")?, start("shop", &url, "")?];
    save_during(&db, first_half, async { Ok(()) }).await?;

    println!("Adding Kafka");
    let mut kafka = Kafka::start(directory).await?;
    let mut finance = start(FINANCE, &finance_url, &kafka.servers)?;
    for (relays, replica) in (1..).zip(&mut replicas) {
        let upgrade = async {
            replica.stop().await?;
            *replica = start("shop", &url, &kafka.servers)?;
            wait_for(&db, RELAYS, relays).await
        };
        save_during(&db, next_part()?, upgrade).await?;
    }
    replay_earlier_events(&db, &kafka.servers).await?;
    wait_for(&finance_db, EFFECTS, count(&db, LINES).await?).await?;

    println!("Stopping Kafka");
    save_during(&db, next_part()?, kafka.kill()).await?;
    let stopped = Instant::now();
    let before = count(&db, LINES).await?;
    // One of the two runs the projection. Afterwards, both have started without Kafka.
    for replica in &mut replicas {
        save_during(&db, next_part()?, replica.crash()).await?;
    }
    let lines = count(&db, LINES).await?;
    let saved = purchases.get(..usize::try_from(lines)?).context("the ledger has too many lines")?;
    wait_for(&db, EFFECTS, expected_effects(saved)?).await?;
    let applied = lines - before;
    println!("Applied {applied} purchases in {} s without Kafka", stopped.elapsed().as_secs());
    sleep_until(stopped + OUTAGE).await;
    let waiting = count(&db, PENDING).await?;
    ensure!(waiting >= applied, "only {waiting} of at least {applied} events wait for Kafka");

    println!("Starting Kafka, for which {waiting} events wait");
    save_during(&db, next_part()?, async { kafka.restart() }).await?;
    // After a timeout, the comparisons below report the missing events.
    let local = wait_for(&db, EFFECTS, expected_effects(&purchases)?).await;
    let remote = wait_for(&finance_db, EFFECTS, i64::try_from(purchases.len())?).await;
    let summary = compare(&db, &purchases).await?;
    compare_finance(&db, &finance_db, &purchases).await?;
    local.and(remote)?;
    wait_for(&db, PENDING, 0).await?;
    check_ledger(&db, &purchases).await?;
    for consumer in [LEDGER, revenue::NAME, loyalty::NAME, tiers::NAME] {
        verify(&url, &url, consumer).await?;
    }
    verify(&url, &finance_url, FINANCE).await?;
    replicas.iter_mut().chain([&mut finance]).try_for_each(Process::ensure_running)?;
    println!("fanout deployment: {summary} ({} s)", started.elapsed().as_secs());
    Ok(())
}

async fn create_database(server: &str, role: &str) -> Result<(String, DatabaseConnection)> {
    let name = format!("outbox_test_{}_{role}", std::process::id());
    let admin = Database::connect(format!("{server}/postgres")).await?;
    admin.execute_unprepared(&format!("CREATE DATABASE {name}")).await?;
    let url = format!("{server}/{name}");
    let db = database::open(&url, false).await?;
    Ok((url, db))
}

/// Starts this program in `role`. Without `servers`, a shop runs the release that precedes Kafka.
fn start(role: &str, url: &str, servers: &str) -> Result<Process> {
    Process::start(&format!("{}\nfanout\n{role}\n{url}\n{servers}", env::current_exe()?.display()))
}

/// Saves `purchases` with two writers, and starts `change` once the projection is busy. Returns when the projection
/// has applied them all.
async fn save_during(
    db: &DatabaseConnection,
    purchases: &[Purchase],
    change: impl Future<Output = Result<()>>,
) -> Result<()> {
    let before = count(db, LINES).await?;
    let is_done = Cell::new(false);
    let write = async |writer: i32| {
        for purchase in purchases.iter().filter(|purchase| purchase.customer % 2 == writer) {
            save(db, std::slice::from_ref(purchase)).await?;
            if !is_done.get() {
                // Make the load last for the duration of the change.
                sleep(Duration::from_millis(40)).await;
            }
        }
        anyhow::Ok(())
    };
    let changing = async {
        retry(async || {
            ensure!(count(db, LINES).await? > before, "the projection has made no progress");
            Ok(())
        })
        .await?;
        change.await.map(|()| is_done.set(true))
    };
    tokio::try_join!(write(0), write(1), Box::pin(changing))?;
    wait_for(db, LINES, before + i64::try_from(purchases.len())?).await
}

async fn wait_for(db: &DatabaseConnection, sql: &str, expected: i64) -> Result<()> {
    retry(async || {
        let actual = count(db, sql).await?;
        ensure!(actual == expected, "`{sql}` returned {actual} instead of {expected}");
        Ok(())
    })
    .await
}

/// Replays only the events before the relay's start, so that the replay cannot hide a loss of later ones.
async fn replay_earlier_events(db: &DatabaseConnection, servers: &str) -> Result<()> {
    let query = Statement::from_string(DbBackend::Postgres, "SELECT relay_since FROM outbox_fanout");
    let since: DateTime<Utc> = db.query_one_raw(query).await?.context("no relay has started")?.try_get_by_index(0)?;
    let publisher = KafkaTransport::new(kafka_config(servers)).publisher().map_err(anyhow::Error::from_boxed)?;
    let replay = Replay::publish(db.clone(), Selection::all().recorded_before(since), publisher);
    timeout(TIMEOUT, replay.run()).await.context("the replay did not finish")??;
    Ok(())
}

async fn compare_finance(shop: &DatabaseConnection, finance: &DatabaseConnection, input: &[Purchase]) -> Result<()> {
    let mut expected = check::expected_events(input);
    expected.retain(|event| event.kind == EventKind::Purchase);
    let summary = check::check(&expected, &[journal::read(finance, FINANCE, EventKind::Purchase).await?]);
    ensure!(summary.is_clean(), "{FINANCE}: {summary}");
    let months = revenue::Entity::find().order_by_asc(revenue::Column::Month);
    let local = months.clone().all(shop).await?;
    let remote = months.all(finance).await?;
    ensure!(remote == local, "the totals through Kafka are {remote:?} instead of {local:?}");
    println!("{FINANCE}: {summary}");
    Ok(())
}

/// Compares the projection with the input, and then line by line with its rebuild.
async fn check_ledger(db: &DatabaseConnection, purchases: &[Purchase]) -> Result<()> {
    let lines = i64::try_from(purchases.len())?;
    let cents: i64 = purchases.iter().map(|purchase| purchase.cents).sum();
    ensure!(count(db, "SELECT count(DISTINCT purchase) FROM ledger").await? == lines, "the ledger lacks purchases");
    ensure!(count(db, "SELECT sum(cents)::bigint FROM ledger").await? == cents, "the ledger has a wrong total");
    db.execute_unprepared("CREATE TABLE live_ledger AS TABLE ledger").await?;
    let audit = Audit::new("ada", "comparison with live delivery");
    timeout(TIMEOUT, Rebuild::new(LEDGER).run(db, audit)).await.context("the rebuild did not finish")??;
    let differences = "SELECT count(*) FROM ledger a FULL JOIN live_ledger b USING (line)
                       WHERE (a.purchase, a.cents) IS DISTINCT FROM (b.purchase, b.cents)";
    let differences = count(db, differences).await?;
    ensure!(differences == 0, "{differences} lines of the ledger differ after its rebuild");
    Ok(())
}

async fn verify(outbox: &str, inbox: &str, consumer: &str) -> Result<()> {
    let mut command = Command::new(env::current_exe()?.with_file_name("outbox"));
    command.args(["--database-url", inbox, "verify", "--consumer", consumer, "--outbox", outbox]);
    // A consumer may still be recording events that it has no handler for.
    println!("{}", retry(async || output(&mut command).await).await?);
    Ok(())
}

fn ledger(projection: ProjectionBuilder) -> ProjectionBuilder {
    projection.table(LEDGER).on(add_line)
}

/// Numbers the purchases of all customers, so that the result depends on the order between aggregates.
async fn add_line(purchase: PurchaseMade, _: Delivery, tx: &Tx) -> Result<()> {
    let sql = "INSERT INTO ledger SELECT coalesce(max(line), 0) + 1, $1, $2 FROM ledger";
    let values = [purchase.number.into(), purchase.cents.into()];
    tx.execute_raw(Statement::from_sql_and_values(DbBackend::Postgres, sql, values)).await?;
    Ok(())
}

/// Runs a replica with its default settings until SIGTERM.
async fn serve_shop(url: &str, servers: Option<&str>) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let db = database::open(url, false).await?;
    let mut service =
        crate::domain::service(&db, DatabaseTransport::new(db.clone()), journal::attach_to_revenue, configure)
            .projection(LEDGER, ledger);
    if let Some(servers) = servers {
        service = service.publish_to(KafkaTransport::new(kafka_config(servers)));
    }
    service.start().await?.run_until(terminate.recv()).await?;
    Ok(())
}

/// Runs the other team's service. Only returns after an error.
async fn serve_finance(url: &str, servers: &str) -> Result<()> {
    let db = database::open(url, false).await?;
    let service = Service::builder(db)
        .transport(KafkaTransport::new(kafka_config(servers)))
        .without_relay()
        .consumer(FINANCE, |consumer| configure(consumer.on(revenue::handle)));
    service.start().await?.run_until(pending::<()>()).await?;
    Ok(())
}
