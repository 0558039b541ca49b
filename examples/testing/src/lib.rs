//! A lending library with scheduled reminders and a consumer that counts each reader's borrowed books.
//!
//! `tests/loans.rs` tests it with `outbox_runtime::testing`. Run `cargo test -p testing`.
#![allow(missing_docs, clippy::missing_errors_doc, reason = "example code")]

use std::time::Duration;

use outbox_runtime::{RetryPolicy, ServiceBuilder, now, prelude::*};
use sea_orm::{
    ConnectionTrait as _, DatabaseConnection, DbErr, Schema, Statement, entity::prelude::*, sea_query::Value,
};

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "loan.begun", version = 1)]
pub struct Begun {
    pub reader: String,
    pub book: String,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "loan.ends_soon", version = 1)]
pub struct EndsSoon {
    pub reader: String,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "loan.ended", version = 1)]
pub struct Ended {
    pub reader: String,
}

#[aggregate(root = Loan, name = "loan", events(Begun, EndsSoon, Ended))]
#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
#[sea_orm(table_name = "loans")]
pub struct Model {
    #[sea_orm(primary_key, auto_increment = false)]
    pub id: i64,
    pub reader: String,
    pub book: String,
    pub is_out: bool,
}

impl ActiveModelBehavior for ActiveModel {}

/// Time from the start of a loan to its reminder.
pub const REMINDER_DELAY: Duration = Duration::from_hours(21 * 24);

impl Loan {
    pub fn begin(id: i64, reader: &str, book: &str) -> Self {
        let mut loan = Self::new(Model { id, reader: reader.to_owned(), book: book.to_owned(), is_out: true });
        loan.emit(Begun { reader: reader.to_owned(), book: book.to_owned() });
        loan.schedule_timer("reminder", now() + REMINDER_DELAY, EndsSoon { reader: reader.to_owned() });
        loan
    }

    /// Ends the loan and cancels its reminder. Does nothing if it has already ended.
    pub fn end(&mut self) {
        if self.is_out {
            self.is_out = false;
            self.emit(Ended { reader: self.reader.clone() });
            self.cancel_timer("reminder");
        }
    }
}

/// Creates any missing tables.
pub async fn migrate(db: &DatabaseConnection) -> Result<(), DbErr> {
    outbox_runtime::migrate(db).await?;
    let schema = Schema::new(db.get_database_backend());
    db.execute(schema.create_table_from_entity(Entity).if_not_exists()).await?;
    db.execute_unprepared("CREATE TABLE IF NOT EXISTS readers (name TEXT PRIMARY KEY, books INTEGER NOT NULL)").await?;
    Ok(())
}

/// Configures the service, for production and for tests.
pub fn service(db: DatabaseConnection) -> ServiceBuilder {
    Service::builder(db).consumer("desk", |consumer| consumer.on(update_loan_count))
}

/// Updates the reader's count of borrowed books.
async fn update_loan_count(event: LoanEvent, _: Delivery, tx: &Tx) -> anyhow::Result<()> {
    let (reader, delta) = match event {
        LoanEvent::Begun(begun) => (begun.reader, 1),
        LoanEvent::Ended(ended) => (ended.reader, -1),
        LoanEvent::EndsSoon(_) => return Ok(()),
    };
    let values = [Value::from(reader), Value::from(delta)];
    let sql = "INSERT INTO readers VALUES (?, ?) ON CONFLICT (name) DO UPDATE SET books = books + excluded.books";
    tx.execute_raw(Statement::from_sql_and_values(tx.get_database_backend(), sql, values)).await?;
    Ok(())
}

/// Returns the number of books that the reader has on loan.
pub async fn loan_count(db: &DatabaseConnection, reader: &str) -> Result<i64, DbErr> {
    let sql = "SELECT books FROM readers WHERE name = ?";
    let statement = Statement::from_sql_and_values(db.get_database_backend(), sql, [reader.into()]);
    db.query_one_raw(statement).await?.map_or(Ok(0), |row| row.try_get("", "books"))
}

/// Starts a relay that tries each event three times, and waits for `backoff` between attempts.
pub async fn start_relay<P: Publisher>(
    db: &DatabaseConnection,
    publisher: P,
    backoff: Duration,
) -> anyhow::Result<Relay> {
    let relay =
        Relay::builder(db.clone(), publisher).retries(RetryPolicy::default().max_attempts(3).backoff(backoff, backoff));
    Ok(relay.start().await?)
}
