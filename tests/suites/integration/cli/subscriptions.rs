//! CLI commands for the database transport.

use std::process::ExitCode;

use outbox_runtime::{
    Delivery, Service, Tx, admin,
    transport::{DatabaseTransport, StartFrom},
};
use outbox_test_support::{
    Kind, TestDb,
    cli::{outbox, outbox_ok},
    consumer::until,
    database_transport::subscribe,
    fixtures::{self, order::OrderEvent},
    relay::save_orders,
    wait::within,
};
use serde_json::json;

/// Publishes three events to `billing`, which is running, and to `retired`, which is not.
pub async fn start_billing(db: &TestDb) -> Service {
    fixtures::create_tables(db).await;
    let transport = DatabaseTransport::new(db.conn.clone());
    subscribe(db, "retired").await.unwrap();
    save_orders(db, 3, 1).await;
    let builder = Service::builder(db.conn.clone()).transport(transport).consumer("billing", |consumer| {
        consumer.start_from(StartFrom::Beginning).on(async |_: OrderEvent, _: Delivery, _: &Tx| Ok(()))
    });
    let service = within(builder.start()).await.unwrap();
    until(&mut service.status().consumer("billing").unwrap(), |status| status.applied == 3).await;
    db.until("SELECT count(*) FROM outbox_pending", 0).await;
    let end = "(SELECT max(next_position) FROM outbox_feed)";
    db.until(&format!("SELECT count(*) FROM outbox_subscriptions WHERE next_position = {end}"), 1).await;
    service
}

fn remove<'a>(consumer: &'a str, flag: &'a str) -> [&'a str; 9] {
    ["subscriptions", "remove", consumer, "--actor", "ada", "--reason", "obsolete", "--json", flag]
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn stopped_subscription_is_listed_and_removed(db: TestDb) {
    assert_eq!(outbox_ok(&db, &["subscriptions", "list"]).await.stdout.trim(), "No subscriptions.");
    let service = start_billing(&db).await;
    let list = outbox_ok(&db, &["subscriptions", "list", "--json"]).await.json();
    let status = outbox_ok(&db, &["status", "--json"]).await.json();
    for rows in [&list, &status["subscriptions"]] {
        let summary =
            [0, 1].map(|row: usize| json!([rows[row]["consumer"], rows[row]["instances"], rows[row]["backlog"]]));
        assert_eq!(summary, [json!(["billing", 1, 0]), json!(["retired", 0, 3])], "{rows}");
    }
    let status = outbox_ok(&db, &["status"]).await;
    assert!(status.stdout.lines().any(|line| line.split_whitespace().take(3).eq(["retired", "0", "3"])), "{status:?}");

    for flag in ["--dry-run", "--yes"] {
        for (consumer, error) in [("billing", "it is running"), ("typo", "has no subscription")] {
            let refused = outbox(&db, &remove(consumer, flag)).await;
            assert!(refused.code == ExitCode::FAILURE && refused.stderr.contains(error), "{refused:?}");
        }
    }
    assert_eq!(outbox(&db, &remove("retired", "")[..8]).await.code, ExitCode::from(4));
    assert_eq!(outbox_ok(&db, &remove("retired", "--dry-run")).await.json()["discarded"], 3);
    assert_eq!(db.rows("outbox_subscriptions").await, 2);

    let removed = outbox_ok(&db, &remove("retired", "--yes")).await.json();
    assert_eq!(removed, json!({ "consumer": "retired", "discarded": 3, "dry_run": false }));
    assert_eq!(db.rows("outbox_subscriptions").await, 1);
    let entry = admin::unstable::audit_log(&db.conn, None, 10).await.unwrap().remove(0);
    assert_eq!([entry.kind, entry.actor, entry.reason], ["unsubscribe", "ada", "obsolete"]);
    within(service.stop()).await.unwrap();
}

#[tokio::test]
async fn replay_publishes_to_the_database_transport() {
    let db = TestDb::new(Kind::Sqlite).await;
    within(start_billing(&db).await.stop()).await.unwrap();
    let refused =
        outbox(&db, &["replay", "--all-consumers", "--to", "database", "--destination", "orders", "--yes"]).await;
    assert!(refused.code == ExitCode::FAILURE && refused.stderr.contains("do not apply"), "{refused:?}");
    assert_eq!(
        outbox_ok(&db, &["replay", "--all-consumers", "--to", "database", "--yes", "--json"]).await.json()["events"],
        3
    );
    let backlogs: Vec<_> =
        admin::unstable::subscriptions(&db.conn).await.unwrap().iter().map(|found| found.backlog).collect();
    assert_eq!(backlogs, [3, 6]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn replay_checks_its_recipient(db: TestDb) {
    within(start_billing(&db).await.stop()).await.unwrap();
    let replay = |to: &'static str, name: &'static str| ["replay", "--to", to, "--consumer", name, "--yes"];
    let refused = outbox(&db, &replay("database", "biling")).await;
    assert!(refused.code == ExitCode::FAILURE && refused.stderr.contains("billing, retired"), "{refused:?}");
    assert!(!refused.stderr.contains("--resume"), "the replay must not start: {refused:?}");
    // A broker's consumer may use another database.
    for (to, name, warns) in [("database", "retired", false), ("bus", "billing", false), ("bus", "biling", true)] {
        let output = outbox_ok(&db, &replay(to, name)).await;
        assert_eq!(output.stderr.contains("cannot check"), warns, "{output:?}");
    }
}

#[databases(sqlite)]
async fn relay_refuses_the_database_transport(db: TestDb) {
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_outbox-cli"));
    command.args(["relay", "--to", "database", "--http-address", "127.0.0.1:0", "--database-url", &db.url]);
    let output = within(command.kill_on_drop(true).output()).await.unwrap();
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("needs no relay"), "{output:?}");
}

#[tokio::test]
async fn paused_consumer_is_not_listed_as_running() {
    let db = TestDb::new(Kind::Sqlite).await;
    let service = start_billing(&db).await;
    outbox_test_support::consumer::until_health(&db, |health| health.state == admin::ConsumerState::Running).await;
    outbox_ok(&db, &["consumers", "pause", "billing", "--actor=ada", "--reason=test", "--yes"]).await;
    let consumers = outbox_ok(&db, &["consumers", "list"]).await.stdout;
    assert!(consumers.lines().nth(1).unwrap().contains(" paus"), "{consumers}");
    let subscriptions = outbox_ok(&db, &["subscriptions", "list"]).await.stdout;
    assert!(subscriptions.contains("`billing` has been paused"), "{subscriptions}");
    within(service.stop()).await.unwrap();
}
