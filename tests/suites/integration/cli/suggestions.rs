//! The commands that errors, log lines and reports suggest run as they are printed.

use std::{
    collections::BTreeSet,
    fs,
    path::Path,
    process::{ExitCode, Output, Stdio},
    time::Duration,
};

use outbox_cli::{Cli, clap::Parser as _};
use outbox_runtime::{Consumer, Delivery, Envelope, Tx, admin, consumer::permanent};
use outbox_test_support::{
    ConsumerBuilderExt as _, TestDb,
    cli::{outbox, outbox_ok},
    consumer::{Added, Broker, add, event, make_ledger, until},
    fixtures::{patient::admitted, unchecked::append_as},
    wait::within,
};
use regex::Regex;
use serde_json::json;

use crate::admin::erasure::Resident;

const SOURCES: [&str; 4] =
    ["outbox-runtime/src", "outbox-runtime/cli/src", "outbox-runtime/dashboard/src", "examples/operations/alerts.yml"];

/// Commands that run until they are interrupted.
const ENDLESS: [&str; 2] = ["timers run", "top"];

/// Returns the arguments of each `outbox` command that is in backticks or in a template's `code` element.
fn suggestions(text: &str) -> Vec<String> {
    let command = Regex::new(r#"(?:`|code \{ ")outbox ([^`"]+)"#).unwrap();
    command.captures_iter(text).map(|found| found[1].to_owned()).collect()
}

/// Appends the code in or below `path` to `code`, without comments and unit tests.
fn read_code(path: &Path, code: &mut String) {
    if path.is_dir() {
        for entry in fs::read_dir(path).unwrap() {
            read_code(&entry.unwrap().path(), code);
        }
    } else if path.extension().is_some_and(|extension| extension == "rs" || extension == "yml") {
        let text = fs::read_to_string(path).unwrap();
        let lines = text.lines().map(str::trim_start).take_while(|line| *line != "mod tests {");
        code.extend(lines.filter(|line| !line.starts_with("//") && !line.starts_with("# ")).flat_map(|l| [l, "\n"]));
    }
}

/// Replaces a placeholder with a sample value. A message must insert a name as `{quoted}`, the result of `shell_word`.
fn fill(word: &str) -> &str {
    match word {
        "NAME" | "{quoted}" => "billing",
        "EVENT_ID" | "TIMER_ID" | "{event_id}" => "01a28724-b7e8-703b-8da1-aec946b7bcb9",
        "TYPE" | "{aggregate}" | "{quoted_type}" => "order",
        "FILE" | "ID" | "KEY" | "TENANT" | "TEXT" => "1",
        "TIME" | "{since}" => "2020-01-31T12:00:00Z",
        "URL" => "database",
        "AGE" => "30d",
        "START" => "now",
        "{subcommand}" => "list",
        _ => {
            assert!(!word.contains(|c: char| c.is_uppercase() || "{<…".contains(c)), "unknown placeholder {word}");
            word
        }
    }
}

/// Runs the binary in an empty directory, without a terminal.
async fn run_binary(db: &TestDb, command: &str) -> Output {
    let directory = tempfile::tempdir().unwrap();
    let mut process = tokio::process::Command::new(env!("CARGO_BIN_EXE_outbox-cli"));
    let words = shell_words::split(command).unwrap();
    process.args(words.iter().map(String::as_str).map(fill)).env("DATABASE_URL", &db.url).env("USER", "ada");
    process.current_dir(directory.path()).stdin(Stdio::null()).kill_on_drop(true).output().await.unwrap()
}

#[databases(extended(sqlite))]
async fn every_suggested_command_has_valid_arguments(db: TestDb) {
    let mut code = String::new();
    for source in SOURCES {
        read_code(&Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(source), &mut code);
    }
    // Join continued string literals, and move the name that a template inserts into its literal.
    let code = code.replace("\\\n", "").replace("\" (shell_word(&consumer.name))", "NAME\"");
    let mut commands: BTreeSet<_> = suggestions(&code).into_iter().collect();
    // A verification suggests flags to add to its own command.
    let flags = Regex::new(r#"--(?:repair|run-unhandled|dismiss|accept-loss)\b[^,"`]*"#).unwrap();
    let (_, rest) = code.split_once("fn explain(state: EventState,").unwrap();
    let remedies = flags.find_iter(rest.split_once("\nfn ").unwrap().0);
    commands.extend(remedies.map(|found| format!("verify --consumer NAME {}", found.as_str())));
    assert!(commands.len() >= 40, "{commands:#?}");
    for command in commands {
        if ENDLESS.contains(&command.as_str()) {
            let result = tokio::time::timeout(Duration::from_secs(1), run_binary(&db, &command)).await;
            assert!(result.is_err(), "{command}: {result:?}");
            continue;
        }
        let output = run_binary(&db, &command).await;
        if String::from_utf8_lossy(&output.stderr).contains("`outbox_cli::Cli`") {
            // The command needs a program that links event types, such as this test.
            let mut words: Vec<_> = command.split_whitespace().map(fill).collect();
            if words.contains(&"--reason") {
                words.extend(["--actor=ada", "--yes"]);
            }
            let embedded = outbox(&db, &words).await;
            assert_ne!(embedded.code, ExitCode::from(2), "{command}: {embedded:?}");
        } else {
            assert!(matches!(output.status.code(), Some(0 | 1 | 3..=5)), "{command}: {output:?}");
        }
    }
}

/// Runs the suggestion in `message` that begins with `start`, confirms it if it is a repair, and returns its output.
pub(super) async fn follow(db: &TestDb, message: &str, start: &str) -> String {
    let found = suggestions(message).into_iter().find(|command| command.starts_with(start));
    let command = found.unwrap_or_else(|| panic!("`{start}` is not suggested: {message}"));
    let output = run_binary(db, &command.replace("--reason", "-y --reason")).await;
    assert!(output.status.success(), "{command}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Delivers `events` to a consumer whose handler always fails permanently, and stops the consumer.
async fn park(db: &TestDb, name: &'static str, events: &[Envelope]) {
    let consumer =
        Consumer::builder(db.conn.clone(), name).on(async |_: Added, _: Delivery, _: &Tx| Err(permanent("declined")));
    let (mut broker, source) = Broker::new();
    let running = tokio::spawn(consumer.run(source));
    for event in events {
        broker.settle(event).await;
    }
    drop(broker);
    within(running).await.unwrap().unwrap();
}

#[databases(sqlite)]
async fn doctor_remedies_list_a_dead_letter_and_end_a_pause(db: TestDb) {
    let failing = event("a", 1);
    let id = failing.context.event_id.to_string();
    park(&db, "billing", &[failing]).await;
    outbox_ok(&db, &["consumers", "pause", "billing", "--actor=ada", "--reason=test", "-y"]).await;
    let report = outbox(&db, &["doctor"]).await.stdout;
    let summary = report.trim_end().lines().last().unwrap();
    assert!(summary.contains(" problem") && summary.contains(" warning"), "{report}");

    assert!(follow(&db, &report, "parked list").await.contains(&id));
    outbox_ok(&db, &["parked", "retry", &id, "--consumer", "billing", "-y"]).await;
    follow(&db, &report, "consumers resume").await;
    assert_eq!(admin::consumer_health(&db.conn).await.unwrap()[0].paused_for, None);
}

#[databases(sqlite)]
async fn suggestions_quote_names_for_the_shell(db: TestDb) {
    let name = "ada's $billing; eu";
    park(&db, name, &[event("a", 1)]).await;
    outbox_ok(&db, &["consumers", "pause", name, "--actor=ada", "--reason=test", "-y"]).await;
    let report = outbox(&db, &["doctor"]).await.stdout;
    let list = outbox_ok(&db, &["parked", "list"]).await.stdout;
    for message in [&report, &list] {
        assert!(follow(&db, message, "parked list").await.contains("ledger.added"));
    }
    follow(&db, &report, "consumers resume").await;
}

#[databases(sqlite)]
async fn suggestions_work_for_a_name_that_starts_with_a_hyphen(db: TestDb) {
    park(&db, "-x", &[event("-5", 1)]).await;
    outbox_ok(&db, &["consumers", "pause", "-x", "--actor=ada", "--reason=test", "-y"]).await;
    let report = outbox(&db, &["doctor"]).await.stdout;
    assert!(follow(&db, &report, "parked list").await.contains("ledger.added"));
    follow(&db, &report, "consumers resume").await;
    assert_eq!(admin::consumer_health(&db.conn).await.unwrap()[0].paused_for, None);
}

#[test]
fn names_and_ids_can_start_with_a_hyphen_but_take_no_option() {
    let parse = |line: &str| Cli::try_parse_from(["outbox"].into_iter().chain(line.split(' ')));
    for line in [
        "erase order VALUE --actor ada --reason test -y",
        "erase order 1 --tenant VALUE --actor ada --reason test",
        "erasures order VALUE",
        "events list --aggregate-type order --aggregate-id VALUE",
        "events list --correlation-id VALUE",
        "consumers resume -y VALUE --actor ada --reason test",
        "parked list --consumer VALUE",
        "verify --consumer VALUE",
        "replay --to bus --aggregate-type order --aggregate-id VALUE --dry-run",
    ] {
        for value in ["-5", "-x", "--Zm9v"] {
            let line = line.replace("VALUE", value);
            let parsed = parse(&line).unwrap_or_else(|error| panic!("{line}: {error}"));
            assert!(format!("{parsed:?}").contains(&format!("{value:?}")), "{line}: {parsed:?}");
        }
    }
    let error = parse("replay --to bus --consumer --dry-run --yes").unwrap_err().to_string();
    assert!(error.contains("--consumer requires a value, but is followed by --dry-run"), "{error}");
}

#[databases(extended(sqlite))]
async fn suggested_command_accepts_a_gap(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    let early = event("a", 3);
    broker.settle(&early).await;

    let id = early.context.event_id.to_string();
    let refused = outbox(&db, &["parked", "retry", &id, "--consumer", "billing"]).await;
    follow(&db, &refused.stderr, "parked accept-gap").await;
    until(&mut status, |status| status.applied == 2).await;
}

#[databases(sqlite)]
async fn dead_letters_are_reported_before_the_empty_outbox(db: TestDb) {
    park(&db, "billing", &[event("a", 1), event("b", 1), event("b", 2)]).await;
    park(&db, "shipping", &[event("a", 1)]).await;
    for subcommand in ["list", "groups"] {
        let text = outbox_ok(&db, &["parked", subcommand]).await.stdout;
        let expected = format!(
            "Consumer `billing` has 2 quarantined events and 1 other parked event; \
             run `outbox parked {subcommand} --consumer billing`.\n\
             Consumer `shipping` has 1 quarantined event; run `outbox parked {subcommand} --consumer shipping`.\n\
             No quarantined events in the outbox.\n"
        );
        assert_eq!(text, expected);
        assert!(follow(&db, &text, "parked").await.contains("ledger.added"));
        assert_eq!(outbox_ok(&db, &["parked", subcommand, "--json"]).await.json(), json!([]));
    }
}

#[databases(sqlite)]
async fn bulk_repair_without_a_consumer_points_to_its_dead_letters(db: TestDb) {
    park(&db, "billing", &[event("a", 1)]).await;
    for action in ["skip", "retry"] {
        let text = outbox_ok(&db, &["parked", action, "--all", "--actor=ada", "--reason=test"]).await.stdout;
        assert!(follow(&db, &text, "parked list").await.contains("ledger.added"));
    }
}

#[databases(sqlite)]
async fn revealed_errors_include_their_cause(db: TestDb) {
    park(&db, "billing", &[event("a", 1)]).await;
    let error = format!("{}HTTP 503", "context: ".repeat(20));
    db.run(&format!("UPDATE outbox_consumer_parked SET last_error = '{error}'")).await;
    for subcommand in ["list", "groups"] {
        let text = outbox_ok(&db, &["parked", subcommand, "--consumer=billing", "--reveal"]).await.stdout;
        assert!(text.contains(&error), "{text}");
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn suggestions_include_the_tenant(db: TestDb) {
    append_as::<Resident>(&db, Some("acme"), 1, admitted(1)).await;
    let erased = outbox_ok(&db, &["erase", "resident", "1", "--tenant=acme", "--actor=ada", "--reason=x", "-y"]).await;
    let command = suggestions(&erased.stdout.replace("TYPE", "resident").replace("TENANT", "acme")).remove(0);
    let report = run_binary(&db, &command).await;
    assert_eq!(report.status.code(), Some(5), "{command}: {report:?}");
    assert!(report.stdout.starts_with(b"Erasure of resident 1 of tenant acme"), "{report:?}");
}
