//! Injects faults into one instance's attempts, and records their calls. It does nothing in a running consumer.
//!
//! A correct application must pass its test whichever faults a seed injects, so a fault must not use up a retry or move
//! a deadline. It therefore leaves no record, and the attempt is repeated at once. After a lost response, the clock is
//! a few seconds later until the repeated effects closure ends, which exposes an idempotency key that is derived from
//! the time.
//!
//! An application may ignore the error of a call. If that call succeeded in a repeat that had another cause, the
//! mistake would stay hidden. A prevented call therefore keeps failing until its own error has ended an attempt.

use std::{
    collections::HashSet,
    mem,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use chrono::TimeDelta;
use tokio::task::futures::TaskLocalFuture;

use super::types::{AttemptError, Outcome};
use crate::{
    clock::{test_clock::ClockShift, test_run},
    event::Envelope,
    seed::{self, Hazard},
};

/// Limits the faults of one work item. A closure that names its steps at random would otherwise be repeated forever.
const MAX_FAULTS: usize = 128;
/// Limits the calls that fail in one attempt. Each attempt lets only one more pass, so the cost is quadratic.
const MAX_FAILING_CALLS: usize = 4;

tokio::task_local! {
    static STEP: String;
}

pub(crate) fn in_step<F: Future>(step: &str, call: F) -> TaskLocalFuture<String, F> {
    STEP.scope(step.to_owned(), call)
}

pub(crate) fn is_in_best_effort_step() -> bool {
    STEP.try_with(|step| seed::is_best_effort(step)).unwrap_or(false)
}

/// The interference with one work item.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Faults {
    /// Rolls back the first transaction whose handlers succeed.
    pub(crate) rolls_back: bool,
    /// Loses the first response of each repeatable step.
    pub(crate) loses_responses: bool,
    /// Rolls back the record of a failure, unless a call has failed.
    pub(crate) discards_failure: bool,
}

#[derive(Debug)]
pub(crate) enum Observation {
    Call { step: String, error: Option<String> },
    PreventedCall { step: String },
    LostResponse { step: String },
    Rollback,
}

pub(crate) type Observations = Vec<(Arc<Envelope>, Observation)>;

pub(crate) fn has_failed_call(observations: &Observations) -> bool {
    observations.iter().any(|(_, observation)| matches!(observation, Observation::Call { error: Some(_), .. }))
}

/// How the probe has ended an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Intervention {
    /// A rollback or a lost response.
    Fault,
    /// A step or a fake has failed before taking effect. No rollback or lost response follows in that attempt.
    PreventedCall,
    DiscardedFailure,
}

/// A step, a fake within a step, or a fake that other code calls.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Call {
    step: Option<String>,
    fake: Option<String>,
}

#[derive(Debug, Default)]
struct ProbeState {
    faults: Faults,
    intervention: Option<Intervention>,
    observations: Observations,
    /// The calls that have been prevented in this attempt.
    failing: Vec<Call>,
    /// The calls whose error has ended an attempt. They are not prevented again.
    passing: HashSet<Call>,
}

impl ProbeState {
    fn prevent(&mut self, hazard: Hazard, call: Call) -> bool {
        // Only a step's error identifies its call, so no other call fails second.
        let may_follow = call.step.is_some() && self.intervention == Some(Intervention::PreventedCall);
        let is_prevented = (self.intervention.is_none() || may_follow)
            && self.failing.len() < MAX_FAILING_CALLS
            && self.passing.len() < MAX_FAULTS
            && !self.failing.contains(&call)
            && !self.passing.contains(&call)
            && seed::inject(hazard);
        if is_prevented {
            self.failing.push(call);
            self.intervention = Some(Intervention::PreventedCall);
        }
        is_prevented
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ExplorationProbe(Arc<Mutex<Option<ProbeState>>>);

impl ExplorationProbe {
    /// Returns the probe of the work item that an exploration is running. A fake server calls this from its own task.
    pub(crate) fn current() -> Option<Self> {
        test_run::with(|last: &mut Self| last.clone()).filter(Self::is_active)
    }

    pub(crate) fn begin(&self, faults: Faults) {
        *self.state() = Some(ProbeState { faults, ..ProbeState::default() });
        test_run::with(|last: &mut Self| last.clone_from(self));
    }

    pub(crate) fn finish(&self) -> Observations {
        self.state().take().unwrap_or_default().observations
    }

    pub(crate) fn is_active(&self) -> bool {
        self.state().is_some()
    }

    /// Returns the intervention in an attempt that has ended with `error`.
    ///
    /// From now on, the call that `error` names passes, or else the last one. The others fail again, because a repeat
    /// that made them would hide that the application ignores their errors.
    pub(crate) fn end_attempt(&self, error: &str) -> Option<Intervention> {
        let mut state = self.state();
        let ProbeState { intervention, failing, passing, .. } = state.as_mut()?;
        let is_named = |call: &Call| call.step.as_ref().is_some_and(|step| error.contains(&format!("step `{step}`")));
        passing.extend(failing.drain(..).max_by_key(is_named));
        intervention.take()
    }

    /// Returns the error with which the transaction must roll back, if any. It causes no delay and uses no attempt.
    pub(crate) fn veto(&self, outcomes: &[Outcome]) -> Option<AttemptError> {
        let mut state = self.state();
        let ProbeState { faults, intervention, observations, .. } = state.as_mut()?;
        let applied = outcomes.iter().find_map(|outcome| match outcome {
            Outcome::Applied { info, .. } => info.event.clone(),
            _ => None,
        });
        if let Some(event) = applied
            && *intervention != Some(Intervention::PreventedCall)
            && mem::take(&mut faults.rolls_back)
        {
            observations.push((event, Observation::Rollback));
            *intervention = Some(Intervention::Fault);
        } else if faults.discards_failure && outcomes.iter().any(Outcome::has_failed) && !has_failed_call(observations)
        {
            *intervention = Some(Intervention::DiscardedFailure);
        } else {
            return None;
        }
        Some(AttemptError::Contended(Duration::ZERO))
    }

    /// Returns whether a step fails instead of making its call.
    pub(crate) fn fail_step(&self, event: &Arc<Envelope>, step: &str) -> bool {
        let mut state = self.state();
        let Some(state) = state.as_mut() else { return false };
        let call = Call { step: Some(step.to_owned()), fake: None };
        let fails = !seed::is_best_effort(step) && state.prevent(Hazard::Step, call);
        if fails {
            state.observations.push((Arc::clone(event), Observation::PreventedCall { step: step.to_owned() }));
        }
        fails
    }

    /// Returns whether a fake fails.
    pub(crate) fn fail_fake(&self, name: &str) -> bool {
        let call = Call { step: STEP.try_with(String::clone).ok(), fake: Some(name.to_owned()) };
        self.state().as_mut().is_some_and(|state| state.prevent(Hazard::Fake, call))
    }

    pub(crate) fn has_prevented_call(&self) -> bool {
        self.state().as_ref().is_some_and(|state| state.intervention == Some(Intervention::PreventedCall))
    }

    /// Returns whether the response of a successful call is lost.
    pub(crate) fn lose_response(&self, event: &Arc<Envelope>, step: &str) -> bool {
        if self.has_prevented_call() || seed::is_best_effort(step) {
            return false;
        }
        let mut state = self.state();
        let Some(ProbeState { faults, intervention, observations, .. }) = state.as_mut() else { return false };
        let was_lost = observations
            .iter()
            .any(|(_, seen)| matches!(seen, Observation::LostResponse { step: lost } if lost == step));
        let is_lost = faults.loses_responses && !was_lost && observations.len() < MAX_FAULTS;
        if is_lost {
            observations.push((Arc::clone(event), Observation::LostResponse { step: step.to_owned() }));
            *intervention = Some(Intervention::Fault);
        }
        is_lost
    }

    /// Moves the clock for each lost response, so that a key that is derived from the time differs in each repeat.
    pub(crate) fn shift_clock(&self) -> Option<ClockShift> {
        let state = self.state();
        let observations = state.as_ref()?.observations.iter();
        let lost = observations.filter(|(_, seen)| matches!(seen, Observation::LostResponse { .. })).count();
        Some(ClockShift::new(TimeDelta::seconds(3 * i64::try_from(lost).ok()?)))
    }

    pub(crate) fn record_call(&self, event: &Arc<Envelope>, step: &str, error: Option<String>) {
        if error.is_some() && self.has_prevented_call() {
            return;
        }
        if let Some(state) = self.state().as_mut() {
            state.observations.push((Arc::clone(event), Observation::Call { step: step.to_owned(), error }));
        }
    }

    fn state(&self) -> MutexGuard<'_, Option<ProbeState>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
