//! Relays, consumers and the CLI refuse to start on an incomplete schema or one of another version.

use std::process::ExitCode;

use outbox_runtime::{
    Consumer, MigrateOptions, StoreError, Tx,
    consumer::ConsumerError,
    relay::RelayError,
    replay::{Replay, ReplayError, Selection},
    testing::fault::{Fault, FaultPoint, arm},
};
use sea_orm::ConnectionTrait as _;

use crate::{
    cli::outbox::{outbox, outbox_ok},
    consumer::fixture::{Broker, add, make_ledger, within},
    relay::fast_relay,
    support::{Kind, TestDb, each_database, publisher::Recorder},
};

/// An older and a newer version than the current one.
const OTHER_VERSIONS: [i32; 2] = [0, 2];

async fn set_version(db: &TestDb, schema: &str, version: i32) {
    let table = if schema == "outbox" { "outbox_meta" } else { "consumer_meta" };
    db.run(&format!("UPDATE {table} SET schema_version = {version}")).await;
}

#[track_caller]
fn assert_mismatch(message: &str, schema: &str, version: i32) {
    let expected = format!("{schema} schema version is {version}, but this build requires version 1");
    assert!(message.contains(&expected), "{message}");
}

async fn relay_error(db: &TestDb) -> RelayError {
    within(fast_relay(&db.conn, Recorder::new()).start()).await.map(drop).unwrap_err()
}

async fn consumer_error(db: &TestDb) -> ConsumerError {
    let (_broker, source) = Broker::new();
    within(Consumer::builder(db.conn.clone(), "billing").on(add::<1>).run(source)).await.unwrap_err()
}

each_database! {
    async fn relay_rejects_other_outbox_versions(db: TestDb) {
        for version in OTHER_VERSIONS {
            set_version(&db, "outbox", version).await;
            let error = relay_error(&db).await;
            let RelayError::Store(cause @ StoreError::SchemaVersion { .. }) = &error else { panic!("{error:?}") };
            assert_mismatch(&cause.to_string(), "outbox", version);
            assert_eq!(db.rows("outbox_relays").await, 0);
        }
    }
}

each_database! {
    async fn consumer_rejects_other_inbox_versions(db: TestDb) {
        for version in OTHER_VERSIONS {
            set_version(&db, "inbox", version).await;
            let error = consumer_error(&db).await;
            let ConsumerError::Tables(cause @ StoreError::SchemaVersion { .. }) = &error else { panic!("{error:?}") };
            assert_mismatch(&cause.to_string(), "inbox", version);
            assert!(!error.to_string().contains("::migrate"), "{error}");
            assert_eq!(db.rows("consumer_rebuild_locks").await, 0);
        }
    }
}

each_database! {
    async fn rebuild_rejects_other_inbox_versions_before_resetting(db: TestDb) {
        make_ledger(&db.conn).await;
        db.run("INSERT INTO ledger (consumer, aggregate, seq, amount) VALUES ('billing', 'a', 1, 1)").await;
        for version in OTHER_VERSIONS {
            set_version(&db, "inbox", version).await;
            let consumer = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
            let reset = async |tx: &Tx| {
                tx.execute_unprepared("DELETE FROM ledger").await?;
                Ok(())
            };
            let rebuild = Replay::rebuild(db.conn.clone(), Selection::all(), consumer, reset);
            let error = within(rebuild.run()).await.unwrap_err();
            let ReplayError::Consumer(ConsumerError::Tables(cause)) = &error else { panic!("{error:?}") };
            assert_mismatch(&cause.to_string(), "inbox", version);
            assert_eq!((db.rows("ledger").await, db.rows("consumer_rebuilds").await), (1, 0));
        }
    }
}

each_database! {
    async fn cli_commands_check_the_schemas_they_use(kind: Kind) {
        let db = TestDb::empty(kind).await;
        outbox_ok(&db, &["migrate"]).await;
        db.run("INSERT INTO consumer_rebuild_locks (consumer_name) VALUES ('billing')").await;
        let shared = ["status", "top --count 1", "migrate", "migrate --dry-run"];
        let outbox_only = vec![
            "events list",
            "quarantine list",
            "quarantine retry --all",
            "replay --to bus --dry-run",
            "cleanup --older-than 1d --yes",
        ];
        let inbox_only = vec!["quarantine list --consumer billing", "quarantine retry --all --consumer billing"];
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
            set_version(&db, schema, 1).await;
        }
    }
}

each_database! {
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
            set_version(&db, schema, 1).await;
        }
    }
}

/// MariaDB commits each statement, so an interrupted migration leaves some of its tables behind.
#[tokio::test]
#[ignore = "requires MariaDB; arms a process-wide fault"]
async fn interrupted_migration_fails_the_check_on_mariadb() {
    let db = TestDb::empty(Kind::MariaDb).await;
    let both = MigrateOptions::default();
    for (options, meta_table) in [(both.outbox_only(), "outbox_meta"), (both.inbox_only(), "consumer_meta")] {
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
        assert_eq!(statements as usize, total + 1, "the version is written by the last statement");
        assert!(options.run(&db.conn).await.unwrap().is_empty());
    }
}
