//! Runs this program's service as a child process.

use std::{
    env, io,
    path::Path,
    process::{self, Child, Command, Stdio},
    thread,
};

use anyhow::{Result, bail};

/// A child process. Dropping it sends SIGKILL.
#[derive(Debug)]
pub struct Process {
    child: Child,
}

impl Process {
    pub fn start(directory: &Path) -> Result<Self> {
        let child = Command::new(env::current_exe()?).arg("serve").arg(directory).stdin(Stdio::piped()).spawn()?;
        Ok(Self { child })
    }

    /// Returns an error if the process has exited.
    pub fn ensure_running(&mut self) -> Result<()> {
        match self.child.try_wait()? {
            Some(status) => bail!("the service exited with {status}"),
            None => Ok(()),
        }
    }

    /// Kills the process. Returns an error if it has already exited.
    pub fn kill(mut self) -> Result<()> {
        self.ensure_running()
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
