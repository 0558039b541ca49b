//! Relays, consumers and the CLI accept a newer compatible schema, and refuse an incomplete or incompatible one.

use std::process::ExitCode;

use outbox_runtime::{
    Consumer, MigrateError, MigrateOptions, Projection, Service, StoreError,
    admin::{self, unstable::Severity},
    consumer::ConsumerError,
    relay::RelayError,
    testing::fault::{Fault, FaultPoint, arm},
};
use outbox_test_support::{
    Kind, TestDb,
    cli::{outbox, outbox_ok},
    consumer::{Broker, add, make_ledger},
    database_transport::{create_tables, new_transport, open, raise, record, register_projection, until_applied},
    projection::rebuild_on_broker,
    publisher::Recorder,
    relay::fast_relay,
    wait::within,
};

use super::migrations::library_tables;

const CURRENT: i32 = 2;
const NEXT: i32 = CURRENT + 1;
/// A revision that cannot be migrated, and a newer one that is incompatible.
const OTHER_VERSIONS: [i32; 2] = [0, NEXT];

async fn set_version(db: &TestDb, schema: &str, version: i32) {
    let table = if schema == "outbox" { "outbox_meta" } else { "outbox_consumer_meta" };
    db.run(&format!("UPDATE {table} SET revision = {version}, compatible_revision = {version}")).await;
}

#[track_caller]
fn assert_mismatch(message: &str, schema: &str, version: i32) {
    let expected = format!("{schema} schema revision is {version}, but this build uses revision {CURRENT}");
    assert!(message.contains(&expected), "{message}");
}

pub(super) async fn relay_error(db: &TestDb) -> RelayError {
    within(fast_relay(&db.conn, Recorder::new()).start()).await.map(drop).unwrap_err()
}

pub(super) async fn consumer_error(db: &TestDb) -> ConsumerError {
    let (_broker, source) = Broker::new();
    within(Consumer::builder(db.conn.clone(), "billing").on(add::<1>).run(source)).await.unwrap_err()
}

#[databases(sqlite, postgres, mariadb)]
async fn relay_rejects_other_outbox_versions(db: TestDb) {
    for version in OTHER_VERSIONS {
        set_version(&db, "outbox", version).await;
        let error = relay_error(&db).await;
        let RelayError::Store(cause @ StoreError::SchemaVersion { .. }) = &error else { panic!("{error:?}") };
        assert_mismatch(&cause.to_string(), "outbox", version);
        assert_eq!(db.rows("outbox_relays").await, 0);
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn consumer_rejects_other_inbox_versions(db: TestDb) {
    for version in OTHER_VERSIONS {
        set_version(&db, "inbox", version).await;
        let error = consumer_error(&db).await;
        let ConsumerError::Tables(cause @ StoreError::SchemaVersion { .. }) = &error else { panic!("{error:?}") };
        assert_mismatch(&cause.to_string(), "inbox", version);
        assert!(!error.to_string().contains("::migrate"), "{error}");
        assert_eq!(db.rows("outbox_consumer_registry").await, 0);
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn higher_version_rejects_other_inbox_versions_before_resetting(db: TestDb) {
    register_projection(&db, "billing").await;
    make_ledger(&db.conn).await;
    db.run("INSERT INTO ledger (consumer, aggregate, seq, amount) VALUES ('billing', 'a', 1, 1)").await;
    for version in OTHER_VERSIONS {
        set_version(&db, "inbox", version).await;
        let projection = Projection::builder(db.conn.clone(), "billing")
            .table("ledger")
            .order_by_aggregate()
            .outbox(db.conn.clone())
            .on(add::<1>);
        let error = within(projection.version(2).run(Broker::new().1)).await.unwrap_err();
        let ConsumerError::Tables(cause) = &error else { panic!("{error:?}") };
        assert_mismatch(&cause.to_string(), "inbox", version);
        assert_eq!((db.rows("ledger").await, db.rows("outbox_consumer_generations").await), (1, 0));
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rebuild_and_cleanup_reject_other_outbox_versions(db: TestDb) {
    register_projection(&db, "billing").await;
    make_ledger(&db.conn).await;
    for version in OTHER_VERSIONS {
        set_version(&db, "outbox", version).await;
        let projection = Projection::builder(db.conn.clone(), "billing")
            .table("ledger")
            .order_by_aggregate()
            .outbox(db.conn.clone())
            .on(add::<1>);
        let rebuild = rebuild_on_broker(&db.conn, projection);
        let cleanup = admin::Cleanup::older_than(std::time::Duration::ZERO);
        let errors: [anyhow::Error; 2] =
            [rebuild.await.unwrap_err().into(), within(cleanup.run(&db.conn)).await.unwrap_err().into()];
        for error in errors {
            assert_mismatch(&format!("{error:#}"), "outbox", version);
        }
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn cli_commands_check_the_schemas_they_use(kind: Kind) {
    let db = TestDb::empty(kind).await;
    outbox_ok(&db, &["migrate"]).await;
    register_projection(&db, "billing").await;
    let shared = ["status", "top --count 1", "migrate", "migrate --dry-run"];
    let outbox_only = vec![
        "events list",
        "parked list",
        "parked retry --all",
        "replay --to bus --all-consumers --dry-run",
        "cleanup --older-than 1d --yes",
    ];
    let inbox_only = vec!["parked list --consumer billing", "parked retry --all --consumer billing"];
    let cases = [("outbox", &outbox_only, &inbox_only), ("inbox", &inbox_only, &outbox_only)];
    for (schema, affected, unaffected) in cases {
        for version in OTHER_VERSIONS {
            set_version(&db, schema, version).await;
            for command in shared.iter().chain(affected) {
                let output = outbox(&db, &command.split(' ').collect::<Vec<_>>()).await;
                assert_eq!(output.code, ExitCode::FAILURE, "{command}: {output:?}");
                assert_mismatch(&output.stderr, schema, version);
            }
        }
        for command in unaffected {
            outbox_ok(&db, &command.split(' ').collect::<Vec<_>>()).await;
        }
        set_version(&db, schema, CURRENT).await;
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn doctor_reports_other_versions_as_a_problem(db: TestDb) {
    for schema in ["outbox", "inbox"] {
        for version in OTHER_VERSIONS {
            set_version(&db, schema, version).await;
            let output = outbox(&db, &["doctor", "--json"]).await;
            assert_eq!(output.code, ExitCode::from(3), "{output:?}");
            let findings = output.json();
            assert_eq!(findings[0]["severity"], "problem", "{findings}");
            assert_mismatch(findings[0]["found"].as_str().unwrap(), schema, version);
        }
        set_version(&db, schema, CURRENT).await;
    }
}

/// MariaDB commits each statement, so an interrupted migration leaves some of its tables behind.
#[tokio::test]
#[ignore = "requires MariaDB; arms a process-wide fault"]
async fn interrupted_migration_fails_the_check_on_mariadb() {
    let db = TestDb::empty(Kind::MariaDb).await;
    let both = MigrateOptions::default();
    for (options, meta_table) in [(both.outbox_only(), "outbox_meta"), (both.inbox_only(), "outbox_consumer_meta")] {
        let mut statements = 1;
        loop {
            let _fault = arm(FaultPoint::DuringMigration, Fault::Error, statements);
            options.run(&db.conn).await.unwrap_err();
            statements += 1;
            if db.rows(meta_table).await == 1 {
                break;
            }
            if meta_table == "outbox_meta" {
                assert!(matches!(relay_error(&db).await, RelayError::Store(StoreError::NotMigrated)));
            } else {
                assert!(matches!(consumer_error(&db).await, ConsumerError::Tables(StoreError::NotMigrated)));
            }
        }
        let total = options.sql(sea_orm::DbBackend::MySql).unwrap().matches(";\n").count();
        assert_eq!(statements as usize, total, "only the statement that records the current revision follows");
        if meta_table == "outbox_meta" {
            assert!(matches!(relay_error(&db).await, RelayError::Store(StoreError::SchemaVersion { .. })));
        } else {
            assert!(matches!(consumer_error(&db).await, ConsumerError::Tables(StoreError::SchemaVersion { .. })));
        }
        assert_eq!(options.run(&db.conn).await.unwrap().len(), 1);
        assert!(options.run(&db.conn).await.unwrap().is_empty());
    }
}

/// Starts a replica of the current release, as its `main` function would.
async fn start_replica(db: &TestDb) -> Service {
    assert!(MigrateOptions::default().run(&db.conn).await.unwrap().is_empty());
    let service = Service::builder(db.conn.clone())
        .transport(new_transport(db))
        .consumer("billing", |consumer| consumer.on(record));
    within(service.start()).await.unwrap()
}

/// Returns the statements of a trial migration, which changes every table compatibly.
async fn trial_migration(db: &TestDb) -> Vec<String> {
    let tables = library_tables(db).await.into_iter().filter(|table| table != "outbox_status");
    let mut statements: Vec<_> = tables.map(|table| format!("ALTER TABLE {table} ADD COLUMN trial integer")).collect();
    statements.push("CREATE TABLE outbox_trial (id integer PRIMARY KEY)".to_owned());
    if db.kind == Kind::Postgres {
        let function = "CREATE OR REPLACE FUNCTION outbox_skip_queue() RETURNS trigger LANGUAGE plpgsql";
        statements.push(format!("{function} AS $$ BEGIN /* trial */ RETURN NULL; END $$"));
    }
    statements
        .extend(["outbox_meta", "outbox_consumer_meta"].map(|table| format!("UPDATE {table} SET revision = {NEXT}")));
    statements
}

/// Asserts that nothing has reverted the trial migration.
async fn assert_trial_remains(db: &TestDb, compatible: i32) {
    for table in ["outbox_meta", "outbox_consumer_meta"] {
        let filter = format!("revision = {NEXT} AND compatible_revision = {compatible} AND trial IS NULL");
        assert_eq!(db.count(&format!("SELECT count(*) FROM {table} WHERE {filter}")).await, 1);
    }
    assert_eq!(db.rows("outbox_trial").await, 0);
    if db.kind == Kind::Postgres {
        let replaced = "SELECT count(*) FROM pg_proc WHERE proname = 'outbox_skip_queue' AND prosrc LIKE '%trial%'";
        assert_eq!(db.count(replaced).await, 1);
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn service_runs_and_restarts_during_a_compatible_migration(db: TestDb) {
    let statements = trial_migration(&db).await;
    create_tables(&db).await;
    let replica = start_replica(&db).await;
    // The service prepares its statements before the tables change.
    let mut tally = open(&db, 1, 1).await;
    let mut events = 1;
    until_applied(&db, "billing", events).await;
    for statement in &statements {
        db.run(statement).await;
        raise(&db, &mut tally).await;
        events += 1;
    }
    until_applied(&db, "billing", events).await;
    replica.stop().await.unwrap();

    let replica = start_replica(&db).await;
    raise(&db, &mut tally).await;
    until_applied(&db, "billing", events + 1).await;
    replica.stop().await.unwrap();
    for command in ["migrate", "status"] {
        outbox_ok(&db, &[command]).await;
    }
    let findings = admin::unstable::examine_quickly(&db.conn).await.unwrap();
    assert_eq!((findings[0].subject, findings[0].severity), ("tables", Severity::Good), "{findings:?}");
    assert_trial_remains(&db, 1).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn incompatible_migration_is_refused_and_not_reverted(db: TestDb) {
    for statement in trial_migration(&db).await {
        db.run(&statement).await;
    }
    db.run("ALTER TABLE outbox_aggregates RENAME COLUMN sequence_name TO original_name").await;
    for schema in ["outbox", "inbox"] {
        set_version(&db, schema, NEXT).await;
    }
    let both = MigrateOptions::default();
    for (options, schema) in [(both, "outbox"), (both.inbox_only(), "inbox")] {
        let error = options.run(&db.conn).await.unwrap_err();
        assert!(matches!(error, MigrateError::Store(StoreError::SchemaVersion { .. })), "{error:?}");
        assert_mismatch(&error.to_string(), schema, NEXT);
        assert!(error.to_string().contains(&format!("a release that uses at least revision {NEXT}")), "{error}");
    }
    assert!(matches!(relay_error(&db).await, RelayError::Store(StoreError::SchemaVersion { .. })));
    assert!(matches!(consumer_error(&db).await, ConsumerError::Tables(StoreError::SchemaVersion { .. })));
    assert_trial_remains(&db, NEXT).await;
}
