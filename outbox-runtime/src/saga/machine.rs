//! Computes the transitions of a saga instance.

use std::time::Duration;

use chrono::{DateTime, Utc};

use super::{
    builder::Saga,
    definition::{Action, Definition, Message, Reply, StartFn, StepDefinition, TransitionError, Undo, Work},
    progress::{Cause, HistoryChange, Phase, PlannedStep, Progress, Repair, StepKind, StoredState},
};
use crate::event::{Envelope, reply_to};

/// The changes to commit together.
#[derive(Debug)]
pub(crate) struct Transition {
    pub(crate) progress: Progress,
    /// The command or final event to send.
    pub(crate) message: Option<Message>,
    /// The time until the next deadline. A finished or stuck instance has none.
    pub(crate) timeout: Option<Duration>,
}

impl Transition {
    /// Returns a transition without a message or a deadline.
    pub(crate) fn idle(progress: Progress) -> Self {
        Self { progress, message: None, timeout: None }
    }
}

/// The result of a reply.
#[derive(Debug)]
pub(crate) enum Reaction {
    Changed(Transition),
    /// The event is unhandled for this reason. There is a new `Progress` if the instance records that.
    Unhandled(&'static str, Option<Progress>),
}

type Outcome = Result<Transition, TransitionError>;

/// A saga at one point in time.
#[derive(Clone, Copy)]
pub(crate) struct Machine<'a> {
    pub(super) definition: &'a Definition,
    pub(super) now: DateTime<Utc>,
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
            PlannedStep { name: step.name.to_owned(), kind, is_wait: step.is_wait(), unrelated_reply: None }
        });
        let mut progress = Progress::new(plan.collect(), Some(state));
        progress.record(self.now, HistoryChange::Started(event.context.event_id));
        Ok((key, self.send(progress)?))
    }

    /// Applies or ignores a reply that has the instance's key. It `is_foreign` if it has another tenant.
    pub(crate) fn reply(
        self,
        mut progress: Progress,
        reply: &Reply,
        event: &Envelope,
        is_foreign: bool,
    ) -> Result<Reaction, TransitionError> {
        // A newer deployment has turned the step into a wait, and must use or report the event.
        if reply.phase == Phase::Running && progress.plan.iter().any(|step| step.is_wait && step.name == reply.step) {
            return Err(TransitionError::UnknownStep(reply.step.to_owned()));
        }
        if progress.phase.is_finished() {
            return Ok(self.leave_unhandled(progress, event, "late_reply"));
        }
        check_intact(&progress)?;
        // In another deployment, the event may be the reply to a step that this one does not know.
        self.step(&progress)?;
        let command = reply_to(&event.context.headers).filter(|id| progress.commands.contains(id));
        if command.is_none()
            && !is_foreign
            && (progress.phase, reply.phase) == (Phase::Running, Phase::Running)
            && let Some(step) =
                progress.plan.iter_mut().skip(progress.position).find(|step| self.definition.is_step_of(step, reply))
            && step.unrelated_reply.is_none()
        {
            // The real reply may still arrive, so this has no effect before the step's deadline.
            let event_id = event.context.event_id;
            let reason = "unrelated_reply";
            step.unrelated_reply = Some(event_id);
            progress.record_unhandled(self.now, HistoryChange::Unhandled { event_id, reason: reason.to_owned() });
            return Ok(Reaction::Unhandled(reason, Some(progress)));
        }
        if !self.is_current(&progress, reply) {
            return Ok(self.leave_unhandled(progress, event, "late_reply"));
        }
        let Some(command) = command else {
            return Ok(self.leave_unhandled(progress, event, "unrelated_reply"));
        };
        // The success of any attempt counts. A failure counts only for the last one, because a later one may succeed.
        if !reply.is_success && progress.commands.last() != Some(&command) {
            return Ok(self.leave_unhandled(progress, event, "late_reply"));
        }
        self.apply(progress, reply, event).map(Reaction::Changed)
    }

    /// Returns the current and former types of the events that the instance is waiting for.
    pub(crate) fn awaited_types(self, progress: &Progress) -> Vec<&'static str> {
        let mut types = Vec::new();
        for subscription in &self.definition.subscriptions {
            if subscription.trigger.reply().is_some_and(|reply| self.is_current(progress, reply)) {
                types.push(subscription.event_type);
                types.extend_from_slice(subscription.formerly);
            }
        }
        types
    }

    /// Returns whether `reply` belongs to the instance's current step and phase.
    pub(crate) fn is_current(self, progress: &Progress, reply: &Reply) -> bool {
        progress.phase == reply.phase
            && progress.plan.get(progress.position).is_some_and(|step| self.definition.is_step_of(step, reply))
    }

    fn leave_unhandled(self, mut progress: Progress, event: &Envelope, reason: &'static str) -> Reaction {
        let change = HistoryChange::Unhandled { event_id: event.context.event_id, reason: reason.to_owned() };
        let is_recorded = progress.record_unhandled(self.now, change);
        Reaction::Unhandled(reason, is_recorded.then_some(progress))
    }

    /// Applies a reply that the instance is waiting for.
    pub(super) fn apply(self, mut progress: Progress, reply: &Reply, event: &Envelope) -> Outcome {
        progress.discard_request(self.now);
        progress.stuck_reason = None;
        if !reply.is_success {
            progress.record(self.now, HistoryChange::Failed(event.context.event_id));
            // The participant has stated that this step had no effect, so only the earlier ones need compensating.
            let cause = Cause::Failed(progress.step().to_owned());
            let count = progress.position;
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
        let step = progress.step().to_owned();
        let count = progress.effective_steps();
        let repair = progress.requested.take();
        progress.stuck_reason = None;
        progress.record(self.now, repair.map_or(HistoryChange::TimedOut, HistoryChange::RepairApplied));
        if repair.is_none()
            && progress.phase == Phase::Running
            && let Some(event_id) = progress.plan.get(progress.position).and_then(|step| step.unrelated_reply)
        {
            let reason = format!(
                "step `{step}` timed out, but event {event_id} may be its reply without the command's ID; resolve the \
                 step if it has succeeded, or else retry or abort it; in the code, emit the event inside \
                 `in_reply_to`, or, if the command is not needed, replace `step` with a `wait_for` that has the same \
                 name and compensation"
            );
            progress.mark_stuck(reason, self.now);
            return Ok(Transition::idle(progress));
        }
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
        Ok(Transition::idle(progress))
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

    /// Sends the command of the current step and phase, or starts its wait.
    fn send(self, mut progress: Progress) -> Outcome {
        progress.commands.clear();
        self.resend(progress)
    }

    /// Sends the command of the current step and phase, and keeps waiting for its earlier attempts.
    fn resend(self, mut progress: Progress) -> Outcome {
        let step = self.step(&progress)?;
        let action: &Action = match (progress.phase, &step.work, &step.undo) {
            (Phase::Running, Work::Wait(timeout), _) => {
                // An earlier deployment may have planned this step as a command, and may have sent it.
                if let Some(planned) = progress.plan.get_mut(progress.position) {
                    planned.is_wait = progress.commands.is_empty();
                }
                return Ok(Transition { progress, message: None, timeout: Some(*timeout) });
            }
            (Phase::Running, Work::Send(action), _) | (Phase::Compensating, _, Some(Undo::Compensate(action))) => {
                action
            }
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

    pub(super) fn step(self, progress: &Progress) -> Result<&'a StepDefinition, TransitionError> {
        let name = progress.step();
        let found = progress.plan.get(progress.position).and_then(|planned| self.definition.step(planned));
        found.ok_or_else(|| TransitionError::UnknownStep(name.to_owned()))
    }
}

pub(super) fn check_intact(progress: &Progress) -> Result<(), TransitionError> {
    if progress.is_corrupt { Err(TransitionError::Corrupt) } else { Ok(()) }
}

fn state(progress: &Progress) -> Result<&StoredState, TransitionError> {
    progress.state.as_ref().ok_or(TransitionError::MissingState)
}
