//! The findings of `doctor` about indexes, sequences and access.

use std::process::ExitCode;

use outbox_runtime::admin::unstable::{Finding, Severity, examine};
use outbox_test_support::{
    Kind, TestDb,
    cli::outbox,
    fixtures::patient::admit,
    load::{FillSpec, fill},
};

use super::disk::findings;

async fn problems(db: &TestDb, subject: &str) -> Vec<Finding> {
    let mut all = findings(db, subject).await;
    all.retain(|finding| finding.severity != Severity::Good);
    assert!(all.iter().all(|finding| finding.severity == Severity::Problem), "{all:#?}");
    all
}

/// Asserts that `count` indexes are in `state`, and that the suggested statements restore them.
async fn restore_indexes(db: &TestDb, count: usize, state: &str) {
    assert_eq!(outbox(db, &["doctor"]).await.code, ExitCode::from(3));
    let reported = problems(db, "indexes").await;
    assert_eq!(reported.len(), count, "{reported:#?}");
    for finding in reported {
        assert!(finding.found.ends_with(state), "{finding:?}");
        db.run(finding.remedy.split('`').nth(1).unwrap()).await;
    }
    assert_eq!(problems(db, "indexes").await, []);
}

#[databases(sqlite)]
async fn change_events_are_not_listed_as_a_type_to_publish(db: TestDb) {
    db.run("DELETE FROM outbox_local_types").await;
    db.run("INSERT INTO outbox_local_types VALUES ('outbox.changed'), ('order.noted')").await;
    let all = examine(&db.conn).await.unwrap();
    assert!(all.iter().any(|finding| finding.found.ends_with("local event types `order.noted`")), "{all:#?}");
}

#[databases(sqlite, postgres, mariadb)]
async fn every_dropped_index_is_reported_with_its_definition(db: TestDb) {
    assert_eq!(problems(&db, "indexes").await, []);
    let sql = match db.kind {
        Kind::Sqlite => "SELECT 'DROP INDEX ' || name FROM sqlite_master WHERE type = 'index' AND sql IS NOT NULL",
        Kind::Postgres => {
            "SELECT CASE WHEN indexname LIKE '%key' THEN 'ALTER TABLE ' || tablename || ' DROP CONSTRAINT '
                    ELSE 'DROP INDEX ' END || indexname FROM pg_indexes WHERE schemaname = current_schema()"
        }
        Kind::MariaDb => {
            "SELECT CAST(CONCAT('DROP INDEX ', index_name, ' ON ', table_name) AS CHAR)
             FROM information_schema.statistics WHERE table_schema = DATABASE() AND seq_in_index = 1 AND non_unique"
        }
    };
    let statements = db.texts(sql).await;
    for statement in &statements {
        db.run(statement).await;
    }
    restore_indexes(&db, statements.len(), "missing").await;
}

#[databases(postgres)]
async fn invalid_index_is_reported(db: TestDb) {
    db.run("UPDATE pg_index SET indisvalid = false WHERE indexrelid = 'outbox_timers_due'::regclass").await;
    restore_indexes(&db, 1, "invalid").await;
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn sequences_behind_the_log_are_reported(db: TestDb) {
    for id in 1..=3 {
        admit(&db, id, &[1, 2]).await;
    }
    assert_eq!(problems(&db, "sequences").await, []);
    db.run("UPDATE outbox_sequences SET last_sequence = 1 WHERE sequence_id = '1'").await;
    db.run("DELETE FROM outbox_sequences WHERE sequence_id = '3'").await;
    let [finding]: [Finding; 1] = problems(&db, "sequences").await.try_into().unwrap();
    assert_eq!(finding.found, "found 2 sequences behind the log, including patient/1, patient/3");
}

#[databases(postgres)]
async fn roles_with_access_are_listed(db: TestDb) {
    assert_eq!(findings(&db, "access").await[0].severity, Severity::Good);
    let id = rand::random::<u64>();
    let roles = ["anon", "column", "heir", "member", "other", "viewer"].map(|name| format!("{name}_{id:x}"));
    let [anon, column, heir, member, other, viewer] = &roles;
    db.run(&format!(
        "CREATE ROLE {anon}; CREATE ROLE {column}; CREATE ROLE {other}; CREATE ROLE {viewer};
         CREATE ROLE {heir} IN ROLE {anon}; CREATE ROLE {member} NOINHERIT IN ROLE {column};
         GRANT UPDATE (payload) ON outbox_events TO {column};
         GRANT SELECT ON outbox_status TO {viewer};
         ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT SELECT ON TABLES TO {anon}"
    ))
    .await;
    outbox_runtime::admin::drop_tables(&db.conn, outbox_runtime::admin::Schema::Inbox).await.unwrap();
    db.migrate().await;
    let access = findings(&db, "access").await.remove(0);
    let expected = format!("read by `{anon}`, `{heir}`, `{viewer}`, and written by `{column}`, `{member}`");
    assert!(access.severity == Severity::Note && access.found.ends_with(&expected), "{access:?}");

    db.run("GRANT TRUNCATE ON outbox_pending TO PUBLIC").await;
    let access = findings(&db, "access").await.remove(0);
    assert!(access.severity == Severity::Warning && access.found.ends_with("by every role (PUBLIC)"), "{access:?}");

    // Privileges on a table have no effect without this one.
    db.run("REVOKE USAGE ON SCHEMA public FROM PUBLIC").await;
    assert_eq!(findings(&db, "access").await[0].severity, Severity::Good);
    let roles = roles.join(", ");
    db.run(&format!("DROP OWNED BY {roles}; DROP ROLE {roles}")).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn number_of_statements_does_not_grow_with_the_log(db: TestDb) {
    let (pool, statements) = db.connect_recording().await;
    let mut counts = Vec::new();
    for (first_id, aggregates) in [(1, 10), (100, 1_000)] {
        fill(&db, FillSpec::new(first_id, aggregates, 10)).await;
        db.run("DELETE FROM outbox_pending").await;
        examine(&pool).await.unwrap();
        counts.push(statements.try_iter().filter(|statement| statement.sql.contains("FROM outbox_events")).count());
    }
    assert!(counts[0] > 0 && counts[0] == counts[1], "{counts:?}");
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn split_aggregate_is_reported_after_many_newer_events(db: TestDb) {
    fill(&db, FillSpec::new(1, 1, 1)).await;
    for table in ["outbox_events", "outbox_sequences"] {
        db.run(&format!("UPDATE {table} SET sequence_name = 'counter'")).await;
    }
    fill(&db, FillSpec::new(2, 10_000, 10)).await;
    let [finding]: [Finding; 1] = problems(&db, "sequences").await.try_into().unwrap();
    assert!(finding.found.contains(r#"{"tally"} have several original names"#), "{finding:?}");
}
