//! The log formats of the commands that run until they are stopped.

use std::{fs, process::Stdio, time::Duration};

use outbox_test_support::{
    TestDb,
    signal::{self, Signal},
    wait::within,
};
use serde_json::Value;
use tempfile::NamedTempFile;
use tokio::{process::Command, time::sleep};

fn timers_command(url: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_outbox-cli"));
    command.args(["timers", "run", "--database-url", url]).env_remove("NO_COLOR").env_remove("OUTBOX_LOG_FORMAT");
    command.kill_on_drop(true);
    command
}

/// Starts and stops the command, and returns the log that it wrote to a file.
async fn log_of(command: &mut Command) -> String {
    let file = NamedTempFile::new().unwrap();
    let read = || fs::read_to_string(file.path()).unwrap();
    let mut child = command.stdout(Stdio::null()).stderr(file.reopen().unwrap()).spawn().unwrap();
    within(async {
        while !read().contains("firing timers") {
            assert_eq!(child.try_wait().unwrap(), None, "{}", read());
            sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
    signal::send(child.id().unwrap(), Signal::TERM);
    assert!(within(child.wait()).await.unwrap().success(), "{}", read());
    read()
}

#[databases(sqlite)]
async fn text_log_has_no_colour_codes(db: TestDb) {
    let log = log_of(&mut timers_command(&db.url)).await;
    assert!(log.contains(" INFO ") && !log.contains('\u{1b}'), "{log:?}");
}

#[databases(sqlite)]
async fn json_log_has_one_object_per_line(db: TestDb) {
    let log = log_of(timers_command(&db.url).env("OUTBOX_LOG_FORMAT", "json")).await;
    let lines: Vec<Value> = log.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(lines.iter().all(|line| line["timestamp"].is_string() && line["target"].is_string()), "{log}");
    assert!(lines.iter().any(|line| line["level"] == "INFO" && line["fields"]["message"] == "firing timers"), "{log}");
}

#[tokio::test]
async fn json_log_includes_the_fatal_error() {
    let output = within(timers_command("sqlite::memory:").args(["--log-format", "json"]).output()).await.unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let line: Value = serde_json::from_slice(&output.stderr).unwrap();
    assert!(line["error"].as_str().unwrap().contains("outbox migrate"), "{line}");
}
