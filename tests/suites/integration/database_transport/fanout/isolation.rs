//! Neither side waits for the other.

use std::time::Duration;

use outbox_runtime::{
    admin::Cleanup,
    testing::fault::{Fault, FaultPoint, arm},
    transport::Source as _,
};
use outbox_test_support::{
    Kind, TestDb,
    consumer::make_ledger,
    cost::cost,
    database_transport::{
        connect, enable_fanout, new_transport, publish_all, receive, subscribe, until_empty, until_read, within,
    },
    mysql_series,
    projection::{
        catch_up, join,
        journal::{applied, journal},
    },
    relay::{long_lease_relay, pending},
};

use super::fixture::*;
use crate::projection::journal::until_current;

const FREEZE: Fault = Fault::Delay(Duration::from_hours(1));

#[databases(sqlite, postgres, mariadb)]
async fn feed_starts_and_continues_while_the_broker_is_down(db: TestDb) {
    make_ledger(&db.conn).await;
    let broker = Broker::new(State::Down);
    let service = deploy(&db, Some(&broker)).await;
    join(&db, 1..=2).await;
    let mut relay = service.status().relay().unwrap();
    within(relay.wait_for(|status| status.broker_unavailable)).await.map(drop).unwrap();
    join(&db, 3..=3).await;
    until_current(&db).await;
    assert_eq!(applied(&db).await, "1 2 3");
    assert_eq!(pending(&db).await, 3);

    broker.set(State::Up);
    until_empty(&db, "outbox_pending").await;
    service.stop().await.unwrap();
    assert_eq!((broker.users(), feed_length(&db).await), (vec![1, 2, 3], 3));
}

#[databases(sqlite, extended(postgres, mariadb))]
#[ignore = "arms a process-wide fault"]
async fn feed_continues_while_a_relay_is_frozen_in_a_hold(db: TestDb) {
    subscribe(&db, "billing").await.unwrap();
    join(&db, 1..=1).await;
    join(&db, 1..=1).await;
    // On SQLite, any frozen transaction holds the only write lock.
    let point = if db.kind == Kind::Sqlite { FaultPoint::AfterHold } else { FaultPoint::DuringHold };
    let mut fault = arm(point, FREEZE, 1);
    let relay = long_lease_relay(&db.conn, Broker::new(State::Rejects(1))).beside_feed();
    let _frozen = within(relay.start()).await.unwrap();
    within(fault.reached()).await;
    // The server eventually aborts the transaction, so delivery alone would not show that no feed writer has waited.
    assert_eq!(
        db.rows("outbox_pending WHERE NOT in_feed").await,
        0,
        "the relay has locked rows that are not in the feed"
    );

    join(&db, 1..=1).await;
    let mut source = connect(&new_transport(&db), "billing").await;
    assert_eq!(receive(&mut source, 3).await, [1, 2, 3]);
    until_read(&db).await;
    assert_eq!((pending(&db).await, feed_length(&db).await), (3, 3));
}

#[databases(sqlite, extended(postgres, mariadb))]
#[ignore = "arms a process-wide fault"]
async fn relay_finishes_the_batch_of_a_frozen_reader(db: TestDb) {
    enable_fanout(&db).await;
    let _frozen = connect(&new_transport(&db), "billing").await;
    let mut fault = arm(FaultPoint::DuringFeedWrite, FREEZE, 1);
    join(&db, 1..=2).await;
    within(fault.reached()).await;
    join(&db, 3..=3).await;
    let broker = Broker::new(State::Up);
    publish_all(&db, broker.clone()).await;
    assert_eq!((broker.users(), feed_length(&db).await), (vec![1, 2, 3], 3));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn feed_writes_do_not_scan_the_backlog_of_the_relay(db: TestDb) {
    enable_fanout(&db).await;
    subscribe(&db, "billing").await.unwrap();
    let mut session = db.share();
    session.conn = db.connect_with(1).await;
    if db.kind == Kind::Postgres {
        db.run("ALTER TABLE outbox_pending SET (autovacuum_enabled = false)").await;
        // This flushes the counts of the other sessions.
        db.buffers("outbox_pending").await;
    }
    let mysql = mysql_series(100_000);
    let recursive = "WITH RECURSIVE r (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM r WHERE n < 99999) SELECT n FROM r";
    let series = db.by_kind(recursive, recursive, &mysql);
    let id = db.by_kind(
        "printf('00000000-0000-7000-8000-%012d', n)",
        "gen_random_uuid()",
        "concat('00000000-0000-7000-8000-', lpad(n, 12, '0'))",
    );
    let fill =
        format!("INSERT INTO outbox_pending (lane, event_id, in_feed) SELECT n % 64, {id}, true FROM ({series}) s");
    session.run(&fill).await;
    join(&session, 1..=1).await;

    let scan = cost(&session, "outbox_pending", session.count("SELECT max(position + lane) FROM outbox_pending")).await;
    // A new reader searches the whole queue at first. The interval limits the number of idle polls.
    let read = Box::pin(async {
        let mut source = connect(&new_transport(&session).poll_interval(Duration::from_secs(1)), "billing").await;
        assert_eq!(receive(&mut source, 1).await, [1]);
        join(&session, 1..=1).await;
        assert_eq!(receive(&mut source, 1).await, [2]);
        source.disconnect().await;
    });
    let feed_writes = cost(&session, "outbox_pending", read).await;
    assert!((1..scan / 2).contains(&feed_writes), "the feed writes cost {feed_writes}, and a scan {scan}");
    assert_eq!((pending(&db).await, feed_length(&db).await), (100_002, 2));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn relay_continues_and_the_feed_stays_complete_while_every_reader_is_stopped(db: TestDb) {
    enable_fanout(&db).await;
    subscribe(&db, "billing").await.unwrap();
    // One batch takes 512 events.
    join(&db, 1..=300).await;
    join(&db, 1..=300).await;
    let broker = Broker::new(State::Up);
    publish_all(&db, broker.clone()).await;
    assert_eq!((broker.users(), feed_length(&db).await), ((1..=300).collect::<Vec<_>>(), 600));
    assert_eq!(within(Cleanup::older_than(Duration::ZERO).run(&db.conn)).await.unwrap().deleted, 0);

    let mut source = connect(&new_transport(&db), "billing").await;
    for sequence in [1, 2] {
        assert_eq!(receive(&mut source, 300).await, [sequence; 300]);
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn relay_fills_the_feed_before_its_first_subscription(db: TestDb) {
    make_ledger(&db.conn).await;
    enable_fanout(&db).await;
    join(&db, 1..=3).await;
    publish_all(&db, Broker::new(State::Up)).await;
    assert_eq!(feed_length(&db).await, 3);
    catch_up(&db, journal(&db)).await;
    assert_eq!(applied(&db).await, "1 2 3");
}
