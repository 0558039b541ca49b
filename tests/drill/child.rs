//! Child processes, and the signals that stop and end them.

use std::{process::Stdio, time::Duration};

use tokio::{
    io::{AsyncBufReadExt as _, BufReader, Lines},
    process::{Child as Process, ChildStdout, Command},
};

use crate::support::{signal, signal::Signal};

/// This binary in another process, which runs [`super::program`]. It is killed when it is dropped.
#[derive(Debug)]
pub struct Child {
    process: Process,
    lines: Lines<BufReader<ChildStdout>>,
    /// What it has said so far.
    pub said: Vec<String>,
    pub pid: u32,
}

/// How long anything is waited for.
const PATIENCE: Duration = Duration::from_mins(1);

impl Child {
    /// Settings by name, as `program` knows them.
    pub fn start(settings: &[(&str, &str)]) -> Self {
        Self::start_with(settings, &[])
    }

    pub fn start_with(settings: &[(&str, &str)], environment: &[(&str, &str)]) -> Self {
        Self::of("drill::program::program", settings, environment)
    }

    /// Another program of this binary, by its path.
    pub fn of(program: &str, settings: &[(&str, &str)], environment: &[(&str, &str)]) -> Self {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", program, "--ignored", "--nocapture"]);
        for (name, value) in settings {
            command.env(format!("OUTBOX_CHILD_{name}"), value);
        }
        command.envs(environment.iter().copied());
        let mut process = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let pid = process.id().unwrap();
        Self { process, lines, said: Vec::new(), pid }
    }

    /// Reads on until a line is right, and returns it.
    pub async fn hear(&mut self, mut is_right: impl FnMut(&str) -> bool) -> String {
        let reading = async {
            loop {
                let line = self.lines.next_line().await.unwrap();
                let Some(line) = line else { panic!("the child ended: {:#?}", self.said) };
                self.said.push(line.clone());
                if is_right(&line) {
                    return line;
                }
            }
        };
        let heard = tokio::time::timeout(PATIENCE, reading).await;
        heard.unwrap_or_else(|_| panic!("nothing of the kind within {PATIENCE:?}: {:#?}", self.said))
    }

    /// Reads whatever it still says until its end.
    pub async fn hear_all(&mut self) {
        while let Ok(Some(line)) = self.lines.next_line().await {
            self.said.push(line);
        }
    }

    /// What followed this word in the lines that began with it.
    pub fn all_that(&self, word: &str) -> Vec<String> {
        self.said.iter().filter_map(|line| line.strip_prefix(word)?.strip_prefix(' ')).map(str::to_owned).collect()
    }

    /// The id of its relay, once it runs.
    pub async fn relay(&mut self) -> String {
        self.hear(|line| line.starts_with("relay ")).await.split_off("relay ".len())
    }

    pub fn signal(&self, signal: Signal) {
        signal::send(self.pid, signal);
    }

    /// How it has ended, if it has.
    pub fn end(&mut self) -> Option<std::process::ExitStatus> {
        self.process.try_wait().unwrap()
    }

    /// kill -9, and waits until it is gone.
    pub async fn kill(&mut self) {
        self.signal(Signal::KILL);
        self.process.wait().await.unwrap();
    }
}
