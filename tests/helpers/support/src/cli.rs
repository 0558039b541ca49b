//! Runs the `outbox` command in the test's process.

use std::process::ExitCode;

use futures_util::future::BoxFuture;
use outbox_cli::{Cli, clap::Parser as _};
use serde_json::Value;

use crate::{TestDb, publisher::Recorder};

/// Runs the CLI and returns its exit code and combined stdout and stderr.
pub fn run_cli<'a>(args: &'a [&'a str]) -> BoxFuture<'a, (ExitCode, String)> {
    Box::pin(async move {
        let cli = Cli::try_parse_from(["outbox"].iter().chain(args)).unwrap_or_else(|error| panic!("{error}"));
        let mut stdout = Vec::new();
        let mut stderr = Vec::new();
        let code = outbox_cli::run_to(cli, &mut stdout, &mut stderr).await;
        (code, String::from_utf8([stdout, stderr].concat()).unwrap())
    })
}

/// The exit code and captured output of a command.
#[derive(Debug)]
pub struct CliOutput {
    pub code: ExitCode,
    pub stdout: String,
    pub stderr: String,
}

impl CliOutput {
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

/// Runs the CLI against `db`, with a publisher named `bus`.
pub fn outbox<'a>(db: &'a TestDb, args: &'a [&'a str]) -> BoxFuture<'a, CliOutput> {
    Box::pin(async move {
        let argv = ["outbox", "--database-url", &db.url].into_iter().chain(args.iter().copied());
        let cli = Cli::try_parse_from(argv).unwrap_or_else(|error| panic!("{error}"));
        let cli = cli.publisher("bus", Recorder::new());
        let mut stdout = Vec::new();
        let mut stderr = Vec::new();
        let code = outbox_cli::run_to(cli, &mut stdout, &mut stderr).await;
        CliOutput { code, stdout: String::from_utf8(stdout).unwrap(), stderr: String::from_utf8(stderr).unwrap() }
    })
}

/// Runs the CLI against `db` and asserts that it succeeds.
pub async fn outbox_ok(db: &TestDb, args: &[&str]) -> CliOutput {
    let output = outbox(db, args).await;
    assert_eq!(output.code, ExitCode::SUCCESS, "{args:?}: {output:?}");
    output
}
