//! Usage: `deployment sharded POSTGRES_SERVER_URL DIRECTORY`
//!
//! Runs the quickstart's purchases through three shards and a NATS cluster of three nodes. Meanwhile, it moves
//! customers between the shards, and kills the shop, the relays, the consumers and the NATS nodes. The totals and
//! journals of all consumers must then match the input file, and their verification must pass.

use std::{env, future::pending, net::TcpListener, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use outbox_brokers::{
    NatsTransport,
    async_nats::{ConnectOptions, jetstream::stream::Config},
};
use outbox_runtime::{
    admin::{
        self,
        verify::{Verdict, Verify},
    },
    prelude::*,
};
use sea_orm::{
    ConnectionTrait as _, Database, DatabaseConnection, EntityTrait as _, QuerySelect as _, TransactionTrait as _,
};
use tokio::time::{Instant, sleep};

use crate::{
    process::Process,
    purchases::{compare, configure, count, expected_effects, save},
    quickstart::{
        domain::{
            customer::{self, Customer},
            loyalty, revenue, tiers,
        },
        harness::database,
        input::{self, Purchase},
    },
};

const SHARDS: i32 = 3;
/// Holds the consumers' tables, the shard of each customer that has moved, and the shop's progress.
const CENTRAL: &str = "central";
/// The number of rounds of kills.
const STEPS: usize = 14;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_mins(4);

pub async fn run(arguments: &[&str]) -> Result<()> {
    match arguments {
        ["shop", server] => shop(server).await,
        ["serve", server, name, nats] => serve(server, name, nats).await,
        [server, directory] => deploy(server, directory).await,
        _ => bail!("expected the URL of a PostgreSQL server and a directory for NATS"),
    }
}

async fn deploy(server: &str, directory: &str) -> Result<()> {
    let purchases = input::purchases()?;
    let started = Instant::now();
    let names: Vec<String> = (0..SHARDS).map(|shard| shard.to_string()).chain([CENTRAL.to_owned()]).collect();
    let root = Database::connect(format!("{server}/postgres")).await?;
    for name in &names {
        root.execute_unprepared(&format!("CREATE DATABASE outbox_test_shard_{name}")).await?;
    }
    let cluster = Cluster::open(server).await?;
    let db = &cluster.central;
    db.execute_unprepared(
        "CREATE TABLE progress AS SELECT 0::bigint AS purchases;
         CREATE TABLE directory (customer integer PRIMARY KEY, shard bigint NOT NULL, moves integer NOT NULL)",
    )
    .await?;

    let program = env::current_exe()?.display().to_string();
    let (mut processes, nodes) = start_nats(directory)?;
    for (name, node) in names.iter().zip(nodes.iter().cycle()) {
        processes.push(Process::start(&format!("{program}\nsharded\nserve\n{server}\n{name}\n{node}"))?);
    }
    let others = processes.len();
    processes.push(Process::start(&format!("{program}\nsharded\nshop\n{server}"))?);
    // The stream must exist before a node fails.
    wait_for(db, &mut processes, "SELECT count(*) FROM journal", 1).await?;
    for step in 0..STEPS {
        let due = i64::try_from(purchases.len() * step / STEPS)?;
        wait_for(db, &mut processes, "SELECT purchases FROM progress", due).await?;
        // Multiples of 3 visit all seven other processes, and give NATS time to recover between its nodes.
        for victim in [others, step * 3 % others] {
            processes.get_mut(victim).context("no such process")?.crash().await?;
        }
        sleep(Duration::from_secs(2)).await;
    }

    let effects = expected_effects(&purchases)?;
    // After a timeout, the comparison below reports the missing events.
    let delivered = wait_for(db, &mut processes, "SELECT count(*) FROM journal", effects).await;
    let verified = cluster.verify().await;
    cluster.collect_customers().await?;
    let summary = compare(db, &purchases).await?;
    delivered?;
    verified?;
    let moves = count(db, "SELECT coalesce(sum(moves), 0) FROM directory").await?;
    ensure!(moves > 0, "no customer has moved");
    println!("sharded deployment: {summary} moves={moves} ({} s)", started.elapsed().as_secs());
    Ok(())
}

/// Starts three nodes, and returns them with their URLs.
fn start_nats(directory: &str) -> Result<(Vec<Process>, Vec<String>)> {
    let mut listeners = Vec::new();
    let mut ports = Vec::new();
    for _ in 0..3 {
        let client = TcpListener::bind("127.0.0.1:0")?;
        let peer = TcpListener::bind("127.0.0.1:0")?;
        ports.push((client.local_addr()?.port(), peer.local_addr()?.port()));
        listeners.extend([client, peer]);
    }
    drop(listeners);
    let url = |port: u16| format!("nats://127.0.0.1:{port}");
    let routes = ports.iter().map(|&(_, peer)| url(peer)).collect::<Vec<_>>().join(",");
    let mut nodes = Vec::new();
    let mut urls = Vec::new();
    for (client, peer) in ports {
        let options = format!("-js -a 127.0.0.1 -p {client} -n node{client} --cluster_name shards --routes {routes}");
        let options = format!("nats-server {options} --cluster {}", url(peer)).replace(' ', "\n");
        let data = format!("{directory}/nats-{client}");
        nodes.push(Process::start(&format!("{options}\n-sd\n{data}\n-l\n{data}.log"))?);
        urls.push(url(client));
    }
    Ok((nodes, urls))
}

/// Waits until `sql` returns at least `minimum`. Fails if a process exits.
async fn wait_for(db: &DatabaseConnection, processes: &mut [Process], sql: &str, minimum: i64) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    while count(db, sql).await? < minimum {
        ensure!(Instant::now() < deadline, "`{sql}` did not reach {minimum}");
        processes.iter_mut().try_for_each(Process::ensure_running)?;
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn open(server: &str, name: &str) -> Result<DatabaseConnection> {
    database::open(&format!("{server}/outbox_test_shard_{name}"), false).await
}

struct Cluster {
    central: DatabaseConnection,
    shards: Vec<DatabaseConnection>,
}

impl Cluster {
    async fn open(server: &str) -> Result<Self> {
        let mut shards = Vec::new();
        for shard in 0..SHARDS {
            shards.push(open(server, &shard.to_string()).await?);
        }
        Ok(Self { central: open(server, CENTRAL).await?, shards })
    }

    fn shard(&self, index: i64) -> Result<&DatabaseConnection> {
        self.shards.get(usize::try_from(index)?).context("no such shard")
    }

    async fn locate(&self, id: i32) -> Result<i64> {
        let sql = format!("SELECT coalesce(max(shard), {id} % {SHARDS}) FROM directory WHERE customer = {id}");
        count(&self.central, &sql).await
    }

    /// Moves a customer to the next shard as the guide describes. A kill can leave an unused row on either shard.
    async fn move_customer(&self, id: i32) -> Result<()> {
        let source = self.locate(id).await?;
        let target = (source + 1) % i64::from(SHARDS);
        let from = self.shard(source)?.begin().await?;
        let to = self.shard(target)?.begin().await?;
        let Some(row) = customer::Entity::find_by_id(id).lock_exclusive().one(&from).await? else { return Ok(()) };
        customer::Entity::delete_by_id(id).exec(&to).await?;
        customer::Entity::insert(customer::ActiveModel::from(row)).exec_without_returning(&to).await?;
        admin::copy_sequence::<Customer>(&from, &to, id).await?;
        to.commit().await?;
        let redirect = format!(
            "INSERT INTO directory VALUES ({id}, {target}, 1)
             ON CONFLICT (customer) DO UPDATE SET shard = {target}, moves = directory.moves + 1"
        );
        self.central.execute_unprepared(&redirect).await?;
        customer::Entity::delete_by_id(id).exec(&from).await?;
        Ok(from.commit().await?)
    }

    async fn save(&self, purchase: &Purchase) -> Result<()> {
        save(self.shard(self.locate(purchase.customer).await?)?, std::slice::from_ref(purchase)).await
    }

    /// Copies each customer from its current shard to the central database, where [`Totals`] reads it.
    async fn collect_customers(&self) -> Result<()> {
        for index in 0..i64::from(SHARDS) {
            for row in customer::Entity::find().all(self.shard(index)?).await? {
                if self.locate(row.id).await? == index {
                    let insert = customer::Entity::insert(customer::ActiveModel::from(row));
                    insert.exec_without_returning(&self.central).await?;
                }
            }
        }
        Ok(())
    }

    /// Waits until every consumer has applied every event of all outboxes.
    async fn verify(&self) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        for (consumer, aggregate) in
            [(revenue::NAME, "customer"), (loyalty::NAME, "customer"), (tiers::NAME, "loyalty_account")]
        {
            loop {
                let mut verify = Verify::new(self.central.clone(), consumer).aggregate_type(aggregate);
                for db in self.shards.iter().chain([&self.central]) {
                    verify = verify.outbox(db.clone());
                }
                let report = verify.run().await?;
                ensure!(report.verdict() != Verdict::Lost && Instant::now() < deadline, "{consumer}: {report:?}");
                if report.verdict() == Verdict::Complete && report.events.is_empty() {
                    ensure!(report.sequences > 0, "{consumer}: nothing was verified");
                    break;
                }
                sleep(Duration::from_secs(1)).await;
            }
        }
        Ok(())
    }
}

/// Saves the remaining purchases, and moves the customer before every fifth. Only returns after an error.
async fn shop(server: &str) -> Result<()> {
    let cluster = Cluster::open(server).await?;
    let saved = count(&cluster.central, "SELECT purchases FROM progress").await?;
    for purchase in input::purchases()?.into_iter().skip(usize::try_from(saved)?) {
        if purchase.number % 5 == 0 {
            cluster.move_customer(purchase.customer).await?;
        }
        cluster.save(&purchase).await?;
        cluster.central.execute_unprepared(&format!("UPDATE progress SET purchases = {}", purchase.number)).await?;
    }
    pending().await
}

/// Runs the relay of one database, and for the central one also the consumers. Only returns after an error.
async fn serve(server: &str, name: &str, node: &str) -> Result<()> {
    let nats = NatsTransport::connect(node, ConnectOptions::new()).await?;
    let nats = nats.create_stream(Config { num_replicas: 3, ..Config::default() });
    let mut builder = Service::builder(open(server, name).await?).transport(nats);
    if name == CENTRAL {
        builder = builder
            .consumer(loyalty::NAME, |consumer| configure(consumer.on(loyalty::handle)))
            .consumer(revenue::NAME, |consumer| configure(consumer.on(revenue::handle)))
            .consumer(tiers::NAME, |consumer| configure(consumer.on(tiers::handle)));
    }
    let service = builder.start().await?;
    service.run_until(pending::<()>()).await?;
    Ok(())
}
