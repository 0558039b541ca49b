//! Starts servers, including a Kafka cluster, and waits for them.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use outbox_brokers::rdkafka::{
    ClientConfig,
    admin::{AdminClient, AdminOptions, NewTopic, TopicReplication},
};
use tokio::{
    process::Command,
    time::{Instant, sleep},
};

use crate::process::Process;

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts");
pub const TIMEOUT: Duration = Duration::from_mins(3);

/// Repeats `attempt` until it succeeds or [`TIMEOUT`] has passed.
pub async fn retry<T>(mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => sleep(Duration::from_millis(500)).await,
            result => return result,
        }
    }
}

pub async fn output(command: &mut Command) -> Result<String> {
    let output = command.output().await?;
    ensure!(output.status.success(), "{:?} failed: {output:?}", command.as_std());
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

pub async fn free_ports<const N: usize>() -> Result<[u16; N]> {
    let mut ports = [0; N];
    for port in &mut ports {
        *port = output(&mut Command::new(format!("{SCRIPTS}/free-port"))).await?.parse()?;
    }
    Ok(ports)
}

/// Starts a server with its data in `directory/port`, and its log next to that.
pub fn start_server(software: &str, directory: &str, port: u16, arguments: &str) -> Result<Process> {
    let data = format!("{directory}/{port}");
    Process::start(&format!(
        "sh\n-c\nexec \"$0\" {software} \"$1\" {port} {arguments} >\"$1.log\" 2>&1\n{SCRIPTS}/serve\n{data}"
    ))
}

pub async fn kill_node(nodes: &mut [(u16, Process)], port: i32) -> Result<()> {
    nodes.iter_mut().find(|node| i32::from(node.0) == port).context("no such node")?.1.kill().await
}

pub struct Kafka {
    pub servers: String,
    /// Each node with its ID, which is its controller port.
    nodes: Vec<(u16, Process)>,
}

impl Kafka {
    pub async fn start(directory: &str) -> Result<Self> {
        let ports = free_ports::<3>().await?;
        let controllers = free_ports::<3>().await?;
        let voters = controllers.map(|port| port.to_string()).join(" ");
        let mut nodes = Vec::new();
        for (port, controller) in ports.into_iter().zip(controllers) {
            nodes.push((controller, start_server("kafka", directory, port, &format!("{controller} {voters}"))?));
        }
        let servers = ports.map(|port| format!("127.0.0.1:{port}")).join(",");
        let admin: AdminClient<_> = kafka_config(&servers).create()?;
        let topic = NewTopic::new("outbox", 12, TopicReplication::Fixed(3));
        retry(async || {
            let created = admin.create_topics([&topic], &AdminOptions::new()).await?;
            ensure!(created.iter().all(Result::is_ok), "cannot create the topic: {created:?}");
            Ok(())
        })
        .await?;
        Ok(Self { servers, nodes })
    }

    /// Kills all nodes.
    pub async fn kill(&mut self) -> Result<()> {
        for (_, node) in &mut self.nodes {
            node.kill().await?;
        }
        Ok(())
    }

    /// Starts the nodes again after [`kill`](Self::kill), without waiting for them.
    pub fn restart(&mut self) -> Result<()> {
        self.nodes.iter_mut().try_for_each(|(_, node)| node.restart())
    }

    pub async fn kill_leader(&mut self) -> Result<()> {
        let admin: AdminClient<_> = kafka_config(&self.servers).create()?;
        let metadata = admin.inner().fetch_metadata(Some("outbox"), TIMEOUT)?;
        let partition = metadata.topics().first().and_then(|topic| topic.partitions().first());
        kill_node(&mut self.nodes, partition.context("no partition")?.leader()).await?;
        println!("Killed a Kafka leader");
        Ok(())
    }
}

pub fn kafka_config(servers: &str) -> ClientConfig {
    ClientConfig::new().set("bootstrap.servers", servers).clone()
}
