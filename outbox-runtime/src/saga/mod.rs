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
//!
//! # Commands
//!
//! A command's aggregate type is the saga's name, and its aggregate ID is the key. It carries the correlation ID, trace
//! and tenant of the start event, even after a timeout. Custom headers are not inherited, so keep such values in the
//! state and the payloads.
//!
//! # Races and failures
//!
//! - If a reply races with the timeout, exactly one of them takes effect.
//! - A reply whose key has no saga instance is left unhandled, and counted in `outbox_saga_unhandled_events_total`.
//! - A participant's retries can outlast the step's timeout. The compensation then waits behind the failing command.
//! - If the reply or outside event is parked at the deadline, the saga instance is stuck instead of compensated. Repair
//!   the event or the saga instance.
//! - A parked outside event with a newer version holds every saga instance at that step. A malformed one holds none,
//!   and is unused if it is repaired too late. If more than 256 events of the awaited types are parked, the deadline is
//!   postponed as if one of them had the key.
//! - If a start event is parked at the `buffer_timeout`, the events with its key stay buffered and become overdue. If
//!   its key is unreadable, so do all that lack a saga instance.
//! - If a closure panics, its event is retried and then quarantined. At a deadline, the saga instance is stuck.
//! - Deadlines do not fire while the consumer is paused, waits for its start or catches up.
//!
//! # Deployments
//!
//! - A replica that finds a newer state or an unknown step leaves the saga instance to a newer replica. A step that was
//!   renamed without `stored_as` is unknown, so its saga instances become stuck.
//! - **Adding a saga.** Give it a new consumer if the existing one already handles any of its event types. After a
//!   rollback, its saga instances wait until you deploy it again, and `outbox doctor` reports the stopped consumer.
//! - **Replacing a command with a wait.** Keep the step's name, events and compensation. A saga instance that has sent
//!   the command takes the event by its key, and is still compensated after a timeout. The others wait without a
//!   command. Resolve those that become stuck because the old release has left their event unhandled.
//! - **Replacing a wait with a command.** Add a new step with its own event types, and remove the old one.
//! - **Removing a wait.** Keep it disabled until its events have left the buffer too, or they become overdue.
//! - **Moving a saga that waits to another consumer.** Repair its parked events, and stop it in the old consumer. Then
//!   drop its event types there, or remove that consumer with `--delete-inbox`. The new consumer takes over the saga
//!   instances and the buffer. Start it just before the first event that the old one has not processed, because an
//!   event that both receive can be reported as unused twice.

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
