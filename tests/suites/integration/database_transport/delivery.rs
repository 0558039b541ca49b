//! Delivery to consumers that start, stop and fail independently.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use outbox_runtime::{
    Consumer, Delivery, Envelope, Service, Tx,
    admin::{self, Cleanup},
    consumer::ConsumerError,
    transport::{
        ConsumerInfo, DatabaseSource, DatabaseTransport, Incoming, LagFuture, Publisher as _, Source, SourceError,
    },
};
use outbox_test_support::{
    Kind, TestDb,
    database_transport::{
        Calls, append, connect, consumer, create_tables, envelope, instances, new_transport, next, open,
        publish_to_feed, raise, receive, record, register, unread, until_applied, until_empty, until_instances,
        until_read, within,
    },
    fixtures::tally::TallyEvent,
    retention::age,
};
use tokio::sync::{Notify, Semaphore};

#[databases(sqlite, extended(postgres, mariadb))]
async fn old_replica_publishes_events_for_a_consumer_that_it_does_not_know(db: TestDb) {
    create_tables(&db).await;
    let old = Service::builder(db.conn.clone()).transport(new_transport(&db)).consumer("billing", |c| c.on(record));
    let old = old.start().await.unwrap();
    let calls = Calls::default();
    let start_new = || calls.attach(consumer(&db.conn, "mail")).start(new_transport(&db).source());
    let new = start_new().await.unwrap();
    until_instances(&db, 2).await;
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
    assert_eq!((unread(&db).await, instances(&db).await), (0, 0));
}

#[databases(sqlite, postgres, mariadb)]
async fn consumers_that_start_after_their_producer_run_all_effects(db: TestDb) {
    create_tables(&db).await;
    let producer = Service::builder(db.conn.clone()).transport(new_transport(&db)).start().await.unwrap();
    // Events stay pending until the first consumer runs, which therefore needs no start.
    let _ = open(&db, 1, 2).await;
    let calls = Calls::default();
    let first = calls.attach(Consumer::builder(db.conn.clone(), "first").on(record));
    let first = first.start(new_transport(&db).source()).await.unwrap();
    until_applied(&db, "first", 2).await;
    assert_eq!(calls.sequences(), [1, 2]);
    first.stop().await.unwrap();
    producer.stop().await.unwrap();
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn late_consumer_runs_the_effects_of_events_before_its_first_start(db: TestDb) {
    create_tables(&db).await;
    register(&db, "billing").await;
    let _ = open(&db, 1, 2).await;
    publish_to_feed(&db).await;
    let calls = Calls::default();
    let mail = calls.attach(consumer(&db.conn, "mail")).start(new_transport(&db).source()).await.unwrap();
    until_applied(&db, "mail", 2).await;
    assert_eq!(calls.sequences(), [1, 2]);
    mail.stop().await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn stopped_consumer_delays_no_other_and_its_events_survive_retention(db: TestDb) {
    create_tables(&db).await;
    register(&db, "stopped").await;
    register(&db, "billing").await;
    let _ = open(&db, 1, 3).await;
    age(&db, "outbox_events", "recorded_at", 2, "1 = 1").await;
    let billing = consumer(&db.conn, "billing").start(new_transport(&db).source()).await.unwrap();
    until_applied(&db, "billing", 3).await;
    billing.stop().await.unwrap();
    let expire = async || Cleanup::older_than(Duration::ZERO).run(&db.conn).await.unwrap().deleted;
    assert_eq!(expire().await, 0);

    let listed = admin::unstable::subscriptions(&db.conn).await.unwrap();
    let backlogs: Vec<_> = listed.iter().map(|s| (&*s.consumer, s.backlog > 0, s.oldest.is_some())).collect();
    assert_eq!(backlogs, [("billing", false, false), ("stopped", true, true)]);
    let stopped = consumer(&db.conn, "stopped").start(new_transport(&db).source()).await.unwrap();
    until_applied(&db, "stopped", 3).await;
    stopped.stop().await.unwrap();
    assert_eq!(expire().await, 3);
}

#[databases(sqlite, postgres, mariadb)]
async fn events_that_are_published_twice_are_applied_once(db: TestDb) {
    create_tables(&db).await;
    register(&db, "billing").await;
    let _ = open(&db, 1, 3).await;
    db.run("CREATE TABLE unfinished AS SELECT lane, event_id FROM outbox_pending").await;
    publish_to_feed(&db).await;
    // A feed writer would recognize the events of the last batch.
    let _ = open(&db, 2, 1).await;
    publish_to_feed(&db).await;
    db.run("INSERT INTO outbox_pending (lane, event_id) SELECT lane, event_id FROM unfinished").await;
    publish_to_feed(&db).await;
    assert_eq!(unread(&db).await, 7);
    let billing = consumer(&db.conn, "billing").start(new_transport(&db).source()).await.unwrap();
    until_read(&db).await;
    billing.stop().await.unwrap();
    assert_eq!((db.rows("applied").await, db.rows("outbox_consumer_parked").await), (4, 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn event_takes_effect_once_if_its_instance_is_replaced_during_the_handler(kind: Kind) {
    // A handler on SQLite blocks all writes to its database, so the inbox is in another.
    let db = TestDb::new(kind).await;
    let inbox = TestDb::new(kind).await;
    create_tables(&inbox).await;
    let entered = Arc::new(Notify::new());
    let gate = Arc::new(Semaphore::new(0));
    let notify = Arc::clone(&entered);
    let permits = Arc::clone(&gate);
    let slow = Consumer::builder(inbox.conn.clone(), "billing").on(
        async move |event: TallyEvent, delivery: Delivery, tx: &Tx| {
            notify.notify_one();
            permits.acquire().await?.forget();
            record(event, delivery, tx).await
        },
    );
    // This instance does not renew its heartbeat during the test.
    let slow = slow.start(new_transport(&db).lease(Duration::from_hours(1)).source()).await.unwrap();
    inbox.until(r#"SELECT count(*) FROM outbox_consumer_registry WHERE record LIKE '%"stage":"live"%'"#, 1).await;
    until_instances(&db, 1).await;
    append(&db.conn, &envelope("1", 1)).await.unwrap();
    within(entered.notified()).await;
    db.run("DELETE FROM outbox_subscribers").await;

    let mut successor = connect(&new_transport(&db), "billing").await;
    let receiver = OneDelivery { delivery: Some(next(&mut successor).await), source: successor };
    let release = async { gate.add_permits(1) };
    let (result, ()) = within(async { tokio::join!(consumer(&inbox.conn, "billing").run(receiver), release) }).await;
    result.unwrap();
    slow.stop().await.unwrap();
    assert_eq!((inbox.rows("applied").await, unread(&db).await), (1, 0));
}

#[databases(sqlite, postgres, mariadb)]
async fn instances_divide_the_aggregates_and_take_over_after_a_stop(db: TestDb) {
    // Only a clean handover can finish in time.
    let transport = new_transport(&db).lease(Duration::from_hours(1));
    let mut first = connect(&transport, "billing").await;
    let mut second = connect(&transport, "billing").await;
    until_instances(&db, 2).await;
    let events: Vec<_> = (0..40).map(|id| envelope(&id.to_string(), 1)).collect();
    for event in &events {
        append(&db.conn, event).await.unwrap();
    }
    let mut shares = [Vec::new(), Vec::new()];
    while shares[0].len() + shares[1].len() < events.len() {
        let (index, incoming) = tokio::select! {
            incoming = next(&mut first) => (0, incoming),
            incoming = next(&mut second) => (1, incoming),
        };
        shares[index].push(incoming);
    }
    let [abandoned, kept] = shares;
    let ids =
        |share: &[Incoming]| -> Vec<_> { share.iter().map(|incoming| incoming.envelope().context.event_id).collect() };
    assert!(!abandoned.is_empty() && !kept.is_empty());
    assert!(ids(&abandoned).iter().all(|id| !ids(&kept).contains(id)));
    first.disconnect().await;
    for expected in ids(&abandoned) {
        let incoming = next(&mut second).await;
        assert_eq!(incoming.envelope().context.event_id, expected);
        incoming.acknowledge().await.unwrap();
    }
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn envelopes_arrive_unchanged_and_dropped_ones_are_delivered_again(db: TestDb) {
    let transport = new_transport(&db);
    let mut source = connect(&transport, "billing").await;
    let mut events = [envelope("1", 1), envelope("1", 2), envelope("1", 2)];
    events[0].payload = serde_json::json!({ "text": "\u{1}\"\\ \u{1f600}".repeat(5_000) });
    events[2] = events[1].clone();
    events[2].context.headers.insert("outbox-replay".into(), "again".into());
    for event in &events[..2] {
        append(&db.conn, event).await.unwrap();
    }
    until_empty(&db, "outbox_pending").await;
    transport.publish(&events[2]).await.unwrap();
    drop(next(&mut source).await);
    for event in &events {
        let incoming = next(&mut source).await;
        assert_eq!(incoming.envelope(), event);
        incoming.acknowledge().await.unwrap();
    }
    source.disconnect().await;
    assert_eq!(unread(&db).await, 0);
}

/// SQLite runs one transaction at a time.
#[databases(extended(postgres, mariadb))]
async fn handlers_of_one_consumer_use_two_threads_at_once(db: TestDb) {
    create_tables(&db).await;
    register(&db, "billing").await;
    let blocked = Arc::new(AtomicUsize::new(0));
    let have_met = Arc::new(AtomicBool::new(false));
    let billing = consumer(&db.conn, "billing").on(async move |_: Envelope, _: Delivery, _: &Tx| {
        while !have_met.load(SeqCst) {
            have_met.fetch_or(blocked.fetch_add(1, SeqCst) == 1, SeqCst);
            std::thread::sleep(Duration::from_millis(20));
            blocked.fetch_sub(1, SeqCst);
            // Tokio may have queued the other handler, or its I/O, on this thread.
            tokio::task::yield_now().await;
        }
        Ok(())
    });
    let _ = (open(&db, 1, 1).await, open(&db, 2, 1).await);
    let billing = billing.start(new_transport(&db).source()).await.unwrap();
    until_applied(&db, "billing", 2).await;
    billing.stop().await.unwrap();
}

#[tokio::test]
async fn service_runs_on_a_single_connection() {
    let db = TestDb::new(Kind::Sqlite).await;
    create_tables(&db).await;
    let pool = db.connect_with(1).await;
    let service = Service::builder(pool).consumer("billing", |c| c.on(record));
    let service = service.start().await.unwrap();
    let _ = open(&db, 1, 5).await;
    until_applied(&db, "billing", 5).await;
    service.stop().await.unwrap();
}

#[tokio::test]
#[ignore = "counts polls, which any save in the process causes"]
async fn sources_share_their_batches_reads_and_polls() {
    let db = TestDb::new(Kind::Sqlite).await;
    let (pool, statements) = db.connect_recording().await;
    let transport = DatabaseTransport::new(pool).poll_interval(Duration::from_millis(20));
    let mut sources = Vec::new();
    for index in 0..10 {
        sources.push(connect(&transport, &format!("consumer-{index}")).await);
    }
    create_tables(&db).await;
    until_instances(&db, 10).await;
    statements.try_iter().for_each(drop);
    let _ = open(&db, 1, 50).await;
    for source in &mut sources {
        receive(source, 50).await;
    }
    until_read(&db).await;
    let idle_since = tokio::time::Instant::now();
    let executed: Vec<_> = statements.try_iter().collect();
    for part in ["INSERT INTO outbox_feed", "e.payload"] {
        assert_eq!(executed.iter().filter(|statement| statement.sql.contains(part)).count(), 1, "{part}");
    }
    within(async {
        let mut polls = 0;
        while polls < 30 {
            tokio::time::sleep(Duration::from_millis(10)).await;
            polls += statements.try_iter().filter(|statement| statement.sql.contains("is_intact")).count();
        }
    })
    .await;
    // With a poll per source, three intervals would suffice.
    assert!(idle_since.elapsed() > Duration::from_millis(200));
}

#[databases(postgres)]
async fn reads_do_not_depend_on_the_size_of_the_log(db: TestDb) {
    db.run("ALTER TABLE outbox_events SET (autovacuum_enabled = off)").await;
    db.run("VACUUM ANALYZE outbox_events").await;
    // One connection, which caches its plans while the log is almost empty.
    let mut reader = db.share();
    reader.conn = db.connect_with(1).await;
    let mut source = connect(&new_transport(&reader), "billing").await;
    for sequence in 1..=8 {
        append(&db.conn, &envelope("1", sequence)).await.unwrap();
        receive(&mut source, 1).await;
    }
    // A scan of these rows would access about 3,000 pages.
    db.run_and_flush(
        "INSERT INTO outbox_events (event_id, aggregate_sequence, occurred_at, schema_version, event_type,
           aggregate_type, aggregate_id, producer_id, sequence_name, sequence_id, payload)
         SELECT gen_random_uuid(), n, now(), 1, 'a', 'a', 'a', '', 'a', 'a', to_jsonb(repeat(' ', 1000))
         FROM generate_series(1, 20000) n",
    )
    .await;
    let pages = async || {
        reader.run("SELECT pg_stat_force_next_flush()").await;
        db.buffers("outbox_events").await
    };
    let before = pages().await;
    append(&db.conn, &envelope("1", 9)).await.unwrap();
    receive(&mut source, 1).await;
    let accessed = pages().await - before;
    assert!((1..100).contains(&accessed), "{accessed} pages");
}

/// Yields a delivery that `source` has already produced, and then closes.
struct OneDelivery {
    delivery: Option<Incoming>,
    source: DatabaseSource,
}

impl Source for OneDelivery {
    fn database(&self) -> Option<sea_orm::DatabaseConnection> {
        self.source.database()
    }

    async fn connect(&mut self, consumer: &ConsumerInfo) -> Result<(), SourceError> {
        self.source.connect(consumer).await
    }

    async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        Ok(self.delivery.take())
    }

    fn lag(&self) -> Option<LagFuture> {
        None
    }

    async fn disconnect(&mut self) {}
}

/// Forwards only the required methods.
struct IncompleteWrapper(DatabaseSource);

impl Source for IncompleteWrapper {
    async fn connect(&mut self, consumer: &ConsumerInfo) -> Result<(), SourceError> {
        self.0.connect(consumer).await
    }

    async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        self.0.next().await
    }

    fn lag(&self) -> Option<LagFuture> {
        self.0.lag()
    }

    async fn disconnect(&mut self) {
        self.0.disconnect().await;
    }
}

#[tokio::test]
async fn wrapper_that_omits_the_database_is_refused_before_it_subscribes() {
    let db = TestDb::new(Kind::Sqlite).await;
    let error =
        within(consumer(&db.conn, "billing").run(IncompleteWrapper(new_transport(&db).source()))).await.unwrap_err();
    let ConsumerError::Source(SourceError::Fatal { source, .. }) = &error else { panic!("{error:?}") };
    assert_eq!(source.to_string(), "a wrapper of `DatabaseSource` must forward `Source::database`");
    assert_eq!(db.rows("outbox_subscriptions").await, 0);
}
