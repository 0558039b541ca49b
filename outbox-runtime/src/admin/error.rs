//! Errors from administrative changes.

use uuid::Uuid;

use crate::{
    aggregate::SaveError,
    db::StoreError,
    event::{DecodeError, MAX_PRODUCER_ID, PayloadError, REDACTED},
    saga::Repair,
    telemetry,
};

/// An error from a repair, a verification or another administrative operation. A rejected request changes nothing.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AdminError {
    /// The outbox event is neither quarantined nor being retried. It may be published, or blocked by an earlier event.
    #[error("cannot repair event {0}: it is not quarantined or being retried; it may already be published")]
    NotHeld(Uuid),
    /// The timer no longer exists.
    #[error("timer {0} does not exist: it has fired, was cancelled or was scheduled again")]
    NoTimer(Uuid),
    /// Only a consumer's event can be discarded.
    #[error("cannot discard event {0} from the outbox, because that would leave a gap; skip it instead")]
    NotDiscardable(Uuid),
    /// The consumer has not parked the event, or an earlier parked event blocks it.
    #[error("cannot repair event {event_id}: consumer `{consumer}` has not parked it, or it is behind another event")]
    #[non_exhaustive]
    NotParked {
        /// The name of the consumer.
        consumer: String,
        /// The ID of the event.
        event_id: Uuid,
    },
    /// Another repair has changed the event since it was read.
    #[error("cannot repair event {0}: another repair has changed it; inspect it again")]
    Changed(Uuid),
    /// The replacement has a different event type than the original.
    #[error("cannot replace event {event_id}: its type is `{stored}`, but the replacement is `{given}`")]
    #[non_exhaustive]
    TypeMismatch {
        /// The ID of the event.
        event_id: Uuid,
        /// The type of the original.
        stored: String,
        /// The type of the replacement.
        given: String,
    },
    /// No `#[aggregate]` or `#[derive(EventSet)]` in this program includes the event type, so the replacement cannot be
    /// validated.
    #[error(
        "cannot validate the replacement: event type `{0}` is unknown to this program; link the crate that \
         defines it"
    )]
    UnknownType(String),
    /// The replacement does not deserialize as its version of the event type.
    #[error("replacement does not match the current version of its event type: {}", telemetry::chain(.0))]
    Undecodable(#[source] DecodeError),
    /// The named field of the replacement contains the redaction placeholder instead of a value.
    #[error("replacement field `{0}` contains the placeholder `{REDACTED}`; provide the actual value")]
    Redacted(String),
    /// The replacement cannot be stored as JSON.
    #[error("failed to serialize the replacement payload")]
    Payload(#[source] PayloadError),
    /// The event is missing from the log, so there is no type to validate a replacement against.
    #[error("cannot replace event {0}: it is missing from the log; skip it instead")]
    NotInLog(Uuid),
    /// The parked envelope cannot be decoded, so there is no type to validate a replacement against.
    #[error("cannot replace event {0}: its stored envelope is corrupt; skip it instead")]
    Corrupt(Uuid),
    /// The consumer has already advanced past the event's sequence.
    #[error(
        "cannot apply event {0}: the consumer is already past its sequence; skip it, reset the consumer's positions or \
         rebuild the projection"
    )]
    SequenceConflict(Uuid),
    /// An earlier event is missing, so skipping this event would not unblock the aggregate.
    #[error(
        "cannot remove event {event_id}: sequence {missing} of its aggregate is missing; replay that event, accept \
         the gap, or discard this event if its sequence is wrong and it is not an erasure"
    )]
    #[non_exhaustive]
    BlockedByGap {
        /// The ID of the event.
        event_id: Uuid,
        /// The first missing sequence number.
        missing: i64,
    },
    /// There is no gap before the event.
    #[error("cannot accept a gap: no event is missing before event {0}")]
    NoGap(Uuid),
    /// The actor or reason is blank or contains U+0000.
    #[error("actor and reason must not be blank or contain U+0000")]
    InvalidAudit,
    /// More events match the filter of a bulk skip than were counted.
    #[error("cannot skip the events: more of them match than were counted; count them again")]
    CountChanged,
    /// No consumer with this name has run on this database, or it was removed.
    #[error("unknown consumer `{0}`: it has not run on this database, or it was removed")]
    UnknownConsumer(String),
    /// The consumer has an instance with a current heartbeat.
    #[error("cannot remove consumer `{0}`: it is running; stop it first, and after a crash wait for 30 seconds")]
    ConsumerRunning(String),
    /// A relay or consumer has a current heartbeat, so the database may be production's.
    #[error("cannot mark the database: a relay or consumer is running; stop it, or wait 30 seconds after a restore")]
    DatabaseInUse,
    /// The consumer has begun at another start.
    #[error("cannot change the start of consumer `{0}`: it has already started")]
    AlreadyStarted(String),
    /// A projection's start and positions cannot be set.
    #[error(
        "cannot set the start or positions of projection `{0}`; if its logs lack events, rebuild it with \
         `outbox consumers rebuild NAME --accept-partial-history --reason TEXT`, \
         which permanently deletes the data that came from all lost or expired events"
    )]
    IsProjection(String),
    /// The name belongs to a consumer or a projection.
    #[error("`{0}` is not an index; see `outbox consumers list`")]
    NotAnIndex(String),
    /// The saga instance has changed or was deleted since it was read.
    #[error("cannot repair saga `{name}` with key `{key}`: it has changed; inspect it again")]
    #[non_exhaustive]
    SagaChanged {
        /// The name of the saga.
        name: String,
        /// The key of the instance.
        key: String,
    },
    /// The saga instance's phase or step does not allow the repair.
    #[error("cannot {repair} saga `{name}` with key `{key}`: {reason}")]
    #[non_exhaustive]
    SagaRepairNotAllowed {
        /// The name of the saga.
        name: String,
        /// The key of the instance.
        key: String,
        /// The rejected repair.
        repair: Repair,
        /// Why it is not allowed.
        reason: String,
    },
    /// The producer ID is empty or too long, or contains an unsupported character.
    #[error("invalid producer ID {0:?}; use 1 to {max} ASCII letters, digits, `.`, `_` or `-`", max = MAX_PRODUCER_ID)]
    InvalidProducerId(String),
    /// The aggregate's sequence cannot continue in the other outbox.
    #[error("cannot copy the sequence of aggregate `{aggregate}`: {reason}")]
    #[non_exhaustive]
    SequenceNotCopied {
        /// The aggregate's name.
        aggregate: &'static str,
        /// Why the copy was refused.
        reason: String,
    },
    /// Debezium cannot be used, because the database is not PostgreSQL.
    #[error("publishing with Debezium requires PostgreSQL")]
    NotPostgres,
    /// The name is not a valid replication slot name.
    #[error("invalid slot name {0:?}; use 1 to 63 lowercase ASCII letters, digits or `_`")]
    InvalidSlot(String),
    /// Debezium is already enabled with another slot.
    #[error("Debezium already publishes this outbox through slot `{0}`; disable it first")]
    OtherSlot(String),
    /// The server already has a slot of this name, which may belong to another program.
    #[error("replication slot `{0}` already exists; choose another name, or drop the slot if it is unused")]
    SlotExists(String),
    /// Debezium's snapshot would publish events that are failing or quarantined.
    #[error("cannot enable Debezium while events are parked; let a relay publish them, or repair them")]
    HeldEvents,
    /// Debezium's snapshot would publish the original payloads of events that were replaced or skipped.
    #[error("cannot enable Debezium while the log contains repaired events; let cleanup delete them")]
    RepairedEvents,
    /// Debezium would publish the payloads of local events.
    #[error("cannot enable Debezium, which would publish the payloads of local event types; publish with a relay")]
    LocalTypes,
    /// The outbox has not recorded the event type as local.
    #[error("event type `{0}` is not recorded as local; `outbox doctor` lists the local types")]
    NotLocal(String),
    /// Debezium would bypass the subscriptions of the database transport.
    #[error(
        "cannot enable Debezium while consumers subscribe to the database transport; remove their subscriptions, \
         and retire the feed if it runs beside a relay"
    )]
    Subscriptions,
    /// The consumer has no subscription to the database transport.
    #[error("consumer `{0}` has no subscription")]
    NotSubscribed(String),
    /// An instance of the consumer is reading its subscription.
    #[error("cannot remove the subscription of consumer `{0}`: it is running; stop all of its instances first")]
    SubscriptionInUse(String),
    /// The relay or the feed is still needed. Contains the reason and its remedy.
    #[error("cannot retire it: {0}")]
    NotRetired(String),
    /// Debezium is not enabled.
    #[error("Debezium is not enabled for this outbox; run `outbox debezium enable`")]
    DebeziumNotEnabled,
    /// Neither this program nor the database declares the aggregate type, and no readable saga has that name.
    #[error("unknown aggregate type `{0}`: it is neither declared nor a saga that this role can read")]
    UnknownAggregate(String),
    /// The saga instance is unfinished, or its key has buffered events, so the erased values would be sent again.
    #[error(
        "cannot erase saga `{name}` with key `{key}`: it is running or has buffered events; let it finish or abandon \
         it, and wait until `outbox saga buffered` no longer lists the key"
    )]
    #[non_exhaustive]
    SagaRunning {
        /// The name of the saga.
        name: String,
        /// The key of the instance.
        key: String,
    },
    /// The saga instance and the erasure have different tenants.
    #[error("cannot erase saga `{name}` with key `{key}`: it belongs to another tenant, or to none; check the tenant")]
    #[non_exhaustive]
    SagaTenant {
        /// The name of the saga.
        name: String,
        /// The key of the instance.
        key: String,
    },
    /// No outbox was added to a verification.
    #[error("cannot verify a consumer without an outbox; add one with `Verify::outbox`")]
    NoOutbox,
    /// Two outboxes have this producer ID.
    #[error("two outboxes have the producer ID `{0}`; pass each outbox once")]
    DuplicateProducer(String),
    /// Neither an outbox nor the consumer knows this aggregate type.
    #[error("no outbox has events of the aggregate type `{0}`; check its name")]
    UnknownAggregateType(String),
    /// Running unhandled events was requested without [`Verify::since`](super::verify::Verify::since).
    #[error("cannot run unhandled events without a start time; set one with `Verify::since`")]
    StartRequired,
    /// Running unhandled events was requested for a projection, or queuing missing ones for a default projection.
    #[error(
        "cannot run a projection's missing or unhandled events out of order; rebuild the projection with \
         `outbox consumers rebuild NAME --reason TEXT`"
    )]
    RebuildRequired,
    /// Discarding the event would leave a gap in a projection, after which events would be applied out of order.
    #[error("cannot discard event {0}: the projection would lose its order; skip the event instead")]
    SkipRequired(Uuid),
    /// Accepting expired evidence would also excuse the report's other events, once their evidence has expired.
    #[error("cannot accept expired evidence while other events are recoverable; repair, run or dismiss them first")]
    UnresolvedEvents,
    /// A verification's report belongs to another consumer, or the projection has been reset or taken over since.
    #[error("cannot resolve a report that is outdated or belongs to another consumer; verify again")]
    OutdatedReport,
    /// An erasure has failed and was rolled back.
    #[error("failed to erase the aggregate")]
    Erase(#[source] Box<SaveError>),
    /// A database operation failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}
