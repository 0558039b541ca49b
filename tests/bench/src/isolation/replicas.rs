//! Runs the consumer, in child processes if the incident would damage this one.

use std::{env, future::pending, process::Stdio};

use anyhow::{Context as _, Result, ensure};
use outbox_runtime::Service;
use tokio::{
    process::{Child, Command},
    time::sleep,
};

use super::Incident;
use crate::{
    database::{BenchDatabase, connect},
    database_transport::instances::{REBALANCE_TIME, spawn_until_ready},
};

pub(super) struct Replicas {
    incident: Incident,
    local: Option<Service>,
    command: Command,
    children: Vec<Child>,
}

impl Replicas {
    pub(super) async fn start(incident: Incident, database: &BenchDatabase) -> Result<Self> {
        let (local, child_count) = match incident {
            Incident::Crash => (None, 3),
            Incident::Blocked => (None, 2),
            _ => (Some(incident.start_service(&database.conn).await?), 0),
        };
        let mut command = Command::new(env::current_exe()?);
        command.arg("isolation-child").arg(format!("{incident:?}").to_lowercase()).arg(&database.url);
        let mut children = Vec::new();
        for _ in 0..child_count {
            children.push(spawn_until_ready(&mut command).await?);
        }
        if !children.is_empty() {
            sleep(REBALANCE_TIME).await;
        }
        Ok(Self { incident, local, command, children })
    }

    /// Restarts the replicas that have exited. Does not wait for them, because they may crash during startup.
    pub(super) fn restart_crashed(&mut self) -> Result<()> {
        for child in &mut self.children {
            if let Some(status) = child.try_wait()? {
                ensure!(self.incident == Incident::Crash, "a replica ended unexpectedly with {status}");
                *child = self.command.stdout(Stdio::null()).spawn().context("cannot restart a replica")?;
            }
        }
        Ok(())
    }

    pub(super) async fn stop(self) -> Result<()> {
        for mut child in self.children {
            child.kill().await?;
        }
        if let Some(service) = self.local {
            service.stop().await?;
        }
        Ok(())
    }
}

/// Runs in the child process until it is killed or crashes. Prints a line once its source is connected.
pub(crate) async fn run_replica(incident: Incident, url: &str) -> Result<()> {
    let _service = incident.start_service(&connect(url).await?).await?;
    println!("ready");
    pending().await
}
