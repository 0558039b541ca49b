//! Listing, running and removing jobs with the command line.

use std::process::ExitCode;

use outbox_runtime::{
    admin::unstable::{Severity, examine},
    consumer::permanent,
    job::every,
    testing::{ProblemKind, TestService},
};
use outbox_test_support::{
    TestDb,
    cli::{CliOutput, outbox, outbox_ok},
    retention::age,
    test_service::{DAY, HOUR, assert_problem, service},
};

use super::{Runs, at, deploy, run_now};

async fn remove(db: &TestDb, name: &str) -> CliOutput {
    outbox(db, &["jobs", "remove", name, "--actor", "ada", "--reason", "renamed", "--yes"]).await
}

async fn undeclared(db: &TestDb) -> Vec<String> {
    let findings = examine(&db.conn).await.unwrap().into_iter().filter(|finding| finding.subject == "jobs");
    findings.map(|finding| format!("{}: {}", finding.found, finding.remedy)).collect()
}

#[databases(sqlite, postgres, mariadb)]
async fn command_runs_a_job_now_and_keeps_its_schedule(db: TestDb) {
    let runs = Runs::default();
    let app = deploy(runs.add_to(service(&db), "sweep", every(4 * HOUR)), 0, 1).await;
    let listed = outbox_ok(&db, &["jobs", "list", "--json"]).await.json();
    assert_eq!(
        listed,
        serde_json::json!([{ "name": "sweep", "due_at": "2080-01-01T04:00:00.000Z", "overdue": false }])
    );
    outbox_ok(&db, &["jobs", "run", "sweep", "--actor", "ada", "--reason", "asked", "--dry-run"]).await;
    app.advance(HOUR).await.unwrap();
    run_now(&db, "sweep").await;
    app.advance(2 * HOUR).await.unwrap();
    assert_eq!(runs.hours(), [2, 4]);
    for action in ["run", "remove"] {
        let output = outbox(&db, &["jobs", action, "mop", "--actor", "ada", "--reason", "asked", "--yes"]).await;
        assert!(output.code == ExitCode::FAILURE && output.stderr.contains("job `mop` does not exist"), "{output:?}");
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn renamed_job_is_reported_until_one_command_removes_it_and_it_can_return(db: TestDb) {
    let failing = service(&db).job("sweep", every(HOUR), async |_| Err(permanent("no broom")));
    let app = deploy(failing, 0, 0).await;
    assert_problem(app.advance(HOUR).await, "outbox.jobs", ProblemKind::Quarantined, "no broom");
    drop(app);

    let (sweeps, mops) = (Runs::default(), Runs::default());
    let renamed = || mops.add_to(service(&db), "mop", every(HOUR));
    let app = TestService::builder().service(renamed()).start_at(at(3)).start().await.unwrap();
    app.expect_problem("outbox.jobs").settle().await.unwrap();
    let found = undeclared(&db).await;
    assert!(
        matches!(&found[..], [one] if one.contains("job `sweep`") && one.contains("`outbox jobs remove sweep ")),
        "{found:?}"
    );
    assert_eq!(remove(&db, "sweep").await.code, ExitCode::SUCCESS);
    assert_eq!(undeclared(&db).await, [""; 0]);
    assert_eq!(db.texts("SELECT name FROM outbox_timers").await, ["mop"]);
    assert_eq!([db.rows("outbox_consumer_parked").await, db.rows("outbox_subscriptions").await], [0, 1]);
    outbox_ok(&db, &["verify", "--consumer", "outbox.jobs"]).await;
    drop(app);

    drop(deploy(sweeps.add_to(renamed(), "sweep", every(HOUR)), 4, 5).await);
    assert_eq!((sweeps.hours(), mops.hours()), (vec![5], vec![4, 5]));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn last_job_takes_its_subscription_along_and_can_return(db: TestDb) {
    let runs = Runs::default();
    let release = || runs.add_to(service(&db), "sweep", every(DAY));
    let running = release().start().await.unwrap();
    run_now(&db, "sweep").await;
    db.until("SELECT count(*) FROM outbox_consumer_processed", 1).await;
    let mut findings = examine(&db.conn).await.unwrap();
    findings.retain(|finding| finding.severity >= Severity::Warning && finding.found.contains("job"));
    assert_eq!(findings, []);
    let refused = remove(&db, "sweep").await;
    assert!(refused.code == ExitCode::FAILURE && db.rows("outbox_timers").await == 1, "{refused:?}");
    running.stop().await.unwrap();

    age(&db, "outbox_consumer_instances", "heartbeat_at", 1, "1 = 1").await;
    assert_eq!(undeclared(&db).await.len(), 1);
    let removed = remove(&db, "sweep").await;
    assert_eq!(removed.code, ExitCode::SUCCESS, "{removed:?}");
    for table in ["outbox_timers", "outbox_subscriptions", "outbox_consumer_registry", "outbox_consumer_processed"] {
        assert_eq!(db.rows(table).await, 0, "{table}");
    }

    let _running = release().start().await.unwrap();
    run_now(&db, "sweep").await;
    db.until("SELECT last_sequence FROM outbox_sequences", 2).await;
    db.until("SELECT count(*) FROM outbox_consumer_positions WHERE last_sequence = 2", 1).await;
    assert_eq!(runs.count(), 2);
}
