//! Reports about projections that are halted, lagging or waiting, and the remedies that they suggest.

use std::{process::ExitCode, time::Duration};

use outbox_runtime::{
    Consumer, Delivery, HandlerError, Tx,
    admin::{
        self, ConsumerProgress, ConsumerState, Rebuild,
        unstable::{Finding, Severity},
    },
    consumer::permanent,
};
use outbox_test_support::{
    TestDb,
    cli::{CliOutput, outbox, outbox_ok},
    consumer::{until, until_health},
    database_transport::new_transport,
    metrics::sampled_gauges,
    projection::{Ordered, create_model, join, model, order, rebuild, rebuild_on, seed, start, totals, totals_then},
    retention::age,
};
use serde_json::json;

use super::suggestions::follow;

async fn decline(_: Ordered, _: Delivery, _: &Tx) -> Result<(), HandlerError> {
    Err(permanent("declined"))
}

/// Starts `totals` and halts it at an order, behind which user 2 joins. Returns the instance and the order's event ID.
pub async fn halt_totals(db: &TestDb) -> (Consumer, String) {
    create_model(db).await;
    let projection = start(db, totals_then::<Ordered>(db, decline)).await;
    join(db, 1..=1).await;
    until_live(db).await;
    order(db, 1..=1).await;
    let id = until(&mut projection.status(), |status| status.halted_at.is_some()).await.halted_at.unwrap();
    join(db, 2..=2).await;
    until_health(db, |health| health.state == ConsumerState::Halted).await;
    (projection, id.to_string())
}

/// Waits until `totals` has applied all events.
pub async fn until_live(db: &TestDb) {
    until_health(db, |health| matches!(health.progress, ConsumerProgress::Live { .. })).await;
    admin::wait_until_caught_up(&db.conn, "totals", Duration::from_mins(1)).await.unwrap();
}

async fn verify(db: &TestDb, flags: &str) -> CliOutput {
    let line = format!("verify --consumer totals --actor ada {flags}");
    outbox(db, &line.split_whitespace().collect::<Vec<_>>()).await
}

/// Returns the first finding that contains `text`.
async fn finding(db: &TestDb, text: &str) -> Option<Finding> {
    let findings = admin::unstable::examine_quickly(&db.conn).await.unwrap();
    findings.into_iter().find(|finding| finding.found.contains(text))
}

/// Halts `totals`, skips the event as a verification suggests, and returns the next verification's report.
async fn skip_as_suggested(db: &TestDb) -> String {
    let (projection, _) = halt_totals(db).await;
    let halted = verify(db, "").await;
    assert_eq!(halted.code, ExitCode::from(5), "{halted:?}");
    follow(db, &halted.stdout, "parked skip").await;
    until_live(db).await;
    projection.stop().await.unwrap();
    let skipped = verify(db, "").await;
    assert_eq!(skipped.code, ExitCode::from(3), "{skipped:?}");
    skipped.stdout
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn every_report_names_the_event_at_which_a_projection_is_halted(db: TestDb) {
    let (projection, id) = halt_totals(&db).await;
    age(&db, "outbox_events", "recorded_at", 1, "1 = 1").await;
    for command in [&["status"][..], &["consumers", "list"], &["doctor"]] {
        let text = outbox(&db, command).await.stdout;
        assert!(text.contains(&format!("halted at event {id}")), "{text}");
        assert!(follow(&db, &text, "parked show").await.contains("declined"));
        for wrong in ["is not running", "subscriptions remove", "add instances", "concurrency"] {
            assert!(!text.contains(wrong), "{text}");
        }
    }
    assert_eq!(finding(&db, "halted at event").await.unwrap().severity, Severity::Problem);
    let list = outbox_ok(&db, &["consumers", "list", "--json"]).await.json();
    let status = outbox_ok(&db, &["status", "--json"]).await.json();
    for progress in [&list[0]["progress"], &status["consumers"][0]["progress"]] {
        let found = json!([progress["state"], progress["event_id"], progress["reason"]]);
        assert_eq!(found, json!(["halted", id, "quarantined"]));
    }
    let gauges = sampled_gauges(&db).await;
    assert!(gauges[&format!("outbox_projection_halted_seconds{{consumer=totals,event_id={id}}}")] > 0.0);
    assert!(gauges["outbox_projection_lag_seconds{consumer=totals}"].is_nan());
    projection.stop().await.unwrap();
}

#[databases(sqlite)]
async fn dismissed_skip_is_not_reported_after_a_rebuild(db: TestDb) {
    let advice = "--dismiss --reason TEXT";
    assert!(skip_as_suggested(&db).await.contains(advice));
    assert_eq!(verify(&db, &format!("{advice} --yes")).await.code, ExitCode::SUCCESS);
    let report = rebuild(&db, totals(&db.conn)).await.unwrap();
    assert_eq!(report.skipped.len(), 1);
    assert_eq!(verify(&db, "").await.code, ExitCode::SUCCESS);
}

#[databases(extended(sqlite))]
async fn skip_is_not_reported_after_a_rebuild_that_forgets_repairs(db: TestDb) {
    assert!(skip_as_suggested(&db).await.contains("--forget-repairs"));
    let forget = |request: Rebuild| request.forget_repairs(true);
    let report = rebuild_on(&db.conn, totals(&db.conn), new_transport(&db).source(), forget).await.unwrap();
    assert!(report.skipped.is_empty(), "{report:?}");
    assert_eq!(model(&db).await, (2, 1));
    assert_eq!(verify(&db, "").await.code, ExitCode::SUCCESS);
}

#[databases(sqlite)]
async fn missing_event_of_a_projection_is_resolved_by_a_rebuild(db: TestDb) {
    seed(&db, 1).await;
    let projection = start(&db, totals(&db.conn)).await;
    until_live(&db).await;
    projection.stop().await.unwrap();
    db.run("DELETE FROM outbox_consumer_processed").await;
    db.run("UPDATE outbox_consumer_positions SET last_sequence = 0").await;
    let lost = verify(&db, "--assume-drained").await;
    assert!(lost.stdout.contains("Rebuild the projection") && !lost.stdout.contains("--repair"), "{lost:?}");
    let refused = verify(&db, "--assume-drained --repair --reason ticket --dry-run").await;
    assert!(refused.code == ExitCode::FAILURE && refused.stderr.contains("rebuild"), "{refused:?}");

    let _report = rebuild(&db, totals(&db.conn)).await.unwrap();
    assert_eq!(verify(&db, "").await.code, ExitCode::SUCCESS);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn lag_of_a_projection_is_shown_and_causes_a_warning(db: TestDb) {
    create_model(&db).await;
    let projection = start(&db, totals(&db.conn)).await;
    until_live(&db).await;
    let is_listed_as_live = async || outbox_ok(&db, &["consumers", "list"]).await.stdout.contains("`totals`: live");
    assert!(is_listed_as_live().await);
    projection.stop().await.unwrap();
    assert!(!is_listed_as_live().await);
    assert_eq!(finding(&db, "may lack the events").await, None);

    age(&db, "outbox_consumer_registry", "applied_until", 1, "1 = 1").await;
    assert_eq!(finding(&db, "may lack the events").await.unwrap().severity, Severity::Warning);
    let list = outbox_ok(&db, &["consumers", "list", "--json"]).await.json();
    assert_eq!(list[0]["progress"]["state"], "live");
    assert!(list[0]["progress"]["lag_seconds"].as_f64().unwrap() >= 3_600.0, "{list}");
    assert!(sampled_gauges(&db).await["outbox_projection_lag_seconds{consumer=totals}"] >= 3_600.0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn subscription_that_protects_the_log_is_reported_once_it_is_old_or_abandoned(db: TestDb) {
    seed(&db, 1).await;
    db.run("INSERT INTO totals VALUES (7, 0)").await;
    let projection = start(&db, totals(&db.conn).allow_log_expiry()).await;
    until_health(&db, |health| health.state == ConsumerState::Waiting).await;
    let protection = "has protected the whole log";
    assert_eq!(finding(&db, protection).await, None);
    let cleanup = ["cleanup", "--older-than", "1h", "--yes", "--json"];
    let blocked = outbox_ok(&db, &cleanup).await;
    assert!(
        blocked.json()["deleted"] == 0 && blocked.stdout.contains(&format!("`totals` {protection}")),
        "{blocked:?}"
    );

    age(&db, "outbox_subscriptions", "protected_at", 25, "1 = 1").await;
    let waiting = finding(&db, protection).await.unwrap();
    assert_eq!(waiting.severity, Severity::Warning);
    assert!(!waiting.found.contains("not running") && !waiting.remedy.contains("remove"), "{waiting:?}");

    projection.stop().await.unwrap();
    let abandoned = finding(&db, &format!("`totals` is not running and {protection}")).await.unwrap();
    assert!(!abandoned.remedy.contains("subscriptions remove"), "{abandoned:?}");
    follow(&db, &abandoned.remedy, "consumers remove").await;
    assert_eq!(outbox_ok(&db, &cleanup).await.json()["deleted"], 2);
}
