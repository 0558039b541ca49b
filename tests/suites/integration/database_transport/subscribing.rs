//! Consumers that are added to a system with history.

use std::time::Duration;

use futures_util::FutureExt as _;
use outbox_runtime::transport::{ConsumerInfo, Source as _, StartFrom};
use outbox_test_support::{
    TestDb,
    database_transport::{
        Calls, append, connect, consumer, create_tables, envelope, instances, new_transport, next, open, publish_all,
        publish_to_feed, raise, receive, subscribe, until_applied, until_instances, until_read,
    },
    fixtures::tally::Tally,
    publisher::Recorder,
    retention::age,
};

/// Creates a tally whose events were published before any subscription existed.
async fn history(db: &TestDb, events: usize) -> Tally {
    create_tables(db).await;
    let tally = open(db, 1, events).await;
    publish_all(db, Recorder::new()).await;
    tally
}

#[databases(sqlite, postgres, mariadb)]
async fn new_consumer_starts_at_the_beginning_or_now(db: TestDb) {
    let mut tally = history(&db, 3).await;
    let all_calls = Calls::default();
    let new_calls = Calls::default();
    let all = all_calls.attach(consumer(&db.conn, "all")).start(new_transport(&db).source()).await.unwrap();
    let new = new_calls.attach(consumer(&db.conn, "new")).start_from(StartFrom::Now);
    let new = new.start(new_transport(&db).source()).await.unwrap();
    until_instances(&db, 2).await;
    raise(&db, &mut tally).await;
    until_applied(&db, "all", 4).await;
    until_applied(&db, "new", 1).await;
    assert_eq!((all_calls.sequences(), new_calls.sequences()), (vec![1, 2, 3, 4], vec![4]));
    assert_eq!(db.rows("outbox_consumer_parked").await, 0);
    all.stop().await.unwrap();
    new.stop().await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn events_that_are_in_the_feed_but_still_pending_reach_a_new_consumer(db: TestDb) {
    create_tables(&db).await;
    subscribe(&db, "billing").await.unwrap();
    let _ = open(&db, 1, 3).await;
    db.run("CREATE TABLE unfinished AS SELECT lane, event_id FROM outbox_pending").await;
    publish_to_feed(&db).await;
    // Undoes the second half of the feed write.
    db.run("INSERT INTO outbox_pending (lane, event_id) SELECT lane, event_id FROM unfinished").await;
    let calls = Calls::default();
    let mail = calls.attach(consumer(&db.conn, "mail")).start(new_transport(&db).source()).await.unwrap();
    until_applied(&db, "mail", 3).await;
    assert_eq!(calls.sequences(), [1, 2, 3]);
    mail.stop().await.unwrap();
}

#[databases(sqlite)]
async fn consumer_finds_the_log_after_a_cancelled_or_completed_connect(db: TestDb) {
    let _ = history(&db, 2).await;
    let mut cancelled = new_transport(&db).source();
    let _ = cancelled.connect(&ConsumerInfo::new("cancelled")).now_or_never();
    let connected = connect(&new_transport(&db), "connected").await;
    for (name, source) in [("cancelled", cancelled), ("connected", connected)] {
        let running = consumer(&db.conn, name).start(source).await.unwrap();
        until_applied(&db, name, 2).await;
        running.stop().await.unwrap();
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn reconnected_source_repeats_unacknowledged_deliveries(db: TestDb) {
    let mut source = connect(&new_transport(&db), "billing").await;
    for sequence in 1..=3 {
        append(&db.conn, &envelope("1", sequence)).await.unwrap();
    }
    assert_eq!(receive(&mut source, 1).await, [1]);
    let _unacknowledged = next(&mut source).await;
    source.disconnect().await;
    assert_eq!(instances(&db).await, 0);
    source.connect(&ConsumerInfo::new("billing")).await.unwrap();
    assert_eq!(receive(&mut source, 2).await, [2, 3]);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn consumer_that_subscribes_again_ignores_history_that_it_has_passed(db: TestDb) {
    const HOUR: Duration = Duration::from_hours(1);
    let mut tally = history(&db, 2).await;
    let expiring = |name: &str| consumer(&db.conn, name).inbox_retention(HOUR);
    for live in [1, 2] {
        let new = consumer(&db.conn, "new").start_from(StartFrom::Now);
        let mut consumers = Vec::new();
        for builder in [new, expiring("ordered"), expiring("unordered").unordered()] {
            consumers.push(builder.start(new_transport(&db).source()).await.unwrap());
        }
        until_instances(&db, 3).await;
        raise(&db, &mut tally).await;
        until_read(&db).await;
        assert_eq!(db.rows("outbox_consumer_parked").await, 0);
        for (name, history) in [("new", 0), ("ordered", 2), ("unordered", 2)] {
            until_applied(&db, name, history + live).await;
        }
        for running in consumers {
            running.stop().await.unwrap();
        }
        assert_eq!(instances(&db).await, 0);
        db.run("DELETE FROM outbox_subscriptions").await;
        db.run("DELETE FROM outbox_consumer_processed WHERE consumer_name <> 'new'").await;
        age(&db, "outbox_events", "occurred_at", 2, "1 = 1").await;
    }
}
