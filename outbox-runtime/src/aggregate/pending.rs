//! Events buffered on a root between `emit` and `save`.

use std::sync::Arc;

use chrono::{DateTime, DurationRound as _, SubsecRound as _, TimeDelta, Utc};
use serde_json::Value;
use uuid::Uuid;

use crate::{
    event::{
        COMPATIBLE_VERSION_HEADER, DomainEvent, EventOf, HeaderBuilder, HeaderError, Headers, Payload, PayloadError,
        to_payload,
    },
    telemetry::propagation,
};

/// A value that `Root` can emit: one of its events, or its event enum.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not an event of the aggregate `{Root}`",
    label = "`{Root}` cannot emit `{Self}`",
    note = "list it in the `#[aggregate(…, events({Self}))]` attribute of `{Root}`"
)]
pub trait Emit<Root> {
    #[doc(hidden)]
    fn __pending(&self) -> PendingEvent<Root>;
}

#[diagnostic::do_not_recommend]
impl<Root, E: EventOf<Root>> Emit<Root> for E {
    fn __pending(&self) -> PendingEvent<Root> {
        PendingEvent::ready(self)
    }
}

/// Returns an event that fails the save, for a variant that is listed in `reads(…)`.
pub fn refused_event<R, P: Payload>() -> PendingEvent<R> {
    PendingEvent::with_body::<P>(Body::Ready(Err(PayloadError::ReadOnly)))
}

/// An event that has been emitted but not saved.
///
/// Its ID and timestamp are assigned by `emit` and stay the same if a save is retried.
///
/// ```
/// # include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/order.rs"));
/// # fn main() {
/// let mut order = Order::place(4_200);
/// assert_eq!(order.pending()[0].event_type(), "order.placed");
/// order.discard();
/// # }
/// ```
#[doc(alias = "uncommitted event")]
#[derive(Clone, derive_more::Debug)]
// Omits the payload, which may contain personal data.
#[debug("{event_type} v{schema_version} {event_id}")]
pub struct PendingEvent<M> {
    event_id: Uuid,
    occurred_at: DateTime<Utc>,
    event_type: &'static str,
    schema_version: u16,
    headers: HeaderBuilder,
    body: Body<M>,
}

/// The end of the year 9999, the latest time that every supported database can store.
const MAX_TIMESTAMP: DateTime<Utc> = match DateTime::from_timestamp(253_402_300_799, 0) {
    Some(instant) => instant,
    None => DateTime::<Utc>::MAX_UTC,
};

type PayloadBuilder<M> = dyn Fn(&M) -> Result<Value, PayloadError> + Send + Sync;

#[derive(Clone)]
enum Body<M> {
    Ready(Result<Value, PayloadError>),
    FromRow(Arc<PayloadBuilder<M>>),
}

impl<M> PendingEvent<M> {
    pub(super) fn ready<E: DomainEvent>(event: &E) -> Self {
        Self::with_body::<E>(Body::Ready(to_payload(event)))
    }

    pub(super) fn from_row<E: DomainEvent>(build: impl Fn(&M) -> E + Send + Sync + 'static) -> Self {
        Self::with_body::<E>(Body::FromRow(Arc::new(move |model| to_payload(&build(model)))))
    }

    fn with_body<E: Payload>(body: Body<M>) -> Self {
        let now = Utc::now();
        let mut headers = propagation::headers();
        if E::COMPATIBLE_VERSION < E::VERSION {
            headers.unchecked_mut().insert(COMPATIBLE_VERSION_HEADER.to_owned(), E::COMPATIBLE_VERSION.to_string());
        }
        Self {
            event_id: Uuid::now_v7(),
            // PostgreSQL rounds to microseconds whereas the driver truncates. Truncate here so that both agree.
            occurred_at: now.duration_trunc(TimeDelta::microseconds(1)).unwrap_or(now),
            event_type: E::TYPE,
            schema_version: E::VERSION,
            headers,
            body,
        }
    }

    /// Returns the event's ID, which is the same in every delivery.
    pub fn event_id(&self) -> Uuid {
        self.event_id
    }

    /// Returns the event type, such as `order.placed`.
    pub fn event_type(&self) -> &'static str {
        self.event_type
    }

    /// Returns the payload's schema version.
    pub fn schema_version(&self) -> u16 {
        self.schema_version
    }

    /// Returns the time of `emit` according to the application's clock, truncated to microseconds.
    pub fn occurred_at(&self) -> DateTime<Utc> {
        self.occurred_at
    }

    /// Returns the payload, or `None` if it is invalid or will be built from the saved row (`emit_with`).
    pub fn payload(&self) -> Option<&Value> {
        match &self.body {
            Body::Ready(Ok(payload)) => Some(payload),
            Body::Ready(Err(_)) | Body::FromRow(_) => None,
        }
    }

    /// Returns the error that `save` will fail with if the payload is invalid.
    pub fn payload_error(&self) -> Option<&PayloadError> {
        match &self.body {
            Body::Ready(Err(error)) => Some(error),
            Body::Ready(Ok(_)) | Body::FromRow(_) => None,
        }
    }

    /// Returns the payload to store. An event of `emit_with` requires the saved `root`.
    pub(super) fn build(&self, root: Option<&M>) -> Result<Value, PayloadError> {
        match (&self.body, root) {
            (Body::Ready(payload), _) => payload.clone(),
            (Body::FromRow(build), Some(root)) => build(root),
            (Body::FromRow(_), None) => {
                Err(PayloadError::Serialize { path: ".".into(), message: "`emit_with` requires the saved row".into() })
            }
        }
    }

    #[cfg(feature = "testing")]
    pub(super) fn resolve(&mut self, root: &M) {
        self.body = Body::Ready(self.build(Some(root)));
    }

    /// Returns the valid headers captured by `emit` or set by `with_header`. Excludes those that `save` adds from its
    /// own [scope](crate::with_headers).
    pub fn headers(&self) -> &Headers {
        self.headers.headers()
    }

    pub(super) fn set_header(&mut self, name: String, value: String) {
        self.headers.insert_custom(name, value);
    }

    pub(super) fn validate_headers(&self) -> Result<(), HeaderError> {
        propagation::read_scope(|scope| self.headers.validate(scope))
    }

    /// Returns the headers to store, including those of the current scope.
    pub(super) fn build_headers(&self) -> Result<Headers, HeaderError> {
        propagation::report_event();
        propagation::read_scope(|scope| self.headers.build(scope))
    }
}

/// A timer that a root has scheduled or cancelled, but not saved.
///
/// ```
/// # include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/order.rs"));
/// # fn main() {
/// let mut order = Order::place(4_200);
/// order.schedule_timer("fee", chrono::Utc::now(), order::OrderRaised { by_cents: 500 });
/// let timer = &order.pending_timers()[0];
/// assert_eq!((timer.name(), timer.event().map(|event| event.event_type())), ("fee", Some("order.raised")));
/// order.discard();
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct PendingTimer {
    name: String,
    scheduled: Option<(DateTime<Utc>, PendingEvent<()>)>,
}

impl PendingTimer {
    pub(super) fn scheduled<E: DomainEvent>(name: &str, due_at: DateTime<Utc>, event: &E) -> Self {
        let due_at = due_at.clamp(DateTime::UNIX_EPOCH, MAX_TIMESTAMP).trunc_subsecs(6);
        Self { name: name.to_owned(), scheduled: Some((due_at, PendingEvent::ready(event))) }
    }

    pub(super) fn cancelled(name: &str) -> Self {
        Self { name: name.to_owned(), scheduled: None }
    }

    /// Returns the timer's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns when the timer is due, or `None` if it is cancelled.
    ///
    /// The time is truncated to microseconds, and limited to the years 1970 to 9999.
    pub fn due_at(&self) -> Option<DateTime<Utc>> {
        self.scheduled.as_ref().map(|(due_at, _)| *due_at)
    }

    /// Returns the timer's event, or `None` if it is cancelled. Firing gives the event a new ID and time.
    pub fn event(&self) -> Option<&PendingEvent<()>> {
        self.scheduled.as_ref().map(|(_, event)| event)
    }

    pub(super) fn event_mut(&mut self) -> Option<&mut PendingEvent<()>> {
        self.scheduled.as_mut().map(|(_, event)| event)
    }
}
