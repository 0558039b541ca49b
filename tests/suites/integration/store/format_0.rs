//! The upgrade from format 0, where it depends on the setup of a database or on particular rows.
//!
//! The tests of `released` upgrade the dumps of real programs.

use std::time::Duration;

use futures_util::future::join_all;
use outbox_runtime::{
    MigrateError, MigrateOptions, StoreError,
    admin::{
        self, Schema,
        erasure::{self, EraseOptions},
    },
    aggregate::{IdempotencyKey, with_tenant},
    consumer::ConsumerError,
    migrate,
    prelude::*,
    relay::RelayError,
    transact_once,
};
use outbox_test_support::{
    Kind, TestDb, assert_error,
    cli::{outbox, outbox_ok},
    consumer::AUDIT,
    fixtures::patient::{Admitted, admitted},
    released,
    saga::{Orchestrator, saga},
    wait::{until, within},
};
use sea_orm::{ConnectionTrait as _, DbBackend, TransactionTrait as _};

use super::{
    columns::{all_columns, assert_refused, table_problems},
    own_schema::{schemas_of, with_path},
    schema_version::{consumer_error, relay_error},
};

#[aggregate(name = "resident", key = i64, events(Admitted), tenant)]
pub struct Resident;

/// Creates a database with the empty tables of a released format.
pub(super) async fn of_format(kind: Kind, format: u16) -> TestDb {
    let db = TestDb::empty(kind).await;
    db.run(&released::schema(format, db.conn.get_database_backend())).await;
    db
}

#[databases(sqlite, postgres, mariadb)]
async fn service_and_doctor_ask_for_the_upgrade(kind: Kind) {
    let db = of_format(kind, 0).await;
    let RelayError::Store(error @ StoreError::SchemaVersion { .. }) = relay_error(&db).await else { panic!() };
    let remedy = "run `outbox migrate`";
    assert_eq!(error.to_string(), format!("outbox schema revision is 1, but this build uses revision 2; {remedy}"));
    assert_eq!(table_problems(&db).await.len(), 2);
    assert!(outbox(&db, &["verify", "--consumer", "billing"]).await.stderr.contains(remedy));
    assert_error!(admin::drop_tables(&db.conn, Schema::Inbox).await, Err(MigrateError::Refused), "format 0");

    assert_eq!(MigrateOptions::default().outbox_only().run(&db.conn).await.unwrap(), [Schema::Outbox]);
    assert!(matches!(consumer_error(&db).await, ConsumerError::Tables(StoreError::NotMigrated)));
    assert_eq!(table_problems(&db).await, ["the inbox migration has not run or has not finished"]);

    assert_eq!(outbox_ok(&db, &["migrate"]).await.stdout, "Applied 1 migration: inbox\n");
    assert_eq!(table_problems(&db).await, Vec::<String>::new());
    assert!(MigrateOptions::default().run(&db.conn).await.unwrap().is_empty());
}

/// Format 0 starts with this query, and accepts a range that contains revision 1.
#[databases(sqlite, postgres, mariadb)]
async fn build_of_format_0_finds_an_incompatible_inbox(kind: Kind) {
    let db = of_format(kind, 0).await;
    db.migrate().await;
    let select = "SELECT only_row, inbox_id, is_copy, revision, compatible_revision FROM consumer_meta";
    assert_eq!(db.count(&format!("SELECT count(*) FROM ({select}) m WHERE compatible_revision > 1")).await, 1);

    // The view is optional.
    db.run("DROP VIEW consumer_meta").await;
    assert!(MigrateOptions::default().run(&db.conn).await.unwrap().is_empty());
}

#[databases(sqlite, postgres, mariadb)]
async fn application_tables_are_not_taken_for_an_inbox(kind: Kind) {
    let db = TestDb::empty(kind).await;
    db.run("CREATE TABLE consumer_meta (revision integer); CREATE TABLE consumer_processed (event_id integer)").await;
    db.run("INSERT INTO consumer_processed VALUES (1)").await;
    db.migrate().await;
    assert_eq!((db.rows("consumer_processed").await, db.rows("outbox_consumer_processed").await), (1, 0));
    assert_eq!(table_problems(&db).await, Vec::<String>::new());

    let db = of_format(kind, 0).await;
    db.run("CREATE TABLE outbox_consumer_effects (id integer)").await;
    assert_refused(&db, &["`outbox_consumer_effects` already exists"]).await;
}

#[databases(sqlite, postgres, mariadb)]
async fn inbox_without_its_id_is_refused(kind: Kind) {
    let db = of_format(kind, 0).await;
    db.run("DELETE FROM consumer_meta").await;
    assert_refused(&db, &["`consumer_meta` is empty"]).await;
}

#[databases(sqlite, postgres, mariadb)]
async fn command_prints_the_upgrade(kind: Kind) {
    let db = of_format(kind, 0).await;
    let print = |from| ["migrate", "--sql", db.by_kind("sqlite", "postgres", "mysql"), "--from", from];
    db.run(&outbox_ok(&db, &print("0")).await.stdout).await;
    assert!(MigrateOptions::default().run(&db.conn).await.unwrap().is_empty());

    let current = db.count("SELECT CAST(revision AS bigint) FROM outbox_meta").await.to_string();
    assert_eq!(outbox_ok(&db, &print(&current)).await.stdout.trim(), "");
    assert!(outbox(&db, &print("99")).await.stderr.contains("cannot upgrade from format 99"));
}

/// Returns SQL for a time by the database's clock.
fn in_seconds(db: &TestDb, seconds: i32) -> String {
    match db.kind {
        Kind::Sqlite => format!("(unixepoch() + {seconds}) * 1000000"),
        Kind::Postgres => format!("now() + interval '{seconds} seconds'"),
        Kind::MariaDb => format!("UTC_TIMESTAMP(6) + INTERVAL {seconds} SECOND"),
    }
}

/// Leaves the sign of life of a `process`, with this time.
async fn show_life(db: &TestDb, process: &str, seconds: i32) {
    let at = in_seconds(db, seconds);
    let row = match process {
        "relay" => format!("outbox_relays (relay_id, heartbeat_until) VALUES ('a', {at})"),
        "producer" => {
            format!("outbox_idempotency_keys (idempotency_key, fingerprint, recorded_at) VALUES ('k', '', {at})")
        }
        _ => format!(
            "consumer_instances (consumer_name, instance_id, state, started_at, heartbeat_at)
             VALUES ('billing', '00000000-0000-0000-0000-000000000001', 'running', {at}, {at})"
        ),
    };
    db.run(&format!("INSERT INTO {row}")).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn upgrade_is_refused_while_a_process_is_running(kind: Kind) {
    join_all(["relay", "producer", "consumer"].map(async |process| {
        let db = of_format(kind, 0).await;
        // A time in the future stands for a sign that is renewed.
        show_life(&db, process, 3_600).await;
        let before = all_columns(&db).await;
        assert_error!(migrate(&db.conn).await, Err(MigrateError::Refused), &format!("a {process} is still using"));
        assert_eq!(all_columns(&db).await, before);
    }))
    .await;
}

#[databases(sqlite, postgres, mariadb)]
async fn upgrade_waits_until_a_killed_process_has_expired(kind: Kind) {
    let db = of_format(kind, 0).await;
    show_life(&db, "relay", 2).await;
    within(db.migrate()).await;
    let live = format!("SELECT count(*) FROM outbox_relays WHERE heartbeat_until > {}", in_seconds(&db, 0));
    assert_eq!((db.rows("outbox_relays").await, db.count(&live).await), (1, 0));
}

/// Returns `response`, unless the key already has one.
async fn respond(db: &TestDb, tenant: Option<&str>, key: &str, response: usize) -> usize {
    let request = transact_once(&db.conn, IdempotencyKey::new(key, ""), async move |_: &Tx| anyhow::Ok(response));
    match tenant {
        Some(tenant) => with_tenant(tenant, request).await.unwrap(),
        None => request.await.unwrap(),
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn retried_request_of_a_tenant_gets_its_stored_response(kind: Kind) {
    const SHA_256_OF_NOTHING: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
    let db = of_format(kind, 0).await;
    let requests = [
        (None, "k", "k"),
        (None, "17/k", "17/k"),
        (Some("acme"), "k", "acme/k"),
        (Some("acme"), "17/é", "acme/17/é"),
        (Some("é/~1"), "~1", "é~1~01/~1"),
    ];
    for (response, (_, _, stored)) in requests.iter().enumerate() {
        let insert = "INSERT INTO outbox_idempotency_keys (idempotency_key, fingerprint, response, recorded_at)";
        db.run(&format!(
            "{insert} VALUES ('{stored}', '{SHA_256_OF_NOTHING}', '{response}', {})",
            in_seconds(&db, -60)
        ))
        .await;
    }
    db.migrate().await;
    for (response, (tenant, key, _)) in requests.into_iter().enumerate() {
        assert_eq!(respond(&db, tenant, key, 100).await, response, "{tenant:?} {key}");
    }
    assert_eq!(respond(&db, Some("other"), "k", 100).await, 100);
}

#[databases(sqlite, postgres, mariadb)]
async fn erasure_clears_audit_reasons_that_have_no_tenant(kind: Kind) {
    let db = of_format(kind, 0).await;
    let id = |number: u8| format!("'00000000-0000-0000-0000-00000000000{number}'");
    for (number, kind, aggregate_id) in [(1, "skip", "1"), (2, "skip", "2"), (3, "cancel_timer", "1")] {
        db.run(&format!(
            "INSERT INTO outbox_audit (audit_id, event_id, kind, actor, reason, aggregate_type, aggregate_id)
             VALUES ({0}, {0}, '{kind}', '{number}', 'typo', 'resident', '{aggregate_id}')",
            id(number)
        ))
        .await;
    }
    for key in [1, 2] {
        db.run(&format!(
            "INSERT INTO consumer_repairs (repair_id, consumer_name, event_id, kind, original, actor, reason)
             VALUES ({}, 'checkout', {}, 'saga_abandon', '[\"{key}\"]', '{key}', 'typo')",
            id(key),
            id(0)
        ))
        .await;
    }
    db.migrate().await;
    Orchestrator::start(&db.conn, saga()).await.stop().await;
    with_tenant("acme", async {
        transact(&db.conn, async |tx: &Tx| anyhow::Ok(Resident::append(tx, 1_i64, admitted(1)).await?)).await.unwrap();
        for name in ["resident", "checkout"] {
            let options = EraseOptions { partial: true, ..EraseOptions::default() };
            erasure::erase(&db.conn, name, "1", AUDIT, options).await.unwrap();
        }
    })
    .await;
    let reasons = db.texts("SELECT reason FROM outbox_audit WHERE kind <> 'erase' ORDER BY actor").await;
    assert_eq!(reasons, ["[erased]", "typo", "typo"]);
    assert_eq!(db.texts("SELECT reason FROM outbox_consumer_repairs ORDER BY actor").await, ["[erased]", "typo"]);
}

#[databases(extended(postgres, mariadb))]
async fn upgrade_gives_way_while_a_long_transaction_uses_a_table(kind: Kind) {
    let db = of_format(kind, 0).await;
    let pool = db.connect_with(1).await;
    let setting = db.by_kind("", "SHOW lock_timeout", "SELECT CAST(@@lock_wait_timeout AS char)");
    let mut migrating = db.share();
    migrating.conn = pool.clone();
    let timeout = migrating.texts(setting).await;
    let long = db.conn.begin().await.unwrap();
    long.execute_unprepared("SELECT * FROM outbox_subscribers").await.unwrap();

    let upgrade = tokio::spawn(async move { migrate(&pool).await });
    let waiting = db.by_kind(
        "",
        "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'relation'",
        "SELECT count(*) FROM information_schema.processlist WHERE db = DATABASE() AND state LIKE '%metadata lock'",
    );
    until(&db, Duration::from_secs(20), waiting, |waiting| waiting == 1).await;
    // This query queues behind the upgrade, which must give up its place.
    assert_eq!(within(db.rows("outbox_subscribers")).await, 0);
    assert!(!upgrade.is_finished());
    long.commit().await.unwrap();
    within(upgrade).await.unwrap().unwrap();
    assert_eq!(table_problems(&db).await, Vec::<String>::new());
    assert_eq!(migrating.texts(setting).await, timeout);
}

#[databases(postgres)]
async fn tables_stay_in_their_own_schema(kind: Kind) {
    for is_printed in [false, true] {
        let plain = TestDb::empty(kind).await;
        let tables = released::schema(0, DbBackend::Postgres);
        plain.run(&format!("CREATE SCHEMA outbox; SET search_path = outbox; {tables}; RESET search_path")).await;
        assert_refused(&plain, &["schema `outbox` already has an outbox or inbox"]).await;

        let db = with_path(&plain, 1).await;
        let before = all_columns(&db).await;
        let elsewhere = MigrateOptions::default().schema("public").inbox_only().run(&db.conn).await;
        assert_error!(elsewhere, Err(MigrateError::Refused), "already uses the outbox or inbox in `outbox`");
        assert_eq!(all_columns(&db).await, before);
        if is_printed {
            db.run(&MigrateOptions::default().upgrade_sql(DbBackend::Postgres, 0).unwrap()).await;
        } else {
            db.migrate().await;
        }
        assert!(MigrateOptions::default().schema("outbox").run(&db.conn).await.unwrap().is_empty());
        assert_eq!(schemas_of(&db, "outbox_consumer_meta").await, ["outbox"]);
        assert_eq!(db.count("SELECT count(*) FROM pg_class WHERE relnamespace = 'public'::regnamespace").await, 0);
        assert_eq!(db.texts("SHOW search_path").await, ["public,outbox"]);
    }
}

#[databases(postgres, mariadb)]
async fn grant_follows_its_table_or_startup_names_the_privileges(kind: Kind) {
    let db = of_format(kind, 0).await;
    let user = db.url.rsplit('/').next().unwrap().replace("outbox_test_", "reader_");
    let (create, drop) = if kind == Kind::Postgres {
        (format!("CREATE ROLE {user} LOGIN PASSWORD 'secret'"), format!("DROP OWNED BY {user}; DROP ROLE {user}"))
    } else {
        (format!("CREATE USER {user} IDENTIFIED BY 'secret'"), format!("DROP USER {user}"))
    };
    db.run(&create).await;
    db.run(&format!("GRANT SELECT ON consumer_meta TO {user}; GRANT SELECT ON outbox_meta TO {user}")).await;
    let (scheme, rest) = db.url.split_once("://").unwrap();
    let url = format!("{scheme}://{user}:secret@{}", rest.split_once('@').unwrap().1);
    let restricted = sea_orm::Database::connect(url).await.unwrap();
    let too_early = migrate(&restricted).await;
    db.migrate().await;
    let at_first = admin::unstable::check_schema(&restricted, Schema::Inbox).await;
    db.run(&format!("GRANT SELECT ON outbox_consumer_meta TO {user}")).await;
    // MySQL's catalog hides the other tables from this role.
    let granted = admin::unstable::check_schema(&restricted, Schema::Inbox).await;
    restricted.close().await.unwrap();
    db.run(&drop).await;
    assert_error!(too_early, Err(MigrateError::Refused), "as the role that owns the tables");
    if kind == Kind::Postgres {
        at_first.unwrap();
    } else {
        assert!(at_first.unwrap_err().to_string().contains("lacks a required privilege"));
    }
    granted.unwrap();
}
