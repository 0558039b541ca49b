//! The inputs and results of an attempt to process an event.

use std::{any::Any, error::Error, sync::Arc, time::Duration};

use sea_orm::{ConnAcquireErr, DbErr, RuntimeErr, TransactionError};
use uuid::Uuid;

use super::{
    effect_error::EffectError,
    error::{ConsumerError, HandlerError, causes, into_boxed, is_permanent, outage_delay, safe_text},
    outcome::EffectOutcomes,
    suspects::Precaution,
};
use crate::{
    db::{StoreError, TxError},
    event::{BoxError, DecodeError, Envelope, ErrorKind, OrderingKey, StoredError},
    store::inbox::{ParkReason, ParkedEntry},
    telemetry::chain,
};

/// The displayed form of an [`OrderingKey`].
pub(crate) type AggregateKey = String;

pub(crate) fn key_of(event: &Envelope) -> AggregateKey {
    event.context.ordering_key().to_string()
}

/// The work of one transaction.
#[derive(Clone, Debug)]
pub(crate) enum WorkItem {
    Delivery(Arc<Envelope>),
    /// A delivery to park as due, without an attempt, so that it leaves the read-ahead.
    Postponed(Arc<Envelope>),
    /// The next parked event of an aggregate.
    Parked(AggregateKey),
}

impl WorkItem {
    pub(crate) fn ordering_key(&self) -> OrderingKey<'_> {
        match self {
            Self::Delivery(event) | Self::Postponed(event) => event.context.ordering_key(),
            Self::Parked(key) => OrderingKey::parse(key).unwrap_or(OrderingKey { producer_id: "", name: "", id: key }),
        }
    }

    pub(crate) fn key(&self) -> AggregateKey {
        match self {
            Self::Delivery(event) | Self::Postponed(event) => key_of(event),
            Self::Parked(key) => key.clone(),
        }
    }
}

/// Identifies an event and an attempt to apply it.
#[derive(Clone, Debug)]
pub(crate) struct AttemptInfo {
    pub(crate) event_id: Uuid,
    pub(crate) producer_id: String,
    pub(crate) aggregate_type: String,
    pub(crate) aggregate_id: String,
    pub(crate) sequence: i64,
    pub(crate) attempt: u32,
    /// The event's content, to detect that a repair has replaced it. `None` if only the parked row was examined.
    pub(crate) event: Option<Arc<Envelope>>,
}

impl AttemptInfo {
    pub(crate) fn new(event: &Arc<Envelope>, attempt: u32) -> Self {
        let context = &event.context;
        Self {
            event_id: context.event_id,
            producer_id: context.producer_id.clone(),
            aggregate_type: context.aggregate_type.clone(),
            aggregate_id: context.aggregate_id.clone(),
            sequence: context.aggregate_sequence,
            attempt,
            event: Some(Arc::clone(event)),
        }
    }

    pub(crate) fn parked(entry: &ParkedEntry, attempt: u32) -> Self {
        let context = entry.envelope.as_ref().ok().map(|envelope| &envelope.context);
        Self {
            event_id: entry.event_id,
            producer_id: context.map(|context| context.producer_id.clone()).unwrap_or_default(),
            aggregate_type: entry.aggregate_type.clone(),
            aggregate_id: entry.aggregate_id.clone(),
            sequence: entry.sequence,
            attempt,
            event: None,
        }
    }

    /// Returns the event as application code has received it.
    pub(crate) fn event(&self) -> Option<&Envelope> {
        self.event.as_deref()
    }

    /// Returns the type of the event if it was passed to application code, and otherwise an empty string.
    pub(crate) fn attempted_type(&self) -> &str {
        self.event.as_ref().map_or("", |event| event.event_type.as_str())
    }

    /// Returns whether this is the given attempt, and the event has not been repaired since.
    pub(crate) fn matches(&self, event: &Envelope, attempt: u32) -> bool {
        self.attempt == attempt
            && self.event_id == event.context.event_id
            && self.event.as_deref().is_none_or(|attempted| attempted == event)
    }
}

/// How a release treats the type of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Interest {
    /// It has a handler, effects or a saga for the type.
    Handled,
    /// It lists none, but the event is the library's own, or an option applies to all types.
    Inspected,
    /// The event only advances the position.
    Unhandled,
}

/// Whether an event set accepts an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Handling {
    /// The set does not contain the event's type.
    UnknownType,
    /// The event is too old for the set and the policy is to skip it, or a saga does not need it.
    Skipped,
    /// The set decoded the event.
    Accepted,
}

/// How a processed event relates to the previous position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Continuity {
    Next,
    /// The consumer joined the sequence at this event, without its predecessors.
    Joined,
    OutOfOrder,
}

/// The result of a committed transaction. `more_due` means that a parked event of the aggregate may be due now.
#[derive(Debug)]
pub(crate) enum Outcome {
    Applied {
        info: AttemptInfo,
        more_due: bool,
        continuity: Continuity,
    },
    /// No handler accepts the event's type or version. The position advanced.
    Unhandled {
        info: AttemptInfo,
        more_due: bool,
        continuity: Continuity,
    },
    /// The event is an occurrence whose schedule has a newer one. The position advanced.
    Superseded {
        info: AttemptInfo,
        more_due: bool,
        continuity: Continuity,
    },
    /// The handlers of `on_give_up` have run in place of a quarantine for `error`. The position advanced.
    GivenUp {
        info: AttemptInfo,
        more_due: bool,
        continuity: Continuity,
        error: StoredError,
    },
    Duplicate {
        more_due: bool,
    },
    /// The event precedes the consumer's start or join, or is repeated after its inbox row has expired.
    BeforeStart(AttemptInfo),
    /// `is_new` is false if the event was already parked. `is_failure` means that an attempt was used up.
    Parked {
        info: AttemptInfo,
        reason: ParkReason,
        is_new: bool,
        is_failure: bool,
        error: Option<StoredError>,
    },
    /// No parked event could make progress.
    Unchanged,
}

impl Outcome {
    /// A duplicate that unblocks no parked event.
    pub(crate) const DUPLICATE: Self = Self::Duplicate { more_due: false };

    /// Returns whether application code has failed, or has reported an unavailable dependency.
    pub(crate) fn has_failed(&self) -> bool {
        matches!(
            self,
            Self::Parked { is_failure: true, .. }
                | Self::Parked { reason: ParkReason::Unavailable, .. }
                | Self::GivenUp { .. }
        )
    }

    /// Returns whether the aggregate is known to have a parked event afterwards.
    pub(crate) fn leaves_parked(&self) -> bool {
        matches!(self, Self::Parked { .. }) || self.has_more_due()
    }

    pub(crate) fn has_more_due(&self) -> bool {
        match self {
            Self::Applied { more_due, .. }
            | Self::Unhandled { more_due, .. }
            | Self::Superseded { more_due, .. }
            | Self::GivenUp { more_due, .. }
            | Self::Duplicate { more_due } => *more_due,
            _ => false,
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the handler did not finish within `handler_timeout` ({limit:?}){hint}")]
pub(crate) struct HandlerTimeout {
    pub(crate) limit: Duration,
    pub(crate) hint: String,
}

#[derive(Debug, thiserror::Error)]
#[error("the handler panicked: {0}")]
struct HandlerPanic(String);

/// A failure caused by the event or by application code.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The payload could not be decoded.
    Decode(DecodeError),
    /// The broker's message is malformed, the consumer does not accept its origin, or it crashes or blocks the process.
    /// The text is never redacted.
    Unreadable(String),
    /// A saga instance has a state version or a step that this deployment does not know.
    NeedsUpgrade { reason: String },
    /// Application code returned an error, panicked, timed out or left its transaction unable to commit.
    Handler(BoxError),
    /// The `first` failure has ended the event's attempts, and a handler of `on_give_up` has then failed too.
    GiveUp { first: StoredError, cause: Box<Failure> },
}

impl Failure {
    pub(crate) fn from_handler(error: HandlerError) -> Self {
        Self::Handler(into_boxed(error))
    }

    pub(crate) fn from_panic(payload: &(dyn Any + Send)) -> Self {
        let text = payload.downcast_ref::<&str>().copied().or_else(|| payload.downcast_ref::<String>().map(|s| &**s));
        Self::Handler(Box::new(HandlerPanic(text.unwrap_or("non-string panic payload").to_owned())))
    }

    /// Returns whether a retry by this deployment would fail too.
    pub(crate) fn is_permanent(&self) -> bool {
        match self {
            // Decoding is deterministic, and an event that was to be given up has no attempts left.
            Self::Decode(_) | Self::Unreadable(_) | Self::NeedsUpgrade { .. } | Self::GiveUp { .. } => true,
            Self::Handler(error) => is_permanent(&**error),
        }
    }

    /// Returns the minimum delay before a retry if application code has reported that a dependency is unavailable.
    pub(crate) fn outage_delay(&self) -> Option<Duration> {
        if let Self::Handler(error) = self { outage_delay(&**error) } else { None }
    }

    pub(crate) fn is_timeout(&self) -> bool {
        match self {
            Self::Handler(error) => error.is::<HandlerTimeout>(),
            Self::GiveUp { cause, .. } => cause.is_timeout(),
            _ => false,
        }
    }

    /// Returns whether a newer deployment of the consumer may be able to decode the event.
    pub(crate) fn needs_upgrade(&self) -> bool {
        matches!(
            self,
            Self::NeedsUpgrade { .. }
                | Self::Decode(DecodeError::NewerVersion { .. } | DecodeError::UnknownType { .. })
        )
    }

    /// Returns the value of the span attribute `error.type`.
    pub(crate) fn error_type(&self) -> &'static str {
        match self {
            Self::Decode(_) if !self.needs_upgrade() => "decode",
            Self::Decode(_) | Self::NeedsUpgrade { .. } => "needs_upgrade",
            Self::Unreadable(_) => "unreadable",
            Self::Handler(_) if self.is_timeout() => "timeout",
            Self::Handler(_) | Self::GiveUp { .. } => "handler",
        }
    }

    /// Formats the error with its sources, and records its kind.
    pub(crate) fn describe(&self) -> StoredError {
        match self {
            Self::Decode(error) => {
                let kind = match error {
                    DecodeError::UnknownType { .. }
                    | DecodeError::NewerVersion { .. }
                    | DecodeError::OlderVersion { .. }
                    | DecodeError::BadVersion { .. }
                    | DecodeError::Payload { .. } => ErrorKind::Library,
                    DecodeError::Upcast { .. } => ErrorKind::Other,
                };
                StoredError::new(kind, &chain(error))
            }
            Self::Unreadable(text) | Self::NeedsUpgrade { reason: text } => StoredError::new(ErrorKind::Library, text),
            Self::Handler(error) if self.is_timeout() => StoredError::new(ErrorKind::Library, &chain(&**error)),
            Self::Handler(error) => describe_handler_error(&**error),
            Self::GiveUp { first, cause } => {
                let text =
                    format!("`on_give_up` failed: {}; the event's error: {}", cause.describe().text(), first.text());
                StoredError::new(ErrorKind::Other, &text).with_safe_text("`on_give_up` failed")
            }
        }
    }
}

/// Describes an error of application code. Its kind is only a label, because each of these kinds is hidden.
fn describe_handler_error(error: &(dyn Error + 'static)) -> StoredError {
    let text = chain(error);
    // `SaveError` is transparent and belongs to another layer, so these two errors have no type or source to find.
    let is_pool_write = [TxError::Nested, TxError::InEffects].iter().any(|refusal| text.contains(&chain(refusal)));
    let is_database = |cause: &(dyn Error + 'static)| {
        cause.is::<DbErr>()
            || cause.is::<RuntimeErr>()
            || cause.is::<ConnAcquireErr>()
            || cause.is::<TransactionError<DbErr>>()
    };
    let kind = if error.is::<HandlerPanic>() {
        ErrorKind::Panic
    } else if is_pool_write {
        ErrorKind::PoolWrite
    } else if causes(error).any(|cause| matches!(cause.downcast_ref::<TxError>(), Some(TxError::Unsaved { .. }))) {
        ErrorKind::UnsavedRoot
    } else if is_permanent(error) {
        ErrorKind::Permanent
    } else if outage_delay(error).is_some() {
        ErrorKind::Unavailable
    } else if causes(error).any(<dyn Error>::is::<EffectError>) {
        ErrorKind::ExternalCall
    } else if causes(error).any(is_database) {
        ErrorKind::Database
    } else {
        ErrorKind::Other
    };
    StoredError::new(kind, &text).with_safe_text(&safe_text(error).unwrap_or_default())
}

#[derive(Debug)]
pub(crate) struct FailedAttempt {
    pub(crate) info: AttemptInfo,
    pub(crate) failure: Failure,
}

/// The result of running an event's effects closures.
#[derive(Debug)]
pub(crate) struct CompletedEffects {
    pub(crate) event: Arc<Envelope>,
    pub(crate) outcomes: EffectOutcomes,
    /// The steps whose response or error the outcomes may contain.
    pub(crate) observed_steps: Vec<String>,
}

/// State that a rolled-back transaction passes to the next one for the same work item.
///
/// No lock is held between the two, so another instance or a repair may have changed the event.
#[derive(Debug)]
pub(crate) enum PriorAttempt {
    None,
    /// The next transaction records this failure instead of calling the handlers again.
    Failed(FailedAttempt),
    /// The next transaction omits this event of an erased aggregate instead of calling the handlers again.
    Rejected(FailedAttempt),
    /// The external effects of this event have completed.
    EffectsCompleted(CompletedEffects),
}

impl PriorAttempt {
    pub(crate) fn failed(&self) -> Option<&FailedAttempt> {
        if let Self::Failed(failed) = self { Some(failed) } else { None }
    }

    /// Returns the event as application code has received it.
    pub(crate) fn event(&self) -> Option<&Envelope> {
        match self {
            Self::None => None,
            Self::Failed(failed) | Self::Rejected(failed) => failed.info.event(),
            Self::EffectsCompleted(completed) => Some(&*completed.event),
        }
    }

    /// Returns the failure for which this attempt omits `event`.
    pub(crate) fn rejection(&self, event: &Envelope, attempt: u32) -> Option<&Failure> {
        let Self::Rejected(failed) = self else { return None };
        failed.info.matches(event, attempt).then_some(&failed.failure)
    }

    /// Returns the result of the effects, unless a repair or an erasure has changed `event` since they ran.
    pub(crate) fn completed_effects(&self, event: &Envelope) -> Option<&CompletedEffects> {
        let Self::EffectsCompleted(completed) = self else { return None };
        (*completed.event == *event).then_some(completed)
    }
}

/// Why an attempt did not commit. After an error from `COMMIT` itself, it may have committed nevertheless.
#[derive(Debug)]
pub(crate) enum AttemptError {
    Failed(FailedAttempt),
    /// The database became unavailable while application code ran. Either of them may be at fault.
    Disconnected(FailedAttempt, StoreError),
    /// One of the consumer's own statements failed.
    Store(StoreError),
    /// Another instance is processing the aggregate and may need this much more time.
    Contended(Duration),
    /// The event may have crashed an instance, so it must be tracked or run alone.
    Suspect(AttemptInfo, Precaution),
    Abort(Abort),
}

impl AttemptError {
    pub(crate) fn failed(info: AttemptInfo, failure: Failure) -> Self {
        Self::Failed(FailedAttempt { info, failure })
    }
}

impl<E: Into<StoreError>> From<E> for AttemptError {
    fn from(error: E) -> Self {
        Self::Store(error.into())
    }
}

/// Why a job or the instance has to stop.
#[derive(Debug)]
pub(crate) enum Abort {
    Shutdown,
    /// A new generation, a failover, a lost connection or a halt has ended the turn, but not the instance.
    Superseded,
    /// The instance has stopped taking work while the job was suspended. The source repeats its delivery.
    Abandoned,
    Fatal(ConsumerError),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consumer::base::error::{permanent, unavailable};

    #[test]
    fn kind_depends_on_the_type_of_an_error_and_not_on_its_text() {
        let unsaved = TxError::Unsaved { aggregate: "order", aggregate_id: None };
        let timeout = HandlerTimeout { limit: Duration::ZERO, hint: String::new() };
        for (failure, kind) in [
            (Failure::from_panic(&"secret"), ErrorKind::Panic),
            (Failure::Handler(Box::new(unsaved)), ErrorKind::UnsavedRoot),
            (Failure::from_handler(permanent("secret")), ErrorKind::Permanent),
            (Failure::from_handler(unavailable("secret")), ErrorKind::Unavailable),
            (Failure::from_handler(EffectError::Interrupted { step: "a".into() }.into()), ErrorKind::ExternalCall),
            (Failure::from_handler(DbErr::Custom("secret".into()).into()), ErrorKind::Database),
            (Failure::Handler(Box::new(timeout)), ErrorKind::Library),
            (Failure::Decode(DecodeError::unknown_type("a")), ErrorKind::Library),
            (Failure::Unreadable("crashed".into()), ErrorKind::Library),
        ] {
            let error = failure.describe();
            assert_eq!(error.kind(), Some(kind), "{failure:?}");
            for imitation in [error.text().to_owned(), error.encode()] {
                let stored = Failure::from_handler(HandlerError::msg(imitation)).describe().encode();
                assert_eq!(StoredError::decode(&stored).kind(), Some(ErrorKind::Other), "{stored}");
            }
        }
        assert_eq!(Failure::from_handler(TxError::Nested.into()).describe().kind(), Some(ErrorKind::PoolWrite));
    }
}
