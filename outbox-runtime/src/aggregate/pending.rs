//! Events buffered on a root between `emit` and `save`.
//!
//! An event that needs a generated value can only be built during the save, and the root may have changed again by
//! then. The closure of `emit_with` therefore receives the row as it was at the call, so that later changes do not
//! alter an earlier event.

use std::{collections::BTreeSet, sync::Arc};

use chrono::{DateTime, SubsecRound as _, Utc};
use serde_json::Value;
use uuid::Uuid;

use super::{
    changes::event::Changed,
    error::SaveError,
    placeholder::{Placeholders, is_derived_time},
    stored::Written,
};
use crate::{
    event::{
        COMPATIBLE_VERSION_HEADER, DomainEvent, EventOf, HeaderBuilder, HeaderError, Headers, Payload, PayloadError,
        PayloadInfo, excerpt, local, to_payload,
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
    fn __pending(&self) -> PendingEvent;
}

#[diagnostic::do_not_recommend]
impl<Root, E: EventOf<Root>> Emit<Root> for E {
    fn __pending(&self) -> PendingEvent {
        PendingEvent::ready(self)
    }
}

/// Returns an event that fails the save, for a variant that is listed in `reads(…)`.
pub fn refused_event<P: Payload>() -> PendingEvent {
    PendingEvent::with_body(const { PayloadInfo::of::<P>() }, Body::Ready(Err(PayloadError::ReadOnly)))
}

/// An event that has been emitted but not saved.
///
/// Its ID and timestamp are assigned by `emit` and stay the same if a save is retried.
///
/// ```
/// # use doc_fixtures::{Order, OrderEvent, order};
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
pub struct PendingEvent {
    event_id: Uuid,
    occurred_at: DateTime<Utc>,
    event_type: &'static str,
    schema_version: u16,
    headers: HeaderBuilder,
    body: Body,
}

/// The end of the year 9999, the latest time that every supported database can store.
const MAX_TIMESTAMP: DateTime<Utc> = match DateTime::from_timestamp(253_402_300_799, 0) {
    Some(instant) => instant,
    None => DateTime::<Utc>::MAX_UTC,
};

/// Also returns the due time if the event belongs to a timer.
type PayloadBuilder = dyn Fn(&Written) -> (Option<DateTime<Utc>>, Result<Value, PayloadError>) + Send + Sync;

#[derive(Clone)]
enum Body {
    Ready(Result<Value, PayloadError>),
    Deferred(Arc<PayloadBuilder>),
}

impl PendingEvent {
    pub(super) fn ready<E: DomainEvent>(event: &E) -> Self {
        Self::with_body(const { PayloadInfo::of::<E>() }, Body::Ready(to_payload(event)))
    }

    pub(super) fn deferred<E: DomainEvent>(
        build: impl Fn(&Written) -> (Option<DateTime<Utc>>, E) + Send + Sync + 'static,
    ) -> Self {
        Self::with_body(
            const { PayloadInfo::of::<E>() },
            Body::Deferred(Arc::new(move |written| {
                let (due_at, event) = build(written);
                (due_at, to_payload(&event))
            })),
        )
    }

    /// Returns a change event without its payload.
    pub(super) fn changed() -> Self {
        Self::with_body(const { PayloadInfo::of::<Changed>() }, Body::Ready(Ok(Value::Null)))
    }

    fn with_body(info: PayloadInfo, body: Body) -> Self {
        let mut headers = propagation::headers();
        local::add_header(info.event_type, headers.unchecked_mut());
        if info.compatible_version < info.version {
            headers.unchecked_mut().insert(COMPATIBLE_VERSION_HEADER.to_owned(), info.compatible_version.to_string());
        }
        Self {
            event_id: Uuid::now_v7(),
            occurred_at: crate::clock::now(),
            event_type: info.event_type,
            schema_version: info.version,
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
            Body::Ready(Err(_)) | Body::Deferred(_) => None,
        }
    }

    /// Returns the error that `save` will fail with if the payload is invalid.
    pub fn payload_error(&self) -> Option<&PayloadError> {
        match &self.body {
            Body::Ready(Err(error)) => Some(error),
            Body::Ready(Ok(_)) | Body::Deferred(_) => None,
        }
    }

    /// Returns the payload to store.
    pub(super) fn build(&self) -> Result<Value, PayloadError> {
        match &self.body {
            Body::Ready(payload) => payload.clone(),
            Body::Deferred(_) => {
                Err(PayloadError::Serialize { path: ".".into(), message: "`emit_with` requires the saved row".into() })
            }
        }
    }

    /// Runs the closure, if there is one. Returns the due time that it has computed for a timer.
    fn resolve(&mut self, written: &Written) -> Option<DateTime<Utc>> {
        let Body::Deferred(build) = &self.body else { return None };
        let (due_at, payload) = build(written);
        self.body = Body::Ready(payload);
        due_at
    }

    pub(super) fn check(&self, aggregate: &'static str, placeholders: &Placeholders) -> Result<(), SaveError> {
        let place = if self.payload().is_some_and(|payload| placeholders.is_in_json(payload)) {
            format!("event `{}`", self.event_type)
        } else if let Some((name, _)) = self.headers().iter().find(|(_, value)| placeholders.is_in_text(value)) {
            format!("header `{name}`")
        } else {
            return Ok(());
        };
        Err(SaveError::placeholder(aggregate, &place))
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
/// # use doc_fixtures::{Order, OrderEvent, order};
/// # fn main() {
/// let mut order = Order::place(4_200);
/// order.schedule_timer("fee", outbox_runtime::now(), order::OrderRaised { by_cents: 500 });
/// let timer = &order.pending_timers()[0];
/// assert_eq!((timer.name(), timer.event().map(|event| event.event_type())), ("fee", Some("order.raised")));
/// order.discard();
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct PendingTimer {
    name: String,
    due_at: Option<DateTime<Utc>>,
    event: Option<PendingEvent>,
}

impl PendingTimer {
    pub(super) fn scheduled<E: DomainEvent>(name: &str, due_at: DateTime<Utc>, event: &E) -> Self {
        Self { name: name.to_owned(), due_at: Some(due_at), event: Some(PendingEvent::ready(event)) }
    }

    pub(super) fn deferred<E: DomainEvent>(
        name: &str,
        build: impl Fn(&Written) -> (DateTime<Utc>, E) + Send + Sync + 'static,
    ) -> Self {
        let event = PendingEvent::deferred(move |written| {
            let (due_at, event) = build(written);
            (Some(due_at), event)
        });
        Self { name: name.to_owned(), due_at: None, event: Some(event) }
    }

    pub(super) fn cancelled(name: &str) -> Self {
        Self { name: name.to_owned(), due_at: None, event: None }
    }

    /// Returns the timer's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns when the timer is due, or `None` if it is cancelled or comes from `schedule_timer_with`.
    ///
    /// The time is truncated to microseconds, and limited to the years 1970 to 9999.
    pub fn due_at(&self) -> Option<DateTime<Utc>> {
        self.due_at.map(|due_at| due_at.clamp(DateTime::UNIX_EPOCH, MAX_TIMESTAMP).trunc_subsecs(6))
    }

    /// Returns the timer's event, or `None` if it is cancelled. Firing gives the event a new ID and time.
    pub fn event(&self) -> Option<&PendingEvent> {
        self.event.as_ref()
    }

    pub(super) fn event_mut(&mut self) -> Option<&mut PendingEvent> {
        self.event.as_mut()
    }
}

/// The unsaved events and timers of a root.
#[derive(Clone, Debug, Default)]
pub(super) struct Queue {
    pub(super) events: Vec<PendingEvent>,
    pub(super) timers: Vec<PendingTimer>,
    /// The names in `timers`, so that a new name needs no search.
    timer_names: BTreeSet<String>,
}

impl Queue {
    /// Adds `timer` at the end, and removes an earlier one of the same name.
    pub(super) fn push_timer(&mut self, timer: PendingTimer) {
        if !self.timer_names.insert(timer.name.clone())
            && let Some(index) = self.timers.iter().rposition(|other| other.name == timer.name)
        {
            self.timers.remove(index);
        }
        self.timers.push(timer);
    }

    pub(super) fn clear(&mut self) {
        self.events.clear();
        self.timers.clear();
        self.timer_names.clear();
    }

    pub(super) fn all_events(&self) -> impl Iterator<Item = &PendingEvent> {
        self.events.iter().chain(self.timers.iter().filter_map(PendingTimer::event))
    }

    pub(super) fn has_closures(&self) -> bool {
        self.all_events().any(|event| matches!(event.body, Body::Deferred(_)))
    }

    /// Runs the closures on a copy, because the retry of a failed save gets other keys.
    pub(super) fn resolve(&self, written: &Written) -> Self {
        let mut queue = self.clone();
        for event in &mut queue.events {
            event.resolve(written);
        }
        for timer in &mut queue.timers {
            timer.due_at = timer.event.as_mut().and_then(|event| event.resolve(written)).or(timer.due_at);
        }
        queue
    }

    /// Fails if an event or timer contains one of `placeholders`.
    pub(super) fn check(&self, aggregate: &'static str, placeholders: &Placeholders) -> Result<(), SaveError> {
        for PendingTimer { name, due_at, .. } in &self.timers {
            if placeholders.is_in_text(name) || due_at.is_some_and(|due_at| is_derived_time(&due_at)) {
                return Err(SaveError::placeholder(aggregate, &format!("timer `{}`", excerpt(name))));
            }
        }
        self.all_events().try_for_each(|event| event.check(aggregate, placeholders))
    }
}

#[cfg(test)]
mod tests {
    use super::{PendingTimer, Queue};

    #[test]
    fn replaced_timer_moves_to_the_end() {
        let mut queue = Queue::default();
        for _ in 0..2 {
            for name in ["a", "b", "c", "a", "d", "c", "c"] {
                queue.push_timer(PendingTimer::cancelled(name));
            }
            assert_eq!(queue.timers.iter().map(PendingTimer::name).collect::<Vec<_>>(), ["b", "a", "d", "c"]);
            queue.clear();
            assert!(queue.timer_names.is_empty());
        }
    }
}
