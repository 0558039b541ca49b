//! An index copies current rows to another system.

use std::{collections::BTreeMap, future::pending, ops::RangeInclusive, time::Duration};

use anyhow::Result;
use outbox_runtime::{
    __private::test_hooks::advance_clock,
    admin::{
        self, AdminError, ConsumerProgress, Consumption, Rebuild, RebuildError, WaitError,
        unstable::{Severity, examine_quickly},
    },
    consumer::{
        ConsumerError, ConsumerState, ExternalIndex, Index, IndexWrite, permanent, unavailable, unavailable_for,
    },
    prelude::*,
    testing::{ProblemKind, TestService},
};
use outbox_test_support::{
    Failed, TestDb, assert_error,
    cli::{outbox, outbox_ok},
    consumer::{AUDIT, Broker, fast_retries, until},
    database_transport::{new_transport, run_relay, until_read},
    fixtures::tally::{self, Tally},
    load::{FillSpec, fill},
    projection::{
        Activity, Buy, Joined, LEASE, Ordered, User, Visited, expire, join, journal::record, order, start,
        until_progress, visit,
    },
    retention::published_long_ago,
    test_service::{DAY, assert_problem},
    wait::within,
};
use sea_orm::{ConnectionTrait, DatabaseConnection, Statement};
use tokio::sync::watch;

use super::journal::{TIMEOUT, assert_stays_behind, concurrency, event_of, until_current};

type Writes = Vec<IndexWrite<i64, String>>;

const FIVE_MINUTES: Duration = Duration::from_mins(5);
/// Excludes the documents that only wait for a second call.
const UNSENT: &str = "outbox_consumer_documents WHERE stale_since IS NOT NULL OR attempt_count > 0";

#[derive(Clone, Copy, Default)]
enum Mode {
    #[default]
    Up,
    Down,
    Unavailable,
    /// Asks for a delay of a day.
    Throttled,
    /// Holds each call after this many, until the mode changes.
    Gated(usize),
    /// Fails the calls that have more writes.
    Limited(usize),
    /// Never answers the calls that have more writes.
    HangingAbove(usize),
}

#[derive(Default)]
struct State {
    mode: Mode,
    ignores_versions: bool,
    /// Includes the calls that have failed.
    calls: Vec<Writes>,
    documents: BTreeMap<i64, (i64, Option<String>)>,
}

/// An index of the table `people`. It rejects the name `invalid`, and fails for `unmarked` without `permanent`.
#[derive(Clone)]
struct Search(watch::Sender<State>);

impl Search {
    fn new(mode: Mode) -> Self {
        Self(watch::Sender::new(State { mode, ..State::default() }))
    }

    fn without_versions(mode: Mode) -> Self {
        Self(watch::Sender::new(State { mode, ignores_versions: true, ..State::default() }))
    }

    fn set_mode(&self, mode: Mode) {
        self.0.send_modify(|state| state.mode = mode);
    }

    /// Holds the next call and all later ones. Returns the number of that call.
    fn hold(&self) -> usize {
        let calls = self.call_sizes().len();
        self.set_mode(Mode::Gated(calls));
        calls + 1
    }

    fn store(&self, writes: Writes) {
        self.0.send_modify(|state| {
            for IndexWrite { id, version, document } in writes {
                let stored = state.documents.entry(id).or_default();
                if version > stored.0 || state.ignores_versions {
                    *stored = (version, document);
                }
            }
        });
    }

    fn names(&self) -> Vec<String> {
        self.0.borrow().documents.values().filter_map(|(_, name)| name.clone()).collect()
    }

    /// Counts the documents that [`Revised`] has sent.
    fn revised(&self) -> usize {
        self.names().iter().filter(|name| name.starts_with("PERSON")).count()
    }

    fn call_sizes(&self) -> Vec<usize> {
        self.0.borrow().calls.iter().map(Vec::len).collect()
    }

    async fn until_calls(&self, count: usize) {
        drop(within(self.0.subscribe().wait_for(|state| state.calls.len() >= count)).await.unwrap());
    }

    async fn until_name(&self, id: i64, expected: Option<&str>) {
        let is_stored = |state: &State| state.documents.get(&id).is_some_and(|(_, name)| name.as_deref() == expected);
        drop(within(self.0.subscribe().wait_for(is_stored)).await.unwrap());
    }

    fn builder(&self, db: &DatabaseConnection) -> ConsumerBuilder<Index> {
        Index::builder(db.clone(), "journal", self.clone()).retries(fast_retries())
    }

    /// Starts an instance, and waits for its fill.
    async fn fill(&self, db: &TestDb) -> Consumer {
        let instance = start(db, self.builder(&db.conn)).await;
        self.assert_equals_table(db).await;
        instance
    }

    async fn deploy(&self, db: &TestDb) -> TestService {
        TestService::new(Service::builder(db.conn.clone()).index("journal", self.clone())).await.unwrap()
    }

    async fn assert_equals_table(&self, db: &TestDb) {
        until_current(db).await;
        assert_eq!(self.names(), db.texts("SELECT name FROM people ORDER BY id").await);
    }
}

async fn select(db: &impl ConnectionTrait, filter: &str) -> Result<Vec<(i64, String)>> {
    let sql = format!("SELECT id, name FROM people WHERE {filter}");
    let rows = db.query_all_raw(Statement::from_string(db.get_database_backend(), sql)).await?;
    Ok(rows.iter().map(|row| row.try_get_many_by_index().unwrap()).collect())
}

impl ExternalIndex for Search {
    type Event = Activity;
    type Id = i64;
    type Document = String;

    async fn affected(&self, event: Activity, _: &Delivery, tx: &Tx) -> Result<Vec<i64>> {
        Ok(match event {
            Activity::Joined(Joined { user }) => vec![user],
            Activity::Ordered(Ordered { user }) => {
                anyhow::ensure!(!select(tx, &format!("id = {user}")).await?.is_empty(), "the person is missing");
                (1..=user).collect()
            }
        })
    }

    async fn erased(&self, delivery: &Delivery, _: &Tx) -> Result<Vec<i64>> {
        Ok((1..=delivery.aggregate_key::<i64, _>()?).collect())
    }

    async fn ids(&self, after: Option<i64>, limit: u64, db: &DatabaseConnection) -> Result<Vec<i64>> {
        let rows = select(db, &format!("id > {} ORDER BY id LIMIT {limit}", after.unwrap_or(0))).await?;
        Ok(rows.into_iter().map(|(id, _)| id).collect())
    }

    async fn load(&self, ids: &[i64], db: &DatabaseConnection) -> Result<Vec<(i64, String)>> {
        let ids = ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        select(db, &format!("id IN ({ids})")).await
    }

    async fn send(&self, writes: Writes) -> Result<()> {
        self.0.send_modify(|state| state.calls.push(writes.clone()));
        let number = self.call_sizes().len();
        let is_open = |state: &State| !matches!(state.mode, Mode::Gated(calls) if calls < number);
        let mode = self.0.subscribe().wait_for(is_open).await?.mode;
        match mode {
            Mode::HangingAbove(limit) if writes.len() > limit => pending::<()>().await,
            Mode::Up | Mode::Gated(_) | Mode::HangingAbove(_) => {}
            Mode::Down => anyhow::bail!("connection refused"),
            Mode::Unavailable => return Err(unavailable("overloaded")),
            Mode::Throttled => return Err(unavailable_for(DAY, "quota exceeded")),
            Mode::Limited(limit) => anyhow::ensure!(writes.len() <= limit, "request too large"),
        }
        for write in &writes {
            match write.document.as_deref() {
                Some("invalid") => return Err(permanent("mapping error")),
                Some("unmarked") => anyhow::bail!("mapping error"),
                _ => {}
            }
        }
        self.store(writes);
        Ok(())
    }
}

/// A later release of [`Search`], in which visits change a document too.
struct WithVisits(Search);

#[derive(Debug, EventSet)]
enum ActivityOrVisit {
    Joined(Joined),
    Ordered(Ordered),
    Visited(Visited),
}

impl ExternalIndex for WithVisits {
    type Event = ActivityOrVisit;
    type Id = i64;
    type Document = String;

    async fn affected(&self, event: ActivityOrVisit, _: &Delivery, _: &Tx) -> Result<Vec<i64>> {
        let (ActivityOrVisit::Joined(Joined { user })
        | ActivityOrVisit::Ordered(Ordered { user })
        | ActivityOrVisit::Visited(Visited { user })) = event;
        Ok(vec![user])
    }

    async fn erased(&self, delivery: &Delivery, tx: &Tx) -> Result<Vec<i64>> {
        self.0.erased(delivery, tx).await
    }

    async fn ids(&self, after: Option<i64>, limit: u64, db: &DatabaseConnection) -> Result<Vec<i64>> {
        self.0.ids(after, limit, db).await
    }

    async fn load(&self, ids: &[i64], db: &DatabaseConnection) -> Result<Vec<(i64, String)>> {
        Ok(self.0.load(ids, db).await?.into_iter().map(|(id, name)| (id, name.to_uppercase())).collect())
    }

    async fn send(&self, writes: Writes) -> Result<()> {
        self.0.send(writes).await
    }
}

/// A later release of [`Search`] that has the same events, and documents in uppercase.
struct Revised(Search);

impl Revised {
    fn builder(db: &TestDb, search: &Search) -> ConsumerBuilder<Index> {
        Index::builder(db.conn.clone(), "journal", Self(search.clone())).revision(2)
    }
}

impl ExternalIndex for Revised {
    type Event = Activity;
    type Id = i64;
    type Document = String;

    async fn affected(&self, event: Activity, delivery: &Delivery, tx: &Tx) -> Result<Vec<i64>> {
        self.0.affected(event, delivery, tx).await
    }

    async fn erased(&self, delivery: &Delivery, tx: &Tx) -> Result<Vec<i64>> {
        self.0.erased(delivery, tx).await
    }

    async fn ids(&self, after: Option<i64>, limit: u64, db: &DatabaseConnection) -> Result<Vec<i64>> {
        self.0.ids(after, limit, db).await
    }

    async fn load(&self, ids: &[i64], db: &DatabaseConnection) -> Result<Vec<(i64, String)>> {
        Ok(self.0.load(ids, db).await?.into_iter().map(|(id, name)| (id, name.to_uppercase())).collect())
    }

    async fn send(&self, writes: Writes) -> Result<()> {
        self.0.send(writes).await
    }
}

/// Creates rows without events.
async fn create_people(db: &TestDb, ids: RangeInclusive<i64>) {
    db.run("CREATE TABLE people (id bigint PRIMARY KEY, name varchar(32) NOT NULL)").await;
    let rows: Vec<_> = ids.map(|id| format!("({id}, 'person {id}')")).collect();
    db.run(&format!("INSERT INTO people VALUES {}", rows.join(", "))).await;
}

async fn rename(db: &TestDb, ids: RangeInclusive<i64>, name: &str) {
    db.run(&format!("UPDATE people SET name = '{name}' WHERE id BETWEEN {} AND {}", ids.start(), ids.end())).await;
    join(db, ids).await;
}

async fn delete(db: &TestDb, id: i64) {
    db.run(&format!("DELETE FROM people WHERE id = {id}")).await;
    join(db, id..=id).await;
}

async fn erase(db: &TestDb, id: i64) {
    db.run(&format!("DELETE FROM people WHERE id = {id}")).await;
    let erase = async |tx: &Tx| {
        User::erase(tx, id).await?;
        Ok::<_, Failed>(())
    };
    transact(&db.conn, erase).await.unwrap();
}

async fn failing_ids(db: &TestDb) -> Vec<String> {
    let documents = admin::unstable::failing_documents(&db.conn, "journal", 100).await.unwrap();
    let mut ids: Vec<_> = documents.into_iter().map(|document| document.id).collect();
    ids.sort();
    ids
}

async fn until_failing(db: &TestDb, count: i64) {
    db.until("SELECT count(*) FROM outbox_consumer_documents WHERE attempt_count > 0", count).await;
}

#[databases(sqlite, postgres, mariadb)]
async fn fill_only_reads_the_existing_rows(db: TestDb) {
    create_people(&db, 1..=1_000).await;
    let search = Search::new(Mode::Up);
    let _instance = search.fill(&db).await;
    assert_eq!(search.call_sizes(), [256, 256, 256, 232]);
    assert_eq!((db.rows("outbox_events").await, db.rows("outbox_consumer_documents").await), (0, 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn new_index_reads_no_history(db: TestDb) {
    create_people(&db, 1..=100).await;
    join(&db, 1..=100).await;
    published_long_ago(&db).await;
    assert_eq!(expire(&db).await, 100);
    join(&db, 1..=100).await;
    published_long_ago(&db).await;
    let search = Search::new(Mode::Up);
    let _instance = search.fill(&db).await;
    assert_eq!((search.call_sizes(), db.rows("outbox_consumer_processed").await), (vec![100], 0));
    rename(&db, 7..=7, "Ada").await;
    search.assert_equals_table(&db).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn unpublished_events_add_no_calls_to_the_first_fill(db: TestDb) {
    create_people(&db, 1..=100).await;
    for _ in 0..10 {
        join(&db, 1..=100).await;
    }
    let search = Search::new(Mode::Gated(0));
    let _instance = start(&db, search.builder(&db.conn)).await;
    search.until_calls(1).await;
    let waited = admin::wait_for_consumer(&db.conn, "journal", event_of(&db, 1).await, Duration::ZERO).await;
    assert_eq!(waited.unwrap(), Consumption::TimedOut);
    search.set_mode(Mode::Up);
    search.assert_equals_table(&db).await;
    assert_eq!(search.call_sizes(), [100]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn fill_resumes_after_kills_while_rows_change(db: TestDb) {
    create_people(&db, 1..=60).await;
    let search = Search::without_versions(Mode::Gated(2));
    let new = || search.builder(&db.conn).batch_size(10).lease(LEASE);
    let killed = start(&db, new()).await;
    search.until_calls(3).await;
    until_progress(&db, |now| matches!(now, ConsumerProgress::Filling { documents: 20, .. })).await;
    // These are before, in and after the page that is being sent.
    for id in [1, 21, 41] {
        rename(&db, id..=id, "Ada").await;
        delete(&db, id + 1).await;
    }
    db.run("INSERT INTO people VALUES (2, 'Grace'), (99, 'Edsger')").await;
    join(&db, 2..=2).await;
    join(&db, 99..=99).await;
    drop(killed);
    let _instance = start(&db, new()).await;
    // A dropped task ends asynchronously, so its call could still succeed if it were released before the takeover.
    search.until_calls(4).await;
    search.set_mode(Mode::Up);
    search.assert_equals_table(&db).await;
    let sends_of = |id| search.0.borrow().calls.concat().iter().filter(|write| write.id == id).count();
    assert_eq!([sends_of(20), sends_of(30), sends_of(60)], [1, 2, 1]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn live_change_waits_for_one_page_of_the_fill(db: TestDb) {
    create_people(&db, 1..=60).await;
    let search = Search::without_versions(Mode::Gated(0));
    let instance = start(&db, search.builder(&db.conn).batch_size(10)).await;
    search.until_calls(1).await;
    rename(&db, 3..=3, "Ada").await;
    until(&mut instance.status(), |status| status.applied == 1).await;
    assert!(!Projection::is_caught_up(&db.conn, "journal", DAY).await.unwrap());
    search.set_mode(Mode::Up);
    search.assert_equals_table(&db).await;
    assert_eq!(search.call_sizes(), [10, 1, 10, 10, 10, 10, 10]);
}

/// SQLite has one writer, so an index cannot subscribe during a save.
#[databases(postgres, extended(mariadb))]
async fn save_that_commits_after_its_page_arrives(db: TestDb) {
    create_people(&db, 1..=3).await;
    let search = Search::new(Mode::Up);
    let (opened, mut is_open) = watch::channel(false);
    let pool = db.connect().await;
    let save = transact(&pool, async |tx: &Tx| {
        tx.execute_unprepared("UPDATE people SET name = 'Ada' WHERE id = 1").await.unwrap();
        User::append_all(tx, [(1, Joined { user: 1 })]).await?;
        opened.send_replace(true);
        search.until_name(1, Some("person 1")).await;
        Ok::<_, Failed>(())
    });
    let subscribe = async {
        drop(is_open.wait_for(|is_open| *is_open).await);
        start(&db, search.builder(&db.conn)).await
    };
    let (saved, _instance) = tokio::join!(save, subscribe);
    saved.unwrap();
    search.assert_equals_table(&db).await;
    assert_eq!(search.names()[0], "Ada");
}

#[databases(sqlite, postgres, mariadb)]
async fn change_during_a_call_is_sent_again(db: TestDb) {
    create_people(&db, 1..=2).await;
    let search = Search::without_versions(Mode::Up);
    let instance = search.fill(&db).await;
    let call = search.hold();
    rename(&db, 1..=1, "Ada").await;
    search.until_calls(call).await;
    rename(&db, 1..=1, "Grace").await;
    until(&mut instance.status(), |status| status.applied == 2).await;
    let event = event_of(&db, 1).await;
    let wait = async |limit| admin::wait_for_consumer(&db.conn, "journal", event, limit).await.unwrap();
    assert_eq!(wait(Duration::ZERO).await, Consumption::TimedOut);
    search.set_mode(Mode::Up);
    assert_eq!(wait(TIMEOUT).await, Consumption::Applied);
    assert_eq!(search.names(), ["Grace", "person 2"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn late_calls_undo_no_change_delete_or_erasure(db: TestDb) {
    create_people(&db, 1..=4).await;
    let search = Search::new(Mode::Up);
    let _instance = search.fill(&db).await;
    let late = search.0.borrow().calls.concat();
    rename(&db, 1..=1, "Ada").await;
    delete(&db, 2).await;
    join(&db, 3..=3).await;
    erase(&db, 3).await;
    search.assert_equals_table(&db).await;
    search.store(late);
    assert_eq!(search.names(), ["Ada", "person 4"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn erasure_is_sent_again_after_five_minutes(db: TestDb) {
    create_people(&db, 1..=2).await;
    join(&db, 1..=2).await;
    let search = Search::without_versions(Mode::Up);
    let app = search.deploy(&db).await;
    app.settle().await.unwrap();
    let late = search.0.borrow().calls.concat();
    erase(&db, 1).await;
    app.advance(Duration::from_mins(1)).await.unwrap();
    // An ordinary change must not count as the second call.
    join(&db, 1..=1).await;
    app.advance(Duration::from_mins(3)).await.unwrap();
    search.store(late);
    assert_eq!(search.names(), ["person 1", "person 2"]);
    app.advance(Duration::from_mins(1)).await.unwrap();
    assert_eq!((search.names(), db.rows("outbox_consumer_documents").await), (vec!["person 2".to_owned()], 0));
}

#[databases(sqlite, postgres, mariadb)]
async fn failed_call_is_overwritten_after_five_minutes_without_versions(db: TestDb) {
    create_people(&db, 1..=2).await;
    let search = Search::without_versions(Mode::Up);
    let app = search.deploy(&db).await;
    app.settle().await.unwrap();
    search.set_mode(Mode::Down);
    rename(&db, 1..=2, "Ada").await;
    app.expect_problem("journal").settle().await.unwrap();
    let late = search.0.borrow().calls.concat();
    search.set_mode(Mode::Up);
    rename(&db, 1..=1, "Grace").await;
    delete(&db, 2).await;
    app.settle().await.unwrap();
    assert_eq!((search.names(), db.rows(UNSENT).await), (vec!["Grace".to_owned()], 0));
    search.store(late);
    assert_eq!(search.names(), ["Ada", "Ada"]);
    app.advance(FIVE_MINUTES).await.unwrap();
    assert_eq!((search.names(), db.rows("outbox_consumer_documents").await), (vec!["Grace".to_owned()], 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn call_of_a_killed_sender_is_overwritten_after_five_minutes_without_versions(db: TestDb) {
    create_people(&db, 1..=1).await;
    let search = Search::without_versions(Mode::Up);
    let new = || search.builder(&db.conn).lease(LEASE);
    let killed = start(&db, new()).await;
    search.assert_equals_table(&db).await;
    let call = search.hold();
    rename(&db, 1..=1, "Ada").await;
    search.until_calls(call).await;
    drop(killed);
    let _instance = start(&db, new()).await;
    search.until_calls(call + 1).await;
    search.set_mode(Mode::Up);
    rename(&db, 1..=1, "Grace").await;
    search.assert_equals_table(&db).await;
    let late = search.0.borrow().calls[call - 1].clone();
    search.store(late);
    assert_eq!(search.names(), ["Ada"]);
    advance_clock(&db.conn, FIVE_MINUTES).await.unwrap();
    join(&db, 9..=9).await;
    search.until_name(1, Some("Grace")).await;
}

/// Hands the lease to a second instance while the first is in a call, as after a freeze.
#[databases(sqlite, extended(postgres, mariadb))]
async fn call_of_a_former_holder_is_overwritten_without_versions(db: TestDb) {
    create_people(&db, 1..=2).await;
    let (frozen, search) = (Search::new(Mode::Up), Search::without_versions(Mode::Up));
    let first = frozen.fill(&db).await;
    let call = frozen.hold();
    join(&db, 1..=2).await;
    frozen.until_calls(call).await;
    let _second = start(&db, search.builder(&db.conn)).await;
    db.run("UPDATE outbox_consumer_registry SET reader_id = NULL").await;
    rename(&db, 2..=2, "Ada").await;
    erase(&db, 1).await;
    search.assert_equals_table(&db).await;

    let late = frozen.0.borrow().calls[call - 1].clone();
    search.store(late.clone());
    assert!(search.names().contains(&"person 1".to_owned()));
    frozen.set_mode(Mode::Up);
    until(&mut first.status(), |status| status.state() == ConsumerState::Standby).await;
    join(&db, 9..=9).await;
    search.assert_equals_table(&db).await;

    // A sender that dies after its call cannot repair it.
    search.store(late.into_iter().filter(|write| write.id == 1).collect());
    advance_clock(&db.conn, FIVE_MINUTES).await.unwrap();
    join(&db, 9..=9).await;
    search.until_name(1, None).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn stopping_instance_keeps_the_lease_until_its_call_ends(db: TestDb) {
    create_people(&db, 1..=1).await;
    let search = Search::without_versions(Mode::Up);
    let first = search.fill(&db).await;
    let _second = start(&db, search.builder(&db.conn)).await;
    let call = search.hold();
    rename(&db, 1..=1, "Ada").await;
    search.until_calls(call).await;
    let release = async {
        rename(&db, 1..=1, "Grace").await;
        assert_stays_behind(&db).await;
        assert_eq!(search.call_sizes().len(), call);
        search.set_mode(Mode::Up);
    };
    tokio::join!(within(first.stop()), release).0.unwrap();
    search.assert_equals_table(&db).await;
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn no_connection_is_held_during_a_call(db: TestDb) {
    create_people(&db, 1..=3).await;
    let pool = db.connect_with(1).await;
    let search = Search::new(Mode::Gated(0));
    let instance = start(&db, search.builder(&pool).handler_timeout(Duration::from_hours(1))).await;
    search.until_calls(1).await;
    within(pool.execute_unprepared("UPDATE outbox_consumer_registry SET index_version = index_version + 1"))
        .await
        .unwrap();
    assert!(!instance.status().borrow().caught_up);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn outage_is_reported_and_its_backlog_is_sent_once(db: TestDb) {
    create_people(&db, 1..=400).await;
    let search = Search::new(Mode::Up);
    let instance = search.fill(&db).await;
    search.set_mode(Mode::Down);
    for name in ["Ada", "Grace", "Edsger"] {
        rename(&db, 1..=400, name).await;
    }
    until(&mut instance.status(), |status| status.applied == 1_200).await;
    let error = assert_stays_behind(&db).await;
    assert!(matches!(error, WaitError::FailingDocuments { count: 1..50, .. }), "{error:?}");
    let advice = outbox(&db, &["doctor"]).await.stdout;
    assert!(advice.contains("consumers documents journal") && !advice.contains("rebuild"), "{advice}");
    let failed_calls = search.call_sizes().len();
    search.set_mode(Mode::Up);
    search.assert_equals_table(&db).await;
    let sizes = search.call_sizes().split_off(failed_calls);
    assert!(sizes.len() < 50 && sizes.iter().sum::<usize>() <= 401, "{sizes:?}");
    assert_eq!((instance.status().borrow().parked, db.rows(UNSENT).await), (0, 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn erasure_is_unfinished_during_an_outage_of_a_month(db: TestDb) {
    create_people(&db, 1..=3).await;
    join(&db, 1..=3).await;
    let search = Search::new(Mode::Up);
    let app = search.deploy(&db).await;
    app.settle().await.unwrap();
    search.set_mode(Mode::Unavailable);
    erase(&db, 1).await;
    assert_problem(app.advance(30 * DAY).await, "journal", ProblemKind::Failing, "overloaded");
    let unfinished = "SELECT count(*) FROM outbox_consumer_erasures WHERE next_pass_at IS NOT NULL";
    app.expect_problem("journal").advance(FIVE_MINUTES).await.unwrap();
    assert_eq!(db.count(unfinished).await, 1);
    search.set_mode(Mode::Up);
    app.advance(2 * FIVE_MINUTES).await.unwrap();
    assert_eq!((search.names().len(), db.count(unfinished).await), (2, 0));
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn kills_during_calls_quarantine_nothing(db: TestDb) {
    create_people(&db, 1..=3).await;
    let search = Search::new(Mode::Gated(0));
    for kills in 1..=8 {
        let _killed = start(&db, search.builder(&db.conn).lease(LEASE)).await;
        join(&db, 1..=3).await;
        search.until_calls(kills).await;
    }
    search.set_mode(Mode::Up);
    let _instance = search.fill(&db).await;
    assert_eq!(db.rows("outbox_consumer_parked").await, 0);
}

/// Returns the severity with which `doctor` reports the failures of the index.
async fn reported_failure(db: &TestDb) -> Option<Severity> {
    let findings = examine_quickly(&db.conn).await.unwrap();
    findings.iter().find(|finding| finding.found.contains("failed to send")).map(|finding| finding.severity)
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn doctor_reports_an_outage_or_a_failing_document_after_two_minutes(db: TestDb) {
    create_people(&db, 1..=3).await;
    let search = Search::new(Mode::Up);
    let app = search.deploy(&db).await;
    app.settle().await.unwrap();
    for (mode, name) in [(Mode::Down, "Ada"), (Mode::Unavailable, "Grace"), (Mode::Up, "unmarked")] {
        search.set_mode(mode);
        rename(&db, 1..=1, name).await;
        app.expect_problem("journal").advance(Duration::from_secs(119)).await.unwrap();
        assert_eq!(reported_failure(&db).await, Some(Severity::Warning), "{name}");
        // The success of another document must not hide the failure.
        rename(&db, 2..=2, "Alan").await;
        app.expect_problem("journal").advance(Duration::from_secs(1)).await.unwrap();
        assert_eq!(reported_failure(&db).await, Some(Severity::Problem), "{name}");
        search.set_mode(Mode::Up);
        rename(&db, 1..=2, "Edsger").await;
        app.settle().await.unwrap();
        assert_eq!(reported_failure(&db).await, None, "{name}");
    }
    rename(&db, 1..=1, "invalid").await;
    app.expect_problem("journal").settle().await.unwrap();
    assert_eq!(reported_failure(&db).await, Some(Severity::Problem));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn doctor_reports_an_outage_before_any_document_has_failed_alone(db: TestDb) {
    create_people(&db, 1..=50).await;
    let search = Search::new(Mode::Throttled);
    let instance = start(&db, search.builder(&db.conn)).await;
    search.until_calls(1).await;
    instance.stop().await.unwrap();
    assert_eq!((reported_failure(&db).await, db.rows(UNSENT).await), (Some(Severity::Warning), 0));
    advance_clock(&db.conn, Duration::from_mins(2)).await.unwrap();
    assert_eq!(reported_failure(&db).await, Some(Severity::Problem));
    search.set_mode(Mode::Up);
    let _instance = search.fill(&db).await;
    assert_eq!(reported_failure(&db).await, None);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rejected_document_delays_nothing_and_is_reported_until_its_correction(db: TestDb) {
    create_people(&db, 1..=50).await;
    let search = Search::new(Mode::Up);
    let _instance = search.fill(&db).await;
    rename(&db, 25..=25, "invalid").await;
    rename(&db, 1..=24, "Ada").await;
    rename(&db, 26..=50, "Ada").await;
    erase(&db, 1).await;
    until_current(&db).await;
    assert_eq!(search.names().iter().filter(|name| *name != "Ada").collect::<Vec<_>>(), ["person 25"]);
    assert_eq!((search.names().len(), failing_ids(&db).await), (49, vec!["25".to_owned()]));
    assert!(outbox(&db, &["doctor"]).await.stdout.contains("index `journal` has failed to send 1 document"));
    let list = ["consumers", "documents", "journal"];
    assert!(!outbox_ok(&db, &list).await.stdout.contains("mapping error"));
    assert!(outbox_ok(&db, &[&list[..], &["--reveal"]].concat()).await.stdout.contains("mapping error"));

    rename(&db, 25..=25, "Grace").await;
    search.assert_equals_table(&db).await;
    assert!(failing_ids(&db).await.is_empty());
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn fill_passes_rejected_documents_whose_reports_end_by_themselves(db: TestDb) {
    create_people(&db, 1..=9).await;
    join(&db, 1..=1).await;
    db.run("UPDATE people SET name = 'invalid' WHERE id IN (1, 4, 5, 9)").await;
    let search = Search::new(Mode::Up);
    let _instance = start(&db, search.builder(&db.conn)).await;
    until_current(&db).await;
    assert_eq!(search.names().len(), 5);
    assert_eq!(failing_ids(&db).await, ["1", "4", "5", "9"]);
    erase(&db, 1).await;
    delete(&db, 4).await;
    rename(&db, 5..=5, "Ada").await;
    // A retry finds a correction that has no event.
    db.run("UPDATE people SET name = 'Grace' WHERE id = 9").await;
    until_failing(&db, 0).await;
    search.assert_equals_table(&db).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn document_that_fails_with_a_plain_error_delays_no_other(db: TestDb) {
    create_people(&db, 1..=50).await;
    db.run("UPDATE people SET name = 'unmarked' WHERE id = 25").await;
    let search = Search::new(Mode::Up);
    let _instance = start(&db, search.builder(&db.conn)).await;
    search.until_name(50, Some("person 50")).await;
    rename(&db, 1..=1, "Ada").await;
    search.until_name(1, Some("Ada")).await;
    let error = assert_stays_behind(&db).await;
    assert!(error.to_string().contains("1 are failing") && error.to_string().contains("`permanent`"), "{error}");
    assert_eq!(search.names().len(), 49);
    rename(&db, 25..=25, "Grace").await;
    search.assert_equals_table(&db).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn erasure_deletes_a_rejected_document_until_it_is_accepted(db: TestDb) {
    create_people(&db, 1..=9).await;
    join(&db, 9..=9).await;
    let search = Search::without_versions(Mode::Up);
    let app = search.deploy(&db).await;
    app.settle().await.unwrap();
    let late = search.0.borrow().calls.concat();
    db.run("UPDATE people SET name = CASE id WHEN 2 THEN 'invalid' ELSE 'erased' END").await;
    erase(&db, 9).await;
    assert_problem(app.settle().await, "journal", ProblemKind::Failing, "document 2");
    assert_eq!(search.names(), ["erased"; 7]);
    app.expect_problem("journal").advance(FIVE_MINUTES.saturating_sub(Duration::from_secs(1))).await.unwrap();
    search.store(late);
    app.expect_problem("journal").advance(Duration::from_secs(1)).await.unwrap();
    assert_eq!(search.names(), ["erased"; 7]);
    assert_eq!(db.count("SELECT count(*) FROM outbox_consumer_erasures WHERE next_pass_at IS NOT NULL").await, 0);
    rename(&db, 2..=2, "erased").await;
    app.settle().await.unwrap();
    assert_eq!((search.names().len(), db.rows("outbox_consumer_documents").await), (8, 0));
}

#[databases(sqlite)]
async fn erasure_finishes_in_simulated_time(db: TestDb) {
    create_people(&db, 1..=1).await;
    join(&db, 1..=1).await;
    let search = Search::new(Mode::Up);
    let service = Service::builder(db.conn.clone()).index("journal", search);
    let app = TestService::builder().start_at(chrono::Utc::now() + DAY).service(service).start().await.unwrap();
    app.settle().await.unwrap();
    erase(&db, 1).await;
    app.advance(DAY).await.unwrap();
    let report = admin::erasure::report(&db.conn, "user", "1", None, std::slice::from_ref(&db.conn)).await;
    assert!(report.unwrap().unwrap().is_finished());
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn starting_instance_retries_rejected_documents_at_once(db: TestDb) {
    create_people(&db, 1..=1).await;
    db.run("UPDATE people SET name = 'invalid'").await;
    let search = Search::new(Mode::Up);
    let app = search.deploy(&db).await;
    assert_problem(app.advance(DAY).await, "journal", ProblemKind::Failing, "mapping error");
    db.run("UPDATE people SET name = 'Ada'").await;
    drop(app);
    search.deploy(&db).await.settle().await.unwrap();
    assert_eq!(search.names(), ["Ada"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn failing_event_delays_no_later_one_and_is_never_quarantined(db: TestDb) {
    create_people(&db, 1..=2).await;
    let search = Search::new(Mode::Up);
    let app = search.deploy(&db).await;
    app.settle().await.unwrap();
    db.run("UPDATE people SET name = 'Ada'").await;
    let append = async |tx: &Tx| Buy::append_all(tx, [3, 1].map(|user| (1, Ordered { user }))).await;
    transact(&db.conn, append).await.unwrap();
    assert_problem(app.advance(3 * DAY).await, "journal", ProblemKind::Failing, "the person is missing");
    assert_eq!(search.names(), ["Ada", "person 2"]);
    db.run("INSERT INTO people VALUES (3, 'Ada')").await;
    app.advance(DAY).await.unwrap();
    assert_eq!(search.names(), ["Ada"; 3]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn calls_shrink_after_a_failure_and_grow_again(db: TestDb) {
    create_people(&db, 1..=600).await;
    let search = Search::new(Mode::Limited(60));
    let _instance = search.fill(&db).await;
    let limited = search.call_sizes().len();
    assert!(limited < 30, "{:?}", search.call_sizes());
    search.set_mode(Mode::Up);
    order(&db, 600..=600).await;
    search.assert_equals_table(&db).await;
    assert_eq!(search.call_sizes().split_off(limited), [256, 256, 88]);
    assert!(failing_ids(&db).await.is_empty());
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn call_that_times_out_is_repeated_with_fewer_documents(db: TestDb) {
    create_people(&db, 1..=8).await;
    let search = Search::new(Mode::HangingAbove(4));
    let _instance = start(&db, search.builder(&db.conn).handler_timeout(Duration::from_millis(500))).await;
    search.assert_equals_table(&db).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn failure_to_list_the_ids_is_reported_and_retried(db: TestDb) {
    let search = Search::new(Mode::Up);
    let _instance = start(&db, search.builder(&db.conn)).await;
    until_progress(&db, |now| matches!(now, ConsumerProgress::Filling { error: Some(_), .. })).await;
    assert!(outbox(&db, &["doctor"]).await.stdout.contains("`ids` fails"));
    create_people(&db, 1..=3).await;
    search.assert_equals_table(&db).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn requested_fill_sends_changes_that_had_no_event(db: TestDb) {
    create_people(&db, 1..=3).await;
    let search = Search::new(Mode::Up);
    let _instance = search.fill(&db).await;
    db.run("UPDATE people SET name = 'Ada'").await;
    let error = Rebuild::new("journal").request(&db.conn, AUDIT).await.unwrap_err();
    assert_error!(error, RebuildError::Refused, "is an index");
    outbox_ok(&db, &["consumers", "fill", "journal", "--actor=ada", "--reason=import", "--yes"]).await;
    search.assert_equals_table(&db).await;
    assert_eq!(db.texts("SELECT kind FROM outbox_consumer_repairs").await, ["fill"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn release_that_adds_an_event_type_fills_the_index_when_it_takes_over(db: TestDb) {
    create_people(&db, 1..=2).await;
    let search = Search::new(Mode::Up);
    let old = search.fill(&db).await;
    let _new = start(&db, Index::builder(db.conn.clone(), "journal", WithVisits(search.clone()))).await;
    visit(&db, 1..=1).await;
    until_current(&db).await;
    assert_eq!(search.names(), ["person 1", "person 2"]);
    within(old.stop()).await.unwrap();
    search.until_name(2, Some("PERSON 2")).await;
    assert_eq!(search.names(), ["PERSON 1", "PERSON 2"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rollback_and_second_release_each_fill_the_index(db: TestDb) {
    create_people(&db, 1..=2).await;
    let search = Search::new(Mode::Up);
    within(search.fill(&db).await.stop()).await.unwrap();
    let release = async |expected: &str| {
        let new = start(&db, Index::builder(db.conn.clone(), "journal", WithVisits(search.clone()))).await;
        search.until_name(1, Some(expected)).await;
        until_current(&db).await;
        within(new.stop()).await.unwrap();
    };
    release("PERSON 1").await;

    let old = start(&db, search.builder(&db.conn)).await;
    search.until_name(2, Some("person 2")).await;
    until_current(&db).await;
    db.run("UPDATE people SET name = 'Ada' WHERE id = 1").await;
    visit(&db, 1..=1).await;
    until_current(&db).await;
    assert_eq!(db.rows("outbox_consumer_parked").await, 0);
    assert_eq!(db.count("SELECT count(unhandled_type) FROM outbox_consumer_processed").await, 0);
    within(old.stop()).await.unwrap();

    release("ADA").await;
    assert_eq!(search.names(), ["ADA", "PERSON 2"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn new_revision_fills_the_index_although_the_old_replica_has_served_a_request(db: TestDb) {
    create_people(&db, 1..=20).await;
    let search = Search::new(Mode::Up);
    let old = search.fill(&db).await;
    let new = start(&db, Revised::builder(&db, &search)).await;
    until(&mut new.status(), |status| status.state() == ConsumerState::Standby).await;
    admin::fill_index(&db.conn, "journal", AUDIT).await.unwrap();
    until_current(&db).await;
    assert_eq!((search.call_sizes(), search.revised()), (vec![20, 20], 0));

    within(old.stop()).await.unwrap();
    until_current(&db).await;
    assert_eq!(search.revised(), 20);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn each_change_of_the_revision_restarts_an_unfinished_fill(db: TestDb) {
    create_people(&db, 1..=20).await;
    let search = Search::new(Mode::Up);
    within(search.fill(&db).await.stop()).await.unwrap();
    // The new release sends one page, and crashes during the second.
    search.set_mode(Mode::Gated(2));
    let crashing = start(&db, Revised::builder(&db, &search).batch_size(5).lease(LEASE)).await;
    search.until_calls(3).await;
    until_progress(&db, |progress| matches!(progress, ConsumerProgress::Filling { documents: 5, .. })).await;
    drop(crashing);
    assert_eq!(search.revised(), 5);

    search.set_mode(Mode::Up);
    within(search.fill(&db).await.stop()).await.unwrap();
    assert_eq!(search.revised(), 0);
    let _new = start(&db, Revised::builder(&db, &search)).await;
    until_current(&db).await;
    assert_eq!(search.revised(), 20);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn late_call_of_the_old_revision_is_overwritten_without_versions(db: TestDb) {
    create_people(&db, 1..=20).await;
    let (frozen, search) = (Search::new(Mode::Up), Search::without_versions(Mode::Up));
    let old = frozen.fill(&db).await;
    let call = frozen.hold();
    join(&db, 1..=1).await;
    frozen.until_calls(call).await;
    let _new = start(&db, Revised::builder(&db, &search)).await;
    db.run("UPDATE outbox_consumer_registry SET reader_id = NULL").await;
    search.until_name(20, Some("PERSON 20")).await;
    until_current(&db).await;

    let late = frozen.0.borrow().calls[call - 1].clone();
    search.store(late);
    assert_eq!(search.revised(), 19);
    frozen.set_mode(Mode::Up);
    until(&mut old.status(), |status| status.state() == ConsumerState::Standby).await;
    join(&db, 9..=9).await;
    until_current(&db).await;
    assert_eq!(search.revised(), 20);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn test_service_fills_once_for_each_change_of_the_revision(db: TestDb) {
    create_people(&db, 1..=20).await;
    let search = Search::new(Mode::Up);
    for (revision, fills) in [(7, 1), (7, 1), (8, 2), (7, 3)] {
        let service = Service::builder(db.conn.clone());
        let service = service.index_with("journal", search.clone(), |index| index.revision(revision));
        TestService::new(service).await.unwrap().settle().await.unwrap();
        assert_eq!(search.call_sizes(), vec![20; fills]);
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn lost_subscription_needs_no_operator_although_events_have_expired(db: TestDb) {
    create_people(&db, 1..=3).await;
    let search = Search::new(Mode::Up);
    within(search.fill(&db).await.stop()).await.unwrap();
    admin::unstable::unsubscribe(&db.conn, "journal", AUDIT).await.unwrap();
    rename(&db, 1..=1, "Ada").await;
    published_long_ago(&db).await;
    assert_eq!(expire(&db).await, 1);
    // The event was made to look old, but must follow the index's start.
    let later = db.by_kind("4102444800000000", "'2100-01-01'", "'2100-01-01'");
    db.run(&format!("UPDATE outbox_expired SET expired_until = {later}")).await;
    let _instance = search.fill(&db).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn index_on_a_broker_needs_no_options_and_no_order(db: TestDb) {
    create_people(&db, 1..=2).await;
    let search = Search::new(Mode::Up);
    let (broker, source) = Broker::new();
    let _instance = within(search.builder(&db.conn).start(source)).await.unwrap();
    search.until_name(2, Some("person 2")).await;
    for name in ["Ada", "Grace", "Edsger"] {
        rename(&db, 1..=1, name).await;
    }
    broker.deliver(&run_relay(&db).await[2]).await;
    search.assert_equals_table(&db).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn paused_index_sends_nothing(db: TestDb) {
    create_people(&db, 1..=20).await;
    let search = Search::new(Mode::Gated(0));
    let instance = start(&db, search.builder(&db.conn).batch_size(10)).await;
    search.until_calls(1).await;
    admin::unstable::pause_consumer(&db.conn, "journal", AUDIT).await.unwrap();
    until(&mut instance.status(), |status| status.state() == ConsumerState::Paused).await;
    search.set_mode(Mode::Up);
    assert!(matches!(assert_stays_behind(&db).await, WaitError::Paused { .. }));
    assert_eq!(search.call_sizes(), [10]);
    admin::unstable::resume_consumer(&db.conn, "journal", AUDIT).await.unwrap();
    search.assert_equals_table(&db).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn version_increases_if_the_counter_or_the_clock_goes_back(db: TestDb) {
    const FUTURE: i64 = 1 << 52;
    create_people(&db, 1..=1).await;
    let search = Search::new(Mode::Up);
    let _instance = search.fill(&db).await;
    for counter in [1, FUTURE] {
        db.run(&format!("UPDATE outbox_consumer_registry SET index_version = {counter}")).await;
        rename(&db, 1..=1, &counter.to_string()).await;
        search.assert_equals_table(&db).await;
    }
    assert_eq!(search.0.borrow().documents[&1].0, FUTURE + 1);
}

#[databases(sqlite)]
async fn unsupported_combinations_are_refused(db: TestDb) {
    let search = Search::new(Mode::Up);
    let new = || search.builder(&db.conn);
    for index in [
        ConsumerBuilder::<Consumer>::from(new()).on(record::<Visited>),
        new().settings(concurrency(2)).into(),
        new().rate_limit(1).into(),
    ] {
        let error = index.start(new_transport(&db).source()).await.unwrap_err();
        assert!(matches!(&error, ConsumerError::InvalidConfig(text) if text.contains("`index` cannot")), "{error}");
    }
    let consumer = start(&db, Consumer::builder(db.conn.clone(), "journal").on(record::<Visited>)).await;
    within(consumer.stop()).await.unwrap();
    let error = new().start(new_transport(&db).source()).await.unwrap_err();
    assert!(error.to_string().contains("has run as a consumer"), "{error}");
    assert_error!(admin::fill_index(&db.conn, "journal", AUDIT).await, Err(AdminError::Refused), "is not an index");
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn erasure_reaches_the_index_from_an_aggregate_outside_its_set(db: TestDb) {
    create_people(&db, 1..=3).await;
    db.create_table(tally::Entity).await;
    // Only the first tally has an event.
    Tally::open(1, 0).save(&db.conn).await.unwrap();
    db.run("INSERT INTO tallies (id, total, paid) VALUES (2, 0, false)").await;
    let search = Search::new(Mode::Up);
    let _instance = search.fill(&db).await;
    db.run("UPDATE people SET name = '' WHERE id < 3").await;
    for id in [1_i64, 2] {
        let erase = async |tx: &Tx| Tally::erase(tx, id).await;
        transact(&db.conn, erase).await.unwrap();
    }
    search.assert_equals_table(&db).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn removed_index_starts_over(db: TestDb) {
    create_people(&db, 1..=3).await;
    for _ in 0..2 {
        let instance = Search::new(Mode::Up).fill(&db).await;
        within(instance.stop()).await.unwrap();
        outbox_ok(&db, &["consumers", "remove", "journal", "--actor=ada", "--reason=replaced", "--yes"]).await;
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn index_stores_no_positions_for_other_aggregates(db: TestDb) {
    create_people(&db, 1..=2).await;
    let instance = Search::new(Mode::Up).fill(&db).await;
    fill(&db, FillSpec::new(1, 20, 2)).await;
    join(&db, 1..=2).await;
    until_read(&db).await;
    instance.stop().await.unwrap();
    assert_eq!((db.rows("outbox_consumer_positions").await, db.rows("outbox_consumer_processed").await), (2, 2));
}

/// An index of the `citext` column `logins.name`, which casts `after` to the given type.
struct Logins(&'static str, watch::Sender<Vec<String>>);

impl ExternalIndex for Logins {
    type Event = Activity;
    type Id = String;
    type Document = ();

    async fn affected(&self, _: Activity, _: &Delivery, _: &Tx) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    async fn erased(&self, _: &Delivery, _: &Tx) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    async fn ids(&self, after: Option<String>, limit: u64, db: &DatabaseConnection) -> Result<Vec<String>> {
        let sql =
            format!("SELECT name::text AS id FROM logins WHERE name > $1::{} ORDER BY name LIMIT {limit}", self.0);
        let statement =
            Statement::from_sql_and_values(db.get_database_backend(), sql, [after.unwrap_or_default().into()]);
        Ok(db.query_all_raw(statement).await?.iter().map(|row| row.try_get_by_index(0).unwrap()).collect())
    }

    async fn load(&self, ids: &[String], _: &DatabaseConnection) -> Result<Vec<(String, ())>> {
        Ok(ids.iter().map(|id| (id.clone(), ())).collect())
    }

    async fn send(&self, writes: Vec<IndexWrite<String, ()>>) -> Result<()> {
        self.1.send_modify(|sent| sent.extend(writes.into_iter().map(|write| write.id)));
        Ok(())
    }
}

async fn until_fill_fails(db: &TestDb, part: &str) {
    until_progress(
        db,
        |now| matches!(now, ConsumerProgress::Filling { error: Some(error), .. } if error.contains(part)),
    )
    .await;
}

#[databases(postgres)]
async fn fill_fails_if_ids_are_sorted_and_compared_in_different_orders(db: TestDb) {
    db.run(r#"CREATE EXTENSION citext; CREATE TABLE logins (name citext COLLATE "C" PRIMARY KEY)"#).await;
    db.run("INSERT INTO logins VALUES ('a'), ('B'), ('c'), ('D')").await;
    let sent = watch::Sender::new(Vec::new());
    let builder = |cast| Index::builder(db.conn.clone(), "journal", Logins(cast, sent.clone()));
    let wrong = start(&db, builder("text")).await;
    until_fill_fails(&db, "save_as").await;
    within(wrong.stop()).await.unwrap();

    let _instance = start(&db, builder("citext")).await;
    until_current(&db).await;
    assert_eq!(*sent.borrow(), ["B", "D", "a", "c"]);
}

#[databases(postgres)]
async fn fill_fails_while_row_level_security_hides_its_table(db: TestDb) {
    create_people(&db, 1..=3).await;
    db.run(
        "ALTER TABLE people ENABLE ROW LEVEL SECURITY;
         CREATE POLICY own ON people USING (name = current_setting('app.tenant', true));
         CREATE TABLE secrets AS SELECT 1 AS id; ALTER TABLE secrets ENABLE ROW LEVEL SECURITY",
    )
    .await;
    db.with_role(async |url| {
        let pool = sea_orm::Database::connect(url).await.unwrap();
        let search = Search::new(Mode::Up);
        let instance = start(&db, search.builder(&pool)).await;
        until_fill_fails(&db, "the policy `own`").await;
        // Another hidden table does not keep an empty fill from ending.
        db.run("TRUNCATE people").await;
        search.assert_equals_table(&db).await;
        within(instance.stop()).await.unwrap();
    })
    .await;
}
