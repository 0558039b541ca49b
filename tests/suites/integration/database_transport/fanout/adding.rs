//! Adding either side to a running service.

use std::{cell::Cell, time::Duration};

use outbox_runtime::{
    Projection, Service,
    admin::{self, AdminError, Cleanup, repair::Change, unstable::debezium},
    aggregate::{Append as _, NotCancelSafe},
    relay::{RelayBuilder, RelayError},
    replay::{Replay, Selection},
};
use outbox_test_support::{
    Kind, TestDb, assert_error,
    consumer::{AUDIT, make_ledger},
    database_transport::{
        enable_fanout, messages, new_transport, publish_all, publish_to_feed, start_relay, subscribe, until_empty,
        until_read, within,
    },
    projection::{
        Joined, User, join,
        journal::{journal, record},
        rebuild, start_on_broker,
    },
    relay::fast_relay,
};

use super::fixture::*;
use crate::projection::journal::until_current;

/// Saves events of the users from 100 before, during and after `change`.
async fn under_load<T>(db: &TestDb, change: impl Future<Output = T>) -> T {
    let is_done = Cell::new(false);
    let write = async {
        for user in 100..i64::MAX {
            let is_last = is_done.get();
            within(join(db, user..=user)).await;
            if is_last {
                break;
            }
            // This limits the rate, so that other connections get SQLite's write lock.
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let change = async {
        db.until("SELECT count(*) FROM outbox_events WHERE aggregate_id = '102'", 1).await;
        let output = change.await;
        is_done.set(true);
        output
    };
    tokio::join!(write, change).1
}

/// Checks that the projection in `inbox` has one row for each event of `log`.
async fn assert_applied_once(log: &TestDb, inbox: &TestDb) {
    let mut expected = log.texts("SELECT aggregate_id || ' ' || aggregate_sequence FROM outbox_events").await;
    let mut actual = inbox.texts("SELECT aggregate || ' ' || seq FROM ledger").await;
    expected.sort();
    actual.sort();
    assert_eq!(actual, expected);
}

/// Checks that `filter` matches events, and that the broker has them all.
async fn assert_published(db: &TestDb, broker: &Broker, filter: &str) {
    until_empty(db, "outbox_pending").await;
    let mut missing = db.texts(&format!("SELECT CAST(event_id AS text) FROM outbox_events WHERE {filter}")).await;
    assert!(!missing.is_empty(), "no event matches {filter}");
    let published = broker.recorder.ids();
    missing.retain(|id| !published.contains(&id.parse().unwrap()));
    assert!(missing.is_empty(), "{missing:?}");
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn feed_is_added_under_load_with_a_hold_and_an_open_save(db: TestDb) {
    make_ledger(&db.conn).await;
    let broker = Broker::new(State::Rejects(1));
    let old = start_relay(&db, broker.clone()).await;
    join(&db, 1..=2).await;
    join(&db, 1..=2).await;
    db.until("SELECT count(*) FROM outbox_pending WHERE held", 2).await;
    // A lock that made saves wait would itself wait for this one. On SQLite, it would hold the only write lock.
    let mut open = None;
    if db.kind != Kind::Sqlite {
        let tx = db.begin().await;
        User::append(&NotCancelSafe(&tx), 3_i64, Joined { user: 3 }).await.unwrap();
        open = Some(tx);
    }

    let new = under_load(&db, deploy(&db, Some(&broker))).await;
    until_current(&db).await;
    assert_applied_once(&db, &db).await;
    assert_eq!(db.rows("outbox_holds WHERE state = 'quarantined'").await, 1);
    if let Some(tx) = open {
        tx.commit().await.unwrap();
    }
    broker.set(State::Up);
    repair_for_relay(&db, 1, Change::Retry).await;
    assert_published(&db, &broker, "1 = 1").await;
    until_current(&db).await;
    old.stop().await.unwrap();
    new.stop().await.unwrap();
    assert_applied_once(&db, &db).await;
    rebuild(&db, journal(&db).batch_size(64)).await.unwrap();
    assert_applied_once(&db, &db).await;
}

#[databases(sqlite, postgres, mariadb)]
async fn relay_that_is_added_in_a_rolling_deployment_publishes_from_its_stated_point(db: TestDb) {
    make_ledger(&db.conn).await;
    let broker = Broker::new(State::Up);
    let old = deploy(&db, None).await;
    join(&db, 1..=2).await;
    assert_applies(&db, "1 2").await;
    let new = under_load(&db, deploy(&db, Some(&broker))).await;
    old.stop().await.unwrap();
    join(&db, 3..=3).await;
    assert_published(&db, &broker, "recorded_at >= (SELECT relay_since FROM outbox_fanout)").await;
    assert_eq!(broker.users()[0], 3);
    until_read(&db).await;
    new.stop().await.unwrap();
    assert_applied_once(&db, &db).await;

    // Earlier events need the log or a replay.
    let remote = TestDb::new(Kind::Sqlite).await;
    make_ledger(&remote.conn).await;
    let projection = Projection::builder(remote.conn.clone(), "remote").table("ledger").on(record::<Joined>);
    let (instance, _source) = start_on_broker(projection.outbox(db.conn.clone())).await;
    remote.until("SELECT count(*) FROM ledger", db.rows("outbox_events").await).await;
    instance.stop().await.unwrap();
    assert_applied_once(&db, &remote).await;
    within(Replay::publish(db.conn.clone(), Selection::all(), broker.clone()).run()).await.unwrap();
    assert_published(&db, &broker, "1 = 1").await;
    assert_eq!(feed_length(&db).await, db.rows("outbox_events").await);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rollback_keeps_and_reports_the_backlog_of_the_relay(db: TestDb) {
    make_ledger(&db.conn).await;
    let broker = Broker::new(State::Up);
    join(&db, 1..=1).await;
    publish_to_feed(&db).await;
    deploy(&db, Some(&broker)).await.stop().await.unwrap();
    let stated_point = "SELECT CAST(relay_since AS text) FROM outbox_fanout";
    let since = db.texts(stated_point).await;

    let old = deploy(&db, None).await;
    join(&db, 2..=3).await;
    assert_applies(&db, "1 2 3").await;
    until_read(&db).await;
    until_empty(&db, "outbox_subscriptions WHERE protected_at IS NOT NULL").await;
    assert_eq!(within(Cleanup::older_than(Duration::ZERO).run(&db.conn)).await.unwrap().deleted, 1);
    assert_eq!(admin::unstable::status(&db.conn).await.unwrap().backlog.pending, 2);
    assert_eq!(admin::unstable::subscriptions(&db.conn).await.unwrap()[0].backlog, 0);
    old.stop().await.unwrap();

    let new = deploy(&db, Some(&broker)).await;
    until_empty(&db, "outbox_pending").await;
    new.stop().await.unwrap();
    assert_eq!((broker.users(), db.texts(stated_point).await), (vec![2, 3], since));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn service_on_a_broker_needs_the_setting_to_read_the_feed(db: TestDb) {
    make_ledger(&db.conn).await;
    let broker = Broker::new(State::Up);
    join(&db, 1..=1).await;
    publish_all(&db, broker.clone()).await;
    let service = || {
        Service::builder(db.conn.clone())
            .transport(broker.clone())
            .add_consumer(journal(&db), new_transport(&db).source())
    };
    let error = messages(within(service().start()).await.unwrap_err());
    assert!(error.contains("beside_feed") || error.contains("publish_to"), "{error}");
    assert_eq!((db.rows("outbox_fanout").await, db.rows("outbox_subscriptions").await), (0, 0));

    let service = within(service().relay(RelayBuilder::beside_feed).start()).await.unwrap();
    join(&db, 2..=2).await;
    assert_applies(&db, "1 2").await;
    assert_published(&db, &broker, "1 = 1").await;
    service.stop().await.unwrap();
    assert_eq!(db.rows("outbox_fanout WHERE relay_since IS NULL").await, 1);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn relay_is_refused_until_any_process_has_stored_the_setting(db: TestDb) {
    subscribe(&db, "billing").await.unwrap();
    join(&db, 1..=1).await;
    let broker = Broker::new(State::Up);
    let error = within(fast_relay(&db.conn, broker.clone()).start()).await.unwrap_err();
    assert!(matches!(error, RelayError::OtherTransport(_)), "{error:?}");
    assert_eq!(db.rows("outbox_fanout").await, 0);
    enable_fanout(&db).await;
    publish_all(&db, broker.clone()).await;
    assert_eq!((broker.users(), feed_length(&db).await), (vec![1], 1));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn refused_relay_does_not_store_the_setting(db: TestDb) {
    publish_all(&db, Broker::new(State::Up)).await;
    let foreign = fast_relay(&db.conn, Broker::new(State::Up)).outbox_name("other").beside_feed();
    let error = messages(within(foreign.start()).await.unwrap_err());
    assert!(error.contains("outbox_name"), "{error}");
    assert_eq!(db.rows("outbox_fanout").await, 0);
}

#[databases(postgres)]
async fn setting_and_debezium_exclude_each_other(db: TestDb) {
    enable_fanout(&db).await;
    assert_error!(debezium::enable(&db.conn, "fanout_test").await, Err(AdminError::Refused), "consumers subscribe");
    admin::unstable::retire_feed(&db.conn, AUDIT).await.unwrap();
    debezium::enable(&db.conn, "fanout_test").await.unwrap();

    let relay = fast_relay(&db.conn, Broker::new(State::Up)).beside_feed();
    let error = messages(within(relay.start()).await.unwrap_err());
    assert!(error.contains("Debezium"), "{error}");
    assert!(messages(subscribe(&db, "billing").await.unwrap_err()).contains("Debezium"));
    assert_eq!(db.rows("outbox_fanout").await, 0);
}
