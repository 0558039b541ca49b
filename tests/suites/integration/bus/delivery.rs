//! Delivery to consumers that start, stop and fail independently.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use outbox_runtime::{
    Consumer, Delivery, Service, Tx, admin,
    retention::Retention,
    transport::{DatabaseBus, PublishError, Publisher as _, Source as _},
};
use sea_orm::{ConnectionTrait as _, DbBackend};
use tokio::sync::{Notify, Semaphore};

use super::fixture::{
    Calls, bus, connect, consumer, create_tables, envelope, next, open, publish_all, raise, receive, record, register,
    start_relay, subscribe, until_applied, until_empty, within,
};
use crate::{
    fixtures::tally::TallyEvent,
    relay::fast_relay,
    support::{Kind, TestDb},
};

#[databases(sqlite, postgres, mariadb)]
async fn old_replica_queues_events_for_a_consumer_that_it_does_not_know(db: TestDb) {
    create_tables(&db).await;
    let old = Service::builder(db.conn.clone(), bus(&db)).consumer("billing", |c| c.on(record));
    let old = old.start().await.unwrap();
    let calls = Calls::default();
    let start_new = || calls.attach(consumer(&db.conn, "mail")).start(bus(&db).source());
    let new = start_new().await.unwrap();
    db.until("SELECT count(*) FROM outbox_subscribers", 2).await;
    let mut tally = open(&db, 1, 2).await;
    until_applied(&db, "mail", 2).await;

    // A rollback, and another deployment.
    new.stop().await.unwrap();
    raise(&db, &mut tally).await;
    until_applied(&db, "billing", 3).await;
    let new = start_new().await.unwrap();
    until_applied(&db, "mail", 3).await;
    assert_eq!(calls.sequences(), [1, 2, 3]);
    new.stop().await.unwrap();
    old.stop().await.unwrap();
    assert_eq!((db.rows("outbox_deliveries").await, db.rows("outbox_subscribers").await), (0, 0));
}

#[databases(sqlite, postgres, mariadb)]
async fn consumers_that_start_after_their_producer_run_all_effects(db: TestDb) {
    create_tables(&db).await;
    let refused = bus(&db).publish(&envelope("1", 1)).await;
    assert!(matches!(refused, Err(PublishError::Unavailable { .. })), "{refused:?}");
    let _ = open(&db, 1, 2).await;
    // The relay waits for the first consumer, which therefore needs no start.
    let relay = start_relay(&db, bus(&db)).await;
    within(relay.status().wait_for(|status| status.last_error.is_some())).await.map(drop).unwrap();
    let calls = Calls::default();
    let first = calls.attach(Consumer::builder(db.conn.clone(), "first").on(record));
    let first = first.start(bus(&db).source()).await.unwrap();
    until_applied(&db, "first", 2).await;
    assert_eq!(calls.sequences(), [1, 2]);
    first.stop().await.unwrap();
    relay.stop().await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn late_consumer_runs_the_effects_of_events_before_its_first_start(db: TestDb) {
    create_tables(&db).await;
    register(&db, "billing").await;
    let _ = open(&db, 1, 2).await;
    publish_all(&db, bus(&db)).await;
    let calls = Calls::default();
    let mail = calls.attach(consumer(&db.conn, "mail")).start(bus(&db).source()).await.unwrap();
    until_applied(&db, "mail", 2).await;
    assert_eq!(calls.sequences(), [1, 2]);
    mail.stop().await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn stopped_consumer_delays_no_other_and_its_events_survive_retention(db: TestDb) {
    create_tables(&db).await;
    register(&db, "stopped").await;
    register(&db, "billing").await;
    let billing = consumer(&db.conn, "billing").start(bus(&db).source()).await.unwrap();
    let relay = fast_relay(&db.conn, bus(&db)).retention(Retention::None).start().await.unwrap();
    let _ = open(&db, 1, 3).await;
    until_applied(&db, "billing", 3).await;
    until_empty(&db, "outbox_events").await;
    relay.stop().await.unwrap();
    billing.stop().await.unwrap();

    let listed = admin::subscriptions(&db.conn).await.unwrap();
    let backlogs: Vec<_> = listed.iter().map(|s| (&*s.consumer, s.backlog > 0, s.oldest.is_some())).collect();
    assert_eq!(backlogs, [("billing", false, false), ("stopped", true, true)]);
    let stopped = consumer(&db.conn, "stopped").start(bus(&db).source()).await.unwrap();
    until_applied(&db, "stopped", 3).await;
    stopped.stop().await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn events_queued_before_a_crash_of_the_relay_are_applied_once(db: TestDb) {
    create_tables(&db).await;
    register(&db, "billing").await;
    let _ = open(&db, 1, 3).await;
    db.run("CREATE TABLE unfinished AS SELECT lane, event_id FROM outbox_pending").await;
    publish_all(&db, bus(&db)).await;
    // Undoes the completion.
    db.run("INSERT INTO outbox_pending (lane, event_id) SELECT lane, event_id FROM unfinished").await;
    publish_all(&db, bus(&db)).await;
    assert!(db.rows("outbox_deliveries").await >= 6);
    let billing = consumer(&db.conn, "billing").start(bus(&db).source()).await.unwrap();
    until_empty(&db, "outbox_deliveries").await;
    billing.stop().await.unwrap();
    assert_eq!((db.rows("applied").await, db.rows("consumer_parked").await), (3, 0));
}

#[databases(sqlite, postgres, mariadb)]
async fn event_takes_effect_once_if_its_instance_is_replaced_during_the_handler(kind: Kind) {
    // A handler on SQLite blocks all writes to its database, so the inbox is in another.
    let (db, inbox) = (TestDb::new(kind).await, TestDb::new(kind).await);
    create_tables(&inbox).await;
    subscribe(&db, "billing").await.unwrap();
    bus(&db).publish(&envelope("1", 1)).await.unwrap();
    let (entered, gate) = (Arc::new(Notify::new()), Arc::new(Semaphore::new(0)));
    let (notify, permits) = (Arc::clone(&entered), Arc::clone(&gate));
    let slow = Consumer::builder(inbox.conn.clone(), "billing").on(
        async move |event: TallyEvent, delivery: Delivery, tx: &Tx| {
            notify.notify_one();
            permits.acquire().await?.forget();
            record(event, delivery, tx).await
        },
    );
    // This instance does not renew its heartbeat during the test.
    let slow = slow.start(bus(&db).lease(Duration::from_hours(1)).source()).await.unwrap();
    within(entered.notified()).await;
    db.run("DELETE FROM outbox_subscribers").await;

    let mut successor = connect(&bus(&db), "billing").await;
    let (sender, receiver) = tokio::sync::mpsc::channel(1);
    sender.send(next(&mut successor).await).await.unwrap();
    drop(sender);
    let release = async { gate.add_permits(1) };
    let (result, ()) = within(async { tokio::join!(consumer(&inbox.conn, "billing").run(receiver), release) }).await;
    result.unwrap();
    slow.stop().await.unwrap();
    assert_eq!((inbox.rows("applied").await, db.rows("outbox_deliveries").await), (1, 0));
}

#[databases(sqlite, postgres, mariadb)]
async fn instances_divide_the_aggregates_and_take_over_after_a_stop(db: TestDb) {
    // Only a clean handover can finish in time.
    let bus = bus(&db).lease(Duration::from_hours(1));
    let (mut first, mut second) = (connect(&bus, "billing").await, connect(&bus, "billing").await);
    db.until("SELECT count(*) FROM outbox_subscribers", 2).await;
    let events: Vec<_> = (0..40).map(|id| envelope(&id.to_string(), 1)).collect();
    assert!(join_all(events.iter().map(|event| bus.publish(event))).await.iter().all(Result::is_ok));
    let mut shares = [Vec::new(), Vec::new()];
    while shares[0].len() + shares[1].len() < events.len() {
        let (index, incoming) = tokio::select! {
            incoming = next(&mut first) => (0, incoming),
            incoming = next(&mut second) => (1, incoming),
        };
        shares[index].push(incoming);
    }
    let [abandoned, kept] = shares;
    let ids = |share: &[outbox_runtime::transport::Incoming]| -> Vec<_> {
        share.iter().map(|incoming| incoming.envelope().context.event_id).collect()
    };
    assert!(!abandoned.is_empty() && !kept.is_empty());
    assert!(ids(&abandoned).iter().all(|id| !ids(&kept).contains(id)));
    first.disconnect().await;
    for expected in ids(&abandoned) {
        let incoming = next(&mut second).await;
        assert_eq!(incoming.envelope().context.event_id, expected);
        incoming.acknowledge().await.unwrap();
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn envelopes_arrive_unchanged_and_dropped_ones_are_delivered_again(db: TestDb) {
    let bus = bus(&db);
    let mut source = connect(&bus, "billing").await;
    let mut events = [envelope("1", 1), envelope("1", 2), envelope("1", 2)];
    events[0].payload = serde_json::json!({ "text": "\0\"\\ \u{1f600}".repeat(5_000) });
    events[2] = events[1].clone();
    events[2].context.headers.insert("outbox-redelivery".into(), "again".into());
    assert!(matches!(bus.publish_batch(&events).await, (3, Ok(()))));
    drop(next(&mut source).await);
    for event in &events {
        let incoming = next(&mut source).await;
        assert_eq!(incoming.envelope(), event);
        incoming.acknowledge().await.unwrap();
    }
    source.disconnect().await;
    assert_eq!(db.rows("outbox_deliveries").await, 0);
}

#[databases(sqlite, postgres, mariadb)]
async fn concurrent_publishers_keep_the_order_of_each_aggregate(db: TestDb) {
    let mut source = connect(&bus(&db), "billing").await;
    let publishing = join_all((0..4).map(|aggregate| {
        let bus = bus(&db);
        async move {
            for sequence in 1..=25 {
                bus.publish(&envelope(&aggregate.to_string(), sequence)).await.unwrap();
            }
        }
    }));
    let receiving = async {
        let mut positions = std::collections::HashMap::<String, i64>::new();
        for _ in 0..100 {
            let incoming = next(&mut source).await;
            let position = positions.entry(incoming.envelope().context.aggregate_id.clone()).or_default();
            *position += 1;
            assert_eq!(incoming.envelope().context.aggregate_sequence, *position);
            incoming.acknowledge().await.unwrap();
        }
    };
    tokio::join!(publishing, receiving);
}

/// Imitates a failover that loses the queued events, and then gives their positions to those of tally 2.
async fn reuse_positions(db: &TestDb) {
    let second = if db.conn.get_database_backend() == DbBackend::Sqlite { "1000000" } else { "INTERVAL '1' SECOND" };
    let event = serde_json::to_string(&envelope("2", 1)).unwrap();
    db.run(&format!("UPDATE outbox_deliveries SET queued_at = queued_at + {second}, envelope = '{event}'")).await;
}

#[databases(sqlite, postgres, mariadb)]
async fn late_acknowledgement_spares_another_event_at_the_same_position(db: TestDb) {
    let mut source = connect(&bus(&db), "billing").await;
    bus(&db).publish(&envelope("1", 1)).await.unwrap();
    let lost = next(&mut source).await;
    reuse_positions(&db).await;
    lost.acknowledge().await.unwrap();
    source.disconnect().await;
    assert_eq!(db.rows("outbox_deliveries").await, 1);
}

#[databases(sqlite, postgres, mariadb)]
async fn event_behind_the_cursor_is_delivered_while_another_is_outstanding(db: TestDb) {
    let mut source = connect(&bus(&db).lease(Duration::from_millis(200)), "billing").await;
    bus(&db).publish(&envelope("1", 1)).await.unwrap();
    let _slow = next(&mut source).await;
    reuse_positions(&db).await;
    assert_eq!(next(&mut source).await.envelope().context.aggregate_id, "2");
}

#[tokio::test]
async fn service_runs_on_a_single_connection() {
    let db = TestDb::new(Kind::Sqlite).await;
    create_tables(&db).await;
    let pool = db.connect_with(1).await;
    let service = Service::builder(pool.clone(), DatabaseBus::new(pool)).consumer("billing", |c| c.on(record));
    let service = service.start().await.unwrap();
    let _ = open(&db, 1, 5).await;
    until_applied(&db, "billing", 5).await;
    service.stop().await.unwrap();
}

#[stage(extended)]
#[tokio::test]
async fn idle_consumers_share_the_poll_for_retries() {
    let db = TestDb::new(Kind::Sqlite).await;
    let (pool, statements) = db.connect_recording().await;
    let mut service = Service::builder(pool.clone(), DatabaseBus::new(pool)).without_relay();
    for index in 0..10 {
        service = service.consumer(&format!("consumer-{index}"), |consumer| consumer.on(record));
    }
    let service = service.start().await.unwrap();
    db.until("SELECT count(*) FROM outbox_subscribers", 10).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let started = tokio::time::Instant::now();
    statements.try_iter().for_each(drop);
    tokio::time::sleep(Duration::from_secs(2)).await;
    let polls = statements.try_iter().filter(|statement| statement.sql.contains("consumer_parked")).count();
    assert!(polls as u64 <= 2 * (started.elapsed().as_secs() + 1), "{polls} polls");

    let mut status = service.status().consumer("consumer-3").unwrap();
    admin::pause_consumer(&db.conn, "consumer-3", crate::support::RETRY).await.unwrap();
    within(status.wait_for(|status| status.paused)).await.map(drop).unwrap();
    admin::resume_consumer(&db.conn, "consumer-3", crate::support::RETRY).await.unwrap();
    within(status.wait_for(|status| !status.paused)).await.map(drop).unwrap();
    service.stop().await.unwrap();
}

#[tokio::test]
async fn concurrent_publishes_and_idle_sources_share_their_statements() {
    let db = TestDb::new(Kind::Sqlite).await;
    let (pool, statements) = db.connect_recording().await;
    let bus = DatabaseBus::new(pool).poll_interval(Duration::from_millis(20));
    let mut sources = Vec::new();
    for index in 0..10 {
        sources.push(connect(&bus, &format!("consumer-{index}")).await);
    }
    let events: Vec<_> = (0..50).map(|id| envelope(&id.to_string(), 1)).collect();
    assert!(join_all(events.iter().map(|event| bus.publish(event))).await.iter().all(Result::is_ok));
    let inserts = statements.try_iter().filter(|statement| statement.sql.contains("INSERT INTO outbox_deliveries"));
    assert_eq!(inserts.count(), 1);
    for source in &mut sources {
        receive(source, 50).await;
    }
    until_empty(&db, "outbox_deliveries").await;
    statements.try_iter().for_each(drop);
    let poll = within(async {
        loop {
            if let Some(poll) = statements.try_iter().find(|statement| statement.sql.contains("range_index")) {
                break poll;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    assert_eq!(poll.await.sql.matches("range_index").count(), 10);
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn reads_do_not_depend_on_dead_rows_or_the_backlog() {
    let db = TestDb::new(Kind::Postgres).await;
    db.run("ALTER TABLE outbox_deliveries SET (autovacuum_enabled = off)").await;
    db.run("VACUUM ANALYZE outbox_deliveries").await;
    let long = db.begin().await;
    long.execute_unprepared("SELECT pg_current_xact_id()").await.unwrap();
    // One connection, which caches its plans while the queue is empty.
    let mut reader = db.share();
    reader.conn = db.connect_with(1).await;
    let bus = DatabaseBus::new(reader.conn.clone()).poll_interval(Duration::from_millis(20));
    let mut source = connect(&bus, "billing").await;
    for sequence in 1..=8 {
        bus.publish(&envelope("1", sequence)).await.unwrap();
        receive(&mut source, 1).await;
    }
    let fill = "INSERT INTO outbox_deliveries (subscription_id, key_hash, size_bytes, envelope) \
                SELECT subscription_id, 0, 1000, repeat(' ', 1000) FROM outbox_subscriptions, generate_series(1, 20000)";
    // A reader that visited either the dead or the live rows would access about 3,000 pages.
    db.run_and_flush(&format!("{fill}; DELETE FROM outbox_deliveries")).await;
    bus.publish(&envelope("1", 9)).await.unwrap();
    receive(&mut source, 1).await;
    db.run_and_flush(fill).await;
    // The deliveries are kept, because deleting them would access pages and dropping them would rewind the source.
    let mut kept = vec![next(&mut source).await];
    let pages = async || {
        reader.run("SELECT pg_stat_force_next_flush()").await;
        db.buffers("outbox_deliveries").await
    };
    let before = pages().await;
    while kept.len() < 1_100 {
        kept.push(next(&mut source).await);
    }
    let accessed = pages().await - before;
    assert!((1..1_500).contains(&accessed), "{accessed} pages");
    long.rollback().await.unwrap();
}
