//! Carries the value of an effects closure to its handler.
//!
//! The value is only kept in memory. Each of the handler's transactions gets a clone, because running the closure again
//! after a conflict would repeat the failed calls that it has ignored.

use std::{any::Any, sync::Arc};

/// The value that an effects closure has returned, or the reason why there is none. Passed to the handler of
/// [`ConsumerBuilder::on_with_effects`](crate::consumer::ConsumerBuilder::on_with_effects).
///
/// A missing value does not mean that no call was made. A retry does not restore the value, so the handler should
/// continue without it instead of failing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum EffectOutcome<T> {
    /// The closure has returned this value.
    Completed(T),
    /// The consumer [skips](crate::consumer::ConsumerBuilder::skip_effects_for_erased_events) this erased event, or an
    /// [erasure](crate::event::Erased) has cleared the result of one of the event's steps. Also if the closure did not
    /// run because the event's [secret](crate::Delivery::is_secret_cleared) was already cleared.
    Erased,
    /// The closure did not run because `outbox mark-copy` has marked the database as a copy.
    DatabaseCopy,
}

/// The value of a closure, with its type hidden.
#[derive(Clone, Debug)]
pub(crate) struct EffectValue(Arc<dyn Any + Send + Sync>);

impl EffectValue {
    pub(crate) fn new(value: impl Any + Send + Sync) -> Self {
        Self(Arc::new(value))
    }
}

/// The outcomes for one event, by the index of their closure.
#[derive(Clone, Debug, Default)]
pub(crate) struct EffectOutcomes(Vec<(usize, EffectOutcome<EffectValue>)>);

impl EffectOutcomes {
    /// Gives each of the closures the same outcome.
    pub(crate) fn repeat(outcome: &EffectOutcome<EffectValue>, closures: usize) -> Self {
        Self((0..closures).map(|index| (index, outcome.clone())).collect())
    }

    pub(crate) fn insert(&mut self, index: usize, outcome: EffectOutcome<EffectValue>) {
        self.0.push((index, outcome));
    }

    /// Returns `None` if the closure has not accepted the event, or does not return a `T`.
    pub(crate) fn get<T: Any + Clone>(&self, index: usize) -> Option<EffectOutcome<T>> {
        let (_, outcome) = self.0.iter().rfind(|(closure, _)| *closure == index)?;
        Some(match outcome {
            EffectOutcome::Completed(value) => EffectOutcome::Completed(value.0.downcast_ref::<T>()?.clone()),
            EffectOutcome::Erased => EffectOutcome::Erased,
            EffectOutcome::DatabaseCopy => EffectOutcome::DatabaseCopy,
        })
    }
}
