//! Common mistakes produce errors that name the remedy, and the commands in the guide are valid.

use std::{fs, process::ExitCode};

use outbox_cli::{
    Cli,
    clap::{Parser as _, error::ErrorKind},
};
use outbox_runtime::{Consumer, Envelope, RetryPolicy, transport::PublishError};
use outbox_test_support::{
    Kind, TestDb,
    cli::{outbox, outbox_ok},
    consumer::{Broker, add, event, event_of, make_ledger},
    fixtures,
    publisher::{Failing, Recorder},
    relay::{fast_relay, save_orders},
    wait::within,
};
use regex::{Captures, Regex};
use serde_json::{Value, json};

const ID: &str = "01a28724-b7e8-703b-8da1-aec946b7bcb9";
const AUDIT: &str = "--actor ada --reason test --yes";
const FAILURE: u8 = 1;
const USAGE: u8 = 2;

/// Asserts that `command` succeeds, and returns its JSON output.
async fn run_json(db: &TestDb, command: &str) -> Value {
    let words = shell_words::split(command).unwrap();
    let args: Vec<&str> = words.iter().map(String::as_str).chain(["--json"]).collect();
    outbox_ok(db, &args).await.json()
}

/// Asserts that `command` exits with `code` and an error that contains `message`. Returns the whole error.
async fn assert_fails(db: &TestDb, command: &str, code: u8, message: &str) -> String {
    let words = shell_words::split(command).unwrap();
    let args: Vec<&str> = words.iter().map(String::as_str).collect();
    let output = outbox(db, &args).await;
    assert_eq!(output.code, ExitCode::from(code), "{command}: {output:?}");
    assert!(output.stderr.contains(message), "{command}: {output:?}");
    output.stderr
}

/// Runs a consumer until it has acknowledged `events`.
async fn consume(db: &TestDb, name: &'static str, events: &[Envelope]) {
    let (mut broker, source) = Broker::new();
    let running = tokio::spawn(Consumer::builder(db.conn.clone(), name).on(add::<1>).run(source));
    for event in events {
        broker.settle(event).await;
    }
    db.until(&format!("SELECT count(*) FROM outbox_consumer_registry WHERE consumer_name = '{name}'"), 1).await;
    drop(broker);
    within(running).await.unwrap().unwrap();
}

/// Returns the `parked` commands for which `--consumer` is optional.
fn parked_commands() -> [String; 7] {
    [
        "parked list".to_owned(),
        "parked retry --all".to_owned(),
        "parked retry --all --dry-run".to_owned(),
        format!("parked show {ID}"),
        format!("parked retry {ID}"),
        format!("parked replace {ID} --payload new.json {AUDIT}"),
        format!("parked skip {ID} {AUDIT}"),
    ]
}

#[databases(sqlite, postgres, mariadb)]
async fn inbox_only_database_suggests_consumer_flag(kind: Kind) {
    let db = TestDb::empty(kind).await;
    run_json(&db, "migrate --part inbox").await;
    assert_fails(&db, "parked list", USAGE, "known consumers: none").await;
    consume(&db, "shipping", &[]).await;
    consume(&db, "billing", &[]).await;
    for command in parked_commands() {
        assert_fails(&db, &command, USAGE, "pass --consumer NAME; known consumers: billing, shipping").await;
    }
    assert_eq!(run_json(&db, "parked list --consumer billing").await, json!([]));
    assert_fails(&db, "events list", USAGE, "connect to the producer's database").await;
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn outbox_only_database_rejects_consumer_flag(kind: Kind) {
    let db = TestDb::empty(kind).await;
    run_json(&db, "migrate --part outbox").await;
    assert_fails(&db, "parked list --consumer billing", USAGE, "requires the consumer's database").await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn misspelt_consumer_fails_but_idle_consumer_succeeds(db: TestDb) {
    consume(&db, "billing", &[]).await;
    consume(&db, "shipping", &[]).await;
    let message = "unknown consumer `biling`; known consumers: billing, shipping";
    for command in parked_commands().into_iter().chain([format!("parked accept-gap {ID} {AUDIT}")]) {
        assert_fails(&db, &format!("{command} --consumer biling"), FAILURE, message).await;
    }
    assert_eq!(run_json(&db, "parked list --consumer billing").await, json!([]));
    assert_eq!(run_json(&db, "parked retry --all --consumer billing").await["events"], 0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn misspelt_aggregate_type_fails_but_type_without_events_succeeds(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 2, 2).await;
    let commands = ["events list", "parked retry --all", "parked retry --all --dry-run", "replay --to bus --dry-run"];
    let message = "unknown aggregate type `odrer`; known aggregate types: order\n";
    for command in commands.into_iter().chain(["replay --all-consumers --to bus --yes"]) {
        assert_fails(&db, &format!("{command} --aggregate-type odrer"), FAILURE, message).await;
    }

    db.run("DELETE FROM outbox_pending").await;
    db.run("DELETE FROM outbox_events").await;
    for command in commands {
        let output = run_json(&db, &format!("{command} --aggregate-type order")).await;
        assert!(output == json!([]) || output["events"] == 0, "{command}: {output}");
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn consumer_retry_accepts_only_known_aggregate_types(db: TestDb) {
    fixtures::create_tables(&db).await;
    make_ledger(&db.conn).await;
    save_orders(&db, 1, 1).await;
    let mut parked = event("b", 2);
    parked.context.aggregate_type = "wallet".into();
    consume(&db, "billing", &[event("a", 1), parked]).await;
    let retry = "parked retry --all --consumer billing --aggregate-type";
    assert_fails(&db, &format!("{retry} legder"), FAILURE, "known aggregate types: ledger, order, wallet").await;
    for name in ["ledger", "order", "wallet"] {
        assert_eq!(run_json(&db, &format!("{retry} {name}")).await["events"], 0);
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn renamed_aggregate_keeps_both_names_after_its_events_expire(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 1, 1).await;
    consume(&db, "billing", &[]).await;
    db.run("INSERT INTO outbox_aggregates (aggregate_type, sequence_name) VALUES ('sales_order', 'order')").await;
    db.run("DELETE FROM outbox_pending").await;
    db.run("DELETE FROM outbox_events").await;
    for command in ["events list", "parked list", "parked list --consumer billing"] {
        for name in ["order", "sales_order"] {
            assert_eq!(run_json(&db, &format!("{command} --aggregate-type {name}")).await, json!([]));
        }
        let message = "known aggregate types: order, sales_order\n";
        assert_fails(&db, &format!("{command} --aggregate-type sales_odrer"), FAILURE, message).await;
    }
}

/// `invoice.paid` is not linked into this test, just as no event type is linked into the installed binary.
#[databases(sqlite, extended(postgres, mariadb))]
async fn unlinked_event_is_replaced_using_locked_schemas(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 1, 1).await;
    db.run("UPDATE outbox_events SET event_type = 'invoice.paid'").await;
    let rejecting = Failing { recorder: Recorder::new(), decide: |_: &_| Err(PublishError::rejected("no")) };
    let relay = fast_relay(&db.conn, rejecting).retries(RetryPolicy::default().max_attempts(1)).start().await.unwrap();
    relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
    relay.stop().await.unwrap();
    let listed = run_json(&db, "parked list").await;
    let id = listed[0]["event_id"].as_str().unwrap();

    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("new.json");
    let valid = json!({ "days": 30, "total": { "minor": 5 } });
    fs::write(&file, valid.to_string()).unwrap();
    let replace = format!("parked replace {id} --payload '{}' {AUDIT}", file.display());
    assert_fails(&db, &replace, USAGE, "pass --schemas DIR").await;
    let wrong_directory = format!("{replace} --schemas '{}'", dir.path().display());
    assert_fails(&db, &wrong_directory, FAILURE, "failed to read lock file").await;

    let replace = format!("{replace} --schemas '{}/../examples/versioning/schemas'", env!("CARGO_MANIFEST_DIR"));
    for (field, value, message) in [
        // Valid in version 1 only.
        ("total", json!(1), "payload/total"),
        ("total", json!("hunter2"), "payload/total"),
        ("total", json!({ "minor": u64::MAX }), "payload/total/minor"),
        ("total", json!({ "minor": 5, "minr": 6 }), "field `total/minr` does not exist"),
        ("note", json!("[redacted]"), "`note` contains the placeholder"),
    ] {
        let mut invalid = valid.clone();
        invalid[field] = value;
        fs::write(&file, invalid.to_string()).unwrap();
        for mode in ["", "--dry-run"] {
            let error = assert_fails(&db, &format!("{replace} {mode}"), FAILURE, message).await;
            assert!(!error.contains("hunter2"), "{error}");
        }
    }
    fs::write(&file, valid.to_string()).unwrap();
    db.run("UPDATE outbox_events SET schema_version = 4").await;
    assert_fails(&db, &replace, FAILURE, "of version 4 with a version 3 payload").await;
    db.run("UPDATE outbox_events SET schema_version = 1").await;
    run_json(&db, &format!("{replace} --dry-run")).await;
    assert_eq!(run_json(&db, "parked list").await, listed);

    run_json(&db, &replace).await;
    let shown = run_json(&db, &format!("parked show {id} --reveal")).await;
    assert_eq!((&shown["schema_version"], &shown["payload"]), (&json!(3), &valid));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn parked_event_is_replaced_using_locked_schemas(db: TestDb) {
    let parked = event_of("ledger.added", 3, "a", 1);
    let id = parked.context.event_id;
    consume(&db, "billing", &[parked]).await;
    let dir = tempfile::tempdir().unwrap();
    let schemas = json!({ "9": { "required": ["amount"] }, "10": { "required": ["cents"] } });
    fs::write(dir.path().join("ledger.added.json"), schemas.to_string()).unwrap();
    fs::write(dir.path().join("new.json"), r#"{"cents": 7}"#).unwrap();
    let files = format!("--payload '{0}/new.json' --schemas '{0}'", dir.path().display());
    run_json(&db, &format!("parked replace {id} --consumer billing {files} {AUDIT}")).await;
    let shown = run_json(&db, &format!("parked show {id} --consumer billing --reveal")).await;
    assert_eq!((&shown["schema_version"], &shown["payload"]), (&json!(10), &json!({ "cents": 7 })));
}

/// Returns the arguments of each `outbox` command in a line of shell, with sample values for variables.
pub fn outbox_commands(line: &str) -> Vec<Vec<String>> {
    if !line.contains("outbox ") {
        return Vec::new();
    }
    let variable = Regex::new(r"\$\{?([A-Z_]+)\}?").unwrap();
    let line = variable.replace_all(line, |found: &Captures<'_>| match &found[1] {
        name if name.ends_with("_ID") => ID,
        name if name.ends_with("_AT") => "2026-01-31T12:00:00Z",
        _ => "1",
    });
    let words = shell_words::split(&line).unwrap_or_else(|error| panic!("{line}: {error}"));
    words
        .split(|word| ["$", "|", "&&", "||", ">", "<"].contains(&word.as_str()))
        .map(|command| command.iter().skip_while(|word| word.contains('=')).cloned().collect::<Vec<_>>())
        .filter(|command| command.first().is_some_and(|program| program == "outbox"))
        .collect()
}

#[test]
fn commands_in_the_guide_parse() {
    for (page, minimum) in [
        ("runbooks.md", 20),
        ("command-line.md", 10),
        ("retention.md", 1),
        ("database-transport.md", 2),
        ("changing-brokers.md", 3),
        ("recovering.md", 5),
        ("changing-consumers.md", 2),
        ("fixing-a-read-model.md", 1),
        ("staging.md", 2),
        ("erasing-personal-data.md", 2),
    ] {
        let text = fs::read_to_string(format!("{}/../book/src/{page}", env!("CARGO_MANIFEST_DIR"))).unwrap();
        let mut count = 0;
        // Prose and code blocks alternate.
        for (index, part) in text.replace("\\\n", " ").split("```").enumerate() {
            let is_prose = index % 2 == 0;
            let lines: Vec<&str> = if is_prose {
                part.split('`').skip(1).step_by(2).filter(|code| code.starts_with("outbox")).collect()
            } else if matches!(part.lines().next(), Some("console" | "sh")) {
                part.lines().collect()
            } else {
                continue;
            };
            for args in lines.into_iter().flat_map(|line| outbox_commands(&line.replace('\n', " "))) {
                count += 1;
                let Err(error) = Cli::try_parse_from(&args) else { continue };
                let is_valid = match error.kind() {
                    ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => true,
                    // Prose may refer to a command by name alone.
                    ErrorKind::MissingRequiredArgument | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
                        is_prose
                    }
                    _ => false,
                };
                assert!(is_valid, "{page}: {}\n{error}", args.join(" "));
            }
        }
        assert!(count >= minimum, "found only {count} commands in {page}");
    }
}
