//! Builds and stores the events and timer changes of a save.

use futures_util::future::BoxFuture;
use sea_orm::ConnectionTrait as _;
use uuid::Uuid;

use super::{
    ConnectionKind,
    changes::diff::Transition,
    children::relation::Table,
    error::SaveError,
    pending::{PendingEvent, PendingTimer},
    save_transaction::SaveFailure,
};
use crate::{
    db::{ConnectionRef, Tx},
    event::{
        ERASED_HEADER, Envelope, MAX_AGGREGATE_ID, TENANT_HEADER, Tenancy,
        changes::{CHANGED_EVENT, erase_values},
        erase_headers, excerpt, secret, with_tenant_prefix,
    },
    store::outbox::{
        append::{NewEvent, append, is_duplicate_event},
        timers::{self, NewTimer, Owner, TimerChange},
    },
    telemetry::propagation,
};

const MAX_TIMER_NAME: usize = 128;

/// The ID and sequence number of a saved event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredEvent {
    /// The ID assigned by `emit` or `append`.
    pub event_id: Uuid,
    /// The event's number within its aggregate or shared sequence, starting at 1.
    pub aggregate_sequence: i64,
}

/// The events and timer changes of one root.
#[derive(Default)]
pub(super) struct Outgoing {
    pub(super) events: Vec<NewEvent>,
    pub(super) timers: Vec<(Owner, TimerChange)>,
}

/// The result of storing an [`Outgoing`].
#[derive(Default)]
pub(super) struct Receipt {
    pub(super) events: Vec<StoredEvent>,
    /// The names of the timers that were cancelled in time.
    pub(super) cancelled_timers: Vec<String>,
}

/// Appends all events, and then changes all timers. Returns a receipt for each root.
pub(super) fn store<'t>(
    aggregate: &'static str,
    tx: ConnectionRef<'t>,
    roots: Vec<Outgoing>,
) -> BoxFuture<'t, Result<Vec<Receipt>, SaveFailure>> {
    Box::pin(async move {
        let (mut events, mut changes, mut counts) = (Vec::new(), Vec::new(), Vec::new());
        for root in roots {
            counts.push((root.events.len(), root.timers.len()));
            events.extend(root.events);
            changes.extend(root.timers);
        }
        let mut stored = append_events(aggregate, tx, &events).await?.into_iter();
        let mut found = Vec::new();
        if !changes.is_empty() {
            let applied = Box::pin(timers::apply_all(&tx, &changes)).await;
            found = applied.map_err(|source| SaveFailure::from_append(aggregate, source, None))?;
        }
        let mut cancelled = changes.into_iter().zip(found).map(|applied| match applied {
            ((_, TimerChange::Cancel(name)), true) => Some(name),
            _ => None,
        });
        let receipt = |(event_count, timer_count)| Receipt {
            events: stored.by_ref().take(event_count).collect(),
            cancelled_timers: cancelled.by_ref().take(timer_count).flatten().collect(),
        };
        Ok(counts.into_iter().map(receipt).collect())
    })
}

pub(super) fn build_events(
    aggregate: &'static str,
    sequence_name: &'static str,
    pending: &[PendingEvent],
    aggregate_id: &str,
) -> Result<Vec<NewEvent>, SaveError> {
    let tenancy = Tenancy::of(aggregate);
    pending
        .iter()
        .map(|event| {
            let event_type = event.event_type();
            let event_id = event.event_id();
            let payload = event.build().map_err(|source| SaveError::Payload { event_type, event_id, source })?;
            let mut headers =
                event.build_headers().map_err(|source| SaveError::Header { event_type, event_id, source })?;
            if tenancy == Tenancy::Ignored {
                headers.remove(TENANT_HEADER);
            }
            // The event may have been emitted in another scope.
            let has_tenant = headers.contains_key(TENANT_HEADER);
            tenancy.check(has_tenant).map_err(|problem| SaveError::tenant(aggregate, problem))?;
            let (payload, headers) = if secret::has_secrets(event_type, event.schema_version(), &headers) {
                let mut marked = Envelope::new(event_type, event.schema_version(), payload);
                marked.context.headers = headers;
                secret::mark(&mut marked).map_err(|source| SaveError::Payload { event_type, event_id, source })?;
                (marked.payload, marked.context.headers)
            } else {
                (payload, headers)
            };
            let new_event = NewEvent {
                event_id,
                sequence_name,
                aggregate_type: aggregate,
                aggregate_id: aggregate_id.to_owned(),
                event_type,
                schema_version: event.schema_version(),
                payload,
                headers,
                occurred_at: event.occurred_at(),
            };
            let length = new_event.sequence_id().chars().count();
            if length > MAX_AGGREGATE_ID {
                let problem = format!("tenant and key have {length} characters, but the limit is {MAX_AGGREGATE_ID}");
                return Err(SaveError::Key { aggregate, problem });
            }
            Ok(new_event)
        })
        .collect()
}

/// Returns the change event of a write, if it needs one. `joined` is the caller's transaction.
pub(super) fn build_changed(
    table: &'static Table,
    transition: &Transition,
    aggregate_id: &str,
    joined: Option<&Tx>,
) -> Result<Option<NewEvent>, SaveError> {
    let &Table { aggregate, sequence_name, .. } = table;
    let Some(payload) = transition.payload(table) else { return Ok(None) };
    let built = build_events(aggregate, sequence_name, &[PendingEvent::changed()], aggregate_id)?.pop();
    let Some(mut event) = built.map(|event| NewEvent { payload, ..event }) else { return Ok(None) };
    // A transaction that erases an aggregate and then clears its row must not store the old values again.
    let key = with_tenant_prefix(aggregate_id, &event.headers);
    if joined.is_some_and(|tx| tx.writes().erasures().iter().any(|(name, id)| *name == aggregate && *id == key)) {
        erase_headers(&mut event.headers);
        if erase_values(&mut event.payload) {
            event.headers.insert(ERASED_HEADER.to_owned(), "true".to_owned());
        }
    }
    #[cfg(feature = "testing")]
    super::missing_events::record_change(table, &event, transition);
    Ok(Some(event))
}

/// Fails if the declaration of `aggregate` does not allow its use in the current scope.
pub(super) fn check_tenant(aggregate: &str) -> Result<(), SaveError> {
    propagation::check_tenant(aggregate).map_err(|problem| SaveError::tenant(aggregate, problem))
}

/// Identifies an aggregate in the current scope.
pub(super) fn timer_owner(aggregate: &'static str, sequence_name: &'static str, id: &str) -> Result<Owner, SaveError> {
    check_tenant(aggregate)?;
    Ok(Owner::new(aggregate, sequence_name, propagation::tenant_sequence_id(aggregate, id)))
}

pub(super) fn build_timers(
    aggregate: &'static str,
    sequence_name: &'static str,
    pending: &[PendingTimer],
    aggregate_id: &str,
) -> Result<Vec<(Owner, TimerChange)>, SaveError> {
    let mut changes = Vec::new();
    for timer in pending {
        let name = timer.name().to_owned();
        let owner = timer_owner(aggregate, sequence_name, aggregate_id)?;
        check_timer_name(&name)?;
        let event = timer.event().map(std::slice::from_ref).unwrap_or_default();
        let event = build_events(aggregate, sequence_name, event, aggregate_id)?.pop();
        let Some((due_at, event)) = timer.due_at().zip(event) else {
            changes.push((owner, TimerChange::Cancel(name)));
            continue;
        };
        if event.headers.contains_key(secret::SECRET_HEADER) {
            return Err(SaveError::Refused(format!(
                "cannot schedule timer `{name}`: it would store the secret of `{}` until it fires; schedule another \
                 event, and create the secret in its handler",
                event.event_type
            )));
        }
        // The event's tenant selects its sequence when it fires.
        let key = with_tenant_prefix(aggregate_id, &event.headers).into_owned();
        let timer = NewTimer { name, due_at, event };
        changes.push((Owner::new(aggregate, sequence_name, key), TimerChange::Schedule(Box::new(timer))));
    }
    Ok(changes)
}

pub(crate) fn check_timer_name(name: &str) -> Result<(), SaveError> {
    if !(1..=MAX_TIMER_NAME).contains(&name.chars().count()) || name.contains(char::is_control) {
        return Err(SaveError::Invalid(format!(
            "invalid timer name {name:?}: use 1 to 128 characters, without control characters",
            name = excerpt(name)
        )));
    }
    Ok(())
}

/// Fails if `db` is the transaction of a projection.
pub(super) fn check_may_append(db: ConnectionKind<'_>, aggregate: &'static str) -> Result<(), SaveError> {
    match db {
        ConnectionKind::Tx(tx) if tx.refuses_appends() => Err(SaveError::Refused(format!(
            "cannot emit events, change timers or erase aggregate `{aggregate}` in a projection; use a consumer"
        ))),
        _ => Ok(()),
    }
}

pub(super) async fn append_events(
    aggregate: &'static str,
    tx: ConnectionRef<'_>,
    new_events: &[NewEvent],
) -> Result<Vec<StoredEvent>, SaveFailure> {
    let sequences = append(&tx, new_events).await.map_err(|source| {
        // Each attempt gives a change event a new ID.
        let first = new_events.iter().find(|event| event.event_type != CHANGED_EVENT);
        let duplicate = first.filter(|_| is_duplicate_event(tx.get_database_backend(), &source));
        SaveFailure::from_append(aggregate, source, duplicate.map(|event| event.event_id))
    })?;
    #[cfg(feature = "testing")]
    super::races::record_events(new_events);
    let stored = new_events.iter().zip(sequences);
    Ok(stored.map(|(event, aggregate_sequence)| StoredEvent { event_id: event.event_id, aggregate_sequence }).collect())
}
