//! A log's retention and a projection that can be rebuilt exclude each other.

use outbox_runtime::{
    ServiceError,
    admin::{
        Cleanup, CleanupError,
        unstable::{InboxPolicy, Severity, examine_quickly, remove_consumer},
    },
    prelude::*,
    retention::Retention,
    testing::TestService,
};
use outbox_test_support::{
    TestDb,
    consumer::AUDIT,
    database_transport::until_read,
    projection::{catch_up, caught_up, seed, start, totals},
    retention::{HOUR, age, fast_cleanup},
    wait::within,
};

#[databases(sqlite, postgres, mariadb)]
async fn service_refuses_a_retention_unless_its_projection_gives_up_rebuilds(db: TestDb) {
    seed(&db, 1).await;
    let service = |projection: ProjectionBuilder, retention| {
        let builder = Service::builder(db.conn.clone()).projection("totals", |_| projection);
        builder.retention(retention).cleanup_config(fast_cleanup())
    };
    let refused = || service(totals(&db.conn), Retention::For(HOUR));
    let error = within(refused().start()).await.unwrap_err();
    assert!(matches!(error, ServiceError::InvalidConfig(_)), "{error:?}");
    for phrase in ["`totals`", "replace `retention` with `inbox_retention`", "`allow_log_expiry`", "gives up rebuilds"]
    {
        assert!(error.to_string().contains(phrase), "{error}");
    }
    let in_test = TestService::new(refused()).await.map(drop).map_err(anyhow::Error::from);
    assert!(format!("{in_test:?}").contains("gives up rebuilds"), "{in_test:?}");

    let keeping = within(service(totals(&db.conn), Retention::Forever).start()).await.unwrap();
    within(keeping.stop()).await.unwrap();
    db.run("DELETE FROM outbox_retentions").await;
    let _service = within(service(totals(&db.conn).allow_log_expiry(), Retention::For(HOUR)).start()).await.unwrap();
    db.until("SELECT count(*) FROM outbox_events", 0).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn inbox_retention_of_a_service_keeps_the_log(db: TestDb) {
    seed(&db, 1).await;
    catch_up(&db, totals(&db.conn)).await;
    age(&db, "outbox_consumer_processed", "processed_at", 8 * 24, "1 = 1").await;
    let service = Service::builder(db.conn.clone())
        .projection("totals", |_| totals(&db.conn).cleanup_config(fast_cleanup()))
        .inbox_retention(HOUR);
    let _service = within(service.start()).await.unwrap();
    db.until("SELECT count(*) FROM outbox_consumer_processed", 0).await;
    assert_eq!(db.rows("outbox_events").await, 2);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn other_processes_keep_the_log_until_the_projection_is_removed(db: TestDb) {
    seed(&db, 1).await;
    let instance = start(&db, totals(&db.conn)).await;
    caught_up(&instance).await;
    until_read(&db).await;
    within(instance.stop()).await.unwrap();
    let result = Cleanup::older_than(HOUR).run(&db.conn).await;
    assert!(matches!(&result, Err(CleanupError::KeptForProjection(name)) if name == "totals"), "{result:?}");

    let other = Service::builder(db.conn.clone()).retention(Retention::For(HOUR)).cleanup_config(fast_cleanup());
    let _other = within(other.start()).await.unwrap();
    // The second pass has begun, so the first one has ended.
    db.until("SELECT count(*) FROM outbox_cleanup_leases WHERE fence > 1", 1).await;
    assert_eq!(db.rows("outbox_events").await, 2);
    let findings = examine_quickly(&db.conn).await.unwrap();
    let finding = findings.iter().find(|finding| finding.found.contains("overrides the retention")).unwrap();
    assert_eq!(finding.severity, Severity::Problem);

    remove_consumer(&db.conn, "totals", InboxPolicy::Keep, AUDIT).await.unwrap();
    db.until("SELECT count(*) FROM outbox_events", 0).await;
}
