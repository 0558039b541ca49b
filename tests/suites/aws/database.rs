//! A SQLite database with an outbox, an inbox and a record of the applied events.

use std::time::Duration;

use outbox_runtime::{prelude::*, transport::StartFrom};
use sea_orm::{
    ConnectOptions, ConnectionTrait, Database, DatabaseConnection, DbBackend, DbErr, Statement, Value,
    sqlx::sqlite::{SqliteJournalMode, SqliteSynchronous},
};
use tempfile::TempDir;
use uuid::Uuid;

use crate::{GROUP, account::Account};

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "purchase.made", version = 1)]
pub struct PurchaseMade {
    pub cents: i64,
    pub note: String,
}

#[aggregate(name = "customer", key = i32, events(PurchaseMade))]
pub struct Customer;

pub fn purchase(customer: i32, note: &str) -> (i32, PurchaseMade) {
    (customer, PurchaseMade { cents: 100, note: note.to_owned() })
}

/// Returns `each` events for every one of `customers` customers.
pub fn backlog(customers: i32, each: i32) -> Vec<(i32, PurchaseMade)> {
    (0..customers * each).map(|index| purchase(index % customers, "")).collect()
}

/// A handler that adds the event to the table `applied`, which has no constraint against duplicates.
pub async fn record(event: PurchaseMade, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    let sql = "INSERT INTO applied (consumer, customer, sequence, cents) VALUES (?, ?, ?, ?)";
    let values: [Value; 4] = [
        delivery.consumer().into(),
        delivery.aggregate_id().into(),
        delivery.aggregate_sequence().into(),
        event.cents.into(),
    ];
    tx.execute_raw(Statement::from_sql_and_values(DbBackend::Sqlite, sql, values)).await?;
    Ok(())
}

/// Returns a consumer that also processes the events queued before it connects.
pub fn from_beginning(db: DatabaseConnection) -> ConsumerBuilder {
    Consumer::builder(db, GROUP).start_from(StartFrom::Beginning)
}

pub async fn connect(url: &str) -> DatabaseConnection {
    let mut options = ConnectOptions::new(url);
    options.max_connections(1).acquire_timeout(Duration::from_secs(30)).sqlx_logging(false);
    options.map_sqlx_sqlite_opts(|options| {
        options
            .journal_mode(SqliteJournalMode::Wal)
            .synchronous(SqliteSynchronous::Normal)
            .busy_timeout(Duration::from_secs(10))
    });
    Database::connect(options).await.unwrap()
}

/// Counts the rows of `from`, which is a table or a subquery, and may have a `WHERE` clause.
pub async fn count<C: ConnectionTrait>(db: &C, from: &str) -> i64 {
    let statement = Statement::from_string(DbBackend::Sqlite, format!("SELECT count(*) FROM {from}"));
    db.query_one_raw(statement).await.unwrap().unwrap().try_get_by_index(0).unwrap()
}

pub struct Db {
    pub conn: DatabaseConnection,
    pub url: String,
    _directory: TempDir,
}

impl Db {
    pub async fn new() -> Self {
        let directory = TempDir::new().unwrap();
        let url = format!("sqlite://{}/test.db?mode=rwc", directory.path().display());
        let conn = connect(&url).await;
        outbox_runtime::migrate(&conn).await.unwrap();
        let columns = "nth integer PRIMARY KEY, consumer text, customer integer, sequence integer, cents integer";
        conn.execute_unprepared(&format!("CREATE TABLE applied ({columns})")).await.unwrap();
        Self { conn, url, _directory: directory }
    }

    /// Stores the events, and returns their IDs.
    pub async fn append(&self, events: &[(i32, PurchaseMade)]) -> Vec<Uuid> {
        let stored =
            transact(&self.conn, async |tx: &Tx| Ok::<_, DbErr>(Customer::append_all(tx, events.to_vec()).await?));
        stored.await.unwrap().iter().map(|event| event.event_id).collect()
    }

    pub async fn count(&self, from: &str) -> i64 {
        count(&self.conn, from).await
    }

    pub async fn start_relay(&self, account: &Account) -> Relay {
        let relay = Relay::builder(self.conn.clone(), account.new_publisher());
        relay.backoff(Duration::from_millis(50), Duration::from_millis(200)).start().await.unwrap()
    }

    pub async fn start_consumer(&self, account: &Account) -> Consumer {
        from_beginning(self.conn.clone()).on(record).start(account.new_source()).await.unwrap()
    }

    /// Checks the total, and that each consumer applied each customer's events once and in order.
    pub async fn assert_applied(&self, events: i64) {
        let misplaced = "(SELECT sequence, row_number() OVER (PARTITION BY consumer, customer ORDER BY nth) \
                         AS expected FROM applied) WHERE sequence <> expected";
        assert_eq!((self.count("applied").await, self.count(misplaced).await), (events, 0));
    }
}
