//! Computes the transitions of a saga instance.

use std::time::Duration;

use chrono::{DateTime, Utc};

use super::{
    builder::Saga,
    definition::{Action, Definition, Message, Reply, StartFn, Step, TransitionError, Trigger, Undo},
    progress::{Cause, HistoryChange, Phase, PlannedStep, Progress, Repair, StepKind, StoredState},
};
use crate::event::{Envelope, reply_to};

/// The number of ignored replies that an instance's history records.
const MAX_IGNORED_ENTRIES: usize = 16;

/// The changes to commit together.
#[derive(Debug)]
pub(crate) struct Transition {
    pub(crate) progress: Progress,
    /// The command or final event to send.
    pub(crate) message: Option<Message>,
    /// The time until the next deadline. A finished or stuck instance has none.
    pub(crate) timeout: Option<Duration>,
}

/// The result of a reply.
#[derive(Debug)]
pub(crate) enum Reaction {
    Changed(Transition),
    /// The event is ignored for this reason. There is a new `Progress` if its history records that.
    Ignored(&'static str, Option<Progress>),
}

type Outcome = Result<Transition, TransitionError>;

/// A saga at one point in time.
#[derive(Clone, Copy)]
pub(crate) struct Machine<'a> {
    definition: &'a Definition,
    now: DateTime<Utc>,
}

impl<'a> Machine<'a> {
    pub(crate) fn new(saga: &'a Saga, now: DateTime<Utc>) -> Self {
        Self { definition: &saga.0, now }
    }

    /// Returns the key and the first transition of a new instance.
    pub(crate) fn start(self, start: &StartFn, event: &Envelope) -> Result<(String, Transition), TransitionError> {
        let (key, state) = start(event)?;
        let plan = self.definition.enabled_steps().map(|step| {
            let kind = match step.undo {
                Some(Undo::Compensate(_)) => StepKind::Compensated,
                Some(Undo::Irreversible) | None => StepKind::Irreversible,
                Some(Undo::ReadOnly) => StepKind::ReadOnly,
            };
            PlannedStep { name: step.name.to_owned(), kind }
        });
        let mut progress = Progress::new(plan.collect(), Some(state));
        progress.record(self.now, HistoryChange::Started(event.context.event_id));
        Ok((key, self.send(progress)?))
    }

    /// Applies or ignores a reply that has the instance's key.
    pub(crate) fn reply(
        self,
        progress: Progress,
        reply: &Reply,
        event: &Envelope,
    ) -> Result<Reaction, TransitionError> {
        if progress.phase.is_finished() {
            return Ok(self.ignore(progress, event, "late_reply"));
        }
        check_intact(&progress)?;
        // In another deployment, the event may be the reply to a step that this one does not know.
        self.step(&progress)?;
        if !is_current(&progress, reply) {
            return Ok(self.ignore(progress, event, "late_reply"));
        }
        let Some(command) = reply_to(&event.context.headers).filter(|id| progress.commands.contains(id)) else {
            return Ok(self.ignore(progress, event, "unrelated_reply"));
        };
        // The success of any attempt counts. A failure counts only for the last one, because a later one may succeed.
        if !reply.is_success && progress.commands.last() != Some(&command) {
            return Ok(self.ignore(progress, event, "late_reply"));
        }
        self.apply(progress, reply, event).map(Reaction::Changed)
    }

    /// Returns the current and former event types of the replies that the instance is waiting for.
    pub(crate) fn awaited_types(self, progress: &Progress) -> Vec<&'static str> {
        let mut types = Vec::new();
        for subscription in &self.definition.subscriptions {
            if matches!(&subscription.trigger, Trigger::Reply(reply) if is_current(progress, reply)) {
                types.push(subscription.event_type);
                types.extend_from_slice(subscription.formerly);
            }
        }
        types
    }

    fn ignore(self, mut progress: Progress, event: &Envelope, reason: &'static str) -> Reaction {
        let recorded = progress.history.iter().filter(|entry| matches!(entry.change, HistoryChange::Ignored { .. }));
        if progress.is_corrupt || recorded.count() >= MAX_IGNORED_ENTRIES {
            return Reaction::Ignored(reason, None);
        }
        let event_id = event.context.event_id;
        progress.record(self.now, HistoryChange::Ignored { event_id, reason: reason.to_owned() });
        Reaction::Ignored(reason, Some(progress))
    }

    /// Applies a reply that the instance is waiting for.
    fn apply(self, mut progress: Progress, reply: &Reply, event: &Envelope) -> Outcome {
        progress.discard_request(self.now);
        progress.stuck_reason = None;
        if !reply.is_success {
            progress.record(self.now, HistoryChange::Failed(event.context.event_id));
            // The participant has stated that this step had no effect, so only the earlier ones need compensating.
            let (cause, count) = (Cause::Failed(progress.step().to_owned()), progress.position);
            return self.fail(progress, cause, count);
        }
        if let Some(update) = &reply.update {
            progress.state = Some(update(state(&progress)?, event)?);
        }
        progress.record(self.now, HistoryChange::Succeeded(event.context.event_id));
        self.advance(progress)
    }

    /// Carries out the requested repair, or times out the current command if there is none.
    pub(crate) fn deadline(self, mut progress: Progress) -> Outcome {
        check_intact(&progress)?;
        if progress.requested.is_none() {
            // The reply to an unknown step cannot be recognized, and may be parked.
            self.step(&progress)?;
        }
        let (step, count) = (progress.step().to_owned(), progress.position + 1);
        let repair = progress.requested.take();
        progress.stuck_reason = None;
        progress.record(self.now, repair.map_or(HistoryChange::TimedOut, HistoryChange::RepairApplied));
        match repair {
            None => self.fail(progress, Cause::TimedOut(step), count),
            Some(Repair::Abort) => self.fail(progress, Cause::Aborted(step), count),
            Some(Repair::Retry) => self.resend(progress),
            Some(Repair::Resolve) => self.advance(progress),
            Some(Repair::Abandon) => Ok(self.finish(progress, Phase::Abandoned, None)),
        }
    }

    /// Continues after the current command has succeeded.
    fn advance(self, mut progress: Progress) -> Outcome {
        if progress.phase == Phase::Compensating {
            let count = progress.position;
            self.compensate(progress, count)
        } else if progress.position + 1 < progress.plan.len() {
            progress.position += 1;
            self.send(progress)
        } else {
            let event = self.definition.on_completed.as_ref().map(|event| event(state(&progress)?)).transpose()?;
            Ok(self.finish(progress, Phase::Completed, event))
        }
    }

    /// Handles a command that did not succeed. The first `count` steps may have taken effect.
    fn fail(self, mut progress: Progress, cause: Cause, count: usize) -> Outcome {
        let reason = if progress.phase == Phase::Compensating {
            format!("the compensation of {cause}")
        } else if let Some(irreversible) = progress.irreversible_step(count) {
            format!("{cause}, and step `{irreversible}` cannot be compensated")
        } else {
            (progress.phase, progress.cause) = (Phase::Compensating, Some(cause));
            return self.compensate(progress, count);
        };
        progress.mark_stuck(reason, self.now);
        Ok(Transition { progress, message: None, timeout: None })
    }

    /// Compensates the last of the first `count` steps that has an effect, or finishes if there is none.
    fn compensate(self, mut progress: Progress, count: usize) -> Outcome {
        if let Some(position) = progress.plan.iter().take(count).rposition(|step| step.kind != StepKind::ReadOnly) {
            progress.position = position;
            return self.send(progress);
        }
        let event = self.definition.on_compensated.as_ref().zip(progress.cause.as_ref());
        let event = event.map(|(event, cause)| event(state(&progress)?, cause)).transpose()?;
        Ok(self.finish(progress, Phase::Compensated, event))
    }

    /// Sends the command of the current step and phase.
    fn send(self, mut progress: Progress) -> Outcome {
        progress.commands.clear();
        self.resend(progress)
    }

    /// Sends the command of the current step and phase, and keeps waiting for its earlier attempts.
    fn resend(self, mut progress: Progress) -> Outcome {
        let step = self.step(&progress)?;
        let action: &Action = match (progress.phase, &step.undo) {
            (Phase::Running, _) => &step.action,
            (_, Some(Undo::Compensate(action))) => action,
            // A deployment has removed the compensation since the instance started.
            _ => return Err(TransitionError::UnknownStep(step.name.to_owned())),
        };
        let message = Message { is_command: true, ..(action.command)(state(&progress)?)? };
        progress.commands.push(message.id);
        Ok(Transition { progress, message: Some(message), timeout: Some(action.timeout) })
    }

    fn finish(self, mut progress: Progress, phase: Phase, message: Option<Message>) -> Transition {
        progress.finish(phase, self.now);
        Transition { progress, message, timeout: None }
    }

    fn step(self, progress: &Progress) -> Result<&'a Step, TransitionError> {
        let name = progress.step();
        let found = self.definition.steps.iter().find(|step| step.name == name);
        found.ok_or_else(|| TransitionError::UnknownStep(name.to_owned()))
    }
}

/// Returns whether `reply` belongs to the command that the instance is waiting for.
fn is_current(progress: &Progress, reply: &Reply) -> bool {
    progress.phase == reply.phase && progress.step() == reply.step
}

fn check_intact(progress: &Progress) -> Result<(), TransitionError> {
    if progress.is_corrupt { Err(TransitionError::Corrupt) } else { Ok(()) }
}

fn state(progress: &Progress) -> Result<&StoredState, TransitionError> {
    progress.state.as_ref().ok_or(TransitionError::MissingState)
}
