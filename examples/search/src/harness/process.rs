//! Runs this program's commands as child processes.

use std::{
    env, io,
    path::Path,
    process::{self, Child, Command, Stdio},
    thread,
};

use anyhow::{Result, ensure};

/// A child process. Dropping it sends SIGKILL.
#[derive(Debug)]
pub struct Process {
    command: &'static str,
    child: Child,
}

impl Process {
    pub fn start(command: &'static str, directory: &Path) -> Result<Self> {
        let child = Command::new(env::current_exe()?).arg(command).arg(directory).stdin(Stdio::piped()).spawn()?;
        Ok(Self { command, child })
    }

    /// Returns whether the process has finished, or an error if it has failed.
    pub fn poll(&mut self) -> Result<bool> {
        let Some(status) = self.child.try_wait()? else { return Ok(false) };
        ensure!(status.success(), "`{}` failed with {status}", self.command);
        Ok(true)
    }

    /// Kills the process. Returns an error if it has already failed.
    pub fn kill(mut self) -> Result<()> {
        self.poll().map(drop)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Ends this process when its parent ends and thereby closes stdin.
pub fn exit_with_parent() {
    thread::spawn(|| {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        process::exit(1);
    });
}
