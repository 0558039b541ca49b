//! How reports and commands tell a dead quiet instance from a live one.

use std::process::ExitCode;

use outbox_runtime::admin::{
    AdminError,
    unstable::{InboxPolicy, Severity, examine, remove_consumer, set_copy, unsubscribe},
};
use outbox_test_support::{TestDb, assert_error, cli::outbox, consumer::AUDIT, database_transport::open};

use super::{
    QUIET_CURSORS, QUIET_INSTANCES, age_rows, billing, create_all_tables, seconds, start_quiet_child, until_quiet,
};

async fn is_reported_as_stopped(db: &TestDb) -> bool {
    let findings = examine(&db.conn).await.unwrap();
    findings.iter().any(|one| matches!(one.severity, Severity::Problem) && one.found.contains("has been stopped"))
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn doctor_reports_a_dead_instance_after_its_promise_or_an_overdue_event(db: TestDb) {
    start_quiet_child(&db, "billing").await.kill().await;
    age_rows(&db, 600).await;
    assert!(!is_reported_as_stopped(&db).await);
    let findings = examine(&db.conn).await.unwrap();
    assert!(findings.iter().any(|one| one.found.contains("1 of 1 instances ready as of 10m ago")), "{findings:#?}");
    let list = outbox(&db, &["consumers", "list"]).await.stdout;
    assert!(list.contains("running, quiet for 10"), "{list}");
    age_rows(&db, 180).await;
    assert!(is_reported_as_stopped(&db).await);
    age_rows(&db, -180).await;

    let _ = open(&db, 1, 1).await;
    assert!(!is_reported_as_stopped(&db).await);
    db.run(&format!("UPDATE outbox_events SET recorded_at = recorded_at - {}", seconds(&db, 31))).await;
    assert!(is_reported_as_stopped(&db).await);
    assert_eq!(outbox(&db, &["doctor"]).await.code, ExitCode::from(3));
    assert_eq!((db.count(QUIET_INSTANCES).await, db.count(QUIET_CURSORS).await), (1, 1), "a report must not write");
}

#[derive(Clone, Copy, Debug)]
enum Command {
    Unsubscribe,
    Remove,
    MarkCopy,
}

/// Asserts that each command is refused at first, and succeeds half a minute later although the promises last longer.
///
/// Each one needs the rows of a consumer that the previous ones have left quiet.
async fn assert_commands_challenge(db: &TestDb, run: impl AsyncFn(Command) -> Result<(), String>) {
    start_quiet_child(db, "audit billing mail").await.kill().await;
    for command in [Command::Unsubscribe, Command::Remove, Command::MarkCopy] {
        let result = run(command).await;
        assert!(result.as_ref().is_err_and(|error| error.contains("is running")), "{command:?}: {result:?}");
        age_rows(db, 31).await;
        assert_eq!(run(command).await, Ok(()), "{command:?}");
    }
    assert_eq!(db.texts("SELECT consumer_name FROM outbox_subscriptions").await, ["mail"]);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn library_challenges_a_dead_instance(db: TestDb) {
    let run = async |command: Command| {
        let result = match command {
            Command::Unsubscribe => unsubscribe(&db.conn, "audit", AUDIT).await.map(drop),
            Command::Remove => remove_consumer(&db.conn, "billing", InboxPolicy::Keep, AUDIT).await,
            Command::MarkCopy => set_copy(&db.conn, true, AUDIT).await,
        };
        result.map_err(|error| error.to_string())
    };
    assert_commands_challenge(&db, run).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn command_line_challenges_a_dead_instance(db: TestDb) {
    let run = async |command: Command| {
        let words = match command {
            Command::Unsubscribe => "subscriptions remove audit",
            Command::Remove => "consumers remove billing",
            Command::MarkCopy => "mark-copy",
        };
        let args: Vec<_> = words.split(' ').chain(["--actor", "ada", "--reason", "obsolete", "--yes"]).collect();
        let output = outbox(&db, &args).await;
        if output.code == ExitCode::SUCCESS { Ok(()) } else { Err(output.stderr) }
    };
    assert_commands_challenge(&db, run).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn live_instance_answers_the_challenge_of_a_command(db: TestDb) {
    create_all_tables(&db).await;
    let _service = billing(&db.conn).start().await.unwrap();
    until_quiet(&db, 1).await;
    for _ in 0..2 {
        let result = remove_consumer(&db.conn, "billing", InboxPolicy::Keep, AUDIT).await;
        assert_error!(result, Err(AdminError::InUse), "is running");
        assert_eq!((db.count(QUIET_INSTANCES).await, db.count(QUIET_CURSORS).await), (0, 0));
        until_quiet(&db, 1).await;
    }
}
