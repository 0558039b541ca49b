//! Where events go before they leave the log.

use std::{fmt, future::Future, panic::AssertUnwindSafe, sync::Arc};

use chrono::{DateTime, Utc};
use futures_util::future::{BoxFuture, FutureExt as _};
use sea_orm::{DatabaseConnection, DbErr, QueryResult};
use serde::Serialize;
use uuid::Uuid;

use crate::{
    db::{StoreError, autocommit},
    event::{BoxError, redacted},
    store::dialect::Dialect,
};

/// Takes events before cleanup deletes them.
///
/// What an implementation owes: `Ok` means that the whole batch is kept as durably as it ever will be. After an error or a
/// panic nothing of the batch is deleted, and all of it comes again. It may also come again after `Ok`, when the program
/// ended before the deletion: keep the events by [`ArchivedEvent::event_id`]. Its future may be dropped when the relay
/// stops. It may take its time; the duty to clean is renewed meanwhile.
///
/// ```
/// use outbox_runtime::{ArchiveSink, ArchivedEvent, BoxError};
///
/// /// One JSON object a line.
/// struct Lines(tokio::sync::Mutex<std::fs::File>);
///
/// impl ArchiveSink for Lines {
///     async fn archive(&self, batch: &[ArchivedEvent]) -> Result<(), BoxError> {
///         use std::io::Write;
///         let mut file = self.0.lock().await;
///         for event in batch {
///             writeln!(file, "{}", serde_json::to_string(event)?)?;
///         }
///         Ok(file.sync_data()?)
///     }
/// }
/// ```
pub trait ArchiveSink: Send + Sync + 'static {
    /// Keeps these events, oldest first; never none.
    ///
    /// # Errors
    /// Any: nothing of the batch is deleted, and it comes again.
    fn archive(&self, batch: &[ArchivedEvent]) -> impl Future<Output = Result<(), BoxError>> + Send;
}

/// Everything that the outbox tables hold about a published event.
///
/// ```
/// fn line(event: &outbox_runtime::ArchivedEvent) -> String {
///     format!("{} {} of {}", event.event_type, event.aggregate_sequence, event.aggregate_id)
/// }
/// ```
#[derive(Clone, derive_more::Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct ArchivedEvent {
    /// The same at every delivery.
    pub event_id: Uuid,
    /// The aggregate's name when it was emitted.
    pub aggregate_type: String,
    /// The aggregate's id.
    pub aggregate_id: String,
    /// Its place in its aggregate, from 1.
    pub aggregate_sequence: i64,
    /// Its wire name.
    pub event_type: String,
    /// The version of its payload.
    pub schema_version: i32,
    /// As it was emitted; a repair does not change it.
    #[debug("{}", redacted(event_type, u16::try_from(*schema_version).unwrap_or(0), payload))]
    pub payload: serde_json::Value,
    /// Correlation, trace, tenant.
    pub headers: serde_json::Value,
    /// When it was emitted, by the program's clock.
    pub occurred_at: DateTime<Utc>,
    /// When it was stored, by the database's clock.
    pub recorded_at: DateTime<Utc>,
    /// When it was marked as published, by the database's clock: where publications are audited, or it was late.
    pub published_at: Option<DateTime<Utc>>,
    /// What was published in its place.
    pub repair: Option<ArchivedRepair>,
}

/// A replacement, or the marker of a skipped event.
///
/// ```
/// fn said(repair: &outbox_runtime::ArchivedRepair) -> String {
///     format!("{} by {}: {}", repair.kind, repair.who, repair.why)
/// }
/// ```
#[derive(Clone, derive_more::Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct ArchivedRepair {
    /// `replace` or `skip`.
    pub kind: String,
    /// What was published instead.
    // Of which type it is, only its event knows.
    #[debug("{:?}", payload.as_ref().map(|payload| redacted("", 0, payload)))]
    pub payload: Option<serde_json::Value>,
    /// The version of that payload.
    pub schema_version: Option<i32>,
    /// Who repaired it.
    pub who: String,
    /// The reason given.
    pub why: String,
    /// When, by the database's clock.
    pub at: DateTime<Utc>,
}

/// A sink of any type.
#[derive(Clone)]
pub(crate) struct Sink(Arc<dyn Hidden>);

trait Hidden: Send + Sync {
    fn archive<'s>(&'s self, batch: &'s [ArchivedEvent]) -> BoxFuture<'s, Result<(), BoxError>>;
}

impl<S: ArchiveSink> Hidden for S {
    fn archive<'s>(&'s self, batch: &'s [ArchivedEvent]) -> BoxFuture<'s, Result<(), BoxError>> {
        ArchiveSink::archive(self, batch).boxed()
    }
}

impl Sink {
    pub(crate) fn new(sink: impl ArchiveSink) -> Self {
        Self(Arc::new(sink))
    }

    /// A panic is an error too.
    pub(crate) async fn take(&self, batch: &[ArchivedEvent]) -> Result<(), BoxError> {
        // It may panic before it returns a future.
        let kept = AssertUnwindSafe(async { self.0.archive(batch).await }).catch_unwind().await;
        kept.unwrap_or_else(|_| Err("the archive sink panicked".into()))
    }
}

impl fmt::Debug for Sink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ArchiveSink")
    }
}

/// These events as they stand in the log. What cannot be read is told, and stays.
pub(crate) async fn rows(
    db: &DatabaseConnection,
    dialect: Dialect,
    ids: &[Uuid],
) -> Result<(Vec<ArchivedEvent>, Option<String>), StoreError> {
    let rows =
        autocommit::query_all(db, || dialect.statement(dialect.cleanup().log_rows, [dialect.uuids(ids)])).await?;
    let mut problem = None;
    let mut events = Vec::with_capacity(rows.len());
    for row in &rows {
        match archived(dialect, row) {
            Ok(event) => events.push(event),
            Err(error) => {
                let id = dialect.get_uuid(row, "event_id").map_or_else(|_| "?".to_owned(), |id| id.to_string());
                problem = Some(format!("event {id} cannot be read, so it is neither archived nor deleted: {error}"));
            }
        }
    }
    Ok((events, problem))
}

fn archived(dialect: Dialect, row: &QueryResult) -> Result<ArchivedEvent, DbErr> {
    let instant =
        |column: &'static str, is_there: bool| is_there.then(|| dialect.get_timestamp(row, column)).transpose();
    let kind: Option<String> = row.try_get("", "kind")?;
    let repair = match kind {
        Some(kind) => Some(ArchivedRepair {
            kind,
            payload: row.try_get("", "repair_payload")?,
            schema_version: row.try_get("", "repair_version")?,
            who: row.try_get("", "who")?,
            why: row.try_get("", "why")?,
            at: dialect.get_timestamp(row, "repaired_at")?,
        }),
        None => None,
    };
    Ok(ArchivedEvent {
        event_id: dialect.get_uuid(row, "event_id")?,
        aggregate_type: row.try_get("", "aggregate_type")?,
        aggregate_id: row.try_get("", "aggregate_id")?,
        aggregate_sequence: row.try_get("", "aggregate_sequence")?,
        event_type: row.try_get("", "event_type")?,
        schema_version: row.try_get("", "schema_version")?,
        payload: row.try_get("", "payload")?,
        headers: row.try_get("", "headers")?,
        occurred_at: dialect.get_timestamp(row, "occurred_at")?,
        recorded_at: dialect.get_timestamp(row, "recorded_at")?,
        published_at: instant("published_at", row.try_get("", "was_noted")?)?,
        repair,
    })
}
