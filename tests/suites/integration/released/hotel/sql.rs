//! Runs the application's statements on every database.

use std::fmt::Write as _;

use anyhow::{Context as _, Result};
use outbox_runtime::{Envelope, event::TENANT_HEADER};
use sea_orm::{ConnectionTrait, DbBackend, Statement, TryGetable, Value};

use super::Run;

/// Binds a value to each `?`.
fn statement(backend: DbBackend, sql: &str, values: Vec<Value>) -> Statement {
    if backend != DbBackend::Postgres {
        return Statement::from_sql_and_values(backend, sql, values);
    }
    let mut numbered = String::new();
    for (index, part) in sql.split('?').enumerate() {
        if index > 0 {
            write!(numbered, "${index}").unwrap();
        }
        numbered.push_str(part);
    }
    Statement::from_sql_and_values(backend, numbered, values)
}

pub async fn execute(db: &impl ConnectionTrait, sql: &str, values: Vec<Value>) -> Result<()> {
    db.execute_raw(statement(db.get_database_backend(), sql, values)).await?;
    Ok(())
}

/// Returns the first column of each row.
pub async fn column<T: TryGetable>(db: &impl ConnectionTrait, sql: &str, values: Vec<Value>) -> Result<Vec<T>> {
    let rows = db.query_all_raw(statement(db.get_database_backend(), sql, values)).await?;
    rows.iter().map(|row| Ok(row.try_get_by_index(0)?)).collect()
}

pub async fn integer(db: &impl ConnectionTrait, sql: &str, values: Vec<Value>) -> Result<i64> {
    column(db, sql, values).await?.pop().with_context(|| format!("no row: {sql}"))
}

/// Names the event's aggregate, as in `booking 1` or `booking acme/1`.
pub fn aggregate_of(event: &Envelope) -> String {
    let context = &event.context;
    let tenant = context.headers.get(TENANT_HEADER).map(|tenant| format!("{tenant}/")).unwrap_or_default();
    format!("{} {tenant}{}", context.aggregate_type, context.aggregate_id)
}

/// Appends `entry` to the journal that `reader` keeps for the event's aggregate.
pub async fn record(db: &impl ConnectionTrait, run: Run, reader: &str, event: &Envelope, entry: &str) -> Result<()> {
    let subject = format!("{reader}, {}", aggregate_of(event));
    let line =
        integer(db, "SELECT count(*) FROM hotel_journal WHERE subject = ?", vec![subject.clone().into()]).await?;
    let entry = format!("{run} #{} {entry}", event.context.aggregate_sequence);
    execute(db, "INSERT INTO hotel_journal VALUES (?, ?, ?)", vec![subject.into(), line.into(), entry.into()]).await
}
