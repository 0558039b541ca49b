//! Reads the stored events of one aggregate.

use futures_util::future::BoxFuture;
use sea_orm::{DbErr, sea_query::ValueTuple};

use super::{
    ConnectionKind, OutboxConnection,
    append::Append,
    error::{LoadError, SaveError},
    key,
};
use crate::{
    event::{DecodeError, EventContext, EventSet, Tenancy, headers::tenant_prefix, is_shared_sequence, secret},
    store::outbox::{
        history::{SequencePage, read_merged, read_sequence},
        tenants::{self, TenantSearch},
    },
    telemetry::propagation,
};

const MAX_LIMIT: u32 = 1_000;

/// A page of an aggregate's events, as returned by its generated `history` function.
#[derive(Debug)]
#[non_exhaustive]
pub struct History<E> {
    /// The events, newest first, including unpublished ones. Skipped events, erasure markers and change events are
    /// omitted, so a page can be empty without being the last. With `tenant = false`, the events that were saved under
    /// tenants before that declaration come last, and their sequence numbers can repeat.
    pub entries: Vec<HistoryEntry<E>>,
    /// The `before` argument for the next page, or `None` if the log has no older events. It is not always a sequence
    /// number.
    pub next: Option<i64>,
    /// Whether events in this page's range have expired, or are in another outbox because the aggregate has moved. The
    /// range of the last page extends to the aggregate's first event.
    pub has_expired: bool,
}

/// An event in a [`History`].
#[derive(Debug)]
#[non_exhaustive]
pub struct HistoryEntry<E> {
    /// The sequence number. The parts of a split event have the same number, and are on the same page.
    pub sequence: i64,
    /// The event's ID, time and headers.
    pub context: EventContext,
    /// The event in its current version, after any erasure or repair in the outbox. Secret fields are empty.
    pub event: Result<E, DecodeError>,
}

/// Decodes the newest `limit` stored events whose sequence numbers are below `before`.
///
/// # Errors
///
/// Returns a [`LoadError`] if the log cannot be read. An event that does not decode is reported in its entry.
pub async fn history<A: Append, E: EventSet, C: OutboxConnection>(
    db: &C,
    id: A::Key,
    before: Option<i64>,
    limit: u32,
) -> Result<History<E>, LoadError> {
    let aggregate = A::__NAME;
    if is_shared_sequence(A::__SEQUENCE_NAME) {
        return Err(LoadError::Refused(format!(
            "cannot read the history of aggregate `{aggregate}`, which is in a shared sequence; use a projection"
        )));
    }
    let id = aggregate_id(aggregate, id.into())?;
    let read = read_page(db.connection_kind(), aggregate, A::__SEQUENCE_NAME, &id, before, limit.clamp(1, MAX_LIMIT));
    let page = read.await.map_err(|source| LoadError::Db { aggregate, source })?;
    let mut entries = Vec::new();
    for mut stored in page.events {
        // The ID `acme/1` without a tenant has the same sequence as the ID `1` of `acme`.
        if stored.event_type.starts_with("outbox.") || stored.context.aggregate_id != id {
            continue;
        }
        secret::clear(&mut stored);
        let sequence = stored.context.aggregate_sequence;
        let entry = |event| HistoryEntry { sequence, context: stored.context.clone(), event };
        match E::decode(&stored) {
            Ok(events) => entries.extend(events.into_iter().rev().map(Ok).map(entry)),
            Err(error) => entries.push(entry(Err(error))),
        }
    }
    Ok(History { entries, next: page.next, has_expired: page.has_gaps })
}

/// Reads the aggregate's sequence. With `tenant = false`, the sequences that it had under tenants follow.
///
/// Their numbers repeat, so a page within them is identified by `-1 - offset`.
fn read_page<'a>(
    db: ConnectionKind<'a>,
    aggregate: &'static str,
    sequence_name: &'static str,
    id: &'a str,
    before: Option<i64>,
    limit: u32,
) -> BoxFuture<'a, Result<SequencePage, DbErr>> {
    Box::pin(async move {
        let sequence_id = propagation::tenant_sequence_id(aggregate, id);
        let mut page = read_sequence(&db, sequence_name, &sequence_id, before, limit).await?;
        if page.next.is_some() || Tenancy::of(aggregate) != Tenancy::Ignored {
            return Ok(page);
        }
        let found = tenants::with_events(&db, sequence_name, id, TenantSearch::Remembered).await?;
        let sequence_ids: Vec<String> = found.iter().map(|tenant| tenant_prefix(tenant) + id).collect();
        if sequence_ids.is_empty() {
            return Ok(page);
        }
        let offset = -1 - before.unwrap_or(-1).min(-1);
        let room = (limit as usize).saturating_sub(page.events.len());
        let earlier = read_merged(&db, sequence_name, &sequence_ids, id, offset, room).await?;
        page.events.extend(earlier.events);
        page.next = earlier.next.map(|offset| -1 - offset);
        page.has_gaps |= earlier.has_gaps;
        Ok(page)
    })
}

/// Encodes the aggregate's ID. Fails if the current tenant is invalid, or contradicts the aggregate's declaration.
fn aggregate_id(aggregate: &'static str, id: ValueTuple) -> Result<String, LoadError> {
    let invalid =
        |problem| LoadError::Invalid(format!("cannot read the history of aggregate `{aggregate}`: {problem}"));
    // Ignoring an invalid tenant would return the events of another aggregate.
    let scope = propagation::headers();
    scope.validate(&scope).map_err(|error| invalid(error.to_string()))?;
    propagation::check_tenant(aggregate).map_err(|problem| {
        LoadError::Refused(format!("cannot read the history of aggregate `{aggregate}`: {problem}"))
    })?;
    key::encode(aggregate, id).map_err(|error| match error {
        SaveError::Key { problem, .. } => invalid(problem),
        error => invalid(error.to_string()),
    })
}
