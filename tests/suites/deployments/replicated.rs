//! Usage: `deployment replicated database|kafka DIRECTORY`
//!
//! Runs the quickstart's purchases through two replicas of a service, on three Patroni nodes behind `HAProxy`. Events
//! travel through the database transport or three Kafka nodes. Meanwhile, the database has a switchover, and then its
//! leader and a Kafka leader are killed. The replicas must keep running, the totals must match the input file, and
//! `outbox verify` must pass.

use std::{env, fs, future::pending, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use outbox_brokers::KafkaTransport;
use outbox_runtime::{prelude::*, transport::Transport};
use sea_orm::DatabaseConnection;
use serde_json::Value;
use tokio::{
    process::Command,
    time::{Instant, sleep},
};

use crate::{
    process::Process,
    purchases::{compare, configure, count, expected_effects, save},
    quickstart::{
        domain::{loyalty, revenue, tiers},
        harness::database,
        input::{self, Purchase},
    },
    servers::{Kafka, free_ports, kafka_config, kill_node, output, retry, start_server},
};

pub async fn run(arguments: &[&str]) -> Result<()> {
    match arguments {
        ["database", directory] => deploy(directory, None).await,
        ["kafka", directory] => deploy(directory, Some(Kafka::start(directory).await?)).await,
        ["serve", url] => serve(url, DatabaseTransport::new).await,
        ["serve", url, servers] => serve(url, |_| KafkaTransport::new(kafka_config(servers))).await,
        _ => bail!("expected `database` or `kafka`, and a directory for the servers"),
    }
}

async fn deploy(directory: &str, mut kafka: Option<Kafka>) -> Result<()> {
    let purchases = input::purchases()?;
    let started = Instant::now();
    let mut patroni = Patroni::start(directory).await?;
    let url = patroni.url.clone();
    let program = env::current_exe()?;
    let db = retry(async || database::open(&url, false).await).await?;
    let servers = kafka.as_ref().map_or("", |kafka| &kafka.servers);
    let replica = format!("{}\nreplicated\nserve\n{url}\n{servers}", program.display());
    let mut replicas = [Process::start(&replica)?, Process::start(&replica)?];

    let (first, rest) = purchases.split_at(purchases.len() / 3);
    let (second, third) = rest.split_at(rest.len() / 2);
    save_during(&db, first, async { Ok(()) }).await?;
    save_during(&db, second, patroni.switch_over()).await?;
    let leader = patroni.roles().await?.0;
    let kills = async {
        if let Some(kafka) = &mut kafka {
            kafka.kill_leader().await?;
        }
        patroni.kill(leader).await
    };
    save_during(&db, third, kills).await?;

    // After a timeout, the comparison below reports the missing events.
    let delivered = wait_for_effects(&db, expected_effects(&purchases)?).await;
    replicas.iter_mut().try_for_each(Process::ensure_running)?;
    let summary = compare(&db, &purchases).await?;
    delivered?;
    let timeline = count(&db, "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)::bigint").await?;
    ensure!(timeline >= 3, "the database has had fewer than three leaders");
    for consumer in [revenue::NAME, loyalty::NAME, tiers::NAME] {
        let mut verify = Command::new(program.with_file_name("outbox"));
        verify.args(["--database-url", &url, "verify", "--consumer", consumer]);
        // A consumer may still be recording events that it has no handler for.
        println!("{}", retry(async || output(&mut verify).await).await?);
    }
    println!("replicated deployment: {summary} ({} s)", started.elapsed().as_secs());
    Ok(())
}

/// Saves `purchases`, and starts `fault` once the consumers are busy. Never repeats a save that has succeeded.
async fn save_during(
    db: &DatabaseConnection,
    purchases: &[Purchase],
    fault: impl Future<Output = Result<()>>,
) -> Result<()> {
    let applied = retry(async || count(db, "SELECT count(*) FROM journal").await).await?;
    let is_done = std::cell::Cell::new(false);
    let saving = async {
        for purchase in purchases.chunks(1) {
            retry(async || save(db, purchase).await).await?;
            if !is_done.get() {
                // Make the load last until the fault has occurred.
                sleep(Duration::from_millis(20)).await;
            }
        }
        ensure!(is_done.get(), "the load ended before the fault");
        Ok(())
    };
    let failing = async {
        wait_for_effects(db, applied + 200).await?;
        fault.await.map(|()| is_done.set(true))
    };
    tokio::try_join!(saving, failing).map(drop)
}

async fn wait_for_effects(db: &DatabaseConnection, minimum: i64) -> Result<()> {
    retry(async || {
        let applied = count(db, "SELECT count(*) FROM journal").await?;
        ensure!(applied >= minimum, "the consumers have applied {applied} of {minimum} events");
        Ok(())
    })
    .await
}

struct Patroni {
    directory: String,
    /// Leads to the current leader.
    url: String,
    /// The REST API of the first node.
    api: String,
    nodes: Vec<(u16, Process)>,
    _etcd_and_proxy: [Process; 2],
}

impl Patroni {
    async fn start(directory: &str) -> Result<Self> {
        let [etcd, proxy] = free_ports().await?;
        let apis = free_ports::<3>().await?;
        let store = start_server("etcd", directory, etcd, "")?;
        let mut nodes = Vec::new();
        let mut backends = Vec::new();
        for (port, api) in free_ports::<3>().await?.into_iter().zip(apis) {
            nodes.push((port, start_server("patroni", directory, port, &format!("{api} {etcd}"))?));
            backends.push(format!("{port}:{api}"));
        }
        let cluster = Self {
            directory: directory.to_owned(),
            url: format!("postgres://postgres@127.0.0.1:{proxy}/postgres"),
            api: format!("http://127.0.0.1:{}", apis[0]),
            nodes,
            _etcd_and_proxy: [store, start_server("haproxy", directory, proxy, &backends.join(" "))?],
        };
        cluster.roles().await?;
        Ok(cluster)
    }

    async fn request(&self, path: &str, options: &[&str]) -> Result<String> {
        output(
            Command::new("curl").args(["--silent", "--fail-with-body", &format!("{}/{path}", self.api)]).args(options),
        )
        .await
    }

    /// Waits until all nodes run, and returns the ports of the leader and its synchronous standby.
    async fn roles(&self) -> Result<(u16, u16)> {
        #[derive(Debug, Deserialize)]
        struct Member {
            role: String,
            state: String,
            port: u16,
        }

        retry(async || {
            let cluster: Value = serde_json::from_str(&self.request("cluster", &[]).await?)?;
            let mut members: Vec<Member> =
                serde_json::from_value(cluster.get("members").context("no members")?.clone())?;
            members.retain(|member| matches!(&*member.state, "running" | "streaming"));
            let port = |role| members.iter().find(|member| member.role == role).map(|member| member.port);
            let roles = port("leader").zip(port("sync_standby")).filter(|_| members.len() == 3);
            roles.with_context(|| format!("the cluster is incomplete: {cluster}"))
        })
        .await
    }

    async fn switch_over(&self) -> Result<()> {
        let (leader, standby) = self.roles().await?;
        let body = format!(r#"{{"leader": "node{leader}", "candidate": "node{standby}"}}"#);
        println!("{}", self.request("switchover", &["--data", &body]).await?);
        Ok(())
    }

    /// Kills a node's agent and its PostgreSQL processes, as if the machine had failed.
    async fn kill(&mut self, port: u16) -> Result<()> {
        kill_node(&mut self.nodes, port.into()).await?;
        let file = fs::read_to_string(format!("{}/{port}/data/postmaster.pid", self.directory))?;
        let postmaster = file.lines().next().context("no process ID")?;
        output(Command::new("sh").args(["-c", "kill -STOP $0; pkill -KILL -P $0; kill -KILL $0", postmaster])).await?;
        println!("Killed the database leader");
        Ok(())
    }
}

/// Runs the service with its default settings. Only returns after an error.
async fn serve<T: Transport + 'static>(url: &str, transport: impl FnOnce(DatabaseConnection) -> T) -> Result<()> {
    let db = database::open(url, false).await?;
    let service = Service::builder(db.clone())
        .transport(transport(db))
        .consumer(loyalty::NAME, |consumer| configure(consumer.on(loyalty::handle)))
        .consumer(revenue::NAME, |consumer| configure(consumer.on(revenue::handle)))
        .consumer(tiers::NAME, |consumer| configure(consumer.on(tiers::handle)));
    service.start().await?.run_until(pending::<()>()).await?;
    Ok(())
}
