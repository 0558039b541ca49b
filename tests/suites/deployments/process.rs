//! Child processes that are killed when they are dropped.

use anyhow::{Context as _, Result, ensure};
use tokio::process::{Child, Command};

pub struct Process {
    command: Command,
    child: Child,
}

impl Process {
    /// Starts the program on the first of `lines`, with each other line as an argument.
    pub fn start(lines: &str) -> Result<Self> {
        let mut lines = lines.lines();
        let mut command = Command::new(lines.next().context("no program")?);
        let child = command.args(lines).kill_on_drop(true).spawn()?;
        Ok(Self { command, child })
    }

    pub fn ensure_running(&mut self) -> Result<()> {
        let status = self.child.try_wait()?;
        ensure!(status.is_none(), "{:?} exited: {status:?}", self.command.as_std());
        Ok(())
    }

    /// Sends SIGKILL and starts the program again.
    pub async fn crash(&mut self) -> Result<()> {
        self.kill().await?;
        self.restart()
    }

    pub fn restart(&mut self) -> Result<()> {
        self.child = self.command.spawn()?;
        Ok(())
    }

    /// Sends SIGTERM and waits for a successful exit.
    pub async fn stop(&mut self) -> Result<()> {
        self.ensure_running()?;
        let id = self.child.id().context("no process ID")?.to_string();
        Command::new("sh").args(["-c", "kill $0", &id]).status().await?;
        let status = self.child.wait().await?;
        ensure!(status.success(), "{:?} failed: {status}", self.command.as_std());
        Ok(())
    }

    pub async fn kill(&mut self) -> Result<()> {
        self.ensure_running()?;
        Ok(self.child.kill().await?)
    }
}
