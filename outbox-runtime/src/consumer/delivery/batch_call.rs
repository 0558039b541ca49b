//! Collects decoded events for one call of a batch handler.
//!
//! A batch handler takes a `Vec` of the application's event type. The code that runs a batch is compiled once, and does
//! not know that type. It therefore pushes deliveries into a [`BatchCall`], which decodes and keeps them.

use std::{mem, panic::AssertUnwindSafe, sync::Arc};

use futures_util::FutureExt as _;
use tracing::Span;

use super::handler::Output;
use crate::{
    consumer::base::{delivery::Delivery, types::Failure},
    db::Tx,
    event::{DecodeError, EventSet, changes::check_named},
    telemetry::span,
};

/// Hides the types of a batch handler and its events.
pub(crate) trait Collect: Send {
    fn push(&mut self, delivery: &Delivery) -> Result<(), DecodeError>;
    fn count(&self) -> usize;
    /// Creates the span for a call with the collected events.
    fn span(&self, consumer: &str) -> Span;
    fn call<'t>(&mut self, tx: &'t Tx) -> Output<'t>;
}

pub(super) type BatchFn<E> = Arc<dyn for<'t> Fn(Vec<(E, Delivery)>, &'t Tx) -> Output<'t> + Send + Sync>;

pub(super) struct Collected<E> {
    pub(super) handler: BatchFn<E>,
    pub(super) events: Vec<(E, Delivery)>,
}

impl<E: EventSet + Send + 'static> Collect for Collected<E> {
    fn push(&mut self, delivery: &Delivery) -> Result<(), DecodeError> {
        check_named(delivery.event(), E::event_types)?;
        self.events.extend(with_deliveries(E::decode(delivery.envelope())?, delivery));
        Ok(())
    }

    fn count(&self) -> usize {
        self.events.len()
    }

    fn span(&self, consumer: &str) -> Span {
        // The parts of a split event are one message.
        let messages = self.events.chunk_by(|(_, left), (_, right)| Arc::ptr_eq(left.event(), right.event()));
        let contexts = messages.filter_map(<[_]>::first).map(|(_, delivery)| &delivery.event().context);
        span::handle_batch(consumer, self.events.len(), contexts)
    }

    fn call<'t>(&mut self, tx: &'t Tx) -> Output<'t> {
        (self.handler)(mem::take(&mut self.events), tx)
    }
}

/// The events that wait for the call of the batch handler.
pub(crate) type BatchCall = Box<dyn Collect>;

impl dyn Collect {
    /// Passes the collected events to the handler. Converts a panic to a failure.
    pub(crate) async fn run(&mut self, tx: &Tx) -> Result<(), Failure> {
        let future = async {
            let interrupted = tx.discard_on_interrupt();
            let result = tx.enclosing().scope(self.call(tx)).await;
            interrupted.disarm();
            result.map_err(Failure::from_handler)
        };
        AssertUnwindSafe(future).catch_unwind().await.unwrap_or_else(|panic| Err(Failure::from_panic(&*panic)))
    }
}

/// Pairs each part of an event with its delivery.
pub(super) fn with_deliveries<E>(parts: Vec<E>, delivery: &Delivery) -> Vec<(E, Delivery)> {
    parts.into_iter().map(|event| (event, delivery.clone())).collect()
}
