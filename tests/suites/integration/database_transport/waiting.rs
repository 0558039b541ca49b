//! Waiting until a reader has applied everything that was committed or due before the call.

use std::time::Duration;

use chrono::{DateTime, Utc};
use outbox_runtime::{
    __private::test_hooks::advance_clock,
    MigrateOptions, ServiceBuilder,
    admin::{self, WaitError, repair::Reason, wait_until_caught_up, wait_until_caught_up_with},
    aggregate::NotCancelSafe,
    consumer::permanent,
    prelude::*,
};
use outbox_test_support::{
    Kind, TestDb,
    consumer::{AUDIT, fast_retries},
    database_transport::{
        consumer, create_tables, enable_fanout, new_transport, open, publish_to_feed, raise, record, register,
        until_read,
    },
    fixtures::{
        chore::{Chore, ChoreDue, due, interval},
        tally::{Closed, Tally, TallyEvent},
    },
    projection::assert_waits_for,
    retention::{HOUR, age},
};
use tokio::time::sleep;

async fn wait(db: &TestDb, name: &str) {
    wait_until_caught_up(&db.conn, name, Duration::from_mins(1)).await.unwrap();
}

async fn time_out(db: &TestDb, name: &str) -> WaitError {
    wait_until_caught_up(&db.conn, name, Duration::from_millis(100)).await.unwrap_err()
}

fn billing(db: &TestDb) -> ServiceBuilder {
    Service::builder(db.conn.clone())
        .consumer("billing", |consumer| consumer.start_from(StartFrom::Beginning).on(record))
}

async fn run_job(db: &TestDb, service: ServiceBuilder, name: &str) {
    service.start().await.unwrap().run_until(wait(db, name)).await.unwrap();
}

/// Saves one event and one timer.
async fn schedule(db: &TestDb, id: i64, due_at: DateTime<Utc>) {
    Tally::open(id, 0).schedule_timer("close", due_at, Closed { total: 0 }).save(&db.conn).await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn short_lived_job_applies_its_backlog_and_due_timers(db: TestDb) {
    create_tables(&db).await;
    run_job(&db, billing(&db), "billing").await;
    for id in 1..=20 {
        drop(open(&db, id, 14).await);
        schedule(&db, 100 + id, Utc::now() - HOUR).await;
    }
    run_job(&db, billing(&db), "billing").await;
    assert_eq!(db.rows("applied").await, 320);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn wait_covers_the_catch_up_of_a_consumer_that_starts_later(db: TestDb) {
    create_tables(&db).await;
    drop(open(&db, 1, 40).await);
    publish_to_feed(&db).await;
    let error = time_out(&db, "billing").await;
    assert!(matches!(error, WaitError::NotSubscribed { .. }), "{error:?}");
    let ((), service) = tokio::join!(wait(&db, "billing"), billing(&db).start());
    assert_eq!(db.rows("applied").await, 40);
    service.unwrap().stop().await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn wait_covers_all_replicas_despite_traffic_and_the_backlog_of_a_relay(db: TestDb) {
    create_tables(&db).await;
    register(&db, "billing").await;
    enable_fanout(&db).await;
    let replica = async || consumer(&db.conn, "billing").start(new_transport(&db).source()).await.unwrap();
    let _replicas = [replica().await, replica().await];
    for id in 1..=10 {
        drop(open(&db, id, 4).await);
    }
    let traffic = async {
        for id in 11..i64::MAX {
            drop(open(&db, id, 1).await);
            sleep(Duration::from_millis(30)).await;
        }
    };
    tokio::select! {
        () = wait(&db, "billing") => {}
        () = Box::pin(traffic) => unreachable!(),
    }
    assert_eq!(db.count("SELECT count(*) FROM outbox_consumer_positions WHERE last_sequence = 4").await, 10);
}

/// The open transaction would hold SQLite's only write lock.
#[databases(postgres, extended(mariadb))]
async fn wait_covers_a_late_commit_but_not_an_open_transaction(db: TestDb) {
    create_tables(&db).await;
    let service = billing(&db).start().await.unwrap();
    wait(&db, "billing").await;
    let tx = db.begin().await;
    Tally::open(1, 0).save(&NotCancelSafe(&tx)).await.unwrap();
    drop(open(&db, 2, 1).await);
    service.run_until(wait(&db, "billing")).await.unwrap();
    tx.commit().await.unwrap();
    let error = time_out(&db, "billing").await;
    assert!(matches!(error, WaitError::Behind { .. }), "{error:?}");
    run_job(&db, billing(&db), "billing").await;
    assert_eq!(db.rows("applied").await, 2);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn wait_reports_parked_events(db: TestDb) {
    create_tables(&db).await;
    let reject_second = async |_: TallyEvent, delivery: Delivery, _: &Tx| {
        if delivery.aggregate_sequence() == 2 { Err(permanent("out of stock")) } else { Ok(()) }
    };
    let builder = Consumer::builder(db.conn.clone(), "billing").on(reject_second);
    let _instance = builder.start(new_transport(&db).source()).await.unwrap();
    wait(&db, "billing").await;
    let mut tally = open(&db, 1, 1).await;
    let second = raise(&db, &mut tally).await;
    raise(&db, &mut tally).await;
    until_read(&db).await;
    let error = time_out(&db, "billing").await;
    let WaitError::Parked { count, event_id, reason, .. } = error else { panic!("{error:?}") };
    assert_eq!((count, event_id, reason), (2, second, Reason::Quarantined));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn wait_continues_until_a_retry_succeeds(db: TestDb) {
    create_tables(&db).await;
    drop(open(&db, 1, 1).await);
    let (recover, is_up) = tokio::sync::watch::channel(false);
    let handler = async move |event: TallyEvent, delivery: Delivery, tx: &Tx| {
        if !*is_up.borrow() {
            anyhow::bail!("injected failure");
        }
        record(event, delivery, tx).await
    };
    let builder = Consumer::builder(db.conn.clone(), "billing").start_from(StartFrom::Beginning);
    let builder = builder.retries(fast_retries().max_attempts(10_000)).on(handler);
    let _instance = builder.start(new_transport(&db).source()).await.unwrap();
    until_read(&db).await;
    let waiting = async {
        wait(&db, "billing").await;
        assert_eq!(db.rows("applied").await, 1);
    };
    let recovery = async {
        sleep(Duration::from_millis(300)).await;
        recover.send_replace(true);
    };
    tokio::join!(waiting, recovery);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn wait_reports_a_consumer_that_is_stopped_paused_or_waiting(db: TestDb) {
    create_tables(&db).await;
    register(&db, "billing").await;
    drop(open(&db, 1, 1).await);
    let not_in_feed = time_out(&db, "billing").await;
    publish_to_feed(&db).await;
    for error in [not_in_feed, time_out(&db, "billing").await] {
        assert!(matches!(error, WaitError::Behind { .. }), "{error:?}");
    }

    admin::unstable::pause_consumer(&db.conn, "billing", AUDIT).await.unwrap();
    let error = time_out(&db, "billing").await;
    assert!(matches!(error, WaitError::Paused { .. }), "{error:?}");

    let _late = Consumer::builder(db.conn.clone(), "late").on(record).start(new_transport(&db).source()).await.unwrap();
    assert_waits_for(&db, "start_from").await;
    let error = time_out(&db, "late").await;
    assert!(matches!(&error, WaitError::Waiting { reason, .. } if reason.contains("start_from")), "{error:?}");
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn wait_needs_only_due_timers_including_failed_ones(db: TestDb) {
    create_tables(&db).await;
    schedule(&db, 1, Utc::now() + Duration::from_secs(45)).await;
    let service = billing(&db).projection("totals", |projection| projection.unmanaged_tables().on(record));
    let _service = service.without_timers().start().await.unwrap();
    tokio::join!(wait(&db, "billing"), wait(&db, "totals"));
    // Like a failure, this leaves a due timer whose next attempt is in the future.
    age(&db, "outbox_timers", "due_at", 1, "1 = 1").await;
    for name in ["billing", "totals"] {
        let error = time_out(&db, name).await;
        assert!(matches!(&error, WaitError::TimerDue { event_type, .. } if event_type == "tally.closed"), "{error:?}");
    }

    age(&db, "outbox_timers", "fire_at", 1, "1 = 1").await;
    run_job(&db, Service::builder(db.conn.clone()), "totals").await;
    assert_eq!(db.count("SELECT count(*) FROM applied WHERE consumer = 'totals'").await, 2);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn overdue_recurring_events_delay_only_their_readers(db: TestDb) {
    let chores = || {
        Service::builder(db.conn.clone())
            .recurring(Recurring {
                aggregate: Chore,
                name: "sweep",
                schedule: interval(1),
                missed: Missed::All,
                event: due,
            })
            .consumer("chores", |consumer| consumer.on(async |_: ChoreDue, _: Delivery, _: &Tx| Ok(())))
    };
    run_job(&db, chores(), "chores").await;
    advance_clock(&db.conn, 3 * HOUR).await.unwrap();
    run_job(&db, billing(&db), "billing").await;
    let error = time_out(&db, "chores").await;
    assert!(matches!(error, WaitError::TimerDue { .. }), "{error:?}");
    run_job(&db, chores(), "chores").await;
    assert_eq!(db.rows("outbox_consumer_processed").await, 3);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn wait_for_an_inbox_in_another_database_needs_the_outbox(db: TestDb) {
    let remote = TestDb::empty(Kind::Sqlite).await;
    MigrateOptions::default().inbox_only().run(&remote.conn).await.unwrap();
    create_tables(&db).await;
    create_tables(&remote).await;
    drop(open(&db, 1, 20).await);
    let _instance = consumer(&remote.conn, "billing").start(new_transport(&db).source()).await.unwrap();
    wait_until_caught_up_with(&remote.conn, "billing", &db.conn, Duration::from_mins(1)).await.unwrap();
    assert_eq!(remote.rows("applied").await, 20);
    let error = time_out(&remote, "billing").await;
    assert!(matches!(error, WaitError::NotSubscribed { .. }), "{error:?}");
}
