//! The chain of middleware around the handlers of one event.
//!
//! Middleware could return early without calling the handlers, and the event would still be recorded as applied. It
//! must therefore return [`Handled`], which only the handlers' success produces.

use std::sync::Arc;

use super::handler::Output;
use crate::{
    consumer::base::{
        delivery::Delivery,
        error::{HandlerError, permanent},
        outcome::EffectOutcomes,
    },
    db::{Scope, Tx},
};

/// A handler with its decoded event.
pub(super) type HandlerCall = Box<dyn for<'t> FnOnce(Delivery, &EffectOutcomes, &'t Tx) -> Output<'t> + Send>;

pub(super) type Middleware = Arc<dyn for<'t> Fn(Next, Delivery, &'t Tx) -> Output<'t, Handled> + Send + Sync>;

/// The remaining [middleware](crate::consumer::ConsumerBuilder::middleware) and the handlers of one event.
#[derive(derive_more::Debug)]
#[debug("Next {{ .. }}")]
pub struct Next {
    middleware: std::vec::IntoIter<Middleware>,
    delivery: Delivery,
    effects: EffectOutcomes,
    scope: Scope,
    calls: Vec<HandlerCall>,
}

impl Next {
    pub(super) fn new(
        middleware: Vec<Middleware>,
        calls: Vec<HandlerCall>,
        delivery: Delivery,
        effects: EffectOutcomes,
        tx: &Tx,
    ) -> Self {
        Self { middleware: middleware.into_iter(), delivery, effects, scope: tx.scope().clone(), calls }
    }

    /// Runs the remaining middleware and the handlers.
    ///
    /// # Errors
    ///
    /// Returns the first error of a handler or middleware, or a permanent error if `tx` is not the transaction that
    /// the middleware received. The event would count as applied even if another transaction were rolled back.
    pub async fn run(mut self, tx: &Tx) -> Result<Handled, HandlerError> {
        if !tx.scope().is_same(&self.scope) {
            return Err(permanent("middleware must pass the transaction that it received to `next.run`"));
        }
        if let Some(middleware) = self.middleware.next() {
            let delivery = self.delivery.clone();
            return middleware(self, delivery, tx).await;
        }
        for call in self.calls {
            call(self.delivery.clone(), &self.effects, tx).await?;
        }
        Ok(Handled(()))
    }
}

/// Proof that the handlers have succeeded. Only [`Next::run`] returns it, so middleware cannot drop an event by mistake.
#[derive(Debug)]
pub struct Handled(());
