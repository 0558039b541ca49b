//! Brokers of the benchmark's own, as `tests/run` installs them.

use std::{
    env,
    net::{Ipv4Addr, TcpListener},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use tempfile::TempDir;
use tokio::{
    net::TcpStream,
    process::{Child, Command},
};

/// Ends when it is dropped, and takes its folder with it.
pub(super) struct Server {
    pub(super) port: u16,
    _program: Child,
    _dir: TempDir,
}

impl Server {
    async fn start(command: impl FnOnce(&str, &TempDir) -> Command) -> Result<Self> {
        let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.port();
        let dir = tempfile::tempdir()?;
        let mut command = command(&port.to_string(), &dir);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
        let mut program = command.spawn().with_context(|| format!("cannot start {command:?}"))?;
        for _ in 0..500 {
            if answers(port).await {
                return Ok(Self { port, _program: program, _dir: dir });
            }
            if let Some(status) = program.try_wait()? {
                bail!("{command:?} has ended: {status}");
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        bail!("{command:?} does not answer")
    }

    pub(super) async fn nats() -> Result<Self> {
        Self::start(|port, dir| {
            let mut command = Command::new("nats-server");
            command.args(["-a", "127.0.0.1", "-p", port, "-js", "-sd"]).arg(dir.path());
            command
        })
        .await
    }

    /// It writes to the disk before it answers.
    pub(super) async fn redis() -> Result<Self> {
        Self::start(|port, dir| {
            let mut command = Command::new("redis-server");
            command.args(["--bind", "127.0.0.1", "--port", port, "--save", "", "--appendonly", "yes"]);
            command.args(["--appendfsync", "always", "--dir"]).arg(dir.path());
            command
        })
        .await
    }

    /// `tansu` speaks Kafka's protocol and keeps nothing on disk. With these topics, of three partitions each.
    pub(super) async fn kafka(topics: &[&str]) -> Result<Self> {
        let tansu = env::var_os("OUTBOX_TEST_TANSU").unwrap_or_else(|| "tansu".into());
        let broker = |port: &str, _: &TempDir| {
            let (mut command, url) = (Command::new(&tansu), format!("tcp://127.0.0.1:{port}"));
            command.args(["broker", "--listener-url", &url, "--advertised-listener-url", &url]);
            command.args(["--storage-engine", "memory://tansu/"]);
            command
        };
        let server = Self::start(broker).await?;
        for topic in topics {
            let url = format!("tcp://127.0.0.1:{}", server.port);
            let mut create = Command::new(&tansu);
            create.args(["topic", "create", "--broker", &url, "--partitions", "3", topic]).stdout(Stdio::null());
            ensure!(create.status().await?.success(), "the topic {topic} could not be made");
        }
        Ok(server)
    }
}

pub(super) async fn answers(port: u16) -> bool {
    TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.is_ok()
}
