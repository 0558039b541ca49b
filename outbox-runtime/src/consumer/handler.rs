//! Decodes events and calls the application's handlers.
//!
//! The handlers form a linked list of types. They cannot be boxed, because stable Rust cannot require the future of an
//! async closure to be `Send`. With concrete types, the compiler infers `Send` where the consumer is spawned.

use std::{
    fmt,
    marker::PhantomData,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use futures_util::{FutureExt as _, future::BoxFuture};
use tracing::Instrument as _;

use super::{
    config::{Config, OlderVersions},
    delivery::Delivery,
    effects::{EffectContext, Effects},
    error::HandlerError,
    instance::Instance,
    types::{Failure, Handling},
};
use crate::{
    db::{StoreError, Tx},
    event::{DecodeError, EventSet, ExternalStep, LocalUpcasters, REPLAY_HEADER, RawEvent, UNREADABLE_EVENT},
    telemetry::{propagation::caused_by, span},
};

/// A non-empty list of handlers, built by [`Consumer::on`](crate::Consumer::on),
/// [`Consumer::effects`](crate::Consumer::effects) and [`Consumer::saga`](crate::Consumer::saga). This trait is sealed.
///
/// The return type `Consumer<impl Handlers>` hides whether the handlers' futures are `Send`, so such a consumer can be
/// awaited but not spawned. To spawn it, return the future of [`Consumer::run`](crate::Consumer::run) instead.
#[diagnostic::on_unimplemented(
    message = "this consumer has no handlers",
    label = "no handler",
    note = "call `.on(async |event: OrderEvent, delivery: Delivery, tx: &Tx| Ok(()))` before `run`"
)]
pub trait Handlers: Dispatch {}

/// A possibly empty list of handlers. Seals [`Handlers`].
#[allow(async_fn_in_trait, reason = "a `Send` bound would exclude async closures")]
pub trait Dispatch {
    /// Whether the list contains an effects closure.
    const HAS_EFFECTS: bool;

    /// Appends the `external` steps of all event sets in the list.
    fn required_upcasters(steps: &mut Vec<ExternalStep>);

    /// Returns the work that must precede [`dispatch`](Self::dispatch) for this event.
    fn effect_mode(&self, decoder: &Decoder, event: &RawEvent) -> Result<EffectMode, Failure>;

    /// Calls each effects closure whose set contains the event.
    async fn run_effects(
        &self,
        decoder: &Decoder,
        event: &RawEvent,
        delivery: &Delivery,
        context: &Arc<EffectContext>,
    ) -> Result<(), Failure>;

    /// Calls each handler whose set contains the event. Returns the greatest result of any set in the list.
    async fn dispatch(
        &self,
        decoder: &Decoder,
        event: &RawEvent,
        delivery: &Delivery,
        tx: &Tx,
    ) -> Result<Handling, Failure>;
}

/// The work that an event's external effects require. Each variant includes the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EffectMode {
    /// The event has no effects.
    None,
    /// The event is replayed, so only its stored responses are loaded.
    LoadResponses,
    /// The effects must run.
    Run,
}

/// Calls [`Dispatch::effect_mode`], which may run the application's upcasts, and converts a panic to a failure.
///
/// Also fails for the placeholder of an unreadable message, which must not reach a handler.
pub(super) fn effect_mode<H: Dispatch>(
    handlers: &H,
    decoder: &Decoder,
    event: &RawEvent,
) -> Result<EffectMode, Failure> {
    if event.event_type == UNREADABLE_EVENT {
        let problem = event.payload.get("problem").and_then(|problem| problem.as_str()).unwrap_or_default();
        return Err(Failure::Unreadable(problem.to_owned()));
    }
    let result = catch_unwind(AssertUnwindSafe(|| handlers.effect_mode(decoder, event)));
    result.unwrap_or_else(|panic| Err(Failure::from_panic(&*panic)))
}

/// Calls [`Dispatch::run_effects`] and converts a panic to a failure.
pub(super) async fn run_effects<H: Dispatch>(
    handlers: &H,
    decoder: &Decoder,
    delivery: &Delivery,
    context: &Arc<EffectContext>,
) -> Result<(), Failure> {
    let result =
        AssertUnwindSafe(handlers.run_effects(decoder, delivery.event(), delivery, context)).catch_unwind().await;
    result.unwrap_or_else(|panic| Err(Failure::from_panic(&*panic)))
}

/// Calls [`Dispatch::dispatch`] and then the sagas, and converts a panic to a failure. Events that they emit name the
/// delivered event as their cause.
pub(super) async fn dispatch<H: Dispatch>(
    handlers: &H,
    instance: &Instance,
    decoder: &Decoder,
    delivery: &Delivery,
    tx: &Tx,
) -> Result<Handling, Failure> {
    let event: &RawEvent = delivery.event();
    let context = &event.context;
    let span = span::handle(context, &event.event_type, delivery.attempt(), delivery.consumer());
    let future = async {
        let interrupted = tx.discard_on_interrupt();
        let result = tx.locks().enclose(handlers.dispatch(decoder, event, delivery, tx)).await;
        interrupted.disarm();
        if tx.has_failed_call() {
            // Retrying is safe even if the procedure has committed, because that included the inbox row.
            tx.mark_transient();
        }
        let mut handling = result?;
        check_still_recorded(instance, tx, event, handling).await?;
        for saga in &instance.sagas {
            handling = handling.max(saga.handle(event, tx).await?);
        }
        Ok(handling)
    };
    let future = AssertUnwindSafe(future).catch_unwind();
    let result = caused_by(context.event_id, &context.headers, future).instrument(span).await;
    result.unwrap_or_else(|panic| Err(Failure::from_panic(&*panic)))
}

/// Fails if a saga's statements would not find the event's inbox row, because a handler has selected another schema.
fn check_still_recorded<'a>(
    instance: &'a Instance,
    tx: &'a Tx,
    event: &'a RawEvent,
    handling: Handling,
) -> BoxFuture<'a, Result<(), Failure>> {
    Box::pin(async move {
        let was_handled = handling == Handling::Accepted;
        // In a batch, the handlers of an earlier event have used the transaction too.
        let precedes_saga = (was_handled || instance.config.batch_size > 1)
            && instance.sagas.iter().any(|saga| saga.is_triggered_by(event));
        // The commit reports a transaction that is already known to have failed.
        if !precedes_saga || tx.check_committable().await.is_err() {
            return Ok(());
        }
        let error = match instance.store.processed.contains(tx, event.context.event_id).await {
            Ok(true) => return Ok(()),
            Ok(false) => {
                tx.mark_lost();
                StoreError::RowMissing { table: "processed_events" }
            }
            Err(error) => error.into(),
        };
        tx.discard_connection();
        Err(Failure::Handler(Box::new(error)))
    })
}

/// Decodes events with the settings of one consumer.
#[derive(Debug)]
pub struct Decoder {
    upcasters: LocalUpcasters,
    older_versions: OlderVersions,
}

impl Decoder {
    pub(super) fn new(config: &Config) -> Self {
        Self { upcasters: config.upcasters.clone(), older_versions: config.older_versions }
    }

    /// Decodes an event into its parts. There are none unless the set `E` accepts it.
    fn decode<E: EventSet>(&self, event: &RawEvent) -> Result<(Handling, Vec<E>), Failure> {
        match self.upcasters.scope(|| E::decode(event)) {
            Ok(parts) => Ok((Handling::Accepted, parts)),
            Err(DecodeError::UnknownType { .. }) => Ok((Handling::UnknownType, Vec::new())),
            Err(DecodeError::OlderVersion { .. }) if self.older_versions == OlderVersions::Skip => {
                Ok((Handling::Skipped, Vec::new()))
            }
            Err(error) => Err(Failure::Decode(error)),
        }
    }
}

/// The empty handler list of a new [`Consumer`](crate::Consumer).
#[derive(Clone, Copy, Debug)]
pub struct NoHandlers;

impl Dispatch for NoHandlers {
    const HAS_EFFECTS: bool = false;

    fn required_upcasters(_: &mut Vec<ExternalStep>) {}

    fn effect_mode(&self, _: &Decoder, _: &RawEvent) -> Result<EffectMode, Failure> {
        Ok(EffectMode::None)
    }

    async fn run_effects(
        &self,
        _: &Decoder,
        _: &RawEvent,
        _: &Delivery,
        _: &Arc<EffectContext>,
    ) -> Result<(), Failure> {
        Ok(())
    }

    async fn dispatch(&self, _: &Decoder, _: &RawEvent, _: &Delivery, _: &Tx) -> Result<Handling, Failure> {
        Ok(Handling::UnknownType)
    }
}

/// The handler list `Before`, followed by the handler `F` for the event set `E`.
///
/// Created by [`Consumer::on`](crate::Consumer::on).
pub struct On<E, F, Before> {
    handler: F,
    before: Before,
    set: PhantomData<fn() -> E>,
}

impl<E, F, Before> On<E, F, Before> {
    pub(super) fn new(handler: F, before: Before) -> Self {
        Self { handler, before, set: PhantomData }
    }
}

impl<E, F, Before> fmt::Debug for On<E, F, Before> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("On").field("events", &std::any::type_name::<E>()).finish_non_exhaustive()
    }
}

impl<E, F, Before> Dispatch for On<E, F, Before>
where
    E: EventSet,
    // With a second reference parameter, or with `AsyncFn`, the compiler cannot prove that the future is `Send`.
    F: for<'t> AsyncFnOnce(E, Delivery, &'t Tx) -> Result<(), HandlerError> + Clone,
    Before: Dispatch,
{
    const HAS_EFFECTS: bool = Before::HAS_EFFECTS;

    fn required_upcasters(steps: &mut Vec<ExternalStep>) {
        Before::required_upcasters(steps);
        E::required_upcasters(steps);
    }

    fn effect_mode(&self, decoder: &Decoder, event: &RawEvent) -> Result<EffectMode, Failure> {
        self.before.effect_mode(decoder, event)
    }

    async fn run_effects(
        &self,
        decoder: &Decoder,
        event: &RawEvent,
        delivery: &Delivery,
        context: &Arc<EffectContext>,
    ) -> Result<(), Failure> {
        self.before.run_effects(decoder, event, delivery, context).await
    }

    async fn dispatch(
        &self,
        decoder: &Decoder,
        event: &RawEvent,
        delivery: &Delivery,
        tx: &Tx,
    ) -> Result<Handling, Failure> {
        let before = self.before.dispatch(decoder, event, delivery, tx).await?;
        let (handling, parts) = decoder.decode::<E>(event)?;
        for (part, payload) in (0..).zip(parts) {
            self.handler.clone()(payload, delivery.for_part(part), tx).await.map_err(Failure::from_handler)?;
        }
        Ok(before.max(handling))
    }
}

impl<E, F, Before> Handlers for On<E, F, Before>
where
    E: EventSet,
    F: for<'t> AsyncFnOnce(E, Delivery, &'t Tx) -> Result<(), HandlerError> + Clone,
    Before: Dispatch,
{
}

/// The handler list `Before`, followed by the effects closure `F` for the event set `E`.
///
/// Created by [`Consumer::effects`](crate::Consumer::effects).
pub struct OnEffects<E, F, Before> {
    closure: F,
    before: Before,
    include_replays: bool,
    set: PhantomData<fn() -> E>,
}

impl<E, F, Before> OnEffects<E, F, Before> {
    pub(super) fn new(closure: F, before: Before, include_replays: bool) -> Self {
        Self { closure, before, include_replays, set: PhantomData }
    }

    fn is_suppressed(&self, event: &RawEvent) -> bool {
        !self.include_replays && event.context.headers.contains_key(REPLAY_HEADER)
    }
}

impl<E, F, Before> fmt::Debug for OnEffects<E, F, Before> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OnEffects").field("events", &std::any::type_name::<E>()).finish_non_exhaustive()
    }
}

impl<E, F, Before> Dispatch for OnEffects<E, F, Before>
where
    E: EventSet,
    F: AsyncFnOnce(E, Delivery, Effects) -> Result<(), HandlerError> + Clone,
    Before: Dispatch,
{
    const HAS_EFFECTS: bool = true;

    fn required_upcasters(steps: &mut Vec<ExternalStep>) {
        Before::required_upcasters(steps);
        E::required_upcasters(steps);
    }

    fn effect_mode(&self, decoder: &Decoder, event: &RawEvent) -> Result<EffectMode, Failure> {
        let (_, parts) = decoder.decode::<E>(event)?;
        let mode = if parts.is_empty() {
            EffectMode::None
        } else if self.is_suppressed(event) {
            EffectMode::LoadResponses
        } else {
            EffectMode::Run
        };
        Ok(self.before.effect_mode(decoder, event)?.max(mode))
    }

    async fn run_effects(
        &self,
        decoder: &Decoder,
        event: &RawEvent,
        delivery: &Delivery,
        context: &Arc<EffectContext>,
    ) -> Result<(), Failure> {
        self.before.run_effects(decoder, event, delivery, context).await?;
        if self.is_suppressed(event) {
            return Ok(());
        }
        let (_, parts) = decoder.decode::<E>(event)?;
        for (part, payload) in (0..).zip(parts) {
            let effects = Effects::new(Arc::clone(context), part);
            self.closure.clone()(payload, delivery.for_part(part), effects).await.map_err(Failure::from_handler)?;
        }
        Ok(())
    }

    async fn dispatch(
        &self,
        decoder: &Decoder,
        event: &RawEvent,
        delivery: &Delivery,
        tx: &Tx,
    ) -> Result<Handling, Failure> {
        // An event that only has effects still counts as handled.
        match self.before.dispatch(decoder, event, delivery, tx).await? {
            Handling::Accepted => Ok(Handling::Accepted),
            before => decoder.decode::<E>(event).map(|(handling, _)| before.max(handling)),
        }
    }
}

impl<E, F, Before> Handlers for OnEffects<E, F, Before>
where
    E: EventSet,
    F: AsyncFnOnce(E, Delivery, Effects) -> Result<(), HandlerError> + Clone,
    Before: Dispatch,
{
}

/// The handler list `Before`, followed by a saga. Created by [`Consumer::saga`](crate::Consumer::saga).
// Sagas need no type of their own, so the processor runs them. This type only allows a consumer without other handlers.
#[derive(Debug)]
pub struct OnSaga<Before>(pub(super) Before);

impl<Before: Dispatch> Dispatch for OnSaga<Before> {
    const HAS_EFFECTS: bool = Before::HAS_EFFECTS;

    fn required_upcasters(steps: &mut Vec<ExternalStep>) {
        Before::required_upcasters(steps);
    }

    fn effect_mode(&self, decoder: &Decoder, event: &RawEvent) -> Result<EffectMode, Failure> {
        self.0.effect_mode(decoder, event)
    }

    async fn run_effects(
        &self,
        decoder: &Decoder,
        event: &RawEvent,
        delivery: &Delivery,
        context: &Arc<EffectContext>,
    ) -> Result<(), Failure> {
        self.0.run_effects(decoder, event, delivery, context).await
    }

    async fn dispatch(
        &self,
        decoder: &Decoder,
        event: &RawEvent,
        delivery: &Delivery,
        tx: &Tx,
    ) -> Result<Handling, Failure> {
        self.0.dispatch(decoder, event, delivery, tx).await
    }
}

impl<Before: Dispatch> Handlers for OnSaga<Before> {}
