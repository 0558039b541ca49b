//! The traits that an application's functions must satisfy to be handlers.
//!
//! A handler is often an async closure that borrows the transaction. A bound on `AsyncFnOnce` lets the compiler infer
//! its signature, but cannot require its future to be `Send`. Each trait therefore has a second bound on `FnOnce`,
//! whose future can be named.
//!
//! Handlers return `anyhow::Error`. With a generic error type, every closure that ends in `Ok(())` would need an
//! annotation.

use futures_util::future::BoxFuture;

use crate::{
    consumer::base::{delivery::Delivery, error::HandlerError, outcome::EffectOutcome},
    db::Tx,
};

/// The future of a boxed handler.
pub(super) type Output<'a, T = ()> = BoxFuture<'a, Result<T, HandlerError>>;

/// A boxed [`ResetHandler`].
pub(crate) type ResetFn = Box<dyn for<'t> Fn(&'t Tx) -> Output<'t> + Send + Sync>;

/// An async function or closure that takes `(E, Delivery, &Tx)` and returns `anyhow::Result<T>`, with a `Send` future.
///
/// Use this trait to write a function that takes or returns a handler. To wrap all handlers of a consumer, use
/// [`ConsumerBuilder::middleware`](crate::consumer::ConsumerBuilder::middleware).
///
/// ```
/// use outbox_runtime::{consumer::Handler, prelude::*};
///
/// fn unless_test<E: Send + 'static>(handler: impl Handler<E>) -> impl Handler<E> {
///     async move |event: E, delivery: Delivery, tx: &Tx| {
///         if delivery.headers().contains_key("test") { Ok(()) } else { handler.handle(event, delivery, tx).await }
///     }
/// }
/// ```
// The `AsyncFnOnce` supertrait lets the compiler infer the signature of a closure.
#[diagnostic::on_unimplemented(
    message = "this is not a valid handler",
    label = "expected `async fn({E}, Delivery, &Tx) -> anyhow::Result<{T}>`",
    note = "return `anyhow::Result`; `?` converts most errors, and `HandlerError::from_boxed` converts a `BoxError`"
)]
pub trait Handler<E, T = ()>:
    AsyncFnOnce(E, Delivery, &Tx) -> Result<T, HandlerError> + Clone + Send + Sync + 'static
{
    /// Calls a clone of the handler. Unlike a direct call, this returns a future that generic code knows to be `Send`.
    fn handle<'t>(&self, event: E, delivery: Delivery, tx: &'t Tx) -> BoxFuture<'t, Result<T, HandlerError>>;
}

impl<E, T, F> Handler<E, T> for F
where
    F: HandlerSignature<E, T> + Clone + Send + Sync + 'static,
    F: for<'t> SendFn<'t, E, T>,
{
    fn handle<'t>(&self, event: E, delivery: Delivery, tx: &'t Tx) -> BoxFuture<'t, Result<T, HandlerError>> {
        self.clone().call_boxed(event, delivery, tx)
    }
}

/// Makes the compiler report a wrong return type with the message of [`Handler`]. On the implementation of `Handler`
/// itself, `do_not_recommend` would also hide which value is not `Send` or `Clone`.
#[allow(unreachable_pub, reason = "appears in the bounds of a public impl")]
pub trait HandlerSignature<E, T>: AsyncFnOnce(E, Delivery, &Tx) -> Result<T, HandlerError> {}

#[diagnostic::do_not_recommend]
impl<E, T, F> HandlerSignature<E, T> for F where F: AsyncFnOnce(E, Delivery, &Tx) -> Result<T, HandlerError> {}

/// Requires a handler's future to be `Send`, which a bound on `AsyncFnOnce` cannot express.
#[allow(unreachable_pub, reason = "appears in the bounds of a public impl")]
pub trait SendFn<'t, E, T> {
    fn call_boxed(self, event: E, delivery: Delivery, tx: &'t Tx) -> BoxFuture<'t, Result<T, HandlerError>>;
}

impl<'t, E, T, F, Fut> SendFn<'t, E, T> for F
where
    F: FnOnce(E, Delivery, &'t Tx) -> Fut,
    Fut: Future<Output = Result<T, HandlerError>> + Send + 't,
{
    fn call_boxed(self, event: E, delivery: Delivery, tx: &'t Tx) -> BoxFuture<'t, Result<T, HandlerError>> {
        Box::pin(self(event, delivery, tx))
    }
}

/// An async function or closure that takes `(Vec<(E, Delivery)>, &Tx)` and returns `anyhow::Result<()>`, with a `Send`
/// future. See [`ConsumerBuilder::on_batch`](crate::consumer::ConsumerBuilder::on_batch).
pub trait BatchHandler<E>:
    AsyncFnOnce(Vec<(E, Delivery)>, &Tx) -> Result<(), HandlerError> + Clone + Send + Sync + 'static
{
    /// Calls a clone of the handler, like [`Handler::handle`].
    fn handle_batch<'t>(&self, events: Vec<(E, Delivery)>, tx: &'t Tx) -> BoxFuture<'t, Result<(), HandlerError>>;
}

impl<E, F> BatchHandler<E> for F
where
    F: AsyncFnOnce(Vec<(E, Delivery)>, &Tx) -> Result<(), HandlerError> + Clone + Send + Sync + 'static,
    F: for<'t> SendBatchFn<'t, E>,
{
    fn handle_batch<'t>(&self, events: Vec<(E, Delivery)>, tx: &'t Tx) -> BoxFuture<'t, Result<(), HandlerError>> {
        self.clone().call_batch_boxed(events, tx)
    }
}

/// Like [`SendFn`], for a batch handler.
#[allow(unreachable_pub, reason = "appears in the bounds of a public impl")]
pub trait SendBatchFn<'t, E> {
    fn call_batch_boxed(self, events: Vec<(E, Delivery)>, tx: &'t Tx) -> BoxFuture<'t, Result<(), HandlerError>>;
}

impl<'t, E, F, Fut> SendBatchFn<'t, E> for F
where
    F: FnOnce(Vec<(E, Delivery)>, &'t Tx) -> Fut,
    Fut: Future<Output = Result<(), HandlerError>> + Send + 't,
{
    fn call_batch_boxed(self, events: Vec<(E, Delivery)>, tx: &'t Tx) -> BoxFuture<'t, Result<(), HandlerError>> {
        Box::pin(self(events, tx))
    }
}

/// An async function or closure that takes `&Tx` and returns `anyhow::Result<()>`, with a `Send` future. See
/// [`ConsumerBuilder::reset`](crate::consumer::ConsumerBuilder::reset).
pub trait ResetHandler: AsyncFnOnce(&Tx) -> Result<(), HandlerError> + Clone + Send + Sync + 'static {
    /// Calls a clone of the function, like [`Handler::handle`].
    fn handle_reset<'t>(&self, tx: &'t Tx) -> BoxFuture<'t, Result<(), HandlerError>>;
}

impl<F> ResetHandler for F
where
    F: AsyncFnOnce(&Tx) -> Result<(), HandlerError> + Clone + Send + Sync + 'static,
    F: for<'t> SendResetFn<'t>,
{
    fn handle_reset<'t>(&self, tx: &'t Tx) -> BoxFuture<'t, Result<(), HandlerError>> {
        self.clone().call_reset_boxed(tx)
    }
}

/// Like [`SendFn`], for a reset.
#[allow(unreachable_pub, reason = "appears in the bounds of a public impl")]
pub trait SendResetFn<'t> {
    fn call_reset_boxed(self, tx: &'t Tx) -> BoxFuture<'t, Result<(), HandlerError>>;
}

impl<'t, F, Fut> SendResetFn<'t> for F
where
    F: FnOnce(&'t Tx) -> Fut,
    Fut: Future<Output = Result<(), HandlerError>> + Send + 't,
{
    fn call_reset_boxed(self, tx: &'t Tx) -> BoxFuture<'t, Result<(), HandlerError>> {
        Box::pin(self(tx))
    }
}

/// An async function or closure that takes `(E, Delivery, EffectOutcome<T>, &Tx)` and returns `anyhow::Result<()>`,
/// with a `Send` future. See [`ConsumerBuilder::on_with_effects`](crate::consumer::ConsumerBuilder::on_with_effects).
pub trait OutcomeHandler<E, T>:
    AsyncFnOnce(E, Delivery, EffectOutcome<T>, &Tx) -> Result<(), HandlerError> + Clone + Send + Sync + 'static
{
    /// Calls a clone of the handler, like [`Handler::handle`].
    fn handle_outcome<'t>(
        &self,
        event: E,
        delivery: Delivery,
        outcome: EffectOutcome<T>,
        tx: &'t Tx,
    ) -> BoxFuture<'t, Result<(), HandlerError>>;
}

impl<E, T, F> OutcomeHandler<E, T> for F
where
    F: AsyncFnOnce(E, Delivery, EffectOutcome<T>, &Tx) -> Result<(), HandlerError> + Clone + Send + Sync + 'static,
    F: for<'t> SendOutcomeFn<'t, E, T>,
{
    fn handle_outcome<'t>(
        &self,
        event: E,
        delivery: Delivery,
        outcome: EffectOutcome<T>,
        tx: &'t Tx,
    ) -> BoxFuture<'t, Result<(), HandlerError>> {
        self.clone().call_outcome_boxed(event, delivery, outcome, tx)
    }
}

/// Like [`SendFn`], for the handler of an effects closure.
#[allow(unreachable_pub, reason = "appears in the bounds of a public impl")]
pub trait SendOutcomeFn<'t, E, T> {
    fn call_outcome_boxed(
        self,
        event: E,
        delivery: Delivery,
        outcome: EffectOutcome<T>,
        tx: &'t Tx,
    ) -> BoxFuture<'t, Result<(), HandlerError>>;
}

impl<'t, E, T, F, Fut> SendOutcomeFn<'t, E, T> for F
where
    F: FnOnce(E, Delivery, EffectOutcome<T>, &'t Tx) -> Fut,
    Fut: Future<Output = Result<(), HandlerError>> + Send + 't,
{
    fn call_outcome_boxed(
        self,
        event: E,
        delivery: Delivery,
        outcome: EffectOutcome<T>,
        tx: &'t Tx,
    ) -> BoxFuture<'t, Result<(), HandlerError>> {
        Box::pin(self(event, delivery, outcome, tx))
    }
}

/// The result of an effects closure without a handler. Unlike a type mismatch, a missing trait can have a message.
#[diagnostic::on_unimplemented(
    message = "the closure of `effects` must return `anyhow::Result<()>`",
    label = "the closure returns `{Self}`",
    note = "to pass a value to a handler, use `on_with_effects(closure, handler)`; otherwise end with `Ok(())`"
)]
#[allow(unreachable_pub, reason = "appears in the bounds of a public method")]
pub trait UnitResult {}

#[diagnostic::do_not_recommend]
impl UnitResult for Result<(), HandlerError> {}
