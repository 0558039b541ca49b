//! The events of a job reach only a process that has its function.

use outbox_runtime::{
    admin::{
        repair::Audit,
        unstable::{pause_consumer, resume_consumer},
    },
    event::LOCAL_EVENT,
    job::every,
    prelude::*,
    testing::{LocalTransport, TestService},
};
use outbox_test_support::{
    Kind, TestDb,
    test_service::{DAY, HOUR, service},
    wait::within,
};

use super::{Runs, Swept, assert_refused, deploy, run_now};

#[databases(sqlite, extended(postgres, mariadb))]
async fn other_consumers_neither_handle_nor_park_an_occurrence(db: TestDb) {
    let refuse = async |event: Envelope, _: Delivery, _: &Tx| anyhow::bail!("received {}", event.event_type);
    let release = service(&db)
        .consumer("audit", |consumer| consumer.on(refuse))
        .consumer("strict", |consumer| {
            consumer.park_unknown_types(true).on(async |_: Swept, _: Delivery, _: &Tx| Ok(()))
        })
        .projection("totals", |projection| projection.unmanaged_tables().on(refuse));
    let runs = Runs::default();
    drop(deploy(runs.add_to(release, "sweep", every(HOUR)), 0, 2).await);
    assert_eq!(runs.hours(), [1, 2]);
    assert_eq!(db.count("SELECT count(unhandled_type) FROM outbox_consumer_processed").await, 0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn broker_receives_only_a_marker(db: TestDb) {
    let broker = LocalTransport::new(["other"]).unwrap();
    let mut source = broker.source("other").unwrap();
    let runs = Runs::default();
    let _service = runs.add_to(service(&db), "sweep", every(DAY)).publish_to(broker).start().await.unwrap();
    run_now(&db, "sweep").await;
    let received = within(source.next()).await.unwrap().unwrap();
    assert_eq!(received.envelope().event_type, LOCAL_EVENT);
    runs.until(1).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn job_is_refused_on_a_broker_and_on_another_services_feed(db: TestDb) {
    let release = || Runs::default().add_to(service(&db), "sweep", every(HOUR));
    let other = TestDb::new(Kind::Sqlite).await;
    let remedy = "add any broker with `publish_to`";
    assert_refused(release().transport(LocalTransport::new(["outbox.jobs"]).unwrap()), remedy).await;
    assert_refused(release().transport(DatabaseTransport::new(other.conn.clone())), remedy).await;
    assert_eq!(db.rows("outbox_timers").await, 0);
    TestService::new(release().transport(DatabaseTransport::new(db.conn.clone()))).await.map(drop).unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn replica_without_the_function_leaves_the_run_to_one_that_has_it(db: TestDb) {
    let (sweeps, reports) = (Runs::default(), Runs::default());
    let old = || sweeps.add_to(service(&db), "sweep", every(DAY));
    let new = || reports.add_to(old(), "report", every(DAY));
    // The pause keeps the new release from running the occurrence before it is rolled back.
    let service = new().start().await.unwrap();
    let audit = Audit::new("ada", "rollback");
    pause_consumer(&db.conn, "outbox.jobs", audit).await.unwrap();
    service.stop().await.unwrap();
    let service = new().start().await.unwrap();
    run_now(&db, "report").await;
    db.until("SELECT count(*) FROM outbox_events", 1).await;
    service.stop().await.unwrap();
    resume_consumer(&db.conn, "outbox.jobs", audit).await.unwrap();

    let _old = old().start().await.unwrap();
    db.until("SELECT count(*) FROM outbox_consumer_parked WHERE reason = 'newer_version'", 1).await;
    run_now(&db, "sweep").await;
    sweeps.until(1).await;
    assert_eq!(reports.count(), 0);
    let _new = new().start().await.unwrap();
    db.until("SELECT count(*) FROM outbox_consumer_parked", 0).await;
    assert_eq!(reports.count(), 1);
}
