//! Workflows that span several services and compensate their completed steps after a failure. Requires the `sagas`
//! feature.
//!
//! A [`Saga`] defines a sequence of steps. Each step sends a command and waits for a reply, or
//! [waits for an outside event](SagaBuilder::wait_for).
//! [`ConsumerBuilder::saga`](crate::consumer::ConsumerBuilder::saga) runs it, with one saga instance per key. Each
//! completes, is compensated in reverse order, or becomes *stuck* until a late reply or a repair
//! resumes it.
//!
//! Sagas are not isolated: other transactions see the results of steps that may still be compensated.
//!
//! # Obligations of participants
//!
//! - Consume all commands of a saga from one topic, in order. This is the default for a [`Consumer`](crate::Consumer).
//! - Emit the reply in the handler of the command or of an event that results from it, or use
//!   [`in_reply_to`](crate::in_reply_to).
//! - Accept a compensation when there is nothing to undo. A step that timed out is compensated too.
//! - Answer a repeated command as before, including a refusal. A [retry](Repair::Retry) has a new event ID, so detect
//!   it by its business key.

// This module performs no I/O. `consumer::saga` connects it to the database.
mod builder;
mod definition;
mod machine;
mod outside;
mod progress;

pub use builder::{DefinitionError, Saga, SagaBuilder};
pub(crate) use definition::{Message, Reply, StartFn, TransitionError, Trigger};
pub(crate) use machine::{Machine, Reaction, Transition};
pub(crate) use outside::{Decision, Origin, OutsideEvent, has_used, is_foreign, settle, unreadable};
pub use progress::{Cause, HistoryEntry, Phase, Progress, Repair, UnusedReason};
