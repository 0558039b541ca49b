//! Repairs of events that a consumer could not apply: look, then retry, replace, skip, or accept a gap.
//!
//! A parked event stops its own aggregate only, in its own consumer: later events of it wait behind, parked too, and follow
//! in sequence. Each verb takes effect in running consumers within a second. The aggregate is locked for the consumer
//! meanwhile, so that nothing is applied in between. What an event was before stays in `consumer_repairs`, with who changed it
//! and why; a rebuild of the consumer makes the same repairs again.
//!
//! ```
//! use outbox_runtime::admin::{parked, quarantine::RepairError};
//!
//! async fn after_the_fix(db: &sea_orm::DatabaseConnection) -> Result<(), RepairError> {
//!     for event in parked::list(db, "billing", None, 100).await? {
//!         println!("{:?}: {} of {} {}", event.reason, event.event_type, event.aggregate_type, event.aggregate_id);
//!     }
//!     parked::retry_all(db, "billing", None).await?;
//!     Ok(())
//! }
//! ```

use std::fmt;

use chrono::{DateTime, Utc};
use sea_orm::DatabaseConnection;
use serde_json::{Value, json};
use uuid::Uuid;

use super::quarantine::{By, RepairError, current_json, same_type};
use crate::{
    event::{DomainEvent, Envelope, EventContext, SKIPPED_EVENT, redacted, to_checked_value, to_payload},
    store::{
        inbox::repair::{self, NotRepairable, ParkedRepair, ParkedRow},
        outbox::repair::SKIP_MARKER_VERSION,
    },
};

/// Why an event is parked.
///
/// ```
/// use outbox_runtime::admin::parked::Reason;
///
/// fn wants_a_person(reason: &Reason) -> bool {
///     matches!(reason, Reason::Quarantined | Reason::SequenceConflict)
/// }
/// assert!(!wants_a_person(&Reason::Failing));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reason {
    /// Written by a newer program: goes on by itself once this one is upgraded.
    NewerVersion,
    /// An earlier event has not arrived.
    Gap,
    /// The handler failed and is tried again.
    Failing,
    /// Tried as often as allowed, or unreadable.
    Quarantined,
    /// At or below the last sequence applied, and never seen: the producer may have been restored from an older state.
    SequenceConflict,
    /// A later version of this library knows what it means.
    Other(String),
}

impl Reason {
    /// As the tables write it.
    pub(super) fn of(stored: &str) -> Self {
        match stored {
            "newer_version" => Self::NewerVersion,
            "gap" => Self::Gap,
            "failing" => Self::Failing,
            "quarantined" => Self::Quarantined,
            "sequence_conflict" => Self::SequenceConflict,
            _ => Self::Other(stored.to_owned()),
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NewerVersion => "newer version",
            Self::Gap => "gap",
            Self::Failing => "failing",
            Self::Quarantined => "quarantined",
            Self::SequenceConflict => "sequence conflict",
            Self::Other(reason) => reason,
        })
    }
}

/// A parked event.
///
/// ```
/// fn line(event: &outbox_runtime::admin::parked::ParkedEvent) -> String {
///     format!("{} tried {} times since {}", event.event_id, event.attempts, event.since)
/// }
/// ```
#[derive(Clone, derive_more::Debug, PartialEq)]
#[non_exhaustive]
pub struct ParkedEvent {
    /// The event.
    pub event_id: Uuid,
    /// Its aggregate's type.
    pub aggregate_type: String,
    /// Its aggregate's id.
    pub aggregate_id: String,
    /// Its place in its aggregate.
    pub aggregate_sequence: i64,
    /// Its wire name; empty if the stored row is damaged.
    pub event_type: String,
    /// The version of its payload.
    pub schema_version: u16,
    /// Its payload, or the replacement.
    #[debug("{}", redacted(event_type, *schema_version, payload))]
    pub payload: Value,
    /// Why it is parked.
    pub reason: Reason,
    /// How often the handler was tried.
    pub attempts: u32,
    /// What went wrong last, or with the stored row.
    pub error: Option<String>,
    /// Since when it is parked, by the database's clock.
    pub since: DateTime<Utc>,
    /// The last place in its aggregate that this consumer has applied; `None`: nothing of it yet. [`Reason::Gap`]: what
    /// is between has not arrived.
    pub applied: Option<i64>,
}

/// Events that the consumer has parked with ids above `after`, in the order of their ids, at most `most`; without those that
/// only wait behind another.
///
/// # Errors
/// [`RepairError::Store`].
pub async fn list(
    db: &DatabaseConnection,
    consumer: &str,
    after: Option<Uuid>,
    most: u32,
) -> Result<Vec<ParkedEvent>, RepairError> {
    Ok(repair::list(db, consumer, after, most).await?.into_iter().map(ParkedEvent::from).collect())
}

/// Hands the event to the handler again as it is, with all attempts before it.
///
/// # Errors
/// [`RepairError::Passed`] if it is a conflict: no handler gets what later events have passed; [`RepairError::NotParked`],
/// [`RepairError::BeingRebuilt`], [`RepairError::Store`].
pub async fn retry(db: &DatabaseConnection, consumer: &str, event_id: Uuid) -> Result<(), RepairError> {
    let held = open(db, consumer, event_id).await?;
    if let Err(error) = applicable(held.row(), held.position()) {
        held.rollback().await?;
        return Err(error);
    }
    Ok(held.retry().await?)
}

/// The same for all quarantined events of the consumer, or those of one aggregate type; their number.
///
/// # Errors
/// [`RepairError::Store`].
pub async fn retry_all(
    db: &DatabaseConnection,
    consumer: &str,
    aggregate_type: Option<&str>,
) -> Result<u64, RepairError> {
    Ok(repair::retry_all(db, consumer, aggregate_type).await?)
}

/// Hands `event` to the handler in the place of the payload that was delivered, with the same id and sequence.
///
/// # Errors
/// [`RepairError::OtherType`] unless it is of the same type; [`RepairError::Payload`] if it cannot be stored;
/// [`RepairError::Damaged`] if the stored row does not say its type; [`RepairError::Passed`] if later events have been
/// applied; [`RepairError::NotParked`], [`RepairError::BeingRebuilt`], [`RepairError::NoReason`], [`RepairError::Store`].
///
/// ```
/// # include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/order.rs"));
/// # fn main() {}
/// use order::OrderPlaced;
/// use outbox_runtime::admin::{parked, quarantine::{By, RepairError}};
///
/// async fn mend(db: &sea_orm::DatabaseConnection, event_id: uuid::Uuid) -> Result<(), RepairError> {
///     let by = By { who: "ada", why: "the total was negative" };
///     parked::replace(db, "billing", event_id, &OrderPlaced { total_cents: 0 }, by).await
/// }
/// ```
pub async fn replace<E: DomainEvent>(
    db: &DatabaseConnection,
    consumer: &str,
    event_id: Uuid,
    event: &E,
    by: By<'_>,
) -> Result<(), RepairError> {
    let payload = to_payload(event).map_err(RepairError::Payload)?;
    write(db, consumer, event_id, by, |ty| same_type::<E>(event_id, ty).map(|()| (payload, E::VERSION))).await
}

/// As [`replace`] with JSON, which must parse as the current version of the event's type. The type must be linked into
/// this program.
///
/// # Errors
/// [`RepairError::Unreadable`] with the place in the payload; [`RepairError::Unlinked`]; [`RepairError::Redacted`]; and
/// those of [`replace`].
pub async fn replace_json(
    db: &DatabaseConnection,
    consumer: &str,
    event_id: Uuid,
    payload: Value,
    by: By<'_>,
) -> Result<(), RepairError> {
    let payload = to_checked_value(&payload).map_err(RepairError::Payload)?;
    write(db, consumer, event_id, by, |ty| current_json(ty, payload)).await
}

/// Passes over the event: the handler does not see it, and what waits behind it follows. One that later events have passed
/// already is only taken away; so is one of two with the same number, and the other then takes its place: [`retry`] it, or
/// skip it too.
///
/// # Errors
/// [`RepairError::BehindGap`] if it waits for an earlier event that is missing; [`RepairError::NotParked`],
/// [`RepairError::BeingRebuilt`], [`RepairError::NoReason`], [`RepairError::Store`].
pub async fn skip(db: &DatabaseConnection, consumer: &str, event_id: Uuid, by: By<'_>) -> Result<(), RepairError> {
    by.check()?;
    let held = open(db, consumer, event_id).await?;
    if let Err(error) = skippable(&held).await {
        held.rollback().await?;
        return Err(error);
    }
    let marker = marker(held.row(), by.why);
    if held.row().aggregate_sequence <= held.position() || held.has_duplicate_sequence().await? {
        return Ok(held.discard(&marker, by.who, by.why).await?);
    }
    Ok(held.replace("skip", &marker, by.who, by.why).await?)
}

/// Waits no longer for what is missing before this event: it is applied as the next one. The missing events, should they
/// arrive, become sequence conflicts.
///
/// # Errors
/// [`RepairError::NoGap`] if nothing is missing; [`RepairError::NotParked`], also if an earlier event of its aggregate is parked:
/// accept the gap before that first; [`RepairError::BeingRebuilt`], [`RepairError::NoReason`], [`RepairError::Store`].
pub async fn accept_gap(
    db: &DatabaseConnection,
    consumer: &str,
    event_id: Uuid,
    by: By<'_>,
) -> Result<(), RepairError> {
    by.check()?;
    let held = open(db, consumer, event_id).await?;
    if let Err(error) = has_gap(&held, consumer).await {
        held.rollback().await?;
        return Err(error);
    }
    Ok(held.accept_gap(by.who, by.why).await?)
}

async fn has_gap(held: &ParkedRepair, consumer: &str) -> Result<(), RepairError> {
    let event_id = held.row().event_id;
    if held.row().aggregate_sequence <= held.position().saturating_add(1) {
        return Err(RepairError::NoGap(event_id));
    }
    if !held.is_head().await? {
        return Err(RepairError::NotParked { consumer: consumer.to_owned(), event_id });
    }
    Ok(())
}

/// A handler may still get it.
fn applicable(row: &ParkedRow, mark: i64) -> Result<(), RepairError> {
    // Without order an event below the mark waits for its own repair.
    if row.aggregate_sequence <= mark && row.reason == CONFLICT {
        return Err(RepairError::Passed(row.event_id));
    }
    Ok(())
}

/// A marker would wait for what is missing as the event does, which would be given up for nothing.
async fn skippable(held: &ParkedRepair) -> Result<(), RepairError> {
    let (event_id, missing) = (held.row().event_id, held.position().saturating_add(1));
    // `OrderPolicy::Reject` quarantines it at once, untried.
    let is_rejected = held.row().reason == QUARANTINED && held.row().attempts == 0 && held.row().envelope.is_ok();
    let waits = held.row().reason == GAP || is_rejected;
    if waits
        && held.row().aggregate_sequence > missing
        && held.is_head().await?
        && !held.has_duplicate_sequence().await?
    {
        return Err(RepairError::BehindGap { event_id, missing });
    }
    Ok(())
}

/// The envelope whose payload may be replaced.
fn replaceable(row: &ParkedRow, mark: i64) -> Result<&Envelope, RepairError> {
    applicable(row, mark)?;
    row.envelope.as_ref().map_err(|_| RepairError::Damaged(row.event_id))
}

/// A repair that is only tried.
#[cfg(feature = "cli")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trial {
    Retry,
    Skip,
    Replace,
    AcceptGap,
}

/// Whether the repair would be accepted. Changes nothing.
#[cfg(feature = "cli")]
pub(crate) async fn try_out(
    db: &DatabaseConnection,
    consumer: &str,
    event_id: Uuid,
    trial: Trial,
) -> Result<(), RepairError> {
    let held = open(db, consumer, event_id).await?;
    let outcome = match trial {
        Trial::Retry => applicable(held.row(), held.position()),
        Trial::Skip => skippable(&held).await,
        Trial::Replace => replaceable(held.row(), held.position()).map(drop),
        Trial::AcceptGap => has_gap(&held, consumer).await,
    };
    held.rollback().await?;
    outcome
}

async fn open(db: &DatabaseConnection, consumer: &str, event_id: Uuid) -> Result<ParkedRepair, RepairError> {
    let consumer_name = || consumer.to_owned();
    ParkedRepair::begin(db, consumer, event_id).await?.map_err(|why| match why {
        NotRepairable::NotParked => RepairError::NotParked { consumer: consumer_name(), event_id },
        NotRepairable::BeingRebuilt => RepairError::BeingRebuilt { consumer: consumer_name() },
    })
}

/// As they are stored.
const CONFLICT: &str = "sequence_conflict";
const GAP: &str = "gap";
const QUARANTINED: &str = "quarantined";

async fn write(
    db: &DatabaseConnection,
    consumer: &str,
    event_id: Uuid,
    by: By<'_>,
    judge: impl FnOnce(&str) -> Result<(Value, u16), RepairError>,
) -> Result<(), RepairError> {
    by.check()?;
    let held = open(db, consumer, event_id).await?;
    let judged = replaceable(held.row(), held.position()).and_then(|envelope| {
        let (payload, schema_version) = judge(&envelope.event_type)?;
        Ok(Envelope { schema_version, payload, ..envelope.clone() })
    });
    match judged {
        Ok(envelope) => Ok(held.replace("replace", &envelope, by.who, by.why).await?),
        Err(error) => {
            held.rollback().await?;
            Err(error)
        }
    }
}

fn marker(row: &ParkedRow, why: &str) -> Envelope {
    let (event_type, version, context) = match &row.envelope {
        Ok(envelope) => (envelope.event_type.as_str(), envelope.schema_version, envelope.context.clone()),
        Err(_) => (
            "",
            0,
            EventContext {
                event_id: row.event_id,
                aggregate_type: row.aggregate_type.clone(),
                aggregate_id: row.aggregate_id.clone(),
                aggregate_sequence: row.aggregate_sequence,
                occurred_at: row.since,
                ..EventContext::default()
            },
        ),
    };
    let payload = json!({ "event_type": event_type, "schema_version": version, "reason": why });
    Envelope { context, event_type: SKIPPED_EVENT.to_owned(), schema_version: SKIP_MARKER_VERSION, payload }
}

impl From<ParkedRow> for ParkedEvent {
    fn from(row: ParkedRow) -> Self {
        let (event_type, schema_version, payload, problem) = match row.envelope {
            Ok(envelope) => (envelope.event_type, envelope.schema_version, envelope.payload, None),
            Err(problem) => (String::new(), 0, Value::Null, Some(problem)),
        };
        Self {
            event_id: row.event_id,
            aggregate_type: row.aggregate_type,
            aggregate_id: row.aggregate_id,
            aggregate_sequence: row.aggregate_sequence,
            event_type,
            schema_version,
            payload,
            reason: Reason::of(&row.reason),
            attempts: row.attempts,
            error: row.error.or(problem),
            since: row.since,
            applied: row.position,
        }
    }
}
