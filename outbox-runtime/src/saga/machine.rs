//! Computes the transitions of a saga instance.

use std::time::Duration;

use chrono::{DateTime, Utc};

use super::{
    builder::Saga,
    definition::{Action, Definition, Message, Reply, StartFn, Step, TransitionError, Undo},
    progress::{Cause, HistoryChange, Phase, PlannedStep, Progress, Repair, StepKind, StoredState},
};
use crate::event::Envelope;

/// The changes to commit together.
#[derive(Debug)]
pub(crate) struct Transition {
    pub(crate) progress: Progress,
    pub(crate) message: Option<Message>,
    /// The time until the next deadline. A finished or stuck instance has none.
    pub(crate) timeout: Option<Duration>,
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

    /// Applies a reply. Returns `None` if the instance is not waiting for it.
    pub(crate) fn reply(
        self,
        mut progress: Progress,
        reply: &Reply,
        event: &Envelope,
    ) -> Result<Option<Transition>, TransitionError> {
        if (progress.phase, progress.step()) != (reply.phase, reply.step) {
            if !progress.phase.is_finished() {
                // In another deployment, the event may be the reply to a step that this one does not know.
                self.step(&progress)?;
            }
            return Ok(None);
        }
        progress.discard_request(self.now);
        progress.stuck_reason = None;
        if !reply.is_success {
            progress.record(self.now, HistoryChange::Failed(event.context.event_id));
            // The participant has stated that this step had no effect, so only the earlier ones need compensating.
            let (cause, count) = (Cause::Failed(reply.step.to_owned()), progress.position);
            return self.fail(progress, cause, count).map(Some);
        }
        if let Some(update) = &reply.update {
            progress.state = Some(update(state(&progress)?, event)?);
        }
        progress.record(self.now, HistoryChange::Succeeded(event.context.event_id));
        self.advance(progress).map(Some)
    }

    /// Carries out the requested repair, or times out the current command if there is none.
    pub(crate) fn deadline(self, mut progress: Progress) -> Outcome {
        let (step, count) = (progress.step().to_owned(), progress.position + 1);
        let repair = progress.requested.take();
        progress.stuck_reason = None;
        progress.record(self.now, repair.map_or(HistoryChange::TimedOut, HistoryChange::RepairApplied));
        match repair {
            None => self.fail(progress, Cause::TimedOut(step), count),
            Some(Repair::Abort) => self.fail(progress, Cause::Aborted(step), count),
            Some(Repair::Retry) => self.send(progress),
            Some(Repair::Resolve) => self.advance(progress),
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
    fn send(self, progress: Progress) -> Outcome {
        let step = self.step(&progress)?;
        let action: &Action = match (progress.phase, &step.undo) {
            (Phase::Running, _) => &step.action,
            (_, Some(Undo::Compensate(action))) => action,
            // A deployment has removed the compensation since the instance started.
            _ => return Err(TransitionError::UnknownStep(step.name.to_owned())),
        };
        let message = (action.command)(state(&progress)?)?;
        Ok(Transition { progress, message: Some(message), timeout: Some(action.timeout) })
    }

    fn finish(self, mut progress: Progress, phase: Phase, message: Option<Message>) -> Transition {
        (progress.phase, progress.state) = (phase, None);
        progress.record(self.now, HistoryChange::Finished);
        Transition { progress, message, timeout: None }
    }

    fn step(self, progress: &Progress) -> Result<&'a Step, TransitionError> {
        let found = self.definition.steps.iter().find(|step| step.name == progress.step());
        found.ok_or_else(|| TransitionError::UnknownStep(progress.step().to_owned()))
    }
}

fn state(progress: &Progress) -> Result<&StoredState, TransitionError> {
    progress.state.as_ref().ok_or(TransitionError::MissingState)
}
