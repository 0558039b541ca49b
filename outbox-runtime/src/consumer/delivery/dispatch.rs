//! Keeps the application's handlers, and passes each event to those that accept it.
//!
//! Every handler has its own type and its own event set. If `Consumer` had those as type parameters, each application
//! would compile the processing code again. [`Handlers`] therefore boxes each one as a function that decodes an
//! envelope and returns the calls to make. The same function shows whether the handler accepts an event at all.
//!
//! Upcasters and handlers may panic. A panic becomes the failure of that event, so that the consumer keeps running.

use std::{
    collections::BTreeSet,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use futures_util::{FutureExt as _, TryFutureExt as _};
use tracing::Instrument as _;

use super::{
    batch_call::{BatchCall, BatchFn, Collected, with_deliveries},
    handler::{BatchHandler, Handler, OutcomeHandler, Output, ResetFn, ResetHandler},
    index::{AnyIndex, ExternalIndex, mark_affected, mark_erased},
    middleware::{Handled, HandlerCall, Middleware, Next},
};
#[cfg(feature = "testing")]
use crate::event::Reader;
use crate::{
    consumer::{
        base::{
            delivery::Delivery,
            error::{ConsumerError, HandlerError, permanent},
            outcome::{EffectOutcome, EffectOutcomes, EffectValue},
            types::{FailedAttempt, Failure, Handling},
        },
        effects::{EffectContext, Effects},
        instance::shared::Instance,
    },
    db::Tx,
    event::{
        DecodeError, Envelope, Erased, EventSet, ExternalStep, Payload as _, UNREADABLE_EVENT, changes::check_named,
        is_erasure, secret,
    },
    telemetry::{propagation::caused_by, span},
};

const SPLIT_EFFECTS: &str = "`effects` cannot take an `EventSet` that splits events, because the parts would share \
                             their idempotency keys; give it a set that has the stored event as a variant";

/// An effects closure with its decoded event.
type EffectsCall = Box<dyn FnOnce(Delivery, Effects) -> Output<'static, EffectValue> + Send>;

/// The effects of a type that has no struct.
pub(crate) type UntypedEffects = Arc<dyn Fn(Delivery, Effects) -> Output<'static> + Send + Sync>;

/// Decodes an event for one closure, and returns a call for each of its parts.
type Prepare<C> = Box<dyn Fn(&Envelope) -> Result<Vec<C>, DecodeError> + Send + Sync>;

type NewBatchCall = Box<dyn Fn() -> BatchCall + Send + Sync>;

/// The application code of a consumer, in the order in which it was added.
#[derive(Default, derive_more::Debug)]
#[debug("Handlers {{ .. }}")]
pub(crate) struct Handlers {
    /// Includes the batch handler, for the events that it receives separately.
    on_event: Vec<Prepare<HandlerCall>>,
    on_batch: Option<NewBatchCall>,
    pub(super) reset: Option<ResetFn>,
    effects: Vec<Prepare<EffectsCall>>,
    has_split_effects: bool,
    on_give_up: Vec<Prepare<HandlerCall>>,
    /// The types of `on_give_up`, which do not count as handled.
    give_up_types: Vec<&'static str>,
    /// The number of handlers that take only erasures. Those are never batched.
    for_erasures: usize,
    pub(crate) index: Option<Arc<dyn AnyIndex>>,
    middleware: Vec<Middleware>,
    external_steps: Vec<ExternalStep>,
    handler_types: Vec<&'static str>,
    effect_types: Vec<&'static str>,
    pub(crate) has_unlisted_types: bool,
    /// The Rust names of the event sets.
    pub(crate) set_names: Vec<&'static str>,
    #[cfg(feature = "testing")]
    pub(crate) readers: Vec<Reader>,
    /// Copied from the configuration at startup.
    pub(crate) skips_older_versions: bool,
}

impl Handlers {
    pub(crate) fn add<E: EventSet + Send + 'static>(&mut self, handler: impl Handler<E>) {
        #[cfg(feature = "testing")]
        self.readers.push(Reader::of::<E>(std::any::type_name_of_val(&handler)));
        let types = types_of::<E>();
        self.for_erasures += usize::from(types.len() == 1 && types.contains(Erased::TYPE));
        self.handler_types.extend(types);
        self.add_set::<E>();
        self.on_event.push(prepare_handler(handler));
    }

    pub(crate) fn add_give_up<E: EventSet + Send + 'static>(&mut self, handler: impl Handler<E>) {
        #[cfg(feature = "testing")]
        self.readers.push(Reader::of::<E>(std::any::type_name_of_val(&handler)));
        self.give_up_types.extend(types_of::<E>());
        E::required_upcasters(&mut self.external_steps);
        self.on_give_up.push(prepare_handler(handler));
    }

    pub(crate) fn add_batch<E: EventSet + Send + 'static, H: BatchHandler<E>>(&mut self, handler: H) {
        #[cfg(feature = "testing")]
        self.readers.push(Reader::of::<E>(std::any::type_name::<H>()));
        let handler = Arc::new(handler);
        self.add_batch_fn::<E>(Arc::new(move |events, tx| H::handle_batch(&handler, events, tx)));
    }

    fn add_batch_fn<E: EventSet + Send + 'static>(&mut self, handler: BatchFn<E>) {
        self.handler_types.extend(types_of::<E>());
        self.add_set::<E>();
        let shared = Arc::clone(&handler);
        self.on_batch =
            Some(Box::new(move || Box::new(Collected { handler: Arc::clone(&shared), events: Vec::new() })));
        let bind = move |parts: Vec<E>| -> HandlerCall {
            let handler = Arc::clone(&handler);
            Box::new(move |delivery, _, tx| handler(with_deliveries(parts, &delivery), tx))
        };
        self.on_event.push(prepare_together(bind));
    }

    pub(crate) fn add_effects<E, T, F, Fut>(&mut self, closure: F)
    where
        E: EventSet + Send + 'static,
        T: Send + Sync + 'static,
        F: FnOnce(E, Delivery, Effects) -> Fut + Clone + Send + Sync + 'static,
        Fut: Future<Output = Result<T, HandlerError>> + Send + 'static,
    {
        #[cfg(feature = "testing")]
        self.readers.push(Reader::of::<E>(std::any::type_name::<F>()));
        self.effect_types.extend(types_of::<E>());
        self.add_set::<E>();
        let closure = Arc::new(closure);
        let prepare = prepare(move |event: E| -> EffectsCall {
            let closure = Arc::clone(&closure);
            Box::new(move |delivery, effects| {
                Box::pin(F::clone(&closure)(event, delivery, effects).map_ok(EffectValue::new))
            })
        });
        self.effects.push(prepare);
        self.has_split_effects |= E::__HAS_SPLIT;
    }

    pub(crate) fn add_untyped_effects(&mut self, event_type: &'static str, closure: UntypedEffects) {
        self.effect_types.push(event_type);
        self.effects.push(Box::new(move |event| {
            if event.event_type != event_type {
                return Err(DecodeError::UnknownType { event_type: event.event_type.clone() });
            }
            let closure = Arc::clone(&closure);
            let call: EffectsCall =
                Box::new(move |delivery, effects| Box::pin(closure(delivery, effects).map_ok(EffectValue::new)));
            Ok(vec![call])
        }));
    }

    pub(crate) fn add_with_effects<E, T, F, Fut, H>(&mut self, closure: F, handler: H)
    where
        E: EventSet + Send + 'static,
        T: Clone + Send + Sync + 'static,
        F: FnOnce(E, Delivery, Effects) -> Fut + Clone + Send + Sync + 'static,
        Fut: Future<Output = Result<T, HandlerError>> + Send + 'static,
        H: OutcomeHandler<E, T>,
    {
        let index = self.effects.len();
        self.add_effects(closure);
        self.handler_types.extend(types_of::<E>());
        self.add_set::<E>();
        let handler = Arc::new(handler);
        self.on_event.push(prepare(move |event: E| -> HandlerCall {
            let handler = Arc::clone(&handler);
            Box::new(move |delivery, outcomes, tx| {
                let Some(outcome) = outcomes.get::<T>(index) else {
                    let problem = "only the handler has accepted the event; make `EventSet::decode` deterministic";
                    return Box::pin(std::future::ready(Err(permanent(problem))));
                };
                H::handle_outcome(&handler, event, delivery, outcome, tx)
            })
        }));
    }

    pub(crate) fn add_index<I: ExternalIndex>(&mut self, index: I) {
        #[cfg(feature = "testing")]
        self.readers.push(Reader::of::<I::Event>(std::any::type_name::<I>()));
        let index = Arc::new(index);
        self.index = Some(index.clone());
        let shared = Arc::clone(&index);
        self.add_batch_fn::<I::Event>(Arc::new(move |events, tx| {
            let index = Arc::clone(&shared);
            Box::pin(async move { mark_affected(&*index, events, tx).await })
        }));
        // Erasures are never batched.
        self.handler_types.extend(types_of::<Erased>());
        self.add_set::<Erased>();
        self.on_event.push(prepare(move |_: Erased| -> HandlerCall {
            let index = Arc::clone(&index);
            Box::new(move |delivery, _, tx| Box::pin(async move { mark_erased(&*index, &delivery, tx).await }))
        }));
    }

    pub(crate) fn set_reset(&mut self, reset: impl ResetHandler) {
        self.reset = Some(Box::new(move |tx| reset.handle_reset(tx)));
    }

    pub(crate) fn add_middleware(&mut self, middleware: impl Handler<Next, Handled>) {
        self.middleware.push(Arc::new(move |next, delivery, tx| middleware.handle(next, delivery, tx)));
    }

    /// Refuses overlapping sets, and the combinations in which a batch handler could not receive events together.
    pub(crate) fn validate(&self, has_sagas: bool) -> Result<(), ConsumerError> {
        if self.has_split_effects {
            return Err(ConsumerError::InvalidConfig(SPLIT_EFFECTS.into()));
        }
        if self.on_batch.is_some()
            && self.index.is_none()
            && (self.on_event.len() > 1 + self.for_erasures || !self.middleware.is_empty() || has_sagas)
        {
            let problem = "`on_batch` cannot be combined with another handler, `middleware` or `saga`";
            return Err(ConsumerError::InvalidConfig(format!("{problem}; use one `EventSet`, or separate consumers")));
        }
        // An index accepts two sets: its events and erasures.
        if self.index.is_some() && (self.on_event.len() > 2 || !self.middleware.is_empty()) {
            let problem = "`index` cannot be combined with a handler or `middleware`";
            return Err(ConsumerError::InvalidConfig(format!("{problem}; add a consumer or projection")));
        }
        check_distinct(&self.handler_types, "handlers")?;
        check_distinct(&self.give_up_types, "`on_give_up` handlers")?;
        check_distinct(&self.effect_types, "`effects` closures")
    }

    /// Returns an empty call of the batch handler, if there is one.
    pub(crate) fn batch_call(&self) -> Option<BatchCall> {
        self.on_batch.as_ref().map(|new| new())
    }

    /// Adds the event to `call` if the batch handler's set accepts it. Converts a panic of an upcast to a failure.
    pub(crate) fn collect(&self, call: &mut BatchCall, delivery: &Delivery) -> Result<Handling, Failure> {
        let pushed = catch_unwind(AssertUnwindSafe(|| call.push(delivery)));
        Ok(self.classify(pushed.map_err(|panic| Failure::from_panic(&*panic))?)?.0)
    }

    /// Separates the events that a set does not accept, which have no parts, from those that it fails to decode.
    fn classify<T: Default>(&self, decoded: Result<T, DecodeError>) -> Result<(Handling, T), Failure> {
        match decoded {
            Ok(parts) => Ok((Handling::Accepted, parts)),
            Err(DecodeError::UnknownType { .. }) => Ok((Handling::UnknownType, T::default())),
            Err(DecodeError::OlderVersion { .. }) if self.skips_older_versions => Ok((Handling::Skipped, T::default())),
            Err(error) => Err(Failure::Decode(error)),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.on_event.is_empty() && self.effects.is_empty()
    }

    pub(crate) fn has_effects(&self) -> bool {
        !self.effects.is_empty()
    }

    pub(crate) fn effect_types(&self) -> &[&'static str] {
        &self.effect_types
    }

    pub(crate) fn has_give_up(&self) -> bool {
        !self.on_give_up.is_empty()
    }

    pub(crate) fn give_up_types(&self) -> &[&'static str] {
        &self.give_up_types
    }

    /// Returns the `external` steps of all event sets.
    pub(crate) fn external_steps(&self) -> &[ExternalStep] {
        &self.external_steps
    }

    fn add_set<E: EventSet>(&mut self) {
        E::required_upcasters(&mut self.external_steps);
        self.has_unlisted_types |= types_of::<E>().is_empty();
        self.set_names.push(std::any::type_name::<E>());
    }

    /// Returns the types of all event sets. A manual implementation of [`EventSet`] may list none.
    pub(crate) fn event_types(&self) -> Vec<&'static str> {
        self.handler_types.iter().chain(&self.effect_types).copied().collect()
    }

    /// Returns whether the event's type is in none of the sets. A set that fails or panics counts as containing it.
    pub(crate) fn is_unknown(&self, event: &Envelope) -> bool {
        let check = || {
            self.on_event.iter().all(|prepare| matches!(prepare(event), Err(DecodeError::UnknownType { .. })))
                && self.effects.iter().all(|prepare| matches!(prepare(event), Err(DecodeError::UnknownType { .. })))
        };
        catch_unwind(AssertUnwindSafe(check)).unwrap_or(false)
    }

    /// Returns whether the event's version is too new for a handler.
    pub(crate) fn is_too_new(&self, event: &Envelope) -> bool {
        let check =
            || self.on_event.iter().any(|prepare| matches!(prepare(event), Err(DecodeError::NewerVersion { .. })));
        catch_unwind(AssertUnwindSafe(check)).unwrap_or(false)
    }

    /// Returns whether effects must precede [`dispatch`](Self::dispatch). Converts a panic of an upcast to a failure.
    ///
    /// Also fails for the placeholder of an unreadable message, which must not reach a handler.
    pub(crate) fn has_effects_for(&self, event: &Envelope) -> Result<bool, Failure> {
        if event.event_type == UNREADABLE_EVENT {
            let problem = event.payload.get("problem").and_then(|problem| problem.as_str()).unwrap_or_default();
            return Err(Failure::Unreadable(problem.to_owned()));
        }
        let find = || {
            let mut has_effects = false;
            for prepare in &self.effects {
                let (_, calls) = self.classify(prepare(event))?;
                // A manual `EventSet` can split an event without declaring it.
                if calls.len() > 1 {
                    return Err(Failure::from_handler(permanent(SPLIT_EFFECTS)));
                }
                has_effects |= !calls.is_empty();
            }
            Ok(has_effects)
        };
        catch_unwind(AssertUnwindSafe(find)).unwrap_or_else(|panic| Err(Failure::from_panic(&*panic)))
    }

    /// Returns the same outcome for every effects closure.
    pub(crate) fn same_outcomes(&self, outcome: &EffectOutcome<EffectValue>) -> EffectOutcomes {
        EffectOutcomes::repeat(outcome, self.effects.len())
    }

    /// Calls each effects closure whose set contains the event, and converts a panic to a failure.
    pub(crate) async fn run_effects(
        &self,
        delivery: &Delivery,
        context: &Arc<EffectContext>,
    ) -> Result<EffectOutcomes, Failure> {
        let event: &Envelope = delivery.envelope();
        let future = async {
            let mut outcomes = EffectOutcomes::default();
            for (index, prepare) in self.effects.iter().enumerate() {
                let (_, calls) = self.classify(prepare(event))?;
                for call in calls {
                    let effects = Effects::new(Arc::clone(context));
                    match call(delivery.clone(), effects).await {
                        Ok(value) => outcomes.insert(index, EffectOutcome::Completed(value)),
                        Err(error) => {
                            if !context.ends_at_erased_response(&error).await {
                                return Err(Failure::from_handler(error));
                            }
                            outcomes.insert(index, EffectOutcome::Erased);
                        }
                    }
                }
            }
            Ok::<_, Failure>(outcomes)
        };
        AssertUnwindSafe(future).catch_unwind().await.unwrap_or_else(|panic| Err(Failure::from_panic(&*panic)))
    }

    /// Calls the handlers and then the sagas. Converts a panic to a failure. Events that
    /// they emit name the delivered event as their cause.
    pub(crate) async fn dispatch(
        &self,
        instance: &Instance,
        delivery: &Delivery,
        effects: EffectOutcomes,
        tx: &Tx,
    ) -> Result<Handling, Failure> {
        let event: &Envelope = delivery.envelope();
        let context = &event.context;
        let span = span::handle(context, &event.event_type, delivery.attempt(), delivery.consumer());
        let future = async {
            let interrupted = tx.discard_on_interrupt();
            let result = tx.enclosing().scope(self.call_handlers(delivery, effects, tx)).await;
            interrupted.disarm();
            let mut handling = result?;
            for saga in &instance.sagas {
                let is_omitted = instance.config.omits_effects(event) && saga.is_started_by(event);
                let own = if is_omitted { Handling::Skipped } else { saga.handle(event, tx, &instance.status).await? };
                handling = handling.max(own);
            }
            Ok(handling)
        };
        let future = AssertUnwindSafe(future).catch_unwind();
        let result = caused_by(context.event_id, &context.headers, future).instrument(span).await;
        result.unwrap_or_else(|panic| Err(Failure::from_panic(&*panic)))
    }

    /// Returns whether application code has caused the failure, and a handler of `on_give_up` can decode the event.
    pub(crate) fn may_give_up(&self, failed: &FailedAttempt) -> bool {
        // An erasure would count as finished although its handler has cleared nothing.
        let Some(event) = failed.info.event().filter(|event| self.has_give_up() && !is_erasure(event)) else {
            return false;
        };
        let has_calls = || self.give_up_calls(event).is_ok_and(|calls| !calls.is_empty());
        matches!(failed.failure, Failure::Handler(_)) && catch_unwind(AssertUnwindSafe(has_calls)).unwrap_or(false)
    }

    fn give_up_calls(&self, event: &Envelope) -> Result<Vec<HandlerCall>, Failure> {
        let mut calls = Vec::new();
        for prepare in &self.on_give_up {
            calls.extend(self.classify(prepare(event))?.1);
        }
        Ok(calls)
    }

    /// Like [`dispatch`](Self::dispatch), for the handlers of `on_give_up`.
    pub(crate) async fn give_up(&self, delivery: &Delivery, tx: &Tx) -> Result<(), Failure> {
        let Envelope { context, event_type, .. } = delivery.envelope();
        let span = span::handle(context, event_type, delivery.attempt(), delivery.consumer());
        let future = async {
            let calls = self.give_up_calls(delivery.envelope())?;
            let next = Next::new(self.middleware.clone(), calls, delivery.clone(), EffectOutcomes::default(), tx);
            let interrupted = tx.discard_on_interrupt();
            let result = tx.enclosing().scope(next.run(tx)).await;
            interrupted.disarm();
            result.map(drop).map_err(Failure::from_handler)
        };
        let future = AssertUnwindSafe(future).catch_unwind();
        let result = caused_by(context.event_id, &context.headers, future).instrument(span).await;
        result.unwrap_or_else(|panic| Err(Failure::from_panic(&*panic)))
    }

    /// Calls each handler whose set contains the event. Returns the greatest result of any set.
    async fn call_handlers(&self, delivery: &Delivery, effects: EffectOutcomes, tx: &Tx) -> Result<Handling, Failure> {
        let mut handling = Handling::UnknownType;
        let mut calls = Vec::new();
        for prepare in &self.on_event {
            let (result, parts) = self.classify(prepare(delivery.envelope()))?;
            handling = handling.max(result);
            calls.extend(parts);
        }
        // An event that only has effects still counts as handled.
        for prepare in &self.effects {
            if handling != Handling::Accepted {
                handling = handling.max(self.classify(prepare(delivery.envelope()))?.0);
            }
        }
        if !calls.is_empty() {
            let next = Next::new(self.middleware.clone(), calls, delivery.clone(), effects, tx);
            next.run(tx).await.map_err(Failure::from_handler)?;
        }
        Ok(handling)
    }
}

fn types_of<E: EventSet>() -> BTreeSet<&'static str> {
    let mut types = Vec::new();
    E::event_types(&mut types);
    types.into_iter().collect()
}

/// Refuses a type that is listed twice. The inbox has one row per event, so it could not tell that an older release
/// has run only one of the closures.
fn check_distinct(types: &[&str], closures: &str) -> Result<(), ConsumerError> {
    let mut seen = BTreeSet::new();
    let Some(name) = types.iter().find(|name| !seen.insert(**name)) else { return Ok(()) };
    Err(ConsumerError::InvalidConfig(format!(
        "two {closures} accept `{name}`; move one to its own consumer, or use `middleware` to wrap a handler"
    )))
}

fn prepare<E: EventSet, C>(bind: impl Fn(E) -> C + Send + Sync + 'static) -> Prepare<C> {
    Box::new(move |event| {
        check_named(event, E::event_types)?;
        // `collect` would add dozens of functions to the application for each handler.
        let mut calls = Vec::new();
        for part in E::decode(&secret::unless_named(event, E::event_types))? {
            calls.push(bind(part));
        }
        Ok(calls)
    })
}

fn prepare_handler<E: EventSet + Send + 'static>(handler: impl Handler<E>) -> Prepare<HandlerCall> {
    let handler = Arc::new(handler);
    prepare(move |event: E| -> HandlerCall {
        let handler = Arc::clone(&handler);
        Box::new(move |delivery, _, tx| handler.handle(event, delivery, tx))
    })
}

/// Like [`prepare`], but with one call for all parts of an event.
fn prepare_together<E: EventSet, C>(bind: impl Fn(Vec<E>) -> C + Send + Sync + 'static) -> Prepare<C> {
    Box::new(move |event| {
        check_named(event, E::event_types)?;
        let parts = E::decode(&secret::unless_named(event, E::event_types))?;
        Ok(if parts.is_empty() { Vec::new() } else { vec![bind(parts)] })
    })
}
