//! Malformed or malicious input must not make the CLI panic or modify data.

use std::process::ExitCode;

use outbox_cli::{Cli, clap::Parser as _};
use outbox_test_support::{Kind, TestDb, cli::outbox, fixtures, relay::save_orders};
use proptest::{prelude::*, test_runner::TestRunner};
use sea_orm::{ConnectionTrait as _, Statement};
use serde_json::json;

/// Generates known CLI tokens, edge-case values and arbitrary strings.
fn argument() -> impl Strategy<Value = String> {
    let known = [
        "migrate",
        "status",
        "top",
        "events",
        "list",
        "show",
        "parked",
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
fn argument_parsing_never_panics() {
    let args = proptest::collection::vec(argument(), 0..10);
    let result = TestRunner::default().run(&args, |args| {
        if let Err(error) = Cli::try_parse_from(std::iter::once("outbox".to_owned()).chain(args)) {
            prop_assert!(!error.to_string().is_empty());
        }
        Ok(())
    });
    result.unwrap();
}

/// Asserts that SQL metacharacters in arguments match no rows and change nothing.
async fn assert_no_sql_injection(db: &TestDb) {
    fixtures::create_tables(db).await;
    save_orders(db, 2, 2).await;
    let texts = ["'; DROP TABLE outbox_events; --", "\" OR 1=1 --", "%", "\\", "?1", "$1", "é\u{202e}💥", "\u{1}"];
    // Register the names, because the CLI rejects unknown ones before they reach a query.
    let name = db.by_kind("?", "$1", "?");
    for text in texts {
        for sql in [
            format!("INSERT INTO outbox_consumer_registry (consumer_name, record) VALUES ({name}, '{{}}')"),
            format!("INSERT INTO outbox_sequences SELECT {name}, 'a', 1, 'shop', NULL"),
        ] {
            let insert = Statement::from_sql_and_values(db.conn.get_database_backend(), sql, [text.into()]);
            db.conn.execute_raw(insert).await.unwrap();
        }
    }
    let before = db.stored("orders").await;
    for text in texts {
        for args in [
            &["events", "list", "--aggregate-type", text][..],
            &["events", "list", "--aggregate-type", "order", "--aggregate-id", text, "--unpublished"],
            &["parked", "list", "--consumer", text],
            &["parked", "retry", "--all", "--aggregate-type", text],
            &["parked", "retry", "--all", "--error-group", text],
            &["parked", "retry", "--all", "--consumer", text],
            &["replay", "--to", "bus", "--dry-run", "--aggregate-type", text],
        ] {
            let output = outbox(db, &[args, &["--json"]].concat()).await;
            assert_eq!(output.code, ExitCode::SUCCESS, "{args:?}: {output:?}");
            let json = output.json();
            assert!(json == json!([]) || json["events"] == 0, "{args:?}: {json}");
        }
        for command in [&["events", "list"][..], &["parked", "groups"], &["parked", "retry", "--all"]] {
            let output = outbox(db, &[command, &["--event-type", text]].concat()).await;
            assert_eq!(output.code, ExitCode::FAILURE, "{command:?}: {output:?}");
            assert!(output.stderr.contains("the log has no events of type"), "{command:?}: {output:?}");
        }
    }
    assert_eq!(db.stored("orders").await, before);
}

/// In this workspace, rustls has two crypto providers and cannot choose a default. This must not cause a
/// panic.
#[cfg(feature = "brokers")]
#[tokio::test]
async fn failed_tls_handshake_is_reported_as_error() {
    use std::net::Ipv4Addr;

    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    let db = TestDb::new(Kind::Sqlite).await;
    fixtures::create_tables(&db).await;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        let greeting = format!(
            "INFO {}\r\n",
            json!({
                "server_id": "nats", "version": "2.9.0", "go": "", "host": "127.0.0.1", "port": port,
                "max_payload": 1_048_576,
                "proto": 1, "client_id": 1, "tls_required": true,
            })
        );
        while let Ok((mut client, _)) = listener.accept().await {
            // The client may already have disconnected.
            let _ = client.write_all(greeting.as_bytes()).await;
            let _ = client.read(&mut [0; 16]).await;
        }
    });
    let output = outbox(&db, &["replay", "--all-consumers", "--to", &format!("tls://127.0.0.1:{port}"), "--yes"]).await;
    assert_eq!(output.code, ExitCode::FAILURE, "{output:?}");
    assert!(!output.stderr.is_empty(), "{output:?}");
}

#[tokio::test]
async fn tls_options_are_rejected_with_plaintext_url() {
    let db = TestDb::new(Kind::Sqlite).await;
    let output =
        outbox(&db, &["replay", "--all-consumers", "--to", "amqp://127.0.0.1:1", "--tls-ca", "ca.pem", "--yes"]).await;
    assert_eq!(output.code, ExitCode::FAILURE, "{output:?}");
    assert!(output.stderr.contains("amqps"), "{output:?}");
}

#[tokio::test]
async fn arguments_cannot_inject_sql_on_sqlite() {
    assert_no_sql_injection(&TestDb::new(Kind::Sqlite).await).await;
}

#[stage(extended)]
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn arguments_cannot_inject_sql_on_postgres() {
    assert_no_sql_injection(&TestDb::new(Kind::Postgres).await).await;
}

#[stage(extended)]
#[tokio::test]
#[ignore = "requires MariaDB"]
async fn arguments_cannot_inject_sql_on_mariadb() {
    assert_no_sql_injection(&TestDb::new(Kind::MariaDb).await).await;
}
