//! The command line prints no redacted values, credentials or terminal controls.

use outbox_runtime::{Consumer, Delivery, Tx, consumer::permanent};
use outbox_test_support::{
    Kind, TestDb,
    cli::{outbox, outbox_ok},
    consumer::{Broker, event_of},
    wait::within,
};
use serde_json::json;
use tokio::process::Command;

use crate::dashboard::CardCharged;

const CARD: &str = "4111-secret";

/// Quarantines an event of each aggregate, with an error that quotes its note and card number. Returns the event IDs.
async fn quarantine(db: &TestDb, events: &[(&str, &str)]) -> Vec<String> {
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(async |event: CardCharged, _: Delivery, _: &Tx| {
        anyhow::ensure!(event.cents > 0, permanent(format!("{} {}", event.note, event.number)));
        Ok(())
    });
    let (mut broker, source) = Broker::new();
    let running = tokio::spawn(consumer.run(source));
    let mut ids = Vec::new();
    for (aggregate, note) in events {
        let mut event = event_of("card.charged", 1, aggregate, 1);
        event.payload = json!({ "cents": 0, "number": CARD, "nmuber": CARD, "note": note });
        broker.settle(&event).await;
        ids.push(event.context.event_id.to_string());
    }
    drop(broker);
    within(running).await.unwrap().unwrap();
    ids
}

/// Runs the binary, which links no event types. Returns its exit code and all its output.
async fn standalone(args: &[&str]) -> (Option<i32>, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_outbox-cli")).args(args).output().await.unwrap();
    (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[databases(sqlite, postgres, mariadb)]
async fn handler_errors_are_hidden_until_revealed(db: TestDb) {
    let ids = quarantine(&db, &[("a", "declined"), ("b", "expired")]).await;
    for command in [&["groups"][..], &["list"], &["list", "--json"], &["show", ids[0].as_str()]] {
        let args = [&["parked"][..], command, &["--consumer", "billing"]].concat();
        let hidden = outbox_ok(&db, &args).await;
        let (_, unlinked) = standalone(&[&args[..], &["--database-url", db.url.as_str()]].concat()).await;
        for text in [hidden.stdout, unlinked] {
            assert!(text.contains("[redacted: error group ") && !text.contains(CARD), "{text}");
        }
        let shown = outbox_ok(&db, &[&args[..], &["--reveal"]].concat()).await;
        assert!(shown.stdout.contains(&format!("declined {CARD}")) && shown.stderr.contains("reveal"), "{shown:?}");
    }
    let groups = outbox_ok(&db, &["parked", "groups", "--consumer", "billing", "--json"]).await.json();
    assert_ne!(groups[0]["error"], groups[1]["error"]);
    assert!(groups[0]["error"].as_str().unwrap().contains(groups[0]["error_group"].as_str().unwrap()), "{groups}");
}

#[tokio::test]
async fn handler_error_cannot_pass_for_a_library_error() {
    let db = TestDb::new(Kind::Sqlite).await;
    let notes = [("a", "received sequence"), ("b", "unknown event type `"), ("c", "`x` version 1 is newer than the")];
    quarantine(&db, &notes).await;
    let listed = outbox_ok(&db, &["parked", "list", "--consumer", "billing", "--json"]).await;
    assert!(!listed.stdout.contains(CARD), "{listed:?}");
}

#[tokio::test]
async fn stored_text_cannot_control_the_terminal() {
    const HOSTILE: &str = "\u{1b}]0;x\u{7}\u{1b}[2J\nforged\u{9b}\u{202e}";
    let db = TestDb::new(Kind::Sqlite).await;
    let id = quarantine(&db, &[(HOSTILE, HOSTILE)]).await.remove(0);
    let skip = ["skip", id.as_str(), "--actor", "ada", "--reason", "test"];
    let dry_run = [&skip[..], &["--dry-run"]].concat();
    for command in [&["list"][..], &["groups", "--reveal"], &["show", id.as_str(), "--reveal"], &skip, &dry_run[..]] {
        let output = outbox(&db, &[&["parked"][..], command, &["--consumer", "billing"]].concat()).await;
        let text = output.stdout + &output.stderr;
        assert!(text.contains(r"\u001b]0;x\u0007\u001b[2J\nforged\u009b\u202e"), "{text}");
        assert!(!text.contains(['\u{1b}', '\u{7}', '\u{9b}', '\u{202e}']) && !text.contains("\nforged"), "{text}");
    }
    let listed = outbox_ok(&db, &["parked", "list", "--consumer", "billing", "--json"]).await;
    assert!(listed.stdout.is_ascii(), "{listed:?}");
    assert_eq!(listed.json()[0]["aggregate_id"], HOSTILE);
}

#[tokio::test]
async fn usage_errors_omit_credentials() {
    let url = "postgres://ada:hunter2@db/shop";
    let option = format!("--limit={url}");
    for args in [&["status", url][..], &[url], &["events", "list", option.as_str()], &["status", "ada:hunter2@db"]] {
        let (code, text) = standalone(args).await;
        assert!(code == Some(2) && text.contains("<redacted>") && !text.contains("hunter2"), "{text}");
    }
}
