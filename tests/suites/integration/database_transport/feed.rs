//! The order, recovery and cost of the feed.

use std::{collections::HashMap, time::Duration};

use futures_util::future::join_all;
use outbox_runtime::{
    Delivery, HandlerError, Service, Tx,
    aggregate::NotCancelSafe,
    consumer::ConsumerState,
    replay::{Replay, Selection},
    testing::fault::{Fault, FaultPoint, arm},
    transport::{DatabaseSource, DatabaseTransport, Incoming, PublishError, Publisher as _, Source as _},
};
use outbox_test_support::{
    Kind, TestDb,
    database_server::DatabaseServer,
    database_transport::{
        append, connect, consumer, create_tables, enable_fanout, envelope, instances, messages, new_transport, next,
        open, publish_to_feed, raise, receive, record, register, subscribe, unread, until_applied, until_divided,
        until_empty, until_instances, until_read, within,
    },
    fixtures::tally::{Tally, TallyEvent},
    pooler::Pooler,
    projection::visit,
    retention::age,
};
use sea_orm::{ConnectionTrait as _, DatabaseTransaction, IsolationLevel, TransactionTrait as _};

/// A reader trims the feed and searches the whole queue once in three leases.
const SHORT_LEASE: Duration = Duration::from_millis(200);

/// Publishes one batch on PostgreSQL, without the search of the whole queue that would conceal a skipped event.
const PUBLISH: &str = "SELECT outbox_publish_to_feed(512, false)";

async fn save_uncommitted(db: &TestDb, id: i64) -> DatabaseTransaction {
    let mut tally = Tally::open(id, 0);
    let tx = db.begin().await;
    tally.save(&NotCancelSafe(&tx)).await.unwrap();
    tx
}

async fn record_arrival(_: TallyEvent, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    let id = delivery.aggregate_id();
    tx.execute_unprepared(&format!("INSERT INTO arrivals SELECT {id}, count(*) FROM arrivals")).await?;
    Ok(())
}

#[databases(sqlite, postgres, mariadb)]
async fn projection_with_two_replicas_applies_saves_in_commit_order(db: TestDb) {
    create_tables(&db).await;
    db.run("CREATE TABLE arrivals (id bigint NOT NULL, predecessors bigint NOT NULL)").await;
    let mut replicas = Vec::new();
    for is_standby in [false, true] {
        // The consumer makes both replicas publish.
        let replica =
            Service::builder(db.connect().await).transport(new_transport(&db)).consumer("billing", |c| c.on(record));
        let replica = replica.projection("arrivals", |p| p.table("arrivals").on(record_arrival)).start().await.unwrap();
        let mut status = replica.status().consumer("arrivals").unwrap();
        within(status.wait_for(|s| if is_standby { s.state() == ConsumerState::Standby } else { s.caught_up }))
            .await
            .map(drop)
            .unwrap();
        replicas.push(replica);
    }
    for id in 0..80 {
        let _ = open(&db, id, 1).await;
        if id == 60 {
            replicas.remove(0).stop().await.unwrap();
        }
    }
    db.until("SELECT count(*) FROM arrivals", 80).await;
    assert_eq!(db.count("SELECT count(*) FROM arrivals WHERE id <> predecessors").await, 0);
    replicas.remove(0).stop().await.unwrap();
}

#[databases(postgres, mariadb)]
async fn open_saves_delay_nothing_and_arrive_only_if_they_commit(db: TestDb) {
    create_tables(&db).await;
    let mut source = connect(&new_transport(&db), "billing").await;
    let committed = save_uncommitted(&db, 1).await;
    let rolled_back = save_uncommitted(&db, 2).await;
    // Several batches and heartbeats pass the two positions.
    for id in 3..8 {
        let _ = open(&db, id, 1).await;
        assert_eq!(receive(&mut source, 1).await, [1]);
        until_read(&db).await;
    }
    rolled_back.rollback().await.unwrap();
    committed.commit().await.unwrap();
    raise(&db, &mut outbox_runtime::testing::loaded(Tally::open(1, 0)).unwrap()).await;
    assert_eq!(receive(&mut source, 2).await, [1, 2]);
    until_read(&db).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn contending_writers_and_feed_writers_keep_one_order_without_duplicates(db: TestDb) {
    let mut sources = Vec::new();
    for name in ["billing", "mail", "search"] {
        sources.push(connect(&new_transport(&db).poll_interval(Duration::from_millis(1)), name).await);
    }
    join_all([1, 2, 1, 2, 1, 2, 1, 2].map(async |user: i64| {
        for _ in 0..25 {
            visit(&db, user..=user).await;
        }
    }))
    .await;
    let mut orders = Vec::new();
    for source in &mut sources {
        let mut order = Vec::new();
        let mut positions = HashMap::<String, i64>::new();
        for _ in 0..200 {
            let incoming = next(source).await;
            let context = &incoming.envelope().context;
            let position = positions.entry(context.aggregate_id.clone()).or_default();
            *position += 1;
            assert_eq!(context.aggregate_sequence, *position);
            order.push(context.event_id);
            incoming.acknowledge().await.unwrap();
        }
        orders.push(order);
    }
    assert!(orders.iter().all(|order| *order == orders[0]));
    until_read(&db).await;
}

#[databases(postgres)]
async fn cached_queue_positions_are_refused_at_startup(db: TestDb) {
    let start = || {
        Service::builder(db.conn.clone()).transport(new_transport(&db)).consumer("billing", |c| c.on(record)).start()
    };
    db.run("ALTER TABLE outbox_pending ALTER position SET CACHE 20").await;
    let error = messages(within(start()).await.unwrap_err());
    let remedy = "ALTER TABLE outbox_pending ALTER position SET CACHE 1 SET INCREMENT 1";
    assert!(error.contains(remedy), "{error}");
    db.run(remedy).await;
    within(start()).await.unwrap().stop().await.unwrap();
}

#[databases(extended(mariadb))]
async fn relaxed_flushing_is_refused_at_startup(kind: Kind) {
    // The setting applies to the whole server.
    let server = DatabaseServer::start(kind).await;
    let db = TestDb::empty_on(kind, server.url()).await;
    db.migrate().await;
    let start = || {
        Service::builder(db.conn.clone()).transport(new_transport(&db)).consumer("billing", |c| c.on(record)).start()
    };
    db.run("SET GLOBAL innodb_flush_log_at_trx_commit = 2").await;
    let error = messages(within(start()).await.unwrap_err());
    assert!(error.contains("set `innodb_flush_log_at_trx_commit` to 1"), "{error}");
    db.run("SET GLOBAL innodb_flush_log_at_trx_commit = 1").await;
    within(start()).await.unwrap().stop().await.unwrap();
}

/// Queues and publishes 100,000 events. A feed writer that visited their live or dead rows would access about 1,000
/// pages.
async fn assert_cost_of_batches_is_flat(db: &TestDb, kept_rows: i64) {
    // One connection, which caches its plans while the queue is almost empty.
    let mut feed_writer = db.share();
    feed_writer.conn = db.connect_with(1).await;
    let enqueue = "INSERT INTO outbox_pending (lane, event_id) SELECT 0, gen_random_uuid() FROM generate_series";
    for (added, batches) in [(0, 0), (100_000, 0), (0, 200)] {
        feed_writer.run(&format!("{enqueue}(1, {added})")).await;
        for _ in 0..batches {
            feed_writer.run(PUBLISH).await;
        }
        feed_writer.run_and_flush(&format!("{enqueue}(1, 10)")).await;
        let before = db.buffers("outbox_(pending|feed)").await;
        for _ in 0..10 {
            feed_writer.run_and_flush("SELECT outbox_publish_to_feed(1, false)").await;
        }
        let pages = (db.buffers("outbox_(pending|feed)").await - before) / 10;
        assert!((1..60).contains(&pages), "{pages} pages per batch after {added} saves and {batches} batches");
    }
    assert_eq!((db.rows("outbox_pending").await, unread(db).await), (kept_rows, 100_030));
}

#[databases(extended(postgres))]
async fn cost_of_a_batch_stays_flat_under_an_old_snapshot(db: TestDb) {
    subscribe(&db, "billing").await.unwrap();
    db.run("ALTER TABLE outbox_pending SET (autovacuum_enabled = off)").await;
    let snapshot = db.conn.begin_with_config(Some(IsolationLevel::RepeatableRead), None).await.unwrap();
    snapshot.execute_unprepared("SELECT count(*) FROM outbox_meta").await.unwrap();
    assert_cost_of_batches_is_flat(&db, 0).await;
    snapshot.rollback().await.unwrap();
}

#[databases(extended(postgres))]
async fn cost_of_a_batch_stays_flat_beside_a_stopped_relay_and_an_open_save(db: TestDb) {
    create_tables(&db).await;
    enable_fanout(&db).await;
    subscribe(&db, "billing").await.unwrap();
    db.run("ALTER TABLE outbox_pending SET (autovacuum_enabled = off)").await;
    let late = save_uncommitted(&db, 1).await;
    assert_cost_of_batches_is_flat(&db, 100_030).await;
    late.commit().await.unwrap();
    db.run(PUBLISH).await;
    assert_eq!((db.rows("outbox_pending WHERE in_feed").await, unread(&db).await), (100_031, 100_031));
}

#[databases(extended(postgres))]
async fn cost_of_a_batch_stays_flat_while_a_save_is_open(db: TestDb) {
    create_tables(&db).await;
    subscribe(&db, "billing").await.unwrap();
    db.run("ALTER TABLE outbox_pending SET (autovacuum_enabled = off)").await;
    let late = save_uncommitted(&db, 1).await;
    assert_cost_of_batches_is_flat(&db, 0).await;
    late.commit().await.unwrap();
    db.run(PUBLISH).await;
    assert_eq!((db.rows("outbox_pending").await, unread(&db).await), (0, 100_031));
}

#[databases(postgres)]
async fn dump_with_transaction_ids_of_another_server_skips_nothing(db: TestDb) {
    create_tables(&db).await;
    subscribe(&db, "billing").await.unwrap();
    for (id, foreign) in [(10, "3"), (20, "1000000000000")] {
        // The dump has a pending event below one that has been published.
        let dumped = save_uncommitted(&db, id).await;
        let mut tally = open(&db, id + 1, 1).await;
        db.run(PUBLISH).await;
        dumped.commit().await.unwrap();
        db.run(&format!("UPDATE outbox_feed SET sweep_xid = '{foreign}'")).await;

        let late = save_uncommitted(&db, id + 2).await;
        for _ in 0..3 {
            raise(&db, &mut tally).await;
            db.run(PUBLISH).await;
        }
        late.commit().await.unwrap();
        db.run(PUBLISH).await;
        assert_eq!(db.rows("outbox_pending").await, 0, "{foreign}");
        let stored = db.texts("SELECT sweep_xid::text FROM outbox_feed ORDER BY first_position DESC").await;
        assert_ne!(stored[0], foreign, "gaps would never expire");
    }
    assert_eq!(receive(&mut connect(&new_transport(&db), "billing").await, 12).await, [1, 1, 2, 3, 4, 1].repeat(2));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn reset_of_queue_positions_skips_nothing(db: TestDb) {
    create_tables(&db).await;
    subscribe(&db, "billing").await.unwrap();
    let mut tally = open(&db, 1, 2).await;
    publish_to_feed(&db).await;
    let postgres = "ALTER TABLE outbox_pending ALTER position RESTART";
    let reset = db.by_kind("DELETE FROM sqlite_sequence", postgres, "TRUNCATE outbox_pending");
    db.run(reset).await;
    for _ in 0..3 {
        raise(&db, &mut tally).await;
    }
    let mut source = connect(&new_transport(&db).lease(SHORT_LEASE), "billing").await;
    assert_eq!(receive(&mut source, 5).await, [1, 2, 3, 4, 5]);

    db.run(reset).await;
    raise(&db, &mut tally).await;
    assert_eq!(receive(&mut source, 1).await, [6]);
}

/// Imitates a crash after which the events 1 and 2 of aggregate `new` have the positions of two lost ones. The returned
/// source has delivered the first lost event, and buffered the second.
async fn lose_tail(db: &TestDb) -> (DatabaseSource, Incoming) {
    let new = [envelope("new", 1), envelope("new", 2)];
    for event in &new {
        append(&db.conn, event).await.unwrap();
    }
    db.run("DELETE FROM outbox_pending").await;
    for sequence in [11, 12] {
        append(&db.conn, &envelope("lost", sequence)).await.unwrap();
    }
    let mut source = connect(&new_transport(db), "billing").await;
    let lost = next(&mut source).await;
    let hex = new.map(|event| event.context.event_id.simple().to_string()).concat();
    let ids = format!("{}{hex}'", db.by_kind("X'", r"'\x", "X'"));
    // No statement outlives a crash. Without the lock, one poll could see both the old tail and later events.
    let lock = db.by_kind("", "LOCK TABLE outbox_feed;", "");
    db.run(&format!("{lock} UPDATE outbox_feed SET stamp = stamp - 1, event_ids = {ids} WHERE first_position = 1"))
        .await;
    (source, lost)
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn cursor_within_a_lost_tail_is_not_stored(db: TestDb) {
    let (mut source, lost) = lose_tail(&db).await;
    lost.acknowledge().await.unwrap();
    source.disconnect().await;
    assert_eq!(receive(&mut connect(&new_transport(&db), "billing").await, 2).await, [1, 2]);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn reader_drops_a_lost_tail_and_ignores_its_late_acknowledgement(db: TestDb) {
    let (mut source, lost) = lose_tail(&db).await;
    // The second batch proves that the reader has finished a poll since the loss.
    for sequence in [3, 4] {
        append(&db.conn, &envelope("new", sequence)).await.unwrap();
        until_empty(&db, "outbox_pending").await;
    }
    let outstanding = next(&mut source).await;
    assert_eq!(outstanding.envelope().context.aggregate_sequence, 1);
    lost.acknowledge().await.unwrap();
    assert_eq!(receive(&mut source, 3).await, [2, 3, 4]);
    source.disconnect().await;
    assert_eq!(receive(&mut connect(&new_transport(&db), "billing").await, 1).await, [1]);
}

#[databases(sqlite, extended(postgres, mariadb))]
#[ignore = "arms a process-wide fault"]
async fn instance_takes_over_from_one_that_freezes_during_a_feed_write(db: TestDb) {
    create_tables(&db).await;
    let _frozen = connect(&new_transport(&db).lease(Duration::from_secs(1)), "billing").await;
    until_instances(&db, 1).await;
    let mut fault = arm(FaultPoint::DuringFeedWrite, Fault::Delay(Duration::from_hours(1)), 1);
    let mut tally = open(&db, 1, 2).await;
    within(fault.reached()).await;
    raise(&db, &mut tally).await;
    let mut other = connect(&new_transport(&db), "billing").await;
    assert_eq!(receive(&mut other, 3).await, [1, 2, 3]);
    until_read(&db).await;
    assert_eq!(instances(&db).await, 1, "the frozen instance has resumed");
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn processes_divide_the_slots_and_each_slot_keeps_its_cursor(db: TestDb) {
    let transport = || new_transport(&db).lease(Duration::from_secs(5));
    let mut fast = connect(&transport(), "billing").await;
    let mut stuck = connect(&transport(), "billing").await;
    until_divided(&db).await;
    visit(&db, 1..=40).await;
    let mut outstanding = Vec::new();
    for _ in 0..40 {
        tokio::select! {
            incoming = next(&mut fast) => incoming.acknowledge().await.unwrap(),
            incoming = next(&mut stuck) => outstanding.push(incoming),
        }
    }
    assert!((1..40).contains(&outstanding.len()));
    // If `stuck` left first, `fast` could take over its slots and position before storing the last acknowledgements.
    fast.disconnect().await;
    stuck.disconnect().await;

    let mut successor = connect(&transport(), "billing").await;
    for expected in &outstanding {
        let incoming = next(&mut successor).await;
        assert_eq!(incoming.envelope(), expected.envelope());
        incoming.acknowledge().await.unwrap();
    }
    until_read(&db).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn source_buffers_few_events_of_500_kilobytes(db: TestDb) {
    let payload = serde_json::json!("x".repeat(500_000));
    let save = async |sequence: i64| {
        let mut event = envelope("1", sequence);
        event.payload = payload.clone();
        append(&db.conn, &event).await.unwrap();
    };
    for sequence in 1..=35 {
        save(sequence).await;
    }
    let mut source = connect(&new_transport(&db), "billing").await;
    // The reader could read another page after each of these batches.
    for sequence in 36..=40 {
        save(sequence).await;
        until_empty(&db, "outbox_pending").await;
    }
    db.run("UPDATE outbox_events SET event_type = 'unread'").await;
    let mut buffered = 0;
    for sequence in 1..=40 {
        let incoming = next(&mut source).await;
        let event = incoming.envelope();
        assert_eq!((event.context.aggregate_sequence, event.payload == payload), (sequence, true));
        buffered += usize::from(event.event_type != "unread");
        incoming.acknowledge().await.unwrap();
    }
    assert!((1..=18).contains(&buffered), "{buffered} events");
}

#[databases(postgres)]
async fn feed_works_through_a_pooler_in_transaction_mode(db: TestDb) {
    create_tables(&db).await;
    // With one server connection, a setting that outlived its transaction would reach every client.
    let pgbouncer = Pooler::in_transaction_mode(&db, 1);
    let mut pooled = db.share();
    pooled.conn = pgbouncer.connect(&db, 4).await;
    pooled.run("SET synchronous_commit = on").await;
    let service =
        Service::builder(pooled.conn.clone()).transport(new_transport(&pooled)).consumer("billing", |c| c.on(record));
    let service = service.start().await.unwrap();
    for id in 0..10 {
        let _ = open(&pooled, id, 3).await;
    }
    until_read(&db).await;
    service.stop().await.unwrap();
    assert_eq!((db.rows("applied").await, db.rows("outbox_consumer_parked").await), (30, 0));
    assert_eq!(pooled.texts("SELECT current_setting('synchronous_commit')").await, ["on"]);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn trimming_keeps_batches_that_are_recent_unread_in_the_log_or_last(db: TestDb) {
    let transport = new_transport(&db).lease(SHORT_LEASE);
    let mut fast = connect(&transport, "fast").await;
    let mut slow = connect(&transport, "slow").await;
    for sequence in 1..=5 {
        append(&db.conn, &envelope("1", sequence)).await.unwrap();
        receive(&mut fast, 1).await;
    }
    receive(&mut slow, 2).await;
    let unacknowledged = [next(&mut slow).await, next(&mut slow).await, next(&mut slow).await];
    db.run("DELETE FROM outbox_events WHERE aggregate_sequence <> 4").await;
    let first = "SELECT min(first_position) FROM outbox_feed";
    for (old, kept) in [("first_position <= 1", 1), ("first_position > 1", 3)] {
        age(&db, "outbox_feed", "published_at", 2, old).await;
        db.until(first, kept).await;
    }
    for incoming in unacknowledged {
        incoming.acknowledge().await.unwrap();
    }
    db.until(first, 4).await;
    db.run("DELETE FROM outbox_events").await;
    db.until(first, 5).await;
    append(&db.conn, &envelope("1", 6)).await.unwrap();
    assert_eq!(receive(&mut slow, 1).await, [6]);
}

#[databases(postgres)]
async fn listening_transport_polls_after_each_notification(db: TestDb) {
    let (pool, statements) = db.connect_recording().await;
    let transport = DatabaseTransport::new(pool).poll_interval(Duration::from_hours(1)).listen(true);
    let mut source = connect(&transport, "billing").await;
    let notify = "SELECT pg_notify('outbox_' || current_schema()::regnamespace::oid, 'committed')";
    within(async {
        // Without notifications, the interval doubles after each poll.
        let mut polls = 0;
        while polls < 50 {
            db.run(notify).await;
            polls += statements.try_iter().filter(|statement| statement.sql.contains("is_intact")).count();
        }
    })
    .await;
    append(&db.conn, &envelope("1", 1)).await.unwrap();
    db.run(notify).await;
    assert_eq!(receive(&mut source, 1).await, [1]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn replay_takes_effect_only_in_its_recipient(db: TestDb) {
    create_tables(&db).await;
    register(&db, "billing").await;
    register(&db, "mail").await;
    let _ = open(&db, 1, 2).await;
    publish_to_feed(&db).await;
    // Both consumers miss the events.
    db.run("UPDATE outbox_subscriptions SET next_position = 3").await;
    let billing = consumer(&db.conn, "billing").start(new_transport(&db).source()).await.unwrap();
    let mail = consumer(&db.conn, "mail").start(new_transport(&db).source()).await.unwrap();
    within(Replay::publish(db.conn.clone(), Selection::all().recipient("mail"), new_transport(&db)).run())
        .await
        .unwrap();
    until_applied(&db, "mail", 2).await;
    until_read(&db).await;
    assert_eq!((db.rows("applied").await, db.rows("outbox_consumer_parked").await), (2, 0));
    billing.stop().await.unwrap();
    mail.stop().await.unwrap();
}

#[databases(sqlite)]
async fn transport_publishes_only_replays_of_its_log(db: TestDb) {
    subscribe(&db, "billing").await.unwrap();
    let logged = envelope("1", 1);
    let mut unknown = envelope("2", 1);
    append(&db.conn, &logged).await.unwrap();
    unknown.context.headers.insert("outbox-replay".into(), "again".into());
    assert!(matches!(new_transport(&db).publish(&logged).await, Err(PublishError::Unavailable { .. })));
    assert!(matches!(new_transport(&db).publish(&unknown).await, Err(PublishError::Rejected { .. })));
    assert_eq!(unread(&db).await, 1);
}
