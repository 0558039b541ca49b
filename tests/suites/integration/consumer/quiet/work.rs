//! The conditions under which a service becomes quiet, and how it then detects work.

use std::time::Duration;

use outbox_runtime::{
    admin::{
        self, Rebuild,
        repair::{self, RepairFilter, Target},
    },
    aggregate::NotCancelSafe,
    consumer::{ConsumerState, ConsumerStatus},
    retention::Retention,
    transport::DatabaseTransport,
};
use outbox_test_support::{
    RETRY, TestDb,
    consumer::{AUDIT, until},
    database_transport::{enable_fanout, open, register, until_applied},
    fixtures::{
        chore::store_hourly_timer,
        tally::{Closed, Tally},
    },
    retention::{HOUR, age},
};
use sea_orm::ConnectionTrait as _;
use tokio::time::sleep;

use super::{
    QUIET_INSTANCES, Search, billing, cost::assert_only_watches, create_all_tables, save_remotely, shop, soon,
    until_quiet, with_read_models,
};

#[databases(sqlite, extended(postgres, mariadb))]
#[ignore = "saves of other tests in the same process would wake the service"]
async fn idle_service_becomes_quiet_and_notices_remote_work(db: TestDb) {
    create_all_tables(&db).await;
    let search = Search::default();
    let service = with_read_models(shop(&db.conn, Retention::Forever), &db.conn, &search).start().await.unwrap();
    let mut tally = Tally::open(1, 0);
    tally.schedule_timer("close", chrono::Utc::now() + HOUR, Closed { total: 0 });
    tally.save(&db.conn).await.unwrap();
    for id in [7, 8] {
        let _ = open(&db, id, 1).await;
    }
    db.until("SELECT count(*) FROM outbox_consumer_parked", 2).await;
    // A failure of any part of the watch would prevent this.
    until_quiet(&db, 5).await;

    // Each of these concerns another reader, which is therefore still quiet.
    let mut audit = service.status().consumer("audit").unwrap();
    admin::unstable::pause_consumer(&db.conn, "audit", AUDIT).await.unwrap();
    soon("the pause", until(&mut audit, |status| status.state() == ConsumerState::Paused)).await;
    age(&db, "outbox_consumer_parked", "retry_at", 48, "aggregate_id = '8'").await;
    soon("the scheduled retry", until_applied(&db, "billing", 2)).await;
    let calls = search.calls();
    admin::fill_index(&db.conn, "search", AUDIT).await.unwrap();
    soon("the fill", search.until_calls(calls + 1)).await;
    soon("the rebuild", Rebuild::new("totals").run(&db.conn, AUDIT)).await.unwrap();

    save_remotely(&db, 2).await;
    soon("the save", until_applied(&db, "billing", 3)).await;
    for column in ["due_at", "fire_at"] {
        age(&db, "outbox_timers", column, 2, "name = 'close'").await;
    }
    soon("the timer", until_applied(&db, "billing", 4)).await;
    let mut status = service.status().consumer("billing").unwrap();
    let failures = |status: &ConsumerStatus| status.failures + status.quarantined;
    let before = failures(&status.borrow());
    repair::retry_all(&db.conn, Target::Consumer("billing"), &RepairFilter::default(), RETRY).await.unwrap();
    soon("the operator's retry", until(&mut status, |status| failures(status) > before)).await;
}

/// With this interval, only the signal of the save can cause a poll.
#[databases(extended(sqlite, postgres, mariadb))]
async fn local_save_does_not_wait_for_the_watch(db: TestDb) {
    create_all_tables(&db).await;
    let transport = DatabaseTransport::new(db.conn.clone()).poll_interval(HOUR);
    let _service = billing(&db.conn).transport(transport).start().await.unwrap();
    until_quiet(&db, 1).await;
    let _ = open(&db, 1, 1).await;
    soon("the save", until_applied(&db, "billing", 1)).await;
}

#[databases(extended(postgres, mariadb))]
async fn late_commit_and_reset_of_queue_positions_are_noticed(db: TestDb) {
    create_all_tables(&db).await;
    let _service = billing(&db.conn).start().await.unwrap();
    until_quiet(&db, 1).await;
    let late = db.begin().await;
    Tally::open(1, 0).save(&NotCancelSafe(&late)).await.unwrap();
    let _ = open(&db, 2, 3).await;
    until_applied(&db, "billing", 3).await;
    // The reader on MySQL stops looking at a position a few seconds after it has seen a later one.
    sleep(Duration::from_secs(15)).await;
    until_quiet(&db, 1).await;
    late.commit().await.unwrap();
    soon("the late commit", until_applied(&db, "billing", 4)).await;

    db.until(QUIET_INSTANCES, 0).await;
    until_quiet(&db, 1).await;
    db.run(db.by_kind("", "ALTER TABLE outbox_pending ALTER position RESTART", "TRUNCATE outbox_pending")).await;
    save_remotely(&db, 3).await;
    soon("the save after the reset", until_applied(&db, "billing", 5)).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn abandoned_timer_and_backlog_of_a_relay_are_not_work(db: TestDb) {
    create_all_tables(&db).await;
    register(&db, "billing").await;
    store_hourly_timer(&db).await;
    for column in ["due_at", "fire_at"] {
        age(&db, "outbox_timers", column, 2, "1 = 1").await;
    }
    enable_fanout(&db).await;
    let (pool, statements) = db.connect_recording().await;
    let _service = billing(&pool).start().await.unwrap();
    let _ = open(&db, 1, 1).await;
    until_applied(&db, "billing", 1).await;
    until_quiet(&db, 1).await;
    assert_only_watches(statements).await;
    assert_eq!((db.rows("outbox_pending").await, db.rows("outbox_timers").await), (1, 1));
}

/// The watch names the table of timers, which neither a heartbeat nor a delivery needs.
#[databases(extended(postgres, mariadb))]
async fn blocked_watch_delays_neither_heartbeats_nor_deliveries(db: TestDb) {
    create_all_tables(&db).await;
    let _service = billing(&db.connect().await).start().await.unwrap();
    until_quiet(&db, 1).await;
    let lock = db.begin().await;
    lock.execute_unprepared(db.by_kind("", "LOCK TABLE outbox_timers", "LOCK TABLES outbox_timers WRITE"))
        .await
        .unwrap();
    soon("the end of the promise", until_quiet(&db, 0)).await;

    let now = db.by_kind("", "clock_timestamp()", "UTC_TIMESTAMP(6)");
    let instances = format!("outbox_consumer_instances WHERE expires_at > {now} AND NOT is_withdrawn");
    let cursors = format!("outbox_subscribers WHERE heartbeat_until > {now} AND slots <> 0");
    // Together, the rounds outlast a lease.
    for round in 1..=6 {
        save_remotely(&db, 10 + round).await;
        soon("the delivery", until_applied(&db, "billing", round)).await;
        sleep(Duration::from_secs(2)).await;
        assert_eq!((db.rows(&instances).await, db.rows(&cursors).await), (1, 1), "round {round}");
    }
    lock.execute_unprepared(db.by_kind("", "SELECT 1", "UNLOCK TABLES")).await.unwrap();
    lock.rollback().await.unwrap();
    until_quiet(&db, 1).await;
}
