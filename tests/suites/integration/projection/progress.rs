//! A projection's progress is the time before which it has applied every committed event.

use std::time::Duration;

use outbox_runtime::{
    admin::{
        ConsumerProgress, WaitError,
        repair::Change,
        verify::{Verdict, Verify},
    },
    aggregate::NotCancelSafe,
    prelude::*,
    transport::Lag,
};
use outbox_test_support::{
    TestDb,
    consumer::{Broker, Lagging, event, make_ledger, shop, until},
    database_transport::{enable_fanout, until_read},
    projection::{
        Joined, User, catch_up, caught_up, join,
        journal::{applied, journal},
        start, start_on_broker, until_progress,
    },
    retention::{HOUR, age},
    wait::within,
};

use super::journal::*;

async fn is_within(db: &TestDb, max_lag: Duration) -> bool {
    Projection::is_caught_up(&db.conn, "journal", max_lag).await.unwrap()
}

async fn start_live(db: &TestDb, builder: ProjectionBuilder) -> Consumer {
    make_ledger(&db.conn).await;
    let instance = start(db, builder).await;
    caught_up(&instance).await;
    instance
}

#[databases(sqlite, postgres, mariadb)]
async fn progress_advances_while_idle_and_is_compared_with_the_tolerance(db: TestDb) {
    assert!(!is_within(&db, HOUR).await);
    let instance = start_live(&db, journal(&db)).await;
    until_current(&db).await;
    join(&db, 1..=50).await;
    until_current(&db).await;
    assert_eq!(db.rows("ledger").await, 50);
    within(instance.stop()).await.unwrap();

    assert!(is_within(&db, HOUR).await);
    age(&db, "outbox_consumer_registry", "applied_until", 2, "1 = 1").await;
    assert!(!is_within(&db, HOUR).await);
    assert!(is_within(&db, 3 * HOUR).await);
    until_progress(&db, |now| matches!(now, ConsumerProgress::Live { lag: Some(lag), .. } if *lag >= 2 * HOUR)).await;
    catch_up(&db, journal(&db)).await;
    assert!(is_within(&db, HOUR).await);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn gap_holds_back_the_progress_but_not_later_events(db: TestDb) {
    make_ledger(&db.conn).await;
    catch_up(&db, journal(&db)).await;
    join(&db, 1..=1).await;
    db.run("DELETE FROM outbox_pending").await;
    join(&db, 1..=2).await;
    let instance = start(&db, journal(&db)).await;
    until_read(&db).await;
    assert_stays_behind(&db).await;
    assert_eq!(applied(&db).await, "2");
    let status = *instance.status().borrow();
    assert!(status.halted_at.is_none() && !status.caught_up, "{status:?}");

    let missing = event_of(&db, 1).await;
    db.run(&format!("INSERT INTO outbox_pending (lane, event_id) VALUES (0, '{missing}')")).await;
    until_current(&db).await;
    assert_eq!(applied(&db).await, "2 1 1");
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn progress_does_not_pass_an_event_that_cannot_be_published(db: TestDb) {
    let _instance = start_live(&db, journal(&db)).await;
    let trigger = "CREATE TRIGGER frozen BEFORE INSERT ON outbox_feed BEGIN SELECT RAISE(IGNORE); END";
    let check = "ALTER TABLE outbox_feed ADD CONSTRAINT frozen CHECK (first_position = 0)";
    db.run(db.by_kind(trigger, check, check)).await;
    join(&db, 1..=1).await;
    assert_stays_behind(&db).await;
    assert_eq!(db.rows("outbox_pending").await, 1);

    let drop_check = "ALTER TABLE outbox_feed DROP CONSTRAINT frozen";
    db.run(db.by_kind("DROP TRIGGER frozen", drop_check, drop_check)).await;
    until_current(&db).await;
    assert_eq!(applied(&db).await, "1");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn progress_passes_the_backlog_of_a_relay(db: TestDb) {
    let _instance = start_live(&db, journal(&db)).await;
    enable_fanout(&db).await;
    join(&db, 1..=1).await;
    until_current(&db).await;
    assert_eq!(applied(&db).await, "1");
    assert_eq!(shop::publish(&db).await.len(), 1);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn progress_does_not_pass_a_parked_event_that_others_have_overtaken(db: TestDb) {
    let instance = start_live(&db, failing(&db).order_by_aggregate().into()).await;
    join(&db, 1..=3).await;
    until(&mut instance.status(), |status| status.applied == 2 && status.quarantined == 1).await;
    until_read(&db).await;
    assert_stays_behind(&db).await;
    repair_event(&db, event_of(&db, 2).await, Change::Skip).await;
    until_current(&db).await;
}

/// The open transaction would hold SQLite's only write lock.
#[databases(extended(postgres, mariadb))]
async fn event_counts_from_its_commit(db: TestDb) {
    let _instance = start_live(&db, journal(&db)).await;
    let open = db.begin().await;
    User::append(&NotCancelSafe(&open), 1, Joined { user: 1 }).await.unwrap();
    join(&db, 2..=2).await;
    until_current(&db).await;
    open.commit().await.unwrap();
    until_current(&db).await;
    assert_eq!(applied(&db).await, "2 1");
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn projection_without_a_log_is_never_caught_up(db: TestDb) {
    make_ledger(&db.conn).await;
    let (instance, _broker) = start_on_broker(journal(&db)).await;
    until_progress(&db, |progress| matches!(progress, ConsumerProgress::Unknown { .. })).await;
    assert!(matches!(assert_stays_behind(&db).await, WaitError::Incomplete { .. }));
    assert!(!is_within(&db, Duration::MAX).await);
    assert!(!instance.status().borrow().caught_up);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn messages_that_a_broker_has_dropped_need_a_verification(db: TestDb) {
    make_ledger(&db.conn).await;
    let (_broker, source) = Broker::new();
    let builder = journal(&db).order_by_aggregate().outbox(db.conn.clone());
    let _instance = within(builder.start(Lagging(source, Lag::new(0, true)))).await.unwrap();
    until_progress(&db, |progress| progress.to_string().contains("dropped unread messages")).await;
    assert!(!is_within(&db, HOUR).await);
    // SQLite's clock counts milliseconds.
    tokio::time::sleep(Duration::from_millis(2)).await;
    let report = Verify::new(db.conn.clone(), "journal").outbox(db.conn.clone()).run().await.unwrap();
    assert_eq!(report.verdict(), Verdict::Complete);
    until_current(&db).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn estimated_lag_that_never_reaches_zero_is_passed_by_processing_events(db: TestDb) {
    make_ledger(&db.conn).await;
    let (mut broker, source) = Broker::new();
    let builder = journal(&db).order_by_aggregate().outbox(db.conn.clone());
    let instance = within(builder.start(Lagging(source, Lag::new(3, false)))).await.unwrap();
    caught_up(&instance).await;
    assert_stays_behind(&db).await;
    let traffic = async {
        for sequence in 1..i64::MAX {
            broker.settle(&event("a", sequence)).await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        () = until_current(&db) => {}
        () = traffic => unreachable!(),
    }
}
