//! Reads the events that are stored outside the log, a page at a time. A corrupt row is visited as `None`.

use sea_orm::{DatabaseConnection, QueryResult, Value};
use uuid::Uuid;

use super::{inbox::envelope, outbox::timers::NOT_RECURRING};
use crate::{
    db::{
        Dialect, Row as _, StoreError,
        autocommit::{self, Plan},
    },
    event::{Envelope, EventContext},
};

const PAGE_ROWS: usize = 100;

/// Visits each timer's ID and the event that it will append.
pub(crate) async fn timers(
    db: &DatabaseConnection,
    mut visit: impl FnMut(Uuid, Option<Envelope>) + Send,
) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let mut id = Uuid::nil();
    let sql = format!(
        "SELECT timer_id, due_at, aggregate_type, aggregate_id, event_type, schema_version, payload, headers
         FROM outbox_timers WHERE timer_id > $1 AND {NOT_RECURRING} ORDER BY timer_id LIMIT {PAGE_ROWS}"
    );
    loop {
        let statement = dialect.statement(&sql, [dialect.uuid(id)]);
        let rows = autocommit::query_all(Plan::Custom(db), || statement.clone()).await?;
        for row in &rows {
            id = row.get("timer_id")?;
            visit(id, timer_event(row, id));
        }
        if rows.len() < PAGE_ROWS {
            return Ok(());
        }
    }
}

fn timer_event(row: &QueryResult, timer_id: Uuid) -> Option<Envelope> {
    Some(Envelope {
        // Upcasters can read the context. The actual ID, sequence and time are assigned when the timer fires.
        context: EventContext {
            event_id: timer_id,
            aggregate_type: row.get("aggregate_type").ok()?,
            aggregate_id: row.get("aggregate_id").ok()?,
            aggregate_sequence: 1,
            occurred_at: row.get("due_at").ok()?,
            headers: serde_json::from_value(row.get("headers").ok()?).ok()?,
            ..EventContext::default()
        },
        event_type: row.get("event_type").ok()?,
        schema_version: u16::try_from(row.get::<i32>("schema_version").ok()?).ok()?,
        payload: row.get("payload").ok()?,
    })
}

/// Visits the parked events of all consumers, each with the name of its consumer.
pub(crate) async fn parked(
    db: &DatabaseConnection,
    mut visit: impl FnMut(&str, Uuid, Option<Envelope>) + Send,
) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let mut consumer = String::new();
    let mut id = Uuid::nil();
    let after = dialect.follows(["consumer_name", "event_id"], ["$1", "$2"]);
    let sql = format!(
        "SELECT consumer_name, event_id, envelope FROM outbox_consumer_parked
         WHERE {after} ORDER BY consumer_name, event_id LIMIT {PAGE_ROWS}"
    );
    loop {
        let statement = dialect.statement(&sql, [Value::from(consumer.as_str()), dialect.uuid(id)]);
        let rows = autocommit::query_all(Plan::Custom(db), || statement.clone()).await?;
        for row in &rows {
            consumer = row.get("consumer_name")?;
            id = row.get("event_id")?;
            visit(&consumer, id, envelope::from_row(row).ok());
        }
        if rows.len() < PAGE_ROWS {
            return Ok(());
        }
    }
}
