//! A higher version reports the obstacles to its rebuild while the lower one is still running.

use std::time::Duration;

use outbox_runtime::{
    admin::unstable::{Severity, examine_quickly},
    consumer::ConsumerState,
    prelude::*,
};
use outbox_test_support::{
    TestDb,
    database_transport::until_read,
    projection::{
        LEASE, Visited, catch_up, caught_up, expire, join, model, order, reset, seed, start, start_on_broker,
    },
    wait::within,
};
use sea_orm::{ConnectOptions, Database};
use tokio::time::sleep;

use super::versions::{release, until_model};

/// Waits until `doctor` has a warning about version 2 that contains `phrase`.
async fn until_warned(db: &TestDb, phrase: &str) {
    within(async {
        loop {
            let findings = examine_quickly(&db.conn).await.unwrap();
            let mut found = findings.iter().filter(|finding| finding.found.contains("`totals`: version 2"));
            if let Some(finding) = found.find(|finding| finding.found.contains(phrase)) {
                assert_eq!(finding.severity, Severity::Warning, "{finding:?}");
                return;
            }
            sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
}

async fn start_first_version(db: &TestDb) -> Consumer {
    let old = start(db, release(&db.conn, 1)).await;
    caught_up(&old).await;
    old
}

/// Asserts that `canary` reports an obstacle, and that the report ends with its rollback.
async fn assert_reports(db: &TestDb, canary: Consumer, phrase: &str) {
    until_warned(db, phrase).await;
    let status = *canary.status().borrow();
    assert_eq!(status.state(), ConsumerState::Standby, "{status:?}");
    within(canary.stop()).await.unwrap();
    let findings = examine_quickly(&db.conn).await.unwrap();
    assert!(!findings.iter().any(|finding| finding.found.contains("`totals`: version 2")), "{findings:?}");
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn foreign_key_is_reported_until_it_is_dropped(db: TestDb) {
    db.run("CREATE TABLE totals (id bigint PRIMARY KEY, orders bigint NOT NULL)").await;
    db.run("CREATE TABLE notes (parent bigint, FOREIGN KEY (parent) REFERENCES totals (id))").await;
    join(&db, 1..=2).await;
    let old = start_first_version(&db).await;
    db.run("INSERT INTO notes VALUES (1)").await;
    let _new = start(&db, release(&db.conn, 2).lease(LEASE)).await;
    until_warned(&db, "cannot rebuild: table `notes` has a foreign key").await;
    order(&db, 1..=2).await;
    until_read(&db).await;
    assert_eq!(model(&db).await, (2, 2));

    db.run("DROP TABLE notes").await;
    until_warned(&db, "waits for version 1").await;
    within(old.stop()).await.unwrap();
    until_model(&db, (2, 4)).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn obstacles_in_the_configuration_are_reported(db: TestDb) {
    seed(&db, 2).await;
    for table in ["seeded", "taken"] {
        db.run(&format!("CREATE TABLE {table} (id bigint)")).await;
    }
    db.run("INSERT INTO seeded VALUES (1)").await;
    let other = Projection::builder(db.conn.clone(), "other").table("taken");
    catch_up(&db, other.on(async |_: Visited, _: Delivery, _: &Tx| Ok(()))).await;
    let _old = start_first_version(&db).await;
    for (canary, phrase) in [
        (release(&db.conn, 2).unmanaged_tables(), "cannot reset unmanaged tables"),
        (release(&db.conn, 2).table("seeded"), "`seeded` has rows"),
        (release(&db.conn, 2).table("taken"), "belongs to projection `other`"),
    ] {
        assert_reports(&db, start(&db, canary).await, phrase).await;
    }
    assert_eq!((model(&db).await, db.rows("seeded").await), ((2, 2), 1));
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn obstacles_in_the_log_are_reported(db: TestDb) {
    seed(&db, 2).await;
    let _old = start_first_version(&db).await;
    until_read(&db).await;
    let canary = async || start(&db, release(&db.conn, 2).reset(reset)).await;
    db.run("UPDATE outbox_events SET schema_version = 2").await;
    assert_reports(&db, canary().await, "this release cannot read event").await;
    db.run("UPDATE outbox_events SET schema_version = 1").await;
    db.run("DELETE FROM outbox_events WHERE event_type = 'buy.ordered'").await;
    assert_reports(&db, canary().await, "in none of its logs").await;

    // One obstacle must not hide another.
    let canary = start(&db, release(&db.conn, 2).unmanaged_tables()).await;
    until_warned(&db, "cannot reset unmanaged tables").await;
    assert_reports(&db, canary, "in none of its logs").await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn expired_events_are_reported_without_protecting_the_log(db: TestDb) {
    seed(&db, 2).await;
    catch_up(&db, release(&db.conn, 1).allow_log_expiry()).await;
    assert_eq!(expire(&db).await, 4);
    let old = start(&db, release(&db.conn, 1).allow_log_expiry()).await;
    caught_up(&old).await;
    assert_reports(&db, start(&db, release(&db.conn, 2).allow_log_expiry()).await, "expired").await;
    assert_eq!(db.count("SELECT count(protected_at) FROM outbox_subscriptions").await, 0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn missing_log_is_reported(db: TestDb) {
    seed(&db, 2).await;
    let (old, _broker) = start_on_broker(release(&db.conn, 1).outbox(db.conn.clone())).await;
    caught_up(&old).await;
    let (canary, _idle) = start_on_broker(release(&db.conn, 2)).await;
    assert_reports(&db, canary, "without a log").await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn table_that_disappears_beside_a_canary_is_reported(db: TestDb) {
    seed(&db, 2).await;
    db.run("CREATE TABLE added (id bigint)").await;
    let _old = start_first_version(&db).await;
    let canary = start(&db, release(&db.conn, 2).table("added").lease(LEASE)).await;
    until_warned(&db, "waits for version 1").await;
    db.run("DROP TABLE added").await;
    assert_reports(&db, canary, "added").await;
}

#[databases(extended(postgres))]
async fn row_level_security_and_missing_privileges_are_reported(db: TestDb) {
    seed(&db, 2).await;
    let _old = start_first_version(&db).await;
    let role = format!("outbox_test_{}", uuid::Uuid::new_v4().simple());
    db.run(&format!("CREATE ROLE {role}; GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}")).await;
    let pool = Database::connect(ConnectOptions::new(format!("{}?options[role]={role}", db.url))).await.unwrap();
    for table in ["totals", "outbox_consumer_positions"] {
        db.run(&format!("REVOKE DELETE ON {table} FROM {role}")).await;
        assert_reports(&db, start(&db, release(&pool, 2)).await, &format!("`DELETE` on table `{table}`")).await;
        db.run(&format!("GRANT DELETE ON {table} TO {role}")).await;
    }
    db.run(&format!("ALTER TABLE totals OWNER TO {role}, ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY")).await;
    assert_reports(&db, start(&db, release(&pool, 2)).await, "`TRUNCATE`").await;
    db.run(&format!("DROP OWNED BY {role}; DROP ROLE {role}")).await;
}

#[databases(mariadb)]
async fn missing_privilege_is_reported(db: TestDb) {
    seed(&db, 2).await;
    let _old = start_first_version(&db).await;
    let user = format!("outbox_{:x}", uuid::Uuid::new_v4().as_u64_pair().1);
    let name = db.texts("SELECT DATABASE()").await.concat();
    db.run(&format!("CREATE USER {user} IDENTIFIED BY 'secret'")).await;
    db.run(&format!("GRANT SELECT, INSERT, UPDATE ON {name}.* TO {user}")).await;
    let library = "SELECT CAST(table_name AS CHAR) FROM information_schema.tables
        WHERE table_schema = DATABASE() AND table_name LIKE 'outbox%'";
    for table in db.texts(library).await {
        db.run(&format!("GRANT DELETE ON {table} TO {user}")).await;
    }
    let pool = Database::connect(format!("mysql://{user}:secret@{}/{name}", db.address())).await.unwrap();
    assert_reports(&db, start(&db, release(&pool, 2)).await, "`DELETE` on table `totals`").await;
    db.run(&format!("DROP USER {user}")).await;
}
