//! Injects faults into one instance's attempts, and records their calls. It does nothing in a running consumer.

use std::{
    mem,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use chrono::TimeDelta;
use uuid::Uuid;

use super::types::{AttemptError, Outcome};
use crate::{clock::test_clock::ClockShift, event::Envelope};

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
    Call { step: String, key: Uuid, error: Option<String> },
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
    Fault,
    DiscardedFailure,
}

#[derive(Debug, Default)]
struct State {
    faults: Faults,
    intervention: Option<Intervention>,
    observations: Observations,
}

#[derive(Debug, Default)]
pub(crate) struct Probe(Mutex<Option<State>>);

impl Probe {
    pub(crate) fn begin(&self, faults: Faults) {
        *self.state() = Some(State { faults, ..State::default() });
    }

    pub(crate) fn finish(&self) -> Observations {
        self.state().take().unwrap_or_default().observations
    }

    pub(crate) fn is_active(&self) -> bool {
        self.state().is_some()
    }

    pub(crate) fn take_intervention(&self) -> Option<Intervention> {
        self.state().as_mut()?.intervention.take()
    }

    /// Returns the error with which the transaction must roll back, if any. It causes no delay and uses no attempt.
    pub(crate) fn veto(&self, outcomes: &[Outcome]) -> Option<AttemptError> {
        let mut state = self.state();
        let State { faults, intervention, observations } = state.as_mut()?;
        let applied = outcomes.iter().find_map(|outcome| match outcome {
            Outcome::Applied { info, .. } => info.event.clone(),
            _ => None,
        });
        if let Some(event) = applied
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

    /// Returns whether the response of a successful call is lost.
    pub(crate) fn lose_response(&self, event: &Arc<Envelope>, step: &str) -> bool {
        // A closure that names its steps at random would otherwise be repeated forever.
        const MAX_OBSERVATIONS: usize = 128;
        let mut state = self.state();
        let Some(State { faults, intervention, observations }) = state.as_mut() else { return false };
        let was_lost = observations
            .iter()
            .any(|(_, seen)| matches!(seen, Observation::LostResponse { step: lost } if lost == step));
        let is_lost = faults.loses_responses && !was_lost && observations.len() < MAX_OBSERVATIONS;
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

    pub(crate) fn record_call(&self, event: &Arc<Envelope>, step: &str, key: Uuid, error: Option<String>) {
        if let Some(state) = self.state().as_mut() {
            state.observations.push((Arc::clone(event), Observation::Call { step: step.to_owned(), key, error }));
        }
    }

    fn state(&self) -> MutexGuard<'_, Option<State>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
