//! Tables that match no released format are refused, and the error names the difference.

use outbox_runtime::{
    MigrateError, MigrateOptions, StoreError,
    admin::{self, unstable::Severity},
    consumer::ConsumerError,
    migrate,
    relay::RelayError,
};
use outbox_test_support::{Kind, TestDb, assert_error, cli::outbox};

use super::{
    format_0::of_format,
    schema_version::{consumer_error, relay_error},
};

/// Lists the columns of every table and view.
pub(super) async fn all_columns(db: &TestDb) -> Vec<String> {
    let sqlite = "SELECT m.name || '.' || c.name FROM sqlite_master m JOIN pragma_table_info(m.name) c ORDER BY 1";
    let server = |schemas| {
        format!(
            "SELECT CAST(CONCAT(table_name, '.', column_name) AS text) FROM information_schema.columns
             WHERE table_schema IN ({schemas}) ORDER BY 1"
        )
    };
    db.texts(db.by_kind(sqlite, &server("'public', 'outbox'"), &server("DATABASE()"))).await
}

/// Asserts that a migration is refused with all of `parts` in its message, and changes no table.
pub(super) async fn assert_refused(db: &TestDb, parts: &[&str]) {
    let before = all_columns(db).await;
    let dry_run = MigrateOptions::default().pending(&db.conn).await.unwrap_err();
    for error in [dry_run, migrate(&db.conn).await.unwrap_err()] {
        for part in parts {
            assert_error!(error, MigrateError::Refused, part);
        }
    }
    assert_eq!(all_columns(db).await, before);
}

/// Returns the findings of `doctor` about the tables that are problems.
pub(super) async fn table_problems(db: &TestDb) -> Vec<String> {
    let findings = admin::unstable::examine(&db.conn).await.unwrap().into_iter();
    let findings = findings.filter(|finding| finding.subject == "tables" && finding.severity == Severity::Problem);
    findings.map(|finding| finding.found).collect()
}

#[databases(sqlite, postgres, mariadb)]
async fn startup_and_doctor_name_a_missing_column(db: TestDb) {
    db.run("ALTER TABLE outbox_audit DROP COLUMN report").await;
    db.run("ALTER TABLE outbox_consumer_effects DROP COLUMN response").await;
    let outbox_problem = "column `outbox_audit.report` is missing";
    let inbox_problem = "column `outbox_consumer_effects.response` is missing";

    let RelayError::Store(StoreError::Tables { problem, .. }) = relay_error(&db).await else { panic!() };
    assert_eq!(problem, outbox_problem);
    let ConsumerError::Tables(StoreError::Tables { problem, .. }) = consumer_error(&db).await else { panic!() };
    assert_eq!(problem, inbox_problem);
    let expected = [("outbox", outbox_problem), ("inbox", inbox_problem)]
        .map(|(schema, problem)| format!("the {schema} tables do not match this build: {problem}"));
    assert_eq!(table_problems(&db).await, expected);
    assert!(outbox(&db, &["status"]).await.stderr.contains(outbox_problem));
    assert_refused(&db, &["match no released format", outbox_problem]).await;
}

/// Each commit before format 0 lacks one of its tables or columns.
#[databases(sqlite, postgres, mariadb)]
async fn tables_older_than_format_0_are_refused_unchanged(kind: Kind) {
    let db = of_format(kind, 0).await;
    // The outbox alone could be upgraded.
    db.run("ALTER TABLE consumer_parked DROP COLUMN supersedable").await;
    assert_refused(&db, &["inbox tables", "column `consumer_parked.supersedable` is missing", "older than"]).await;
    db.run("DROP TABLE outbox_local_types").await;
    assert_refused(&db, &["outbox tables", "table `outbox_local_types` is missing"]).await;
    db.run("ALTER TABLE outbox_meta RENAME COLUMN revision TO version").await;
    assert_refused(&db, &["column `outbox_meta.revision` is missing"]).await;
}

#[databases(sqlite, postgres, mariadb)]
async fn only_an_added_column_that_requires_a_value_is_refused(kind: Kind) {
    let db = of_format(kind, 0).await;
    db.run("CREATE INDEX by_attempts ON consumer_parked (attempt_count)").await;
    db.run("ALTER TABLE consumer_parked ADD COLUMN note integer").await;
    db.run("ALTER TABLE outbox_audit ADD COLUMN level integer NOT NULL DEFAULT 0").await;
    db.migrate().await;
    assert_eq!(table_problems(&db).await, Vec::<String>::new());
    db.run(db.by_kind(
        "DROP INDEX by_attempts",
        "DROP INDEX by_attempts",
        "DROP INDEX by_attempts ON outbox_consumer_parked",
    ))
    .await;

    db.run("ALTER TABLE outbox_audit ADD COLUMN ticket integer NOT NULL").await;
    assert_refused(&db, &["unknown column `outbox_audit.ticket` requires a value"]).await;
}

#[databases(sqlite, postgres, mariadb)]
async fn later_revision_may_drop_a_column_that_this_build_does_not_use(db: TestDb) {
    db.run("ALTER TABLE outbox_audit DROP COLUMN report").await;
    db.run("UPDATE outbox_meta SET revision = revision + 1").await;
    assert!(MigrateOptions::default().run(&db.conn).await.unwrap().is_empty());
    assert_eq!(table_problems(&db).await, Vec::<String>::new());
}
