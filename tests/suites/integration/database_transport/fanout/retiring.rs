//! Retiring either side, and adding it again.

use std::{fmt::Debug, time::Duration};

use outbox_runtime::{
    admin::{self, AdminError},
    relay::RelayError,
    transport::Source as _,
};
use outbox_test_support::{
    TestDb, assert_error,
    consumer::{AUDIT, make_ledger},
    database_transport::{
        connect, enable_fanout, messages, new_transport, publish_all, publish_to_feed, receive, subscribe, until_empty,
        until_read,
    },
    projection::{
        join,
        journal::{applied, journal},
        rebuild, start,
    },
    relay::{fast_relay, long_lease_relay, pending},
    retention::age,
};

use super::fixture::*;

#[track_caller]
fn assert_refused(result: Result<impl Debug, AdminError>, expected: &str) {
    assert_error!(result, Err(AdminError::Refused), expected);
}

async fn audited(db: &TestDb) -> Vec<String> {
    db.texts("SELECT kind FROM outbox_audit ORDER BY kind").await
}

#[databases(sqlite, postgres, mariadb)]
async fn relay_is_retired_once_it_has_stopped_without_a_backlog_and_can_return(db: TestDb) {
    make_ledger(&db.conn).await;
    let service = deploy(&db, None).await;
    let broker = Broker::new(State::Up);
    let relay = long_lease_relay(&db.conn, broker.clone()).beside_feed().start().await.unwrap();
    for discards in [false, true] {
        assert_refused(admin::unstable::retire_relay(&db.conn, discards, AUDIT).await, relay.id());
    }
    relay.stop().await.unwrap();
    join(&db, 1..=1).await;
    assert_applies(&db, "1").await;
    assert_refused(admin::unstable::retire_relay(&db.conn, false, AUDIT).await, "--discard-backlog");
    publish_all(&db, broker.clone()).await;
    assert_eq!(admin::unstable::retire_relay(&db.conn, false, AUDIT).await.unwrap(), 0);
    assert_eq!(audited(&db).await, ["retire_relay"]);

    join(&db, 2..=2).await;
    assert_applies(&db, "1 2").await;
    assert_eq!(pending(&db).await, 0);
    assert!(matches!(fast_relay(&db.conn, broker.clone()).start().await, Err(RelayError::OtherTransport(_))));
    subscribe(&db, "billing").await.unwrap();

    let relay = start_beside_feed(&db, &broker).await;
    join(&db, 3..=3).await;
    assert_applies(&db, "1 2 3").await;
    until_empty(&db, "outbox_pending").await;
    relay.stop().await.unwrap();
    service.stop().await.unwrap();
    assert_eq!((broker.users(), feed_length(&db).await), (vec![1, 3], 3));
    let stated = "SELECT aggregate_id FROM outbox_events, outbox_fanout WHERE recorded_at >= relay_since";
    assert_eq!(db.texts(stated).await, ["3"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn discarding_the_backlog_is_audited_and_takes_nothing_from_the_feed(db: TestDb) {
    enable_fanout(&db).await;
    subscribe(&db, "billing").await.unwrap();
    join(&db, 1..=1).await;
    join(&db, 1..=1).await;
    quarantine(&db, 1).await;
    // Both sides still need this event.
    join(&db, 1..=1).await;
    assert_refused(admin::unstable::retire_relay(&db.conn, false, AUDIT).await, "--discard-backlog");
    assert_eq!((pending(&db).await, db.rows("outbox_holds").await, db.rows("outbox_audit").await), (3, 1, 0));

    assert_eq!(admin::unstable::retire_relay(&db.conn, true, AUDIT).await.unwrap(), 3);
    assert_eq!(audited(&db).await, ["discard_backlog", "retire_relay"]);
    assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (1, 0));
    let mut source = connect(&new_transport(&db), "billing").await;
    assert_eq!(receive(&mut source, 3).await, [1, 2, 3]);
    until_empty(&db, "outbox_pending").await;

    // The discarded hold does not block a later relay.
    enable_fanout(&db).await;
    join(&db, 1..=1).await;
    let broker = Broker::new(State::Up);
    publish_all(&db, broker.clone()).await;
    assert_eq!((broker.recorder.sequences("1")[0], feed_length(&db).await), (4, 4));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn reader_finishes_an_interrupted_discard(db: TestDb) {
    enable_fanout(&db).await;
    subscribe(&db, "billing").await.unwrap();
    join(&db, 1..=3).await;
    publish_to_feed(&db).await;
    admin::unstable::retire_relay(&db.conn, true, AUDIT).await.unwrap();
    db.run("INSERT INTO outbox_pending (lane, event_id, in_feed) SELECT 0, event_id, true FROM outbox_events").await;
    let _source = connect(&new_transport(&db).lease(Duration::from_millis(200)), "billing").await;
    until_empty(&db, "outbox_pending").await;
    assert_eq!(feed_length(&db).await, 3);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn feed_is_retired_once_it_has_no_subscription_and_can_return(db: TestDb) {
    make_ledger(&db.conn).await;
    let broker = Broker::new(State::Down);
    let relay = start_beside_feed(&db, &broker).await;
    let instance = start(&db, journal(&db)).await;
    join(&db, 1..=2).await;
    assert_applies(&db, "1 2").await;
    until_read(&db).await;
    assert_refused(admin::unstable::retire_feed(&db.conn, AUDIT).await, "journal");
    instance.stop().await.unwrap();
    assert_refused(admin::unstable::retire_feed(&db.conn, AUDIT).await, "journal");
    admin::unstable::unsubscribe(&db.conn, "journal", AUDIT).await.unwrap();
    admin::unstable::retire_feed(&db.conn, AUDIT).await.unwrap();
    assert_eq!(audited(&db).await, ["retire_feed", "unsubscribe"]);
    assert!(messages(subscribe(&db, "billing").await.unwrap_err()).contains("relay"));

    // The relay keeps its backlog of `in_feed` rows.
    join(&db, 3..=3).await;
    broker.set(State::Up);
    until_empty(&db, "outbox_pending").await;
    assert_eq!((broker.users(), feed_length(&db).await), (vec![1, 2, 3], 2));
    relay.stop().await.unwrap();

    let service = deploy(&db, Some(&broker)).await;
    join(&db, 4..=4).await;
    assert_applies(&db, "1 2 3 4").await;
    until_empty(&db, "outbox_pending").await;
    service.stop().await.unwrap();
    assert_eq!(broker.users(), [1, 2, 3, 4]);
    rebuild(&db, journal(&db)).await.unwrap();
    assert_eq!(applied(&db).await, "1 2 3 4");
}

/// After either retirement, the queue can have `in_feed` rows without the setting. Only those of a retired relay are
/// waste.
#[databases(sqlite, extended(postgres, mariadb))]
async fn backlog_survives_the_retirement_and_return_of_the_feed(db: TestDb) {
    enable_fanout(&db).await;
    join(&db, 1..=2).await;
    publish_to_feed(&db).await;
    admin::unstable::retire_feed(&db.conn, AUDIT).await.unwrap();
    assert_refused(admin::unstable::retire_relay(&db.conn, true, AUDIT).await, "does not have both");
    // The relay has named no destination, so a reader can start. It trims the feed after it has looked for waste.
    let mut source = connect(&new_transport(&db).lease(Duration::from_millis(200)), "billing").await;
    age(&db, "outbox_feed", "published_at", 2, "1 = 1").await;
    db.until("SELECT min(first_position) FROM outbox_feed", 1).await;
    source.disconnect().await;
    assert_eq!(pending(&db).await, 2);

    join(&db, 3..=3).await;
    enable_fanout(&db).await;
    let broker = Broker::new(State::Up);
    publish_all(&db, broker.clone()).await;
    assert_eq!((broker.users(), feed_length(&db).await), (vec![1, 2, 3], 3));
}
