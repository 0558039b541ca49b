//! Runs a dedicated database server that a test can kill and restart.

use std::{net::Ipv4Addr, path::Path, process::Stdio, sync::Mutex};

use futures_util::future::BoxFuture;
use sea_orm::Database;
use tempfile::TempDir;
use tokio::process::{Child, Command};

use crate::{
    Kind,
    signal::{self, Signal},
};

#[derive(Debug)]
pub struct DatabaseServer {
    kind: Kind,
    port: u16,
    dir: TempDir,
    child: Mutex<Option<Child>>,
}

impl DatabaseServer {
    pub fn start(kind: Kind) -> BoxFuture<'static, Self> {
        Box::pin(async move { Self::start_in(kind, tempfile::tempdir().unwrap()).await })
    }

    async fn start_in(kind: Kind, dir: TempDir) -> Self {
        let port = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap().port();
        let server = Self { kind, port, dir, child: Mutex::default() };
        server.restart().await;
        server
    }

    /// Restarts this server and starts another with a copy of its data. On PostgreSQL, that is a streaming standby.
    pub async fn start_copy(&self) -> Self {
        self.kill().await;
        let dir = tempfile::tempdir().unwrap();
        let copied = Command::new("cp").arg("-a").arg(self.dir.path().join("data")).arg(dir.path()).status().await;
        assert!(copied.unwrap().success());
        if self.kind == Kind::Postgres {
            let primary = format!("primary_conninfo = '{}'\n", self.url());
            std::fs::write(dir.path().join("data/postgresql.auto.conf"), primary).unwrap();
            std::fs::write(dir.path().join("data/standby.signal"), "").unwrap();
        }
        self.restart().await;
        Self::start_in(self.kind, dir).await
    }

    pub fn address(&self) -> std::net::SocketAddr {
        (Ipv4Addr::LOCALHOST, self.port).into()
    }

    pub fn url(&self) -> String {
        let (scheme, user) = if self.kind == Kind::Postgres { ("postgres", "postgres") } else { ("mysql", "root") };
        format!("{scheme}://{user}@127.0.0.1:{}", self.port)
    }

    /// Starts the server and waits until it accepts connections.
    pub fn restart(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let software = if self.kind == Kind::Postgres { "postgres" } else { "mysql" };
            let mut server = serve(software, self.dir.path(), self.port);
            server.stdin(Stdio::null()).stdout(Stdio::null()).kill_on_drop(true);
            *self.child.lock().unwrap() = Some(server.spawn().unwrap());
            let url = if self.kind == Kind::Postgres { format!("{}/postgres", self.url()) } else { self.url() };
            let ready = async {
                // The server only reports readiness in its log, so poll.
                while Database::connect(&url).await.is_err() {
                    tokio::time::sleep(std::time::Duration::from_millis(50)).await;
                }
            };
            tokio::time::timeout(std::time::Duration::from_mins(1), ready).await.expect("server did not start");
        })
    }

    /// Kills the server without closing sessions or writing a checkpoint.
    pub async fn kill(&self) {
        let mut child = self.child.lock().unwrap().take().unwrap();
        // After SIGKILL, PostgreSQL's child processes would survive and prevent a restart.
        let signal = if self.kind == Kind::Postgres { Signal::QUIT } else { Signal::KILL };
        signal::send(child.id().unwrap(), signal);
        child.wait().await.unwrap();
    }
}

/// Returns a command that runs a server in the foreground, in the version that `tests/run` selected.
pub fn serve(software: &str, dir: &Path, port: u16) -> Command {
    let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/serve"));
    command.arg(software).arg(dir).arg(port.to_string());
    command
}
