//! The typed API that defines and validates a saga.

use std::{collections::HashSet, fmt, marker::PhantomData, sync::Arc, time::Duration};

use uuid::Uuid;

use super::{
    definition::{
        Action, Definition, Message, Reply, StepDefinition, Subscription, TransitionError, Trigger, Undo, UnusedFn,
        UnusedRule, UpdateFn, Work,
    },
    progress::{Cause, Phase, StoredState, UnusedReason},
};
#[cfg(feature = "testing")]
use crate::event::Reader;
use crate::event::{
    AggregateDescriptor, DomainEvent, Envelope, ExternalStep, MAX_AGGREGATE_ID, MAX_AGGREGATE_TYPE, Payload,
    is_shared_sequence, secret, to_payload,
};

/// An invalid saga definition, returned by [`SagaBuilder::build`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid saga `{saga}`{}: {problem}", .step.map(|step| format!(" at step `{step}`")).unwrap_or_default())]
#[non_exhaustive]
pub struct DefinitionError {
    /// The name of the saga.
    pub saga: &'static str,
    /// The step that has the problem, if it is limited to one.
    pub step: Option<&'static str>,
    /// The problem and its remedy.
    pub problem: String,
}

/// The definition of a workflow, created by [`Saga::builder`]. Cheap to clone.
///
/// Run it with [`ConsumerBuilder::saga`](crate::consumer::ConsumerBuilder::saga), or test it with `testing::SagaTest`.
#[derive(Clone, derive_more::Debug)]
#[debug("Saga {{ name: {:?}, steps: {:?}, .. }}", self.name(), self.step_names())]
#[doc(alias("workflow", "process manager", "orchestration"))]
pub struct Saga(pub(super) Arc<Definition>);

impl Saga {
    /// Returns a builder for a saga with the state `S` and the key `K`.
    ///
    /// The name identifies the saga's instances in the database and must not change. It is also the aggregate type of
    /// the saga's commands, so no aggregate may have the same name. Saga and step names have up to 64 ASCII letters,
    /// digits, `.`, `_` and `-`.
    ///
    /// Consumers that share a database can run the same saga. One whose saga has the name of another consumer's, but
    /// none of its start events or none of its steps, fails to start. Only one consumer can run a saga that
    /// [waits for outside events](SagaBuilder::wait_for).
    pub fn builder<S: DomainEvent, K: fmt::Display>(name: &'static str) -> SagaBuilder<S, K> {
        let mut definition = Definition { name, buffer_timeout: Duration::from_hours(24), ..Definition::default() };
        S::external_steps(&mut definition.external_steps);
        let mut builder = SagaBuilder { definition, error: None, types: PhantomData };
        builder.refuse_secret(S::TYPE);
        builder
    }

    /// Returns the saga's name.
    pub fn name(&self) -> &'static str {
        self.0.name
    }

    pub(crate) fn retention(&self) -> Option<Duration> {
        self.0.retention
    }

    pub(crate) fn buffer_timeout(&self) -> Duration {
        self.0.buffer_timeout
    }

    /// Returns whether any step, even a disabled one, waits for an outside event.
    pub(crate) fn has_waits(&self) -> bool {
        self.0.steps.iter().any(StepDefinition::is_wait)
    }

    /// Returns the `external` upcaster steps of the state and of all events that the saga reads.
    pub(crate) fn external_steps(&self) -> &[ExternalStep] {
        &self.0.external_steps
    }

    #[cfg(feature = "testing")]
    pub(crate) fn readers(&self) -> &[Reader] {
        &self.0.readers
    }

    #[cfg(feature = "schema-lock")]
    pub(crate) fn emitted_structs(&self) -> &[&'static str] {
        &self.0.emitted_structs
    }

    /// Returns the current and former types of all events that the saga reads.
    pub(crate) fn event_types(&self) -> Vec<&'static str> {
        let subscriptions = self.0.subscriptions.iter();
        subscriptions.flat_map(|found| found.formerly.iter().copied().chain([found.event_type])).collect()
    }

    /// Returns the current and former types of the start events.
    pub(crate) fn start_types(&self) -> Vec<String> {
        self.types_of(|trigger| matches!(trigger, Trigger::Start(_)))
    }

    /// Returns the current and former types of the outside events.
    pub(crate) fn outside_types(&self) -> Vec<String> {
        self.types_of(|trigger| matches!(trigger, Trigger::Outside(_)))
    }

    fn types_of(&self, is_selected: fn(&Trigger) -> bool) -> Vec<String> {
        let selected = self.0.subscriptions.iter().filter(|found| is_selected(&found.trigger));
        selected.flat_map(|found| found.formerly.iter().copied().chain([found.event_type])).map(str::to_owned).collect()
    }

    /// Returns the original names of the steps.
    pub(crate) fn step_names(&self) -> Vec<String> {
        self.0.steps.iter().map(|step| step.name.to_owned()).collect()
    }

    pub(crate) fn trigger(&self, event: &Envelope) -> Option<&Trigger> {
        self.0.subscription(event).map(|found| &found.trigger)
    }
}

/// Defines a [`Saga`] with the state `S` and the key `K`.
///
/// The state is declared and versioned like an event. The key identifies a saga instance by its `Display` output, which
/// must have 1 to 255 characters. Closures must be free of side effects, because they may run more than once.
///
/// Each [`step`](Self::step) is followed by its replies, and must be [compensated](Self::compensate),
/// [`irreversible`](Self::irreversible) or [`read_only`](Self::read_only). The replies of a compensation have their own
/// methods, so the order of calls never changes the meaning of a reply.
///
/// ```
/// use std::time::Duration;
/// use outbox_runtime::{prelude::*, saga::Saga};
/// # macro_rules! events { ($($name:ident $type:literal)*) => {$(
/// #     #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
/// #     #[event(type = $type, version = 1)]
/// #     struct $name { trip: u64 }
/// # )*}}
/// # events!(Booking "booking.state" Requested "trip.requested" Reserve "room.reserve" Reserved "room.reserved"
/// #     Full "hotel.full" Release "room.release" Released "room.released" Issue "ticket.issue" Issued "ticket.issued");
///
/// let minute = Duration::from_mins(1);
/// let booking = Saga::builder("booking")
///     .starts_on(|event: Requested| (event.trip, Booking { trip: event.trip }))
///     .step("hotel", 5 * minute, |state| Reserve { trip: state.trip })
///     .done_on(|event: &Reserved| event.trip)
///     .failed_on(|event: &Full| event.trip)
///     .compensate(60 * minute, |state| Release { trip: state.trip })
///     .compensation_done_on(|event: &Released| event.trip)
///     .step("ticket", 5 * minute, |state| Issue { trip: state.trip })
///     .done_on(|event: &Issued| event.trip)
///     .irreversible()
///     .build()?;
/// # Ok::<(), outbox_runtime::saga::DefinitionError>(())
/// ```
#[must_use = "call `build` to create the saga"]
#[derive(derive_more::Debug)]
#[debug("SagaBuilder {{ name: {:?}, .. }}", definition.name)]
pub struct SagaBuilder<S, K> {
    definition: Definition,
    /// The first mistake, which `build` returns.
    error: Option<DefinitionError>,
    types: PhantomData<fn() -> (S, K)>,
}

impl<S: DomainEvent, K: fmt::Display> SagaBuilder<S, K> {
    /// Starts a saga instance for each event `E`, with the key and initial state that `start` returns. If a saga
    /// instance with that key exists, the event is left unhandled. A saga can have several start events.
    pub fn starts_on<E: Payload>(mut self, start: impl Fn(E) -> (K, S) + Send + Sync + 'static) -> Self {
        self.subscribe::<E>(Trigger::Start(Box::new(move |event| {
            let (key, state) = start(load_event(event)?);
            Ok((encode_key(&key)?, store_state(&state)?))
        })));
        self
    }

    /// Adds a step that sends the command returned by `command` and waits up to `timeout` for a reply.
    ///
    /// The timeout uses the database clock, is checked once per second and is capped at ten years. After a timeout the
    /// outcome is unknown, so this step is compensated along with the earlier ones.
    ///
    /// Saga instances store `name`, so use [`stored_as`](Self::stored_as) to change it.
    pub fn step<C: DomainEvent>(
        mut self,
        name: &'static str,
        timeout: Duration,
        command: impl Fn(&S) -> C + Send + Sync + 'static,
    ) -> Self {
        self.add_emitted::<C>();
        self.add_step(name, Work::Send(action(timeout, command)));
        self
    }

    /// Adds a step that sends nothing and waits up to `timeout` for the *outside event* `E`, such as a payment that a
    /// webhook reports. `key` returns the key of its saga instance. An event of another tenant is never used.
    ///
    /// An event that arrives before the step, or before the start event, is buffered. Each event is either used by the
    /// step or passed to [`on_unused`](Self::on_unused), exactly once. The step is compensated only if it has
    /// succeeded, so a timeout or an abort compensates just the earlier steps.
    ///
    /// After this method, [`done_on`](Self::done_on), [`done_with`](Self::done_with) and
    /// [`failed_on`](Self::failed_on) declare further outside events. The first one to arrive decides the step. To send
    /// a command first, put a [`step`](Self::step) before this one.
    ///
    /// Such a step, for example one that sends an invoice, needs its own reply, and its compensation must not refund
    /// the payment. It must not be [`irreversible`](Self::irreversible), or every unpaid order becomes stuck.
    ///
    /// Events that precede the consumer's start, or that an operator skips, never reach the saga. To complete a stuck
    /// wait, repair its parked event, or emit the event with the webhook's code and idempotency key.
    #[doc(alias("webhook", "signal"))]
    pub fn wait_for<E: Payload>(
        mut self,
        name: &'static str,
        timeout: Duration,
        key: impl Fn(&E) -> K + Send + Sync + 'static,
    ) -> Self {
        self.add_step(name, Work::Wait(timeout));
        self.done_on(key)
    }

    /// Adds a step like [`wait_for`](Self::wait_for), and copies data from its event to the state.
    pub fn wait_for_with<E: Payload>(
        mut self,
        name: &'static str,
        timeout: Duration,
        key: impl Fn(&E) -> K + Send + Sync + 'static,
        update: impl Fn(&mut S, &E) + Send + Sync + 'static,
    ) -> Self {
        self.add_step(name, Work::Wait(timeout));
        self.done_with(key, update)
    }

    /// Sets the event that is emitted for each outside event `E` that no step uses, for example to refund it. Every
    /// type of outside event needs this or [`ignore_unused`](Self::ignore_unused).
    ///
    /// Include the [`UnusedReason`] in the event. With any reason but `NotNeeded`, a payment may still be valid.
    /// Refund by an ID that is not listed in `redact`, so that it survives an erasure.
    ///
    /// The new event has the tenant and correlation ID of the unused one. Its aggregate type is the saga's name, and
    /// its aggregate ID is the key, or the ID of the unused event if the key is invalid. The saga expects no reply.
    pub fn on_unused<E: Payload, U: DomainEvent>(
        mut self,
        event: impl Fn(E, UnusedReason) -> U + Send + Sync + 'static,
    ) -> Self {
        self.add_emitted::<U>();
        let emit: UnusedFn = Box::new(move |unused, reason| message(&event(load_event(unused)?, reason)));
        self.definition.unused_rules.push(UnusedRule { event_type: E::TYPE, emit: Some((U::TYPE, emit)) });
        self
    }

    /// Discards each outside event `E` that no step uses. Use this for an event that leaves nothing to undo.
    pub fn ignore_unused<E: Payload>(mut self) -> Self {
        self.definition.unused_rules.push(UnusedRule { event_type: E::TYPE, emit: None });
        self
    }

    /// Sets how long an outside event waits for its saga instance to start before it is [unused](Self::on_unused). The
    /// default is 24 hours. Once the saga instance exists, the event is kept for as long as a step may use it.
    pub fn buffer_timeout(mut self, timeout: Duration) -> Self {
        self.definition.buffer_timeout = timeout;
        self
    }

    /// Declares `E` as a success reply to the step. `key` returns the key of the saga instance that the event belongs
    /// to.
    ///
    /// A reply counts only if it results from the command that the saga instance has sent. Any other `E` with the key
    /// makes the saga instance stuck at the step's deadline, instead of compensated. For the event of a webhook, use
    /// [`wait_for`](Self::wait_for) or [`in_reply_to`](crate::in_reply_to).
    pub fn done_on<E: Payload>(mut self, key: impl Fn(&E) -> K + Send + Sync + 'static) -> Self {
        self.add_reply(Phase::Running, true, key, None);
        self
    }

    /// Declares a success reply like [`done_on`](Self::done_on), and copies data from it to the state.
    ///
    /// `update` does not run after a timeout or [`Repair::Resolve`](super::Repair::Resolve), so the step's compensation
    /// and later steps must tolerate the missing data.
    pub fn done_with<E: Payload>(
        mut self,
        key: impl Fn(&E) -> K + Send + Sync + 'static,
        update: impl Fn(&mut S, &E) + Send + Sync + 'static,
    ) -> Self {
        self.add_reply(Phase::Running, true, key, Some(state_update(update)));
        self
    }

    /// Declares `E` as a failure reply to the step, which states that the command had no effect. The earlier steps are
    /// then compensated.
    pub fn failed_on<E: Payload>(mut self, key: impl Fn(&E) -> K + Send + Sync + 'static) -> Self {
        self.add_reply(Phase::Running, false, key, None);
        self
    }

    /// Sets the command that undoes the current step. If no success reply arrives within `timeout`, the saga instance
    /// is stuck.
    pub fn compensate<C: DomainEvent>(
        mut self,
        timeout: Duration,
        command: impl Fn(&S) -> C + Send + Sync + 'static,
    ) -> Self {
        self.add_emitted::<C>();
        self.set_undo(Undo::Compensate(action(timeout, command)));
        self
    }

    /// Declares `E` as a success reply to the step's [compensation](Self::compensate).
    pub fn compensation_done_on<E: Payload>(mut self, key: impl Fn(&E) -> K + Send + Sync + 'static) -> Self {
        self.add_reply(Phase::Compensating, true, key, None);
        self
    }

    /// Declares `E` as a failure reply to the step's compensation. The saga instance is then stuck.
    pub fn compensation_failed_on<E: Payload>(mut self, key: impl Fn(&E) -> K + Send + Sync + 'static) -> Self {
        self.add_reply(Phase::Compensating, false, key, None);
        self
    }

    /// Declares that the current step cannot be undone. If its command times out, or a later step fails or times out,
    /// the saga instance is stuck instead of compensated.
    #[doc(alias = "pivot")]
    pub fn irreversible(mut self) -> Self {
        self.set_undo(Undo::Irreversible);
        self
    }

    /// Declares that the current step has no effect to undo, such as a fraud check.
    pub fn read_only(mut self) -> Self {
        self.set_undo(Undo::ReadOnly);
        self
    }

    /// Declares the original name of the current step. Keep it permanently, even after further renames.
    ///
    /// All saga instances store the original name, so releases before and after the rename can run them. It is also the
    /// name in a [`Cause`], in logs and in the CLI.
    #[doc(alias("alias", "formerly", "rename"))]
    pub fn stored_as(mut self, name: &'static str) -> Self {
        if let Some(step) = self.current_step()
            && step.stored_as.replace(name).is_some()
        {
            let current = step.name;
            self.fail(Some(current), "call `stored_as` only once, with the original name".into());
        }
        self
    }

    /// Omits the current step from new saga instances. Saga instances that started with the step still run and
    /// compensate it.
    ///
    /// Use this for one deployment before adding a step, so that all replicas recognize its replies, and before
    /// removing one, until the saga instances that use it have finished.
    pub fn disabled(mut self) -> Self {
        if let Some(step) = self.current_step() {
            step.is_disabled = true;
        }
        self
    }

    /// Sets the event that is emitted when all steps have succeeded. By default there is none.
    pub fn on_completed<E: DomainEvent>(mut self, event: impl Fn(&S) -> E + Send + Sync + 'static) -> Self {
        self.add_emitted::<E>();
        self.definition.on_completed = Some(Box::new(move |state| message(&event(&load_state(state)?))));
        self
    }

    /// Sets the event that is emitted when all compensations have succeeded. By default there is none.
    pub fn on_compensated<E: DomainEvent>(mut self, event: impl Fn(&S, &Cause) -> E + Send + Sync + 'static) -> Self {
        self.add_emitted::<E>();
        self.definition.on_compensated =
            Some(Box::new(move |state, cause| message(&event(&load_state(state)?, cause))));
        self
    }

    /// Sets how long finished saga instances and their history are kept. By default they are kept forever.
    ///
    /// A key can be used again after its saga instance is deleted. If the key has been used, a start event that is
    /// older than `retention` may belong to the deleted saga instance, so the consumer quarantines it until an operator
    /// retries it by its ID or skips it.
    ///
    /// A saga that waits also keeps one row per key in `outbox_consumer_saga_keys`, which is never deleted.
    pub fn retention(mut self, retention: Duration) -> Self {
        self.definition.retention = Some(retention);
        self
    }

    /// Validates the definition.
    ///
    /// # Errors
    ///
    /// Returns the first mistake, such as a repeated step name, an event type with two meanings, a command without a
    /// success reply, an outside event without `on_unused`, or a compensation that can never run.
    pub fn build(self) -> Result<Saga, DefinitionError> {
        let Self { mut definition, error, .. } = self;
        let invalid = |step, problem: &str| DefinitionError { saga: definition.name, step, problem: problem.into() };
        if let Some(error) = error {
            return Err(error);
        }
        if let Some(problem) = saga_problem(&definition) {
            return Err(invalid(None, problem));
        }
        let mut names = HashSet::new();
        let mut is_past_irreversible = false;
        for step in &definition.steps {
            let problem = if step.names().all(|name| names.insert(name)) {
                step_problem(&definition, step, is_past_irreversible)
            } else {
                Some("another step has the same name")
            };
            if let Some(problem) = problem {
                return Err(invalid(Some(step.name), problem));
            }
            is_past_irreversible |= !step.is_disabled && matches!(step.undo, Some(Undo::Irreversible));
        }
        if let Some(problem) = unused_problem(&definition) {
            return Err(invalid(None, &problem));
        }
        use_original_names(&mut definition);
        Ok(Saga(Arc::new(definition)))
    }

    fn add_step(&mut self, name: &'static str, work: Work) {
        self.definition.steps.push(StepDefinition { name, stored_as: None, work, undo: None, is_disabled: false });
    }

    fn add_reply<E: Payload>(
        &mut self,
        phase: Phase,
        is_success: bool,
        key: impl Fn(&E) -> K + Send + Sync + 'static,
        update: Option<UpdateFn>,
    ) {
        let Some(step) = self.current_step() else { return };
        let name = step.name;
        let is_compensated = matches!(step.undo, Some(Undo::Compensate(_)));
        let is_outside = step.is_wait() && phase == Phase::Running;
        if is_compensated && phase == Phase::Running {
            // A reader would take this for a reply to the compensation.
            let problem = "a reply to the step follows `compensate`; move it up, or use `compensation_done_on` or \
                           `compensation_failed_on`";
            self.fail(Some(name), problem.into());
        } else if !is_compensated && phase == Phase::Compensating {
            self.fail(Some(name), "call `compensate` before declaring its replies".into());
        }
        let key = Box::new(move |event: &Envelope| encode_key(&key(&load_event(event)?)));
        let reply = Reply { step: name, phase, is_success, key, update };
        self.subscribe::<E>(if is_outside { Trigger::Outside(reply) } else { Trigger::Reply(reply) });
    }

    fn subscribe<E: Payload>(&mut self, trigger: Trigger) {
        self.refuse_secret(E::TYPE);
        let is_taken = |name: &&str| self.definition.reads(name);
        if let Some(name) = E::FORMERLY.iter().copied().chain([E::TYPE]).find(is_taken) {
            let step = trigger.reply().map(|reply| reply.step);
            self.fail(step, format!("`{name}` is already a start event or a reply; use a separate event type"));
        }
        #[cfg(feature = "testing")]
        self.definition.readers.push(Reader::of::<E>(std::any::type_name::<S>()));
        E::external_steps(&mut self.definition.external_steps);
        self.definition.subscriptions.push(Subscription { event_type: E::TYPE, formerly: E::FORMERLY, trigger });
    }

    fn add_emitted<E: DomainEvent>(&mut self) {
        #[cfg(feature = "schema-lock")]
        self.definition.emitted_structs.push(std::any::type_name::<E>());
        self.refuse_secret(E::TYPE);
    }

    fn refuse_secret(&mut self, event_type: &str) {
        if secret::linked_types().contains_key(event_type) {
            let problem = "has a secret field, which the saga's state would keep; use a consumer for that event";
            self.fail(None, format!("`{event_type}` {problem}"));
        }
    }

    fn set_undo(&mut self, undo: Undo) {
        let Some(step) = self.current_step() else { return };
        if step.undo.replace(undo).is_some() {
            let name = step.name;
            self.fail(Some(name), "use only one of `compensate`, `irreversible` and `read_only`".into());
        }
    }

    fn current_step(&mut self) -> Option<&mut StepDefinition> {
        if self.definition.steps.is_empty() {
            self.fail(None, "call `step` before declaring its replies or options".into());
        }
        self.definition.steps.last_mut()
    }

    fn fail(&mut self, step: Option<&'static str>, problem: String) {
        self.error.get_or_insert(DefinitionError { saga: self.definition.name, step, problem });
    }
}

/// Undoes the renames of steps. All current and original names must be distinct.
fn use_original_names(definition: &mut Definition) {
    for step in &mut definition.steps {
        let Some(original) = step.stored_as.take() else { continue };
        for subscription in &mut definition.subscriptions {
            if let Trigger::Reply(reply) | Trigger::Outside(reply) = &mut subscription.trigger
                && reply.step == step.name
            {
                reply.step = original;
            }
        }
        step.name = original;
    }
}

const INVALID_NAME: &str = "the name must have 1 to 64 ASCII letters, digits, `.`, `_` or `-`";

fn is_valid_name(name: &str) -> bool {
    (1..=MAX_AGGREGATE_TYPE).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

fn saga_problem(definition: &Definition) -> Option<&'static str> {
    let name = definition.name;
    Some(if !is_valid_name(name) {
        INVALID_NAME
    } else if is_shared_sequence(name) {
        "the prefix `outbox.shared.` is reserved"
    } else if AggregateDescriptor::all().any(|aggregate| aggregate.name == name || aggregate.sequence_name == name) {
        "an aggregate has the same name; choose another name"
    } else if !definition.subscriptions.iter().any(|subscription| matches!(subscription.trigger, Trigger::Start(_))) {
        "there is no start event; call `starts_on`"
    } else if definition.enabled_steps().next().is_none() {
        "there is no enabled step; call `step`"
    } else if definition.retention.is_some_and(|retention| retention.is_zero()) {
        "`retention` must be greater than zero"
    } else if definition.buffer_timeout.is_zero() {
        "`buffer_timeout` must be greater than zero"
    } else {
        return None;
    })
}

fn step_problem(definition: &Definition, step: &StepDefinition, is_past_irreversible: bool) -> Option<&'static str> {
    let has_success_reply = |phase| definition.has_success_reply(step.name, phase);
    let is_read = |action: &Action| definition.reads(action.event_type);
    let (timeout, is_command_read) = match &step.work {
        Work::Send(action) => (action.timeout, is_read(action)),
        Work::Wait(timeout) => (*timeout, false),
    };
    Some(match &step.undo {
        _ if is_command_read || matches!(&step.undo, Some(Undo::Compensate(action)) if is_read(action)) => {
            "a command is also a start event or a reply; use a separate event type"
        }
        _ if !step.names().all(is_valid_name) => INVALID_NAME,
        _ if timeout.is_zero() => "the timeout must be greater than zero",
        _ if !has_success_reply(Phase::Running) => "there is no success reply; call `done_on` after `step`",
        None => "call `compensate`, `irreversible` or `read_only`",
        Some(Undo::Compensate(action)) if action.timeout.is_zero() => {
            "the timeout of the compensation must be greater than zero"
        }
        Some(Undo::Compensate(_)) if !has_success_reply(Phase::Compensating) => {
            "the compensation has no success reply; call `compensation_done_on`"
        }
        Some(Undo::Compensate(_)) if is_past_irreversible && !step.is_disabled => {
            "the compensation can never run, because an earlier step is irreversible; reorder the steps"
        }
        Some(_) => return None,
    })
}

fn unused_problem(definition: &Definition) -> Option<String> {
    let outside = definition.subscriptions.iter().filter(|found| matches!(found.trigger, Trigger::Outside(_)));
    let outside: Vec<_> = outside.map(|found| found.event_type).collect();
    let mut covered = HashSet::new();
    for UnusedRule { event_type, emit } in &definition.unused_rules {
        if !outside.contains(event_type) {
            return Some(format!("`{event_type}` is not an outside event, so it cannot be unused; call `wait_for`"));
        }
        if !covered.insert(*event_type) {
            return Some(format!("call `on_unused` or `ignore_unused` only once for `{event_type}`"));
        }
        if let Some((emitted, _)) = emit
            && definition.reads(emitted)
        {
            return Some(format!("`on_unused` emits `{emitted}`, which the saga reads; use a separate event type"));
        }
    }
    let name = outside.into_iter().find(|name| !covered.contains(name))?;
    Some(format!("`{name}` may arrive when no step can use it; call `on_unused` to undo it, or `ignore_unused`"))
}

fn action<S: DomainEvent, C: DomainEvent>(
    timeout: Duration,
    command: impl Fn(&S) -> C + Send + Sync + 'static,
) -> Action {
    Action { event_type: C::TYPE, timeout, command: Box::new(move |state| message(&command(&load_state(state)?))) }
}

fn state_update<S: DomainEvent, E: Payload>(update: impl Fn(&mut S, &E) + Send + Sync + 'static) -> UpdateFn {
    Box::new(move |state, event| {
        let mut state = load_state(state)?;
        update(&mut state, &load_event(event)?);
        store_state(&state)
    })
}

fn message<E: DomainEvent>(event: &E) -> Result<Message, TransitionError> {
    let payload = to_payload(event).map_err(|error| TransitionError::Payload(E::TYPE, error))?;
    Ok(Message {
        id: Uuid::now_v7(),
        is_command: false,
        event_type: E::TYPE,
        version: E::VERSION,
        compatible_version: E::COMPATIBLE_VERSION,
        payload,
    })
}

fn store_state<S: DomainEvent>(state: &S) -> Result<StoredState, TransitionError> {
    let Message { event_type, version, payload, .. } = message(state)?;
    Ok(StoredState { event_type: event_type.to_owned(), version, payload })
}

fn load_state<S: Payload>(state: &StoredState) -> Result<S, TransitionError> {
    S::load(&state.to_event()).map_err(TransitionError::State)
}

fn load_event<E: Payload>(event: &Envelope) -> Result<E, TransitionError> {
    E::load(event).map_err(TransitionError::Event)
}

fn encode_key(key: &impl fmt::Display) -> Result<String, TransitionError> {
    let key = key.to_string();
    let is_valid = (1..=MAX_AGGREGATE_ID).contains(&key.chars().count()) && !key.contains('\0');
    if is_valid { Ok(key) } else { Err(TransitionError::InvalidKey) }
}
