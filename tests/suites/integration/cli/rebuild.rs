//! Reports about a projection's versions, and the commands that rebuild or keep its tables.

use std::process::ExitCode;

use outbox_runtime::admin::{self, ConsumerProgress, unstable::Severity};
use outbox_test_support::{
    TestDb,
    cli::{outbox, outbox_ok},
    consumer::until_health,
    projection::{catch_up, caught_up, create_model, expire, model, order, seed, start, totals, until_progress},
    wait::within,
};

use super::{projections::until_live, suggestions::follow};

const REBUILD: [&str; 6] = ["consumers", "rebuild", "totals", "--actor=ada", "--reason=test", "--yes"];

/// Asserts that the list and the doctor report `phrase`, and returns the doctor's finding with its remedy.
async fn diagnose(db: &TestDb, phrase: &str, severity: Severity) -> String {
    let list = outbox(db, &["consumers", "list"]).await.stdout;
    assert!(list.contains(phrase), "{list}");
    let findings = admin::unstable::examine_quickly(&db.conn).await.unwrap();
    let finding = findings.iter().find(|finding| finding.found.contains(phrase));
    let finding = finding.unwrap_or_else(|| panic!("{findings:?}"));
    assert_eq!(finding.severity, severity, "{finding:?}");
    format!("{} {}", finding.found, finding.remedy)
}

async fn assert_refused(db: &TestDb, phrase: &str) {
    let output = within(outbox(db, &REBUILD)).await;
    assert!(output.code != ExitCode::SUCCESS && output.stderr.contains(phrase), "{output:?}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rebuild_is_refused_without_instances_and_during_a_rollout(db: TestDb) {
    seed(&db, 2).await;
    catch_up(&db, totals(&db.conn)).await;
    db.run("UPDATE totals SET orders = 7").await;
    assert_refused(&db, "no instance is running").await;

    let old = start(&db, totals(&db.conn)).await;
    caught_up(&old).await;
    let canary = start(&db, totals(&db.conn).version(2)).await;
    until_health(&db, |health| health.instances.len() == 2).await;
    diagnose(&db, "version 2 waits for version 1", Severity::Warning).await;
    assert_refused(&db, "several versions are running").await;
    assert_eq!(model(&db).await, (2, 14));

    within(canary.stop()).await.unwrap();
    within(outbox_ok(&db, &[&REBUILD[..], &["--no-wait"]].concat())).await;
    db.until("SELECT count(*) FROM totals WHERE orders = 1", 2).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn doctor_names_both_remedies_after_a_rollback(db: TestDb) {
    seed(&db, 2).await;
    catch_up(&db, totals(&db.conn).version(2)).await;
    db.run("UPDATE totals SET orders = 7").await;
    let _old = start(&db, totals(&db.conn)).await;
    until_progress(&db, |progress| matches!(progress, ConsumerProgress::Waiting { .. })).await;
    let report = diagnose(&db, "belong to version 2", Severity::Problem).await;
    assert!(report.contains("deploy version 2"), "{report}");
    within(follow(&db, &report, "consumers rebuild")).await;
    assert_eq!(model(&db).await, (2, 2));
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn version_that_cannot_rebuild_keeps_the_tables_as_suggested(db: TestDb) {
    seed(&db, 2).await;
    catch_up(&db, totals(&db.conn)).await;
    assert_eq!(expire(&db).await, 4);
    let _new = start(&db, totals(&db.conn).version(2).allow_incomplete_rebuild()).await;
    until_progress(&db, |progress| progress.to_string().contains("version 2 cannot rebuild")).await;
    let report = diagnose(&db, "version 2 cannot rebuild", Severity::Problem).await;
    assert_refused(&db, "--accept-partial-history").await;
    follow(&db, &report, "consumers keep-tables").await;
    order(&db, 1..=2).await;
    db.until("SELECT count(*) FROM totals WHERE orders = 2", 2).await;
}

#[databases(postgres)]
async fn recreated_table_needs_a_rebuild_until_that_is_waived(db: TestDb) {
    seed(&db, 2).await;
    let instance = start(&db, totals(&db.conn)).await;
    until_live(&db).await;
    db.run("DROP TABLE totals").await;
    create_model(&db).await;
    let progress = until_progress(&db, |progress| matches!(progress, ConsumerProgress::NeedsRebuild { .. })).await;
    assert!(progress.to_string().contains("recreated"), "{progress}");

    outbox_ok(&db, &["verify", "--consumer=totals", "--accept-loss", "--actor=ada", "--reason=test", "--yes"]).await;
    within(instance.stop()).await.unwrap();
    let _restarted = start(&db, totals(&db.conn)).await;
    order(&db, 1..=1).await;
    until_live(&db).await;
}

#[databases(postgres)]
async fn restored_table_needs_no_rebuild(db: TestDb) {
    seed(&db, 2).await;
    catch_up(&db, totals(&db.conn)).await;
    // Like a restore, this creates the table again and loads the claim from its text form.
    let dumped = db.texts("SELECT CAST(table_id AS text) FROM outbox_consumer_tables").await.concat();
    db.run("CREATE TABLE restored AS SELECT * FROM totals").await;
    db.run("DROP TABLE totals").await;
    db.run("ALTER TABLE restored RENAME TO totals").await;
    db.run(&format!("UPDATE outbox_consumer_tables SET table_id = '{dumped}'")).await;

    let _instance = start(&db, totals(&db.conn)).await;
    order(&db, 1..=1).await;
    until_live(&db).await;
    assert_eq!(model(&db).await, (2, 3));
}
