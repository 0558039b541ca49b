//! Starts, observes and signals child processes.

use std::{process::Stdio, time::Duration};

use tokio::{
    io::{AsyncBufReadExt as _, BufReader, Lines},
    process::{Child as Process, ChildStdout, Command},
};

use crate::signal::{self, Signal};

/// The test binary running as a child process. The process is killed on drop.
#[derive(Debug)]
pub struct Child {
    process: Process,
    lines: Lines<BufReader<ChildStdout>>,
    /// The lines read from stdout so far.
    pub output: Vec<String>,
    pub pid: u32,
}

/// Maximum time to wait for a matching line.
const TIMEOUT: Duration = Duration::from_mins(1);

impl Child {
    /// Starts `drill::program`, which only the `relay` area contains.
    ///
    /// Each setting is passed as the environment variable `OUTBOX_CHILD_<name>`.
    pub fn start(settings: &[(&str, &str)]) -> Self {
        Self::start_with(settings, &[])
    }

    pub fn start_with(settings: &[(&str, &str)], environment: &[(&str, &str)]) -> Self {
        Self::start_program("drill::program::child_process", settings, environment)
    }

    /// Starts the ignored test whose path is `program`.
    pub fn start_program(program: &str, settings: &[(&str, &str)], environment: &[(&str, &str)]) -> Self {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", program, "--ignored", "--nocapture"]);
        for (name, value) in settings {
            command.env(format!("OUTBOX_CHILD_{name}"), value);
        }
        command.envs(environment.iter().copied());
        let mut process = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let pid = process.id().unwrap();
        Self { process, lines, output: Vec::new(), pid }
    }

    /// Returns the next line of stdout that satisfies `predicate`. Panics on timeout or if the child exits first.
    pub async fn wait_for_line(&mut self, mut predicate: impl FnMut(&str) -> bool) -> String {
        let reading = async {
            loop {
                let line = self.lines.next_line().await.unwrap();
                let Some(line) = line else { panic!("the child exited unexpectedly: {:#?}", self.output) };
                self.output.push(line.clone());
                if predicate(&line) {
                    return line;
                }
            }
        };
        let result = tokio::time::timeout(TIMEOUT, reading).await;
        result.unwrap_or_else(|_| panic!("no matching line within {TIMEOUT:?}: {:#?}", self.output))
    }

    /// Reads the rest of stdout into `output`.
    pub async fn read_to_end(&mut self) {
        while let Ok(Some(line)) = self.lines.next_line().await {
            self.output.push(line);
        }
    }

    /// Returns the remainder of each line in `output` that starts with `prefix` and a space.
    pub fn lines_with_prefix(&self, prefix: &str) -> Vec<String> {
        self.output.iter().filter_map(|line| line.strip_prefix(prefix)?.strip_prefix(' ')).map(str::to_owned).collect()
    }

    /// Waits for the child's relay to start and returns its ID.
    pub async fn wait_for_relay_id(&mut self) -> String {
        self.wait_for_line(|line| line.starts_with("relay ")).await.split_off("relay ".len())
    }

    pub fn signal(&self, signal: Signal) {
        signal::send(self.pid, signal);
    }

    /// Returns `None` while the process is running.
    pub fn exit_status(&mut self) -> Option<std::process::ExitStatus> {
        self.process.try_wait().unwrap()
    }

    /// Sends `SIGKILL` and waits for the process to exit.
    pub async fn kill(&mut self) {
        self.signal(Signal::KILL);
        self.process.wait().await.unwrap();
    }
}

/// Returns the environment that shifts a process's clock by `offset` using libfaketime, which `tests/run` installs.
pub fn faketime_env(offset: &str) -> Vec<(&'static str, String)> {
    let locate = concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/locate");
    let output = std::process::Command::new(locate).arg("libfaketime").output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let library = String::from_utf8_lossy(&output.stdout).trim_end().to_owned();
    // Timers use the monotonic clock, which real clock skew does not affect.
    vec![("LD_PRELOAD", library), ("FAKETIME", offset.to_owned()), ("FAKETIME_DONT_FAKE_MONOTONIC", "1".into())]
}

#[allow(clippy::print_stdout, reason = "the parent process reads stdout")]
pub fn notify_parent(line: &str) {
    println!("{line}");
}
