//! Retiring the relay or the feed, as `doctor` suggests.

use std::process::ExitCode;

use outbox_test_support::{
    TestDb,
    cli::{CliOutput, outbox, outbox_ok},
    verify::finding,
};

use super::suggestions::follow;
use crate::admin::fanout::{roll_back_relay, switch_to_broker};

async fn retire(db: &TestDb, arguments: &str) -> CliOutput {
    let line = format!("retire {arguments} --actor=ada --reason=unused");
    outbox(db, &line.split(' ').collect::<Vec<_>>()).await
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn backlog_of_a_relay_is_discarded_only_on_request(db: TestDb) {
    roll_back_relay(&db).await;
    let prompt = retire(&db, "relay --discard-backlog").await;
    assert!(prompt.code == ExitCode::from(4) && prompt.stderr.contains("--run-unhandled"), "{prompt:?}");
    let refusal = retire(&db, "relay --yes").await;
    assert!(refusal.code == ExitCode::FAILURE && refusal.stderr.contains("a retry or repair: 0"), "{refusal:?}");
    assert_eq!(retire(&db, "relay --discard-backlog --dry-run --json").await.json()["discarded"], 2);
    let text = outbox_ok(&db, &["status"]).await.stdout;
    for expected in ["2 events for the broker", "database and broker", "recorded since 2", "No relay is running"] {
        assert!(text.contains(expected), "{text}");
    }

    let remedy = finding(&db, "no relay is running").await.unwrap().remedy;
    assert!(follow(&db, &remedy, "retire relay").await.contains("discarded 2 events"));
    let status = outbox_ok(&db, &["status", "--json"]).await.json();
    assert!(status["relay_beside_feed"] == false && status["uses_feed"] == true && status["pending"] == 0, "{status}");
    assert_eq!(finding(&db, "no relay is running").await, None);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn feed_is_retired_after_its_last_consumer_has_switched(db: TestDb) {
    roll_back_relay(&db).await;
    assert_eq!(finding(&db, "has switched to a broker").await, None);
    switch_to_broker(&db).await;
    assert_eq!(retire(&db, "feed --yes").await.code, ExitCode::FAILURE);
    let replay = outbox_ok(&db, &["replay", "--to=database", "--consumer=billing", "--dry-run"]).await;
    assert!(replay.stderr.contains("has switched to a broker"), "{replay:?}");
    let leftover = finding(&db, "`billing` has switched to a broker").await.unwrap();
    assert!(leftover.remedy.contains("back to the feed after the removal"), "{leftover:?}");
    let removed = follow(&db, &leftover.remedy, "subscriptions remove").await;
    assert!(removed.contains("loses no events") && !removed.contains("discarded"), "{removed}");
    let refusal = retire(&db, "relay --discard-backlog --yes").await;
    assert!(refusal.stderr.contains("`billing` reads this outbox through the broker"), "{refusal:?}");

    assert_eq!(retire(&db, "feed").await.code, ExitCode::from(4));
    assert_eq!(retire(&db, "feed --dry-run").await.code, ExitCode::SUCCESS);
    let unused = finding(&db, "the feed has no subscriptions").await.unwrap();
    follow(&db, &unused.remedy, "retire feed").await;
    assert_eq!(finding(&db, "the feed has no subscriptions").await, None);
    assert_eq!(outbox_ok(&db, &["status", "--json"]).await.json()["relay_beside_feed"], false);
}
