//! A validated saga whose event and state types are erased.

use std::time::Duration;

use serde_json::Value;
use uuid::Uuid;

use super::progress::{CORRUPT, Cause, Phase, PlannedStep, StoredState, UnusedReason};
use crate::event::{DecodeError, Envelope, ExternalStep, MAX_AGGREGATE_ID, PayloadError, has_type};

/// Why a transition cannot be computed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TransitionError {
    #[error(transparent)]
    Event(DecodeError),
    #[error("cannot decode the saga's state")]
    State(#[source] DecodeError),
    #[error("this deployment cannot run or compensate step `{0}`; deploy a definition that contains it")]
    UnknownStep(String),
    #[error("this deployment cannot read buffered event {0}; deploy a definition that waits for its type and version")]
    Buffered(Uuid),
    #[error("cannot serialize `{0}`")]
    Payload(&'static str, #[source] PayloadError),
    #[error("saga key must have 1 to {MAX_AGGREGATE_ID} characters and must not contain U+0000")]
    InvalidKey,
    #[error("the saga is unfinished but has no state")]
    MissingState,
    #[error("{CORRUPT}")]
    Corrupt,
}

impl TransitionError {
    /// Returns whether another deployment may be able to compute the transition.
    pub(crate) fn needs_upgrade(&self) -> bool {
        matches!(
            self,
            Self::UnknownStep(_)
                | Self::Buffered(_)
                | Self::State(DecodeError::NewerVersion { .. } | DecodeError::UnknownType { .. })
        )
    }
}

/// A command, a final event or the result of `on_unused` that is ready to be stored.
#[derive(Debug)]
pub(crate) struct Message {
    pub(crate) id: Uuid,
    pub(crate) is_command: bool,
    pub(crate) event_type: &'static str,
    pub(crate) version: u16,
    pub(crate) compatible_version: u16,
    pub(crate) payload: Value,
}

type Fallible<T> = Result<T, TransitionError>;
pub(super) type CommandFn = Box<dyn Fn(&StoredState) -> Fallible<Message> + Send + Sync>;
pub(super) type CompensatedFn = Box<dyn Fn(&StoredState, &Cause) -> Fallible<Message> + Send + Sync>;
pub(super) type UpdateFn = Box<dyn Fn(&StoredState, &Envelope) -> Fallible<StoredState> + Send + Sync>;
pub(super) type KeyFn = Box<dyn Fn(&Envelope) -> Fallible<String> + Send + Sync>;
pub(super) type UnusedFn = Box<dyn Fn(&Envelope, UnusedReason) -> Fallible<Message> + Send + Sync>;
pub(crate) type StartFn = Box<dyn Fn(&Envelope) -> Fallible<(String, StoredState)> + Send + Sync>;

/// The command of a step or of its compensation.
pub(super) struct Action {
    pub(super) event_type: &'static str,
    pub(super) timeout: Duration,
    pub(super) command: CommandFn,
}

pub(super) enum Undo {
    Compensate(Action),
    Irreversible,
    ReadOnly,
}

/// The forward direction of a step.
pub(super) enum Work {
    Send(Action),
    /// Waits this long for an outside event.
    Wait(Duration),
}

pub(super) struct StepDefinition {
    /// After validation, this is the original name, which instances store.
    pub(super) name: &'static str,
    /// Replaces `name` after validation.
    pub(super) stored_as: Option<&'static str>,
    pub(super) work: Work,
    /// Always set after validation.
    pub(super) undo: Option<Undo>,
    pub(super) is_disabled: bool,
}

impl StepDefinition {
    /// Returns the original name, if declared, and the current one.
    pub(super) fn names(&self) -> impl Iterator<Item = &'static str> {
        self.stored_as.into_iter().chain([self.name])
    }

    pub(super) fn is_wait(&self) -> bool {
        matches!(self.work, Work::Wait(_))
    }
}

/// An event that ends a step or its compensation.
pub(crate) struct Reply {
    pub(super) step: &'static str,
    /// `Running` for a reply to the step, and `Compensating` for a reply to its compensation.
    pub(super) phase: Phase,
    pub(super) is_success: bool,
    pub(super) key: KeyFn,
    pub(super) update: Option<UpdateFn>,
}

impl Reply {
    /// Returns the key of the instance that `event` replies to, or `None` if no instance can have that key.
    pub(crate) fn key(&self, event: &Envelope) -> Fallible<Option<String>> {
        match (self.key)(event) {
            Err(TransitionError::InvalidKey) => Ok(None),
            result => result.map(Some),
        }
    }
}

/// The meaning of an event type for a saga.
pub(crate) enum Trigger {
    Start(StartFn),
    /// Matched by its key and its command.
    Reply(Reply),
    /// Matched by its key alone.
    Outside(Reply),
}

impl Trigger {
    pub(crate) fn reply(&self) -> Option<&Reply> {
        match self {
            Self::Start(_) => None,
            Self::Reply(reply) | Self::Outside(reply) => Some(reply),
        }
    }
}

/// The treatment of the unused outside events of one type.
pub(super) struct UnusedRule {
    pub(super) event_type: &'static str,
    /// The type of the event to emit, and its closure. Without them, unused events are ignored.
    pub(super) emit: Option<(&'static str, UnusedFn)>,
}

pub(super) struct Subscription {
    pub(super) event_type: &'static str,
    pub(super) formerly: &'static [&'static str],
    pub(super) trigger: Trigger,
}

#[derive(Default)]
pub(super) struct Definition {
    pub(super) name: &'static str,
    pub(super) retention: Option<Duration>,
    pub(super) buffer_timeout: Duration,
    pub(super) steps: Vec<StepDefinition>,
    pub(super) unused_rules: Vec<UnusedRule>,
    pub(super) subscriptions: Vec<Subscription>,
    pub(super) on_completed: Option<CommandFn>,
    pub(super) on_compensated: Option<CompensatedFn>,
    pub(super) external_steps: Vec<ExternalStep>,
    #[cfg(feature = "testing")]
    pub(super) readers: Vec<crate::event::Reader>,
    /// The Rust names of the commands and other emitted events.
    #[cfg(feature = "schema-lock")]
    pub(super) emitted_structs: Vec<&'static str>,
}

impl Definition {
    pub(super) fn enabled_steps(&self) -> impl Iterator<Item = &StepDefinition> {
        self.steps.iter().filter(|step| !step.is_disabled)
    }

    /// Returns the definition of an instance's step. A wait can replace a command, but not the reverse.
    pub(super) fn step(&self, planned: &PlannedStep) -> Option<&StepDefinition> {
        let mut steps = self.steps.iter();
        steps.find(|step| (step.is_wait() || !planned.is_wait) && step.name == planned.name)
    }

    /// Returns whether `reply` belongs to an instance's step or to its compensation.
    pub(super) fn is_step_of(&self, planned: &PlannedStep, reply: &Reply) -> bool {
        self.step(planned).is_some_and(|step| step.name == reply.step)
    }

    pub(super) fn subscription(&self, event: &Envelope) -> Option<&Subscription> {
        self.subscriptions.iter().find(|found| has_type(event, found.event_type, found.formerly))
    }

    pub(super) fn reads(&self, event_type: &str) -> bool {
        self.subscriptions.iter().any(|found| found.event_type == event_type || found.formerly.contains(&event_type))
    }

    pub(super) fn has_success_reply(&self, step: &str, phase: Phase) -> bool {
        self.subscriptions.iter().any(|subscription| {
            matches!(subscription.trigger.reply(), Some(reply)
                if reply.is_success && (reply.step, reply.phase) == (step, phase))
        })
    }
}
