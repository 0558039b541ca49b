//! A long log of other aggregates hides no event from a new handler, and does not slow down routine work.

use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use outbox_runtime::{
    Consumer,
    admin::{
        ConsumerProgress,
        erasure::{self, EraseOptions},
        unstable::{
            self,
            events::{self, EventFilter},
        },
    },
    event::Erased,
    replay::Selection,
    transport::StartFrom,
};
use outbox_test_support::{
    Kind, RETRY, TestDb,
    consumer::make_ledger,
    database_transport::{publish_to_feed, until_read},
    load::{FillSpec, fill},
    projection::{
        Joined, Ordered, Visited, catch_up, caught_up, expire, join,
        journal::{applied, journal, record, without_handlers},
        order, rebuild, start, until_progress, visit,
    },
    retention::{age, published_long_ago},
};
use sea_orm::ConnectionTrait as _;

/// Publishes `events` events of `tally` to the feed. That aggregate is linked, and no reader here handles its events.
async fn add_unrelated(db: &TestDb, first_id: i64, events: i64) {
    fill(db, FillSpec::new(first_id, events / 10, 10)).await;
    let reader = Consumer::builder(db.conn.clone(), "visits").start_from(StartFrom::Beginning).on(record::<Visited>);
    let running = start(db, reader).await;
    caught_up(&running).await;
    until_read(db).await;
    running.stop().await.unwrap();
}

/// Returns how many events the last catch-up of the journal has passed.
async fn passed(db: &TestDb) -> u64 {
    let records = db.texts("SELECT record FROM outbox_consumer_registry WHERE consumer_name = 'journal'").await;
    records[0].parse::<serde_json::Value>().unwrap()["catch_up"]["read"].as_u64().unwrap()
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn first_catch_up_and_rebuild_read_the_whole_feed(db: TestDb) {
    make_ledger(&db.conn).await;
    add_unrelated(&db, 1, 1_000).await;
    order(&db, 2..=2).await;
    add_unrelated(&db, 1_000, 5_000).await;
    order(&db, 1..=1).await;
    publish_to_feed(&db).await;
    // The clock must not decide where the catch-up begins.
    age(&db, "outbox_feed", "published_at", 2, "1 = 1").await;

    catch_up(&db, journal(&db)).await;
    assert_eq!((applied(&db).await.as_str(), passed(&db).await), ("2 1", 6_002));
    rebuild(&db, journal(&db)).await.unwrap();
    catch_up(&db, journal(&db)).await;
    assert_eq!((applied(&db).await.as_str(), passed(&db).await), ("2 1", 6_002));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn first_catch_up_keeps_unhandled_predecessors_and_events_from_before_the_feed(db: TestDb) {
    make_ledger(&db.conn).await;
    order(&db, 3..=3).await;
    published_long_ago(&db).await;
    add_unrelated(&db, 1, 3_000).await;
    visit(&db, 1..=1).await;
    join(&db, 1..=1).await;
    publish_to_feed(&db).await;

    catch_up(&db, journal(&db)).await;
    assert_eq!((applied(&db).await.as_str(), passed(&db).await), ("3 1", 3_003));
    assert_eq!(db.rows("outbox_consumer_parked").await, 0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn search_for_an_added_type_reaches_the_last_page_of_another_aggregate(db: TestDb) {
    make_ledger(&db.conn).await;
    fill(&db, FillSpec::new(1, 3, 1_500)).await;
    db.run("UPDATE outbox_events SET event_type = 'buy.ordered' WHERE sequence_id = '1' AND aggregate_sequence = 1")
        .await;
    join(&db, 1..=1).await;
    published_long_ago(&db).await;
    catch_up(&db, without_handlers(&db).on(record::<Joined>)).await;

    let projection = start(&db, journal(&db)).await;
    until_progress(&db, |progress| matches!(progress, ConsumerProgress::NeedsRebuild { .. })).await;
    projection.stop().await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn listing_continues_past_pages_without_a_match(db: TestDb) {
    fill(&db, FillSpec::new(0, 11_000, 1)).await;
    let headers = serde_json::json!({ outbox_runtime::event::CORRELATION_HEADER: "chain" });
    db.run(&format!("UPDATE outbox_events SET headers = '{headers}' WHERE aggregate_id IN ('0', '999', '1000')")).await;
    let mut filter = EventFilter::default();
    filter.correlation_id = Some("chain");
    for (limit, expected) in [(2, "1000 999"), (5, "1000 999 0")] {
        let found = events::list(&db.conn, &filter, limit).await.unwrap();
        assert_eq!(found.into_iter().map(|event| event.aggregate_id).collect::<Vec<_>>().join(" "), expected);
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn count_and_listing_by_aggregate_type_cover_every_page(db: TestDb) {
    for first_id in [0, 4_000, 8_000] {
        fill(&db, FillSpec::new(first_id, 4_000, 1)).await;
    }
    db.run("UPDATE outbox_events SET event_type = 'rare' WHERE aggregate_id IN ('0', '5000', '11999')").await;
    assert_eq!(Selection::all().count(&db.conn).await.unwrap(), 12_000);
    assert_eq!(Selection::all().event_type("rare").count(&db.conn).await.unwrap(), 3);
    let mut filter = EventFilter::default();
    (filter.aggregate_type, filter.event_type) = (Some("tally"), Some("rare"));
    assert_eq!(events::list(&db.conn, &filter, 5).await.unwrap().len(), 3);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn page_of_an_aggregate_follows_an_index(db: TestDb) {
    fill(&db, FillSpec::new(1, 1, 6_000)).await;
    let (pool, statements) = db.connect_recording().await;
    for aggregate_id in [Some("1"), None] {
        let mut filter = EventFilter::default();
        (filter.aggregate_type, filter.aggregate_id) = (Some("tally"), aggregate_id);
        for expected in [[6_000, 5_999], [5_998, 5_997]] {
            let page = events::list(&pool, &filter, 2).await.unwrap();
            assert_eq!(page.iter().map(|event| event.aggregate_sequence).collect::<Vec<_>>(), expected);
            filter.after = Some(page[1].event_id);
        }
    }
    if db.kind == Kind::Sqlite {
        let is_page = |sql: &str| sql.contains("outbox_status") && sql.contains("ORDER BY");
        let pages: Vec<_> = statements.try_iter().filter(|statement| is_page(&statement.sql)).collect();
        assert_eq!(pages.len(), 4);
        for mut page in pages {
            page.sql.insert_str(0, "EXPLAIN QUERY PLAN ");
            let rows = db.conn.query_all_raw(page).await.unwrap();
            let plan: Vec<String> = rows.iter().map(|row| row.try_get_by_index(3).unwrap()).collect();
            assert!(!plan.iter().any(|line| line.contains("TEMP B-TREE")), "{plan:#?}");
        }
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn new_projection_applies_the_events_of_a_type_that_has_moved_to_another_aggregate(db: TestDb) {
    make_ledger(&db.conn).await;
    // An earlier release has stored the type under `tally`, which no longer declares it.
    fill(&db, FillSpec::new(1, 210, 10)).await;
    db.run(r#"UPDATE outbox_events SET event_type = 'buy.ordered', payload = '{"user": 1}'"#).await;
    order(&db, 1..=10).await;
    publish_to_feed(&db).await;

    catch_up(&db, journal(&db)).await;
    assert_eq!(db.rows("ledger").await, 2_110);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn new_reader_of_erasures_receives_those_before_its_first_event(db: TestDb) {
    make_ledger(&db.conn).await;
    order(&db, 7..=7).await;
    let options = EraseOptions { partial: false, force: true, dry_run: false };
    erasure::erase(&db.conn, "buy", "7", RETRY, options).await.unwrap();
    add_unrelated(&db, 1, 3_000).await;
    join(&db, 1..=1).await;
    publish_to_feed(&db).await;

    catch_up(&db, without_handlers(&db).on(record::<Joined>).on(record::<Erased>)).await;
    assert_eq!(applied(&db).await, "7 1");
}

#[databases(extended(postgres))]
async fn search_for_an_added_type_finishes_under_a_statement_timeout(db: TestDb) {
    make_ledger(&db.conn).await;
    fill(&db, FillSpec::new(1, 4_000, 10)).await;
    published_long_ago(&db).await;
    catch_up(&db, without_handlers(&db).on(record::<Joined>)).await;
    db.run("ANALYZE").await;
    // Reading the type of every event now takes at least four seconds, however fast the server is.
    db.run(
        "DO $$ DECLARE others text; BEGIN
           SELECT string_agg(quote_ident(attname), ', ') INTO others FROM pg_attribute
           WHERE attrelid = 'outbox_events'::regclass AND attnum > 0 AND NOT attisdropped AND attname <> 'event_type';
           CREATE FUNCTION slow(value text) RETURNS text STABLE LANGUAGE plpgsql
             AS 'BEGIN PERFORM pg_sleep(0.001); RETURN value; END';
           ALTER TABLE outbox_events RENAME TO stored_events;
           EXECUTE format('CREATE VIEW outbox_events AS SELECT %s,
             CASE WHEN mod(aggregate_id::int, 10) = 0 THEN slow(event_type) ELSE event_type END AS event_type
             FROM stored_events', others);
           EXECUTE format('ALTER DATABASE %I SET statement_timeout = 2000', current_database());
         END $$",
    )
    .await;
    let mut limited = db.share();
    limited.conn = db.connect_with(4).await;

    let running = start(&limited, journal(&limited).aggregates(["tally"])).await;
    let searched = r#"SELECT count(*) FROM outbox_consumer_registry
                      WHERE record LIKE '%"buy.ordered":%' AND record LIKE '%"added_types":[]%'"#;
    db.until(searched, 1).await;
    running.stop().await.unwrap();
}

#[databases(postgres)]
async fn added_handler_waits_for_a_lock_that_outlasts_the_statement_timeout(db: TestDb) {
    make_ledger(&db.conn).await;
    catch_up(&db, without_handlers(&db).on(record::<Joined>)).await;
    let delivery = db.begin().await;
    delivery.execute_unprepared("LOCK TABLE outbox_consumer_generations IN SHARE MODE").await.unwrap();
    db.run("DO $$ BEGIN EXECUTE format('ALTER DATABASE %I SET statement_timeout = 300', current_database()); END $$")
        .await;
    let mut limited = db.share();
    limited.conn = db.connect_with(4).await;

    let release = async {
        tokio::time::sleep(Duration::from_millis(1_500)).await;
        delivery.rollback().await.unwrap();
    };
    let (running, ()) = tokio::join!(start(&limited, journal(&limited)), release);
    running.stop().await.unwrap();
}

/// Returns how many buffers of the log and the feed `work` uses. `db` must have a single connection.
async fn buffers(db: &TestDb, work: impl FnOnce(&TestDb) -> LocalBoxFuture<'_, ()>) -> i64 {
    // A session reports its counts when it ends. This includes the sessions of dedicated pools.
    const END_SESSIONS: &str = "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity
        WHERE datname = current_database() AND pid <> pg_backend_pid() AND backend_type = 'client backend'";
    db.run_and_flush(END_SESSIONS).await;
    let before = db.buffers("outbox_(events|feed)").await;
    let mut session = db.share();
    session.conn = db.connect_with(4).await;
    work(&session).await;
    session.conn.close_by_ref().await.unwrap();
    db.run_and_flush(END_SESSIONS).await;
    db.buffers("outbox_(events|feed)").await - before
}

/// The operations whose cost is compared. Each builds on the previous ones.
#[derive(Clone, Copy, Debug)]
enum Operation {
    NewConsumer,
    NewProjection,
    AddedType,
    RestartAndIdle,
    Cleanup,
    Status,
    ListNewest,
    ListCorrelated,
    Doctor,
}

impl Operation {
    async fn run(self, db: &TestDb) {
        match self {
            Self::NewConsumer => {
                catch_up(db, Consumer::builder(db.conn.clone(), "orders").on(record::<Ordered>)).await;
            }
            Self::NewProjection => {
                join(db, 1..=3).await;
                publish_to_feed(db).await;
                catch_up(db, without_handlers(db).on(record::<Joined>)).await;
                assert_eq!(applied(db).await, "1 2 3");
            }
            Self::AddedType => {
                let running = start(db, journal(db)).await;
                caught_up(&running).await;
                db.until(
                    r#"SELECT count(*) FROM outbox_consumer_registry WHERE record NOT LIKE '%"added_types":[]%'"#,
                    0,
                )
                .await;
                running.stop().await.unwrap();
            }
            Self::RestartAndIdle => {
                let running = start(db, journal(db)).await;
                tokio::time::sleep(Duration::from_secs(2)).await;
                running.stop().await.unwrap();
            }
            Self::Cleanup => assert_eq!(expire(db).await, 0),
            Self::Status => {
                unstable::status(&db.conn).await.unwrap();
                unstable::examine_quickly(&db.conn).await.unwrap();
            }
            Self::ListNewest => assert_eq!(events::list(&db.conn, &EventFilter::default(), 5).await.unwrap().len(), 5),
            Self::ListCorrelated => {
                let mut filter = EventFilter::default();
                filter.correlation_id = Some("unknown");
                assert!(events::list(&db.conn, &filter, 5).await.unwrap().is_empty());
            }
            Self::Doctor => {
                unstable::examine(&db.conn).await.unwrap();
            }
        }
    }
}

#[databases(extended(postgres))]
async fn buffers_do_not_grow_with_unrelated_history(db: TestDb) {
    const SMALL: i64 = 10_000;
    const LARGE: i64 = 100_000;
    let mut logs = [(db.share(), SMALL), (TestDb::new(Kind::Postgres).await, LARGE)];
    for (log, size) in &mut logs {
        log.run("ALTER TABLE outbox_events SET (autovacuum_enabled = false)").await;
        log.run("ALTER TABLE outbox_feed SET (autovacuum_enabled = false)").await;
        make_ledger(&log.conn).await;
        add_unrelated(log, 1, *size).await;
        log.run("VACUUM ANALYZE").await;
        log.conn = log.connect_with(1).await;
    }
    // A scan of the large log takes about 2,000 buffers. Searches without an index may scan it, but a lookup for each
    // event would take several buffers per event. Only a catch-up, which follows the feed, makes those lookups.
    for (operation, allowance) in [
        (Operation::NewConsumer, 6 * LARGE),
        (Operation::NewProjection, 6 * LARGE),
        (Operation::AddedType, LARGE / 5),
        (Operation::RestartAndIdle, 500),
        (Operation::Cleanup, 500),
        (Operation::Status, 500),
        (Operation::ListNewest, 500),
        (Operation::ListCorrelated, LARGE / 5),
        (Operation::Doctor, LARGE / 2),
    ] {
        let small = buffers(&logs[0].0, |db| Box::pin(operation.run(db))).await;
        let large = buffers(&logs[1].0, |db| Box::pin(operation.run(db))).await;
        assert!((1..=2 * small + allowance).contains(&large), "{operation:?} used {small} and {large} buffers");
    }
}
