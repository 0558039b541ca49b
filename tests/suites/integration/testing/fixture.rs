//! Services, handlers and assertions for the tests of `TestService`.

use std::sync::{Arc, Mutex};

use futures_util::{FutureExt as _, future::LocalBoxFuture};
use outbox_runtime::{
    ServiceBuilder,
    prelude::*,
    testing::{LocalTransport, TestError, explore},
};
use outbox_test_support::{
    Kind, TestDb,
    fixtures::{
        account::{self, Account, Credited},
        tally::{self, Opened, Tally},
    },
};
use sea_orm::ConnectionTrait as _;

/// The memory of a fake service, which no rollback changes.
#[derive(Clone, Default)]
pub struct Requests(Arc<Mutex<Vec<String>>>);

impl Requests {
    pub fn add(&self, request: impl ToString) {
        self.0.lock().unwrap().push(request.to_string());
    }

    pub fn add_once(&self, key: impl ToString) {
        if !self.contains(key.to_string()) {
            self.add(key);
        }
    }

    pub fn contains(&self, request: impl ToString) -> bool {
        self.all().contains(&request.to_string())
    }

    pub fn all(&self) -> Vec<String> {
        self.0.lock().unwrap().clone()
    }
}

/// Creates a database with the tables `tallies`, `accounts` and `notes`.
pub async fn database(kind: Kind) -> TestDb {
    let db = TestDb::new(kind).await;
    db.create_table(tally::Entity).await;
    db.create_table(account::Entity).await;
    db.run("CREATE TABLE notes (place bigint NOT NULL, note varchar(100) NOT NULL)").await;
    db
}

pub async fn write_note(tx: &Tx, note: String) -> anyhow::Result<()> {
    tx.execute_unprepared(&format!("INSERT INTO notes SELECT count(*), '{note}' FROM notes")).await?;
    Ok(())
}

/// Returns the committed notes in order.
pub async fn notes(db: &TestDb) -> Vec<String> {
    db.texts("SELECT note FROM notes ORDER BY place").await
}

pub async fn note_id<E: Send>(_: E, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
    write_note(tx, delivery.aggregate_id().to_owned()).await
}

pub async fn open_account(event: Opened, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
    let id: i64 = delivery.aggregate_key()?;
    let mut account = Account::open(id);
    account.credit(event.total);
    account.save(tx).await?;
    Ok(())
}

pub async fn pay_tally(_: Credited, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
    let id: i64 = delivery.aggregate_key()?;
    let mut tally = Tally::load(tx, id).await?;
    tally.pay();
    tally.save(tx).await?;
    Ok(())
}

/// Saves a tally with a total of 5.
pub async fn open(db: &TestDb, id: i64) {
    Tally::open(id, 5).save(&db.conn).await.unwrap();
}

pub fn consumer(db: &TestDb, name: &str) -> ConsumerBuilder {
    Consumer::builder(db.conn.clone(), name)
}

pub fn accounts(db: &TestDb) -> ConsumerBuilder {
    consumer(db, "accounts").on(open_account)
}

pub fn payments(db: &TestDb) -> ConsumerBuilder {
    consumer(db, "payments").on(pay_tally)
}

/// Returns the projection that owns `notes`, without handlers.
pub fn report(db: &TestDb) -> ProjectionBuilder {
    Projection::builder(db.conn.clone(), "report").table("notes")
}

/// Returns a service on a broker that accepts one consumer.
pub fn on_broker(db: &TestDb, consumer: &str) -> ServiceBuilder {
    Service::builder(db.conn.clone()).transport(LocalTransport::new([consumer]).unwrap())
}

/// Returns the number of seeds to explore. Each needs a new database, so servers get fewer.
pub fn seeds(kind: Kind) -> u64 {
    if kind == Kind::Sqlite { 8 } else { 5 }
}

/// Runs `scenario` once without faults, and then the final checks. Returns the text of their failure.
pub fn check_after<'a, T: 'a>(
    excluded: &'a [&str],
    scenario: impl Future<Output = T> + 'a,
) -> LocalBoxFuture<'a, Result<(), String>> {
    check_boxed(excluded, scenario.map(drop).boxed_local()).boxed_local()
}

async fn check_boxed(excluded: &[&str], mut scenario: LocalBoxFuture<'_, ()>) -> Result<(), String> {
    let exploration = explore(async || {
        scenario.as_mut().await;
        Ok(())
    });
    match excluded.iter().fold(exploration.seed(0), |exploration, name| exploration.exclude(name)).await {
        Ok(()) => Ok(()),
        Err(TestError::Seed { failure, .. }) => Err(failure),
        Err(error) => panic!("{error:?}"),
    }
}
