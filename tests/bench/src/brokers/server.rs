//! Starts temporary broker processes.

use std::{
    net::{Ipv4Addr, TcpListener},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context as _, Result, bail};
use tempfile::TempDir;
use tokio::{
    net::TcpStream,
    process::{Child, Command},
};

/// A broker process. Dropping it kills the process and removes its data directory.
pub(super) struct Server {
    pub(super) port: u16,
    _child: Child,
    _dir: TempDir,
}

impl Server {
    async fn start(command: impl FnOnce(&str, &TempDir) -> Command) -> Result<Self> {
        let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.port();
        let dir = tempfile::tempdir()?;
        let mut command = command(&port.to_string(), &dir);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
        let mut child = command.spawn().with_context(|| format!("cannot start {command:?}"))?;
        for _ in 0..500 {
            if is_listening(port).await {
                return Ok(Self { port, _child: child, _dir: dir });
            }
            if let Some(status) = child.try_wait()? {
                bail!("{command:?} exited: {status}");
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        bail!("timed out waiting for {command:?} to listen")
    }

    pub(super) async fn nats() -> Result<Self> {
        Self::start(|port, dir| {
            let mut command = Command::new("nats-server");
            command.args(["-a", "127.0.0.1", "-p", port, "-js", "-sd"]).arg(dir.path());
            command
        })
        .await
    }

    /// Starts Redis, configured to fsync before acknowledging a write.
    pub(super) async fn redis() -> Result<Self> {
        Self::start(|port, dir| {
            let mut command = Command::new("redis-server");
            command.args(["--bind", "127.0.0.1", "--port", port, "--save", "", "--appendonly", "yes"]);
            command.args(["--appendfsync", "always", "--dir"]).arg(dir.path());
            command
        })
        .await
    }
}

async fn is_listening(port: u16) -> bool {
    TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.is_ok()
}
