//! Whatever somebody types: an answer or an error, never a panic, and nothing is changed by looking.

use std::{net::Ipv4Addr, process::ExitCode};

use outbox_runtime::{clap::Parser as _, cli::Cli};
use proptest::{prelude::*, test_runner::TestRunner};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
};

use super::outbox::outbox;
use crate::{
    fixtures,
    relay::orders,
    support::{Kind, TestDb},
};

/// Words that the grammar knows, and anything else.
fn word() -> impl Strategy<Value = String> {
    let known = [
        "migrate",
        "status",
        "top",
        "events",
        "list",
        "show",
        "quarantine",
        "retry",
        "replace",
        "skip",
        "accept-gap",
        "--all",
        "replay",
        "cleanup",
        "schema",
        "doctor",
        "--json",
        "--dry-run",
        "--limit",
        "0",
        "-1",
        "4294967296",
        "--older-than",
        "30d",
        "99999999999999999999y",
        "--interval",
        "0s",
        "--lanes",
        "--consumer",
        "--after",
        "--yes",
        "--to",
        "--from",
        "0000-00-00T00:00:00Z",
        "01a28724-b7e8-703b-8da1-aec946b7bcb9",
        "--",
        "-",
        "",
    ];
    prop_oneof![3 => proptest::sample::select(known.to_vec()).prop_map(str::to_owned), 1 => ".*"]
}

#[test]
fn the_grammar_never_panics() {
    let words = proptest::collection::vec(word(), 0..10);
    let checked = TestRunner::default().run(&words, |words| {
        if let Err(error) = Cli::try_parse_from(std::iter::once("outbox".to_owned()).chain(words)) {
            prop_assert!(!error.to_string().is_empty());
        }
        Ok(())
    });
    checked.unwrap();
}

/// What is typed is a value in a statement, never a part of it.
async fn nothing_is_changed_by(db: &TestDb) {
    fixtures::create_tables(db).await;
    orders(db, 2, 2).await;
    let before = db.stored("orders").await;
    for text in ["'; DROP TABLE outbox_events; --", "\" OR 1=1 --", "%", "\\", "?1", "$1", "é\u{202e}💥", "\u{1}"] {
        for args in [
            &["events", "list", "--aggregate-type", text][..],
            &["events", "list", "--aggregate-type", "order", "--aggregate-id", text, "--unpublished"],
            &["events", "list", "--event-type", text],
            &["quarantine", "list", "--consumer", text],
            &["quarantine", "retry", "--all", "--aggregate-type", text],
            &["quarantine", "retry", "--all", "--event-type", text],
            &["quarantine", "retry", "--all", "--consumer", text],
            &["replay", "--to", "nowhere", "--dry-run", "--aggregate-type", text],
        ] {
            let said = outbox(db, &[args, &["--json"]].concat()).await;
            assert_eq!(said.code, ExitCode::SUCCESS, "{args:?}: {said:?}");
            let json = said.json();
            assert!(json == json!([]) || json["events"] == 0, "{args:?}: {json}");
        }
    }
    assert_eq!(db.stored("orders").await, before);
}

/// Rustls has two crypto libraries to choose from here, as in a program with several brokers.
#[cfg(feature = "brokers")]
#[tokio::test]
async fn a_broker_that_wants_tls_and_hangs_up_is_an_error() {
    let db = TestDb::new(Kind::Sqlite).await;
    fixtures::create_tables(&db).await;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        let greeting = format!(
            "INFO {}\r\n",
            json!({
                "server_id": "nats", "version": "2.9.0", "go": "", "host": "127.0.0.1", "port": port, "max_payload": 1_048_576,
                "proto": 1, "client_id": 1, "tls_required": true,
            })
        );
        while let Ok((mut client, _)) = listener.accept().await {
            // The client may be gone first.
            let _ = client.write_all(greeting.as_bytes()).await;
            let _ = client.read(&mut [0; 16]).await;
        }
    });
    let said = outbox(&db, &["replay", "--to", &format!("tls://127.0.0.1:{port}"), "--yes"]).await;
    assert_eq!(said.code, ExitCode::FAILURE, "{said:?}");
    assert!(!said.complaint.is_empty(), "{said:?}");
}

#[tokio::test]
async fn names_are_values_on_sqlite() {
    nothing_is_changed_by(&TestDb::new(Kind::Sqlite).await).await;
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn names_are_values_on_postgres() {
    nothing_is_changed_by(&TestDb::new(Kind::Postgres).await).await;
}

#[tokio::test]
#[ignore = "requires MariaDB"]
async fn names_are_values_on_mariadb() {
    nothing_is_changed_by(&TestDb::new(Kind::MariaDb).await).await;
}
