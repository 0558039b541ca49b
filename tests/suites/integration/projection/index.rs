//! A projection that maintains an index outside the database.

use std::{collections::BTreeMap, future::pending, ops::RangeInclusive, time::Duration};

use anyhow::Result;
use outbox_runtime::{
    admin::{
        ConsumerProgress,
        repair::{Change, Reason},
    },
    consumer::{ConsumerError, ExternalIndex, Index, IndexWrite, permanent},
    prelude::*,
    testing::TestService,
};
use outbox_test_support::{
    Failed, TestDb,
    bus::bus,
    cli::{outbox, outbox_ok},
    consumer::fast_retries,
    fixtures::tally::{self, Tally},
    projection::{
        Activity, Joined, LEASE, Ordered, User, Visited, expire, join, journal::record, order, start, until_progress,
    },
    retention::published_long_ago,
    wait::within,
};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, Statement};
use tokio::sync::watch;

use super::journal::{concurrency, repair_event, until_current, until_halted};

type Writes = Vec<IndexWrite<i64, String>>;

#[derive(Clone, Copy, Default)]
enum Mode {
    #[default]
    Up,
    Slow(Duration),
    Down,
    Hanging,
    /// Fails the calls that have more writes.
    Limited(usize),
    /// Never answers the calls that have more writes.
    HangingAbove(usize),
    /// Fails every third call.
    Throttled,
}

#[derive(Default)]
struct State {
    mode: Mode,
    /// Includes the calls that have failed.
    calls: Vec<Writes>,
    documents: BTreeMap<i64, (i64, Option<String>)>,
}

/// An index of the table `people`. It rejects the name `invalid`.
#[derive(Clone)]
struct Search(watch::Sender<State>);

impl Search {
    fn new(mode: Mode) -> Self {
        Self(watch::Sender::new(State { mode, ..State::default() }))
    }

    fn set_mode(&self, mode: Mode) {
        self.0.send_modify(|state| state.mode = mode);
    }

    fn store(&self, writes: Writes) {
        self.0.send_modify(|state| {
            for IndexWrite { id, version, document } in writes {
                let stored = state.documents.entry(id).or_default();
                if version > stored.0 {
                    *stored = (version, document);
                }
            }
        });
    }

    fn names(&self) -> Vec<String> {
        self.0.borrow().documents.values().filter_map(|(_, name)| name.clone()).collect()
    }

    fn call_sizes(&self) -> Vec<usize> {
        self.0.borrow().calls.iter().map(Vec::len).collect()
    }

    async fn until_calls(&self, count: usize) {
        drop(within(self.0.subscribe().wait_for(|state| state.calls.len() >= count)).await.unwrap());
    }

    fn projection(&self, db: &DatabaseConnection) -> ConsumerBuilder<Index> {
        Index::builder(db.clone(), "journal", self.clone()).retries(fast_retries())
    }

    async fn assert_equals_table(&self, db: &TestDb) {
        until_current(db).await;
        assert_eq!(self.names(), db.texts("SELECT name FROM people ORDER BY id").await);
    }
}

impl ExternalIndex for Search {
    type Event = Activity;
    type Id = i64;
    type Document = String;

    async fn affected(&self, event: Activity, _: &Delivery, _: &DatabaseConnection) -> Result<Vec<i64>> {
        Ok(match event {
            Activity::Joined(Joined { user }) => vec![user],
            Activity::Ordered(Ordered { user }) => (1..=user).collect(),
        })
    }

    async fn erased(&self, delivery: &Delivery, _: &DatabaseConnection) -> Result<Vec<i64>> {
        Ok((1..=delivery.aggregate_key::<i64, _>()?).collect())
    }

    async fn load(&self, ids: &[i64], db: &DatabaseConnection) -> Result<Vec<(i64, String)>> {
        let ids = ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        let sql = format!("SELECT id, name FROM people WHERE id IN ({ids})");
        let rows = db.query_all_raw(Statement::from_string(db.get_database_backend(), sql)).await?;
        Ok(rows.iter().map(|row| row.try_get_many_by_index().unwrap()).collect())
    }

    async fn send(&self, writes: Writes) -> Result<()> {
        let mode = self.0.borrow().mode;
        self.0.send_modify(|state| state.calls.push(writes.clone()));
        match mode {
            Mode::HangingAbove(limit) if writes.len() > limit => pending::<()>().await,
            Mode::Up | Mode::HangingAbove(_) => {}
            Mode::Slow(duration) => tokio::time::sleep(duration).await,
            Mode::Down => anyhow::bail!("connection refused"),
            Mode::Hanging => pending::<()>().await,
            Mode::Throttled => anyhow::ensure!(!self.call_sizes().len().is_multiple_of(3), "too many requests"),
            Mode::Limited(limit) => anyhow::ensure!(writes.len() <= limit, "request too large"),
        }
        if writes.iter().any(|write| write.document.as_deref() == Some("invalid")) {
            return Err(permanent("mapping error"));
        }
        self.store(writes);
        Ok(())
    }
}

/// Creates rows without events.
async fn create_people(db: &TestDb, ids: RangeInclusive<i64>) {
    db.run("CREATE TABLE people (id bigint PRIMARY KEY, name varchar(32) NOT NULL)").await;
    let rows: Vec<_> = ids.map(|id| format!("({id}, 'person {id}')")).collect();
    db.run(&format!("INSERT INTO people VALUES {}", rows.join(", "))).await;
}

async fn erase(db: &TestDb, id: i64) {
    db.run(&format!("DELETE FROM people WHERE id = {id}")).await;
    let erase = async |tx: &Tx| {
        User::erase(tx, id).await?;
        Ok::<_, Failed>(())
    };
    Box::pin(transact(&db.conn, erase)).await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn late_calls_undo_no_change_delete_or_erasure(db: TestDb) {
    create_people(&db, 1..=4).await;
    join(&db, 1..=4).await;
    let search = Search::new(Mode::Up);
    let _instance = start(&db, search.projection(&db.conn)).await;
    search.assert_equals_table(&db).await;
    let late = search.0.borrow().calls.concat();

    db.run("UPDATE people SET name = 'Ada' WHERE id = 1").await;
    db.run("DELETE FROM people WHERE id = 2").await;
    join(&db, 1..=2).await;
    erase(&db, 3).await;
    search.assert_equals_table(&db).await;
    search.store(late);
    assert_eq!(search.names(), ["Ada", "person 4"]);
}

#[databases(sqlite, postgres, mariadb)]
async fn no_connection_is_held_during_a_call(db: TestDb) {
    create_people(&db, 1..=3).await;
    join(&db, 1..=3).await;
    let pool = db.connect_with(1).await;
    let search = Search::new(Mode::Hanging);
    let instance = start(&db, search.projection(&pool).handler_timeout(Duration::from_hours(1))).await;
    search.until_calls(1).await;
    within(pool.execute_unprepared("UPDATE consumer_generations SET index_version = index_version + 1")).await.unwrap();
    assert_eq!(db.rows("consumer_processed").await, 0);
    assert!(!instance.status().borrow().caught_up);
}

#[databases(sqlite, postgres, mariadb)]
async fn outage_is_reported_and_quarantines_nothing(db: TestDb) {
    create_people(&db, 1..=20).await;
    join(&db, 1..=20).await;
    let search = Search::new(Mode::Down);
    let instance = start(&db, search.projection(&db.conn).retries(fast_retries().max_attempts(1))).await;
    search.until_calls(5).await;
    until_halted(&db, 1, Reason::Unavailable).await;
    let advice = outbox(&db, &["doctor"]).await.stdout;
    assert!(advice.contains("restore the dependency") && !advice.contains("rebuild"), "{advice}");
    erase(&db, 1).await;
    search.set_mode(Mode::Up);
    search.assert_equals_table(&db).await;
    let status = *instance.status().borrow();
    assert_eq!((status.parked, status.failures, status.quarantined), (1, 0, 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn outage_does_not_park_the_backlog_with_order_by_aggregate(db: TestDb) {
    create_people(&db, 1..=100).await;
    join(&db, 1..=100).await;
    let search = Search::new(Mode::Down);
    let projection = search.projection(&db.conn).order_by_aggregate().retries(fast_retries().max_attempts(1));
    let instance = start(&db, projection).await;
    search.until_calls(4).await;
    search.set_mode(Mode::Up);
    search.assert_equals_table(&db).await;
    let status = *instance.status().borrow();
    assert_eq!((status.failures, status.quarantined), (0, 0));
    assert!(status.parked < 20, "{status:?}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn timeout_is_an_outage(db: TestDb) {
    create_people(&db, 1..=1).await;
    join(&db, 1..=1).await;
    let search = Search::new(Mode::Hanging);
    let _instance = start(&db, search.projection(&db.conn).handler_timeout(Duration::from_millis(500))).await;
    until_halted(&db, 1, Reason::Unavailable).await;
    search.set_mode(Mode::Up);
    search.assert_equals_table(&db).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn kills_during_calls_quarantine_nothing(db: TestDb) {
    create_people(&db, 1..=3).await;
    join(&db, 1..=3).await;
    let search = Search::new(Mode::Hanging);
    for kills in 1..=8 {
        let _killed = start(&db, search.projection(&db.conn).lease(LEASE)).await;
        search.until_calls(kills).await;
    }
    search.set_mode(Mode::Up);
    let instance = start(&db, search.projection(&db.conn)).await;
    search.assert_equals_table(&db).await;
    assert_eq!(instance.status().borrow().parked, 0);
}

#[databases(sqlite, postgres, mariadb)]
async fn rejected_document_quarantines_only_its_event(db: TestDb) {
    create_people(&db, 1..=60).await;
    db.run("UPDATE people SET name = 'invalid' WHERE id = 50").await;
    join(&db, 1..=60).await;
    let search = Search::new(Mode::Up);
    let _instance = start(&db, search.projection(&db.conn)).await;
    let event = until_halted(&db, 50, Reason::Quarantined).await;
    assert_eq!(search.names().len(), 49);
    db.run("UPDATE people SET name = 'Ada' WHERE id = 50").await;
    repair_event(&db, event, Change::Retry).await;
    search.assert_equals_table(&db).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn failed_batch_continues_in_smaller_calls(db: TestDb) {
    create_people(&db, 1..=200).await;
    join(&db, 1..=200).await;
    let search = Search::new(Mode::Limited(60));
    let instance = start(&db, search.projection(&db.conn)).await;
    search.assert_equals_table(&db).await;
    assert_eq!(instance.status().borrow().parked, 0);
    assert!(search.call_sizes().len() < 50, "{:?}", search.call_sizes());
}

/// Checks the calls for 800 events in a catch-up, and for as many live ones.
async fn assert_full_batches(db: &TestDb, duration: Duration) {
    create_people(db, 1..=800).await;
    join(db, 1..=800).await;
    published_long_ago(db).await;
    let search = Search::new(Mode::Slow(duration));
    let _instance = start(db, search.projection(&db.conn)).await;
    search.assert_equals_table(db).await;
    let catch_up_calls = search.call_sizes().len();
    join(db, 1..=800).await;
    until_current(db).await;
    let sizes = search.call_sizes();
    for part in [&sizes[..catch_up_calls], &sizes[catch_up_calls..]] {
        // The first call starts before the backlog has been read.
        assert!(part.len() <= 6 && part.iter().max() == Some(&256), "{sizes:?}");
    }
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn calls_of_300_milliseconds_use_full_batches(db: TestDb) {
    Box::pin(assert_full_batches(&db, Duration::from_millis(300))).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn calls_of_two_seconds_use_full_batches(db: TestDb) {
    Box::pin(assert_full_batches(&db, Duration::from_secs(2))).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn documents_of_one_event_are_divided_into_calls(db: TestDb) {
    create_people(&db, 1..=25).await;
    order(&db, 25..=25).await;
    let search = Search::new(Mode::Up);
    let _instance = start(&db, search.projection(&db.conn).batch_size(10)).await;
    search.assert_equals_table(&db).await;
    assert_eq!(search.call_sizes(), [10, 10, 5]);
}

#[databases(sqlite, postgres, mariadb)]
async fn new_index_is_filled_in_batches_after_events_have_expired(db: TestDb) {
    create_people(&db, 1..=100).await;
    join(&db, 1..=100).await;
    published_long_ago(&db).await;
    assert_eq!(expire(&db).await, 100);
    join(&db, 1..=100).await;
    let search = Search::new(Mode::Slow(Duration::from_millis(100)));
    let _instance = start(&db, search.projection(&db.conn).accept_partial_history(true)).await;
    search.assert_equals_table(&db).await;
    assert!(search.call_sizes().len() < 10, "{:?}", search.call_sizes());
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn version_increases_if_the_counter_or_the_clock_goes_back(db: TestDb) {
    const FUTURE: i64 = 1 << 52;
    create_people(&db, 1..=1).await;
    join(&db, 1..=1).await;
    let search = Search::new(Mode::Up);
    let _instance = start(&db, search.projection(&db.conn)).await;
    search.assert_equals_table(&db).await;
    for counter in [0, FUTURE] {
        db.run(&format!("UPDATE consumer_generations SET index_version = {counter}")).await;
        db.run(&format!("UPDATE people SET name = '{counter}'")).await;
        join(&db, 1..=1).await;
        search.assert_equals_table(&db).await;
    }
    assert_eq!(search.0.borrow().documents[&1].0, FUTURE + 1);
}

#[databases(sqlite)]
async fn unsupported_combinations_fail_at_startup(db: TestDb) {
    let search = Search::new(Mode::Up);
    let new = || search.projection(&db.conn);
    for projection in [
        ConsumerBuilder::<Consumer>::from(new()).on(record::<Visited>),
        new().order_by_aggregate().settings(concurrency(2)).into(),
    ] {
        let error = Box::pin(projection.start(bus(&db).source())).await.unwrap_err();
        assert!(matches!(&error, ConsumerError::InvalidConfig(text) if text.contains("`index` cannot")), "{error}");
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn test_service_drives_an_index(db: TestDb) {
    create_people(&db, 1..=3).await;
    let search = Search::new(Mode::Up);
    let service = Service::builder(db.conn.clone()).index("search", search.clone());
    let app = Box::pin(TestService::new(service)).await.unwrap();
    join(&db, 1..=3).await;
    app.settle().await.unwrap();
    assert_eq!(search.names().len(), 3);
    // The clock stands still, so only the counter raises the version.
    erase(&db, 2).await;
    app.settle().await.unwrap();
    assert_eq!(search.names(), ["person 1", "person 3"]);
}

/// The calls also outlast the time after which a job without progress would pass the lease to the other instance.
#[databases(extended(sqlite, postgres, mariadb))]
async fn timeout_applies_to_each_call_of_an_event(db: TestDb) {
    create_people(&db, 1..=64).await;
    order(&db, 64..=64).await;
    let search = Search::new(Mode::Slow(Duration::from_millis(250)));
    let new = || search.projection(&db.conn).batch_size(1).handler_timeout(Duration::from_secs(3));
    let _active = start(&db, new()).await;
    let _standby = start(&db, new()).await;
    for count in 1..=64 {
        search.until_calls(count).await;
    }
    search.assert_equals_table(&db).await;
    assert_eq!(search.call_sizes().len(), 64);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn occasional_failures_do_not_restart_the_calls_of_an_event(db: TestDb) {
    create_people(&db, 1..=20).await;
    order(&db, 20..=20).await;
    let search = Search::new(Mode::Throttled);
    let _instance = start(&db, search.projection(&db.conn).batch_size(2)).await;
    search.assert_equals_table(&db).await;
    assert_eq!(search.call_sizes().len(), 14);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn backlog_of_an_outage_uses_full_batches(db: TestDb) {
    create_people(&db, 1..=800).await;
    join(&db, 1..=800).await;
    let search = Search::new(Mode::Down);
    let _instance = start(&db, search.projection(&db.conn)).await;
    until_halted(&db, 1, Reason::Unavailable).await;
    search.set_mode(Mode::Slow(Duration::from_millis(300)));
    let failed_calls = search.call_sizes().len();
    search.assert_equals_table(&db).await;
    let sizes = search.call_sizes().split_off(failed_calls);
    assert!(sizes.len() <= 8 && sizes.contains(&256), "{sizes:?}");
}

#[databases(sqlite, postgres, mariadb)]
async fn erasure_reaches_the_index_from_an_aggregate_outside_its_set(db: TestDb) {
    create_people(&db, 1..=3).await;
    join(&db, 1..=3).await;
    db.create_table(tally::Entity).await;
    // Only the first tally has an event.
    Box::pin(Tally::open(1, 0).save(&db.conn)).await.unwrap();
    db.run("INSERT INTO tallies (id, total, paid) VALUES (2, 0, false)").await;
    let search = Search::new(Mode::Up);
    let _instance = start(&db, search.projection(&db.conn)).await;
    search.assert_equals_table(&db).await;
    db.run("UPDATE people SET name = '' WHERE id < 3").await;
    for id in [1_i64, 2] {
        let erase = async |tx: &Tx| Tally::erase(tx, id).await;
        Box::pin(transact(&db.conn, erase)).await.unwrap();
    }
    search.assert_equals_table(&db).await;
}

#[databases(sqlite, postgres, mariadb)]
async fn erasure_deletes_a_rejected_document_and_writes_the_others(db: TestDb) {
    create_people(&db, 1..=9).await;
    join(&db, 1..=9).await;
    let search = Search::new(Mode::Up);
    let _instance = start(&db, search.projection(&db.conn).batch_size(4)).await;
    until_current(&db).await;
    db.run("UPDATE people SET name = CASE id WHEN 2 THEN 'invalid' ELSE 'erased' END").await;
    erase(&db, 9).await;
    let marker = "SELECT CAST(event_id AS char(36)) FROM outbox_events WHERE event_type = 'outbox.erased'";
    let event = db.texts(marker).await.remove(0);
    until_progress(&db, |now| match now {
        ConsumerProgress::Halted { event_id, reason: Reason::Quarantined, .. } => event_id.to_string() == event,
        _ => false,
    })
    .await;
    assert_eq!(search.names(), ["erased"; 7]);
    let errors = db.texts("SELECT last_error FROM consumer_parked").await;
    assert!(errors[0].contains("1 of 9 documents rejected and deleted instead, starting with [2]"), "{errors:?}");

    let advice = outbox(&db, &["doctor"]).await.stdout;
    assert!(advice.contains("erase the ID again") && !advice.contains("parked skip"), "{advice}");
    let skip = ["parked", "skip", &event, "--consumer=journal", "--actor=ada", "--reason=invalid", "--yes"];
    assert!(outbox_ok(&db, &skip).await.stdout.contains("erase the ID again"));
    until_current(&db).await;
    let advice = outbox(&db, &["verify", "--consumer=journal"]).await.stdout;
    assert!(advice.contains("erase the ID again") && !advice.contains("rebuild"), "{advice}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn removed_index_starts_over(db: TestDb) {
    create_people(&db, 1..=3).await;
    join(&db, 1..=3).await;
    for _ in 0..2 {
        let search = Search::new(Mode::Up);
        let instance = start(&db, search.projection(&db.conn)).await;
        search.assert_equals_table(&db).await;
        within(instance.stop()).await.unwrap();
        outbox_ok(&db, &["consumers", "remove", "journal", "--actor=ada", "--reason=replaced", "--yes"]).await;
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn call_that_times_out_is_repeated_with_fewer_documents(db: TestDb) {
    create_people(&db, 1..=8).await;
    order(&db, 8..=8).await;
    let search = Search::new(Mode::HangingAbove(4));
    let _instance = start(&db, search.projection(&db.conn).handler_timeout(Duration::from_millis(500))).await;
    search.assert_equals_table(&db).await;
}
