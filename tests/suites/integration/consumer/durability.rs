//! Server settings that could lose an acknowledged event, or let a frozen replica keep its locks.

use outbox_runtime::{
    Consumer, Delivery,
    admin::unstable::{Severity, examine_quickly},
    consumer::effects::Effects,
};
use outbox_test_support::{
    Kind, TestDb,
    consumer::{Added, Broker, add, event, event_of, make_ledger},
    database_server::DatabaseServer,
    database_transport::messages,
    wait::within,
};

/// The triggers are deferred, so they record the setting that applies to the commit.
#[databases(postgres)]
async fn commits_are_synchronous_although_the_session_is_not(db: TestDb) {
    make_ledger(&db.conn).await;
    db.run(
        "CREATE TABLE commits (setting text);
         CREATE FUNCTION observe() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
           INSERT INTO commits VALUES (TG_TABLE_NAME || ' ' || current_setting('synchronous_commit'));
           RETURN NULL; END $$;
         DO $$ BEGIN EXECUTE format('ALTER DATABASE %I SET synchronous_commit = off', current_database()); END $$",
    )
    .await;
    let tables = ["outbox_consumer_effects", "outbox_consumer_parked", "outbox_consumer_processed"];
    for table in tables {
        db.run(&format!(
            "CREATE CONSTRAINT TRIGGER observe AFTER INSERT OR UPDATE ON {table}
             INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION observe()"
        ))
        .await;
    }
    let mut session = db.share();
    session.conn = db.connect().await;
    let builder = |name: &str| Consumer::builder(session.conn.clone(), name).on(add::<1>);
    let mailer = builder("mailer").effects(async |_: Added, _: Delivery, effects: Effects| {
        effects.at_least_once("mail", async || Ok(())).await?;
        Ok(())
    });
    for builder in [builder("single"), builder("batched").batch_size(50), mailer] {
        let (mut broker, source) = Broker::new();
        for sequence in 1..=3 {
            broker.deliver(&event("a", sequence)).await;
        }
        let consumer = within(builder.start(source)).await.unwrap();
        for _ in 0..3 {
            broker.acknowledged().await;
        }
        broker.settle(&event_of("ledger.unknown", 1, "a", 4)).await;
        broker.settle(&event("gap", 2)).await;
        within(consumer.stop()).await.unwrap();
    }
    let settings = db.texts("SELECT DISTINCT setting FROM commits ORDER BY setting").await;
    assert_eq!(settings, tables.map(|table| format!("{table} on")));
    assert_eq!(session.texts("SELECT current_setting('synchronous_commit')").await, ["off"]);
}

/// Starts a server whose global settings a test may change.
async fn private_mariadb() -> (DatabaseServer, TestDb) {
    let server = DatabaseServer::start(Kind::MariaDb).await;
    let db = TestDb::empty_on(Kind::MariaDb, server.url()).await;
    db.migrate().await;
    (server, db)
}

#[stage(extended)]
#[tokio::test]
#[ignore = "requires MariaDB"]
async fn consumer_refuses_deferred_log_flush_on_mariadb() {
    let (_server, db) = private_mariadb().await;
    for value in [0, 2] {
        db.run(&format!("SET GLOBAL innodb_flush_log_at_trx_commit = {value}")).await;
        let (_broker, source) = Broker::new();
        let started = within(Consumer::builder(db.conn.clone(), "billing").on(add::<1>).start(source)).await;
        let error = messages(started.map(drop).expect_err("the consumer started"));
        assert!(error.contains("innodb_flush_log_at_trx_commit"), "{error}");
    }
}

#[stage(extended)]
#[tokio::test]
#[ignore = "requires MariaDB"]
async fn doctor_names_missing_idle_transaction_limit_on_mariadb() {
    let (_server, db) = private_mariadb().await;
    let setting = if db.is_mysql().await { "wait_timeout" } else { "idle_transaction_timeout" };
    let is_reported = async || {
        let findings = examine_quickly(&db.connect().await).await.unwrap();
        findings.iter().any(|finding| finding.severity == Severity::Warning && format!("{finding:?}").contains(setting))
    };
    assert!(!is_reported().await, "the database has no consumers");
    let (_broker, source) = Broker::new();
    let _consumer = within(Consumer::builder(db.conn.clone(), "billing").on(add::<1>).start(source)).await.unwrap();
    assert!(is_reported().await, "no warning names {setting}");
    db.run(&format!("SET GLOBAL {setting} = 60")).await;
    assert!(!is_reported().await, "the limit is set");
}
