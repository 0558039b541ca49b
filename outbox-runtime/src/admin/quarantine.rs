//! Repairs of events that the broker refuses: look, then retry, replace or skip.
//!
//! A quarantined event stops its own aggregate only: its later events wait until it is published, replaced or skipped,
//! and then follow in sequence. Each verb takes effect in a relay of the same process at once, elsewhere within three
//! seconds. Nothing here needs a relay to run, and a repair survives a restart.
//!
//! A verb may be called while the event is being tried again. The broker may then get the event as it was before the
//! repaired one, with the same id.
//!
//! ```
//! use outbox_runtime::admin::quarantine::{self, RepairError};
//!
//! async fn after_the_outage(db: &sea_orm::DatabaseConnection) -> Result<(), RepairError> {
//!     for event in quarantine::list(db, None, 100).await? {
//!         println!("{} of {} {}: {:?}", event.event_type, event.aggregate_type, event.aggregate_id, event.error);
//!     }
//!     quarantine::retry_all(db, &quarantine::Which::default()).await?;
//!     Ok(())
//! }
//! ```

use chrono::{DateTime, Utc};
use sea_orm::DatabaseConnection;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::{
    db::StoreError,
    event,
    event::{
        DecodeError, DomainEvent, EventDescriptor, HIDDEN, PayloadError, RawEvent, redacted, to_checked_value,
        to_payload,
    },
    notify::signal,
    store::outbox::{
        repair,
        repair::{QuarantinedRow, Repair, RepairTransaction, SKIP_MARKER_VERSION},
    },
    telemetry,
};

/// Why a repair was not made. Nothing has changed.
///
/// ```
/// use outbox_runtime::admin::quarantine::RepairError;
///
/// assert!(RepairError::NoReason.to_string().contains("who"));
/// ```
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RepairError {
    /// The event was published meanwhile, waits behind another, or never was.
    #[error("event {0} holds no aggregate: look at `quarantine::list`; perhaps it was published or repaired meanwhile")]
    NotHeld(Uuid),
    /// The replacement is of another type.
    #[error("event {event_id} is a `{stored}`, not a `{given}`: a replacement keeps the type")]
    OtherType {
        /// The event.
        event_id: Uuid,
        /// The type in the log.
        stored: String,
        /// The type of the replacement.
        given: String,
    },
    /// No set of events of this program (`#[aggregate]`, `#[derive(EventSet)]`) has this type, so that nobody can tell
    /// whether the payload is right.
    #[error(
        "no set of events in this program has the type `{0}`: call the crate that defines it, or retry or skip instead"
    )]
    Unlinked(String),
    /// The log has no such event, so there is no type to check a replacement against.
    #[error("the log has no event {0}: it can be skipped, not replaced")]
    NotInLog(Uuid),
    /// The replacement does not parse as the current version of its type.
    #[error("the payload does not parse as the current version of its type: {}", telemetry::chain(.0))]
    Unreadable(#[source] DecodeError),
    /// The replacement was copied from what people are shown.
    #[error("`{0}` is `{HIDDEN}`, as people are shown it, and would be published like that: write its value")]
    Redacted(String),
    /// The replacement cannot be stored.
    #[error("the payload cannot be stored")]
    Payload(#[source] PayloadError),
    /// The consumer has not parked it, or it waits behind another.
    #[error(
        "consumer `{consumer}` has not parked event {event_id} by itself: look at `parked::list`; perhaps it was applied or repaired meanwhile"
    )]
    NotParked {
        /// The consumer that was named.
        consumer: String,
        /// The event.
        event_id: Uuid,
    },
    /// The consumer's state is being built anew; what it had parked is handed to its handlers again.
    #[error("the state of consumer `{consumer}` is being built anew: repair what is still parked afterwards")]
    BeingRebuilt {
        /// The consumer that was named.
        consumer: String,
    },
    /// Later events of its aggregate have been applied, so it cannot be applied any more.
    #[error(
        "later events of its aggregate were applied before event {0}: skip it, or build the consumer's state anew from the log"
    )]
    Passed(Uuid),
    /// An earlier event of its aggregate has not arrived, so that nothing would follow a marker in its place either.
    #[error(
        "event {event_id} waits for number {missing} of its aggregate, and skipping it lets nothing go: have that number sent once more, or accept the gap"
    )]
    BehindGap {
        /// The event.
        event_id: Uuid,
        /// The number of the first that is missing.
        missing: i64,
    },
    /// Its stored row does not say what it is.
    #[error("the stored row of event {0} is damaged, so that its type is not known: it can be skipped, not replaced")]
    Damaged(Uuid),
    /// There is no gap to accept.
    #[error("no event is missing before event {0}")]
    NoGap(Uuid),
    /// Repairs are kept with who made them and why.
    #[error("say who repairs and why: neither may be empty or contain U+0000")]
    NoReason,
    /// The database refused.
    #[error("the outbox tables could not be changed")]
    Store(#[from] StoreError),
}

/// A quarantined event, as it would be published.
///
/// ```
/// fn line(event: &outbox_runtime::admin::quarantine::QuarantinedEvent) -> String {
///     format!("{} tried {} times since {}", event.event_id, event.attempts, event.since)
/// }
/// ```
#[derive(Clone, derive_more::Debug, PartialEq)]
#[non_exhaustive]
pub struct QuarantinedEvent {
    /// The event.
    pub event_id: Uuid,
    /// The name under which its aggregate is counted.
    pub aggregate_type: String,
    /// Its aggregate's id.
    pub aggregate_id: String,
    /// Its place in its aggregate.
    pub aggregate_sequence: i64,
    /// Its wire name; empty if the log has lost it.
    pub event_type: String,
    /// The version of its payload.
    pub schema_version: u16,
    /// Its payload, or the replacement.
    #[debug("{}", redacted(event_type, *schema_version, payload))]
    pub payload: Value,
    /// How often it was tried.
    pub attempts: u32,
    /// What the publisher said last.
    pub error: Option<String>,
    /// Since when its aggregate waits, by the database's clock.
    pub since: DateTime<Utc>,
    /// Its payload was replaced before.
    pub is_replaced: bool,
}

/// Who makes a repair, and why: kept for good in `outbox_audit`, or in `consumer_repairs` if a consumer had parked the
/// event.
///
/// ```
/// let by = outbox_runtime::admin::quarantine::By { who: "ada", why: "the amount was entered twice" };
/// assert_eq!(by.who, "ada");
/// ```
#[derive(Clone, Copy, Debug)]
pub struct By<'b> {
    /// A person or a program.
    pub who: &'b str,
    /// The reason, for those who ask later.
    pub why: &'b str,
}

impl By<'_> {
    pub(crate) fn check(&self) -> Result<(), RepairError> {
        let is_fine = |text: &str| !text.trim().is_empty() && !text.contains('\0');
        if is_fine(self.who) && is_fine(self.why) { Ok(()) } else { Err(RepairError::NoReason) }
    }
}

/// Which quarantined events [`retry_all`] means: all by default.
///
/// ```
/// use outbox_runtime::admin::quarantine::Which;
///
/// let orders = Which { aggregate_type: Some("order"), ..Which::default() };
/// # let _ = orders;
/// ```
#[derive(Clone, Copy, Debug, Default)]
pub struct Which<'w> {
    /// Of aggregates that are counted under this name.
    pub aggregate_type: Option<&'w str>,
    /// Of this wire name.
    pub event_type: Option<&'w str>,
}

/// The quarantined events with ids above `after`, in the order of their ids (which is that of their making), at most
/// `most`.
///
/// # Errors
/// [`RepairError::Store`].
pub async fn list(
    db: &DatabaseConnection,
    after: Option<Uuid>,
    most: u32,
) -> Result<Vec<QuarantinedEvent>, RepairError> {
    Ok(repair::list(db, after, most).await?.into_iter().map(QuarantinedEvent::from).collect())
}

/// One quarantined event, or one that is being tried again, which may be repaired as well. `None`: it holds no aggregate.
///
/// # Errors
/// [`RepairError::Store`].
///
/// ```
/// use outbox_runtime::admin::quarantine::{self, RepairError};
///
/// async fn why(db: &sea_orm::DatabaseConnection, event_id: uuid::Uuid) -> Result<Option<String>, RepairError> {
///     Ok(quarantine::find(db, event_id).await?.and_then(|event| event.error))
/// }
/// ```
pub async fn find(db: &DatabaseConnection, event_id: Uuid) -> Result<Option<QuarantinedEvent>, RepairError> {
    Ok(repair::find(db, event_id).await?.map(QuarantinedEvent::from))
}

/// Publishes the event again as it is, with all attempts before it.
///
/// # Errors
/// [`RepairError::NotHeld`], [`RepairError::Store`].
pub async fn retry(db: &DatabaseConnection, event_id: Uuid) -> Result<(), RepairError> {
    if !repair::retry(db, event_id).await? {
        return Err(RepairError::NotHeld(event_id));
    }
    signal::repaired();
    Ok(())
}

/// Publishes all quarantined events again, or those of a kind; how many there are. Each aggregate's events go in
/// sequence, as ever.
///
/// # Errors
/// [`RepairError::Store`].
pub async fn retry_all(db: &DatabaseConnection, which: &Which<'_>) -> Result<u64, RepairError> {
    let retried = repair::retry_all(db, which.aggregate_type, which.event_type).await?;
    signal::repaired();
    Ok(retried)
}

/// Publishes `event` in the place of the stored payload, with the same id and sequence. The log keeps the original.
///
/// # Errors
/// [`RepairError::OtherType`] unless it is of the stored type; [`RepairError::Payload`] if it cannot be stored;
/// [`RepairError::NotHeld`], [`RepairError::NotInLog`], [`RepairError::NoReason`], [`RepairError::Store`].
///
/// ```
/// # include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/order.rs"));
/// # fn main() {}
/// use order::OrderPlaced;
/// use outbox_runtime::admin::quarantine::{self, By, RepairError};
///
/// async fn mend(db: &sea_orm::DatabaseConnection, event_id: uuid::Uuid) -> Result<(), RepairError> {
///     let by = By { who: "ada", why: "the total was negative" };
///     quarantine::replace(db, event_id, &OrderPlaced { total_cents: 0 }, by).await
/// }
/// ```
pub async fn replace<E: DomainEvent>(
    db: &DatabaseConnection,
    event_id: Uuid,
    event: &E,
    by: By<'_>,
) -> Result<(), RepairError> {
    let payload = to_payload(event).map_err(RepairError::Payload)?;
    write(db, event_id, by, |stored, _| same_type::<E>(event_id, stored).map(|()| (payload, E::VERSION))).await
}

/// As [`replace`] with JSON, which must parse as the current version of the event's type. The type must be linked into
/// this program.
///
/// # Errors
/// [`RepairError::Unreadable`] with the place in the payload; [`RepairError::Unlinked`]; [`RepairError::Redacted`]; and those of
/// [`replace`].
pub async fn replace_json(
    db: &DatabaseConnection,
    event_id: Uuid,
    payload: Value,
    by: By<'_>,
) -> Result<(), RepairError> {
    let payload = to_checked_value(&payload).map_err(RepairError::Payload)?;
    write(db, event_id, by, |ty, _| current_json(ty, payload)).await
}

/// Publishes a marker of type [`SKIPPED_EVENT`](crate::SKIPPED_EVENT) in the event's place, with its id and sequence, its
/// type, and the reason. Consumers pass over it; what waits behind it follows. The log keeps the event.
///
/// # Errors
/// [`RepairError::NotHeld`], [`RepairError::NoReason`], [`RepairError::Store`].
pub async fn skip(db: &DatabaseConnection, event_id: Uuid, by: By<'_>) -> Result<(), RepairError> {
    by.check()?;
    let Some(held) = RepairTransaction::begin(db, event_id).await? else { return Err(RepairError::NotHeld(event_id)) };
    let (ty, version) = held.original().unwrap_or_default();
    let marker = json!({ "event_type": ty, "schema_version": version, "reason": by.why });
    let (schema_version, actor, reason) = (SKIP_MARKER_VERSION, by.who, by.why);
    held.commit(&Repair { event_id, kind: "skip", payload: &marker, schema_version, actor, reason }).await?;
    signal::repaired();
    Ok(())
}

/// The payload and the current version of its type, if it parses as that.
pub(crate) fn current_json(event_type: &str, payload: Value) -> Result<(Value, u16), RepairError> {
    let linked = EventDescriptor::find(event_type);
    let known = linked.ok_or_else(|| RepairError::Unlinked(event_type.to_owned()))?;
    if let Some(name) = event::copied(event_type, known.newest, &payload) {
        return Err(RepairError::Redacted(name));
    }
    let raw = RawEvent::new(event_type, known.newest, payload);
    event::check(&raw).map_err(|error| match error {
        DecodeError::UnknownType { ty } => RepairError::Unlinked(ty),
        error => RepairError::Unreadable(error),
    })?;
    Ok((raw.payload, known.newest))
}

pub(super) fn same_type<E: DomainEvent>(event_id: Uuid, stored: &str) -> Result<(), RepairError> {
    if stored == E::TYPE || E::FORMERLY.contains(&stored) {
        return Ok(());
    }
    Err(RepairError::OtherType { event_id, stored: stored.to_owned(), given: E::TYPE.to_owned() })
}

async fn write(
    db: &DatabaseConnection,
    event_id: Uuid,
    by: By<'_>,
    judge: impl FnOnce(&str, i32) -> Result<(Value, u16), RepairError>,
) -> Result<(), RepairError> {
    by.check()?;
    let Some(held) = RepairTransaction::begin(db, event_id).await? else { return Err(RepairError::NotHeld(event_id)) };
    let judged = match held.original() {
        Some((ty, version)) => judge(ty, version),
        None => Err(RepairError::NotInLog(event_id)),
    };
    match judged {
        Ok((payload, schema_version)) => {
            let repair =
                Repair { event_id, kind: "replace", payload: &payload, schema_version, actor: by.who, reason: by.why };
            held.commit(&repair).await?;
        }
        Err(error) => {
            held.rollback().await?;
            return Err(error);
        }
    }
    signal::repaired();
    Ok(())
}

impl From<QuarantinedRow> for QuarantinedEvent {
    fn from(row: QuarantinedRow) -> Self {
        let (event_type, version, payload) = row.event.unwrap_or_default();
        Self {
            event_id: row.event_id,
            aggregate_type: row.aggregate_type,
            aggregate_id: row.aggregate_id,
            aggregate_sequence: row.aggregate_sequence,
            event_type,
            schema_version: u16::try_from(version).unwrap_or(0),
            payload,
            attempts: row.attempts,
            error: row.error,
            since: row.since,
            is_replaced: row.is_replaced,
        }
    }
}
