//! Calls in the list of handlers.

use std::{fmt, marker::PhantomData, sync::Arc};

use super::{Effects, Pass};
use crate::{
    consumer::{Consumer, Delivery, HandlerError, Handlers, failure::Failure, handlers::Dispatch},
    db::Tx,
    event::{DecodeError, EventSet, REPLAY_HEADER, RawEvent},
};

/// What the handlers of an event need before they can run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Needs {
    /// Nobody calls anything for it.
    Nothing,
    /// The responses of what was called when it came for the first time.
    Responses,
    /// Calls, and their responses.
    Calls,
}

/// Calls `F` for the event set `E`, after what is in `Before`: what [`Consumer::calls`] makes. It need not be named, as
/// [`On`](crate::On).
///
/// ```
/// use outbox_runtime::{ConsumeError, LocalSource, prelude::*};
///
/// /// Ready for `tokio::spawn`.
/// fn tell<E: EventSet + Send + 'static>(
///     db: sea_orm::DatabaseConnection,
///     source: LocalSource,
/// ) -> impl Future<Output = Result<(), ConsumeError>> + Send + 'static {
///     let consumer = Consumer::builder(db, "mail").calls(async |_: E, _: Delivery, effects: Effects| {
///         effects.at_least_once("mail", async || Ok(())).await?;
///         Ok(())
///     });
///     consumer.run(source) // its type is `Consumer<Calls<E, _, NoHandlers>>`
/// }
/// ```
pub struct Calls<E, F, Before> {
    closure: F,
    before: Before,
    in_replays: bool,
    set: PhantomData<fn() -> E>,
}

impl<E, F, Before> fmt::Debug for Calls<E, F, Before> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Calls").field("events", &std::any::type_name::<E>()).finish_non_exhaustive()
    }
}

impl<H: Dispatch> Consumer<H> {
    /// Adds calls to others for the set of events `E`: a payment, an e-mail, whatever cannot join a transaction.
    ///
    /// They are made before the handlers run, when the event's turn has come: never for a duplicate, and not while an earlier
    /// event of the aggregate is missing or parked. No transaction is open meanwhile. The closure makes each call through
    /// [`Effects`], which writes down what becomes of it, so that a crash does not repeat what has succeeded. Handlers read
    /// the responses with [`Delivery::response`].
    ///
    /// When the closure fails, nothing of the event is applied: it is parked and tried again later, as if its handler had
    /// failed. The closure runs again from its beginning then, and also after a crash: steps that have succeeded return
    /// their stored responses at once.
    ///
    /// It does not run for events that a replay has brought again ([`Delivery::is_replay`]); handlers are given the responses
    /// that were stored.
    ///
    /// ```
    /// use outbox_runtime::{CallError, HandlerError, prelude::*};
    /// # #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
    /// # #[event(type = "order.paid", version = 1)]
    /// # struct OrderPaid { cents: i64 }
    /// # #[derive(Debug, EventSet)]
    /// # enum OrderEvent { Paid(OrderPaid) }
    /// # #[derive(Clone)]
    /// # struct Gateway;
    /// # impl Gateway {
    /// #     async fn charge(&self, key: uuid::Uuid, cents: i64) -> Result<Receipt, CallError> { Ok(Receipt { number: format!("{key} {cents}") }) }
    /// # }
    ///
    /// #[derive(Serialize, Deserialize)]
    /// struct Receipt {
    ///     number: String,
    /// }
    ///
    /// fn start(db: sea_orm::DatabaseConnection, bus: LocalBus, gateway: Gateway) -> Result<(), BoxError> {
    ///     let billing = Consumer::builder(db, "billing")
    ///         .calls(async move |event: OrderEvent, _: Delivery, effects: Effects| {
    ///             let OrderEvent::Paid(paid) = event;
    ///             effects.idempotent("charge", async |key| gateway.charge(key, paid.cents).await).await?;
    ///             Ok(())
    ///         })
    ///         .on(async |_: OrderEvent, delivery: Delivery, _: &Tx| {
    ///             let receipt: Option<Receipt> = delivery.response("charge")?;
    ///             // … write it, in the transaction …
    /// #           drop(receipt);
    ///             Ok(())
    ///         });
    ///     tokio::spawn(billing.run(bus.source("billing")?));
    ///     Ok(())
    /// }
    /// ```
    pub fn calls<E, F>(self, calls: F) -> Consumer<Calls<E, F, H>>
    where
        E: EventSet,
        F: AsyncFnOnce(E, Delivery, Effects) -> Result<(), HandlerError> + Clone,
    {
        self.with(|before| Calls { closure: calls, before, in_replays: false, set: PhantomData })
    }

    /// As [`calls`](Self::calls), also for events that a replay has brought again. Steps that have succeeded are not
    /// repeated, unless the inbox has forgotten them ([`inbox_retention`](Self::inbox_retention)).
    ///
    /// ```
    /// use outbox_runtime::{Handlers, prelude::*};
    ///
    /// /// The mails of last week went nowhere: whoever got none gets one now.
    /// fn mail<E: EventSet>(db: sea_orm::DatabaseConnection) -> Consumer<impl Handlers> {
    ///     Consumer::builder(db, "mail").calls_in_replays_too(async |_: E, _: Delivery, effects: Effects| {
    ///         effects.at_least_once("mail", async || Ok(())).await?;
    ///         Ok(())
    ///     })
    /// }
    /// ```
    pub fn calls_in_replays_too<E, F>(self, calls: F) -> Consumer<Calls<E, F, H>>
    where
        E: EventSet,
        F: AsyncFnOnce(E, Delivery, Effects) -> Result<(), HandlerError> + Clone,
    {
        self.with(|before| Calls { closure: calls, before, in_replays: true, set: PhantomData })
    }
}

impl<E: EventSet, F, Before> Calls<E, F, Before> {
    /// Empty if the set does not know the event.
    fn decode(event: &RawEvent) -> Result<Option<Vec<E>>, Failure> {
        match E::decode(event) {
            Ok(decoded) => Ok(Some(decoded)),
            Err(DecodeError::UnknownType { .. }) => Ok(None),
            Err(error) => Err(Failure::Decode(error)),
        }
    }

    fn is_silent(&self, event: &RawEvent) -> bool {
        !self.in_replays && event.context.headers.contains_key(REPLAY_HEADER)
    }
}

impl<E, F, Before> Dispatch for Calls<E, F, Before>
where
    E: EventSet,
    F: AsyncFnOnce(E, Delivery, Effects) -> Result<(), HandlerError> + Clone,
    Before: Dispatch,
{
    const CALLS: bool = true;

    fn needs(&self, event: &RawEvent) -> Result<Needs, Failure> {
        let own = match Self::decode(event)? {
            Some(decoded) if !decoded.is_empty() && self.is_silent(event) => Needs::Responses,
            Some(decoded) if !decoded.is_empty() => Needs::Calls,
            _ => Needs::Nothing,
        };
        Ok(self.before.needs(event)?.max(own))
    }

    async fn call(&self, event: &RawEvent, delivery: &Delivery, pass: &Arc<Pass>) -> Result<(), Failure> {
        self.before.call(event, delivery, pass).await?;
        if self.is_silent(event) {
            return Ok(());
        }
        for (part, one) in (0..).zip(Self::decode(event)?.into_iter().flatten()) {
            let effects = Effects::new(Arc::clone(pass), part);
            self.closure.clone()(one, delivery.of_part(part), effects)
                .await
                .map_err(|error| Failure::Handler(error.into_inner()))?;
        }
        Ok(())
    }

    /// There is nothing more to do; the event was for this consumer, though.
    async fn dispatch(&self, event: &RawEvent, delivery: &Delivery, tx: &Tx) -> Result<bool, Failure> {
        Ok(self.before.dispatch(event, delivery, tx).await? || Self::decode(event)?.is_some())
    }
}

impl<E, F, Before> Handlers for Calls<E, F, Before>
where
    E: EventSet,
    F: AsyncFnOnce(E, Delivery, Effects) -> Result<(), HandlerError> + Clone,
    Before: Dispatch,
{
}
