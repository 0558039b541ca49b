//! Numbers the events of a test, and turns outcomes into the steps of its transcript.

use std::{collections::HashMap, sync::Arc};

use chrono::{DateTime, Utc};
use uuid::Uuid;

use super::{
    chains::{Chains, TimerChains},
    error::TestError,
    transcript::{Detail, RecordedDelivery, TranscriptStep},
};
use crate::{
    clock,
    consumer::base::{
        probe::{Observation, Observations},
        types::Outcome,
    },
    event::{CAUSATION_HEADER, Envelope},
    seed,
};

#[derive(Default)]
pub(super) struct Recorder {
    steps: Vec<TranscriptStep>,
    /// Each event's number. Unlike IDs, the numbers are the same in every run.
    events: HashMap<Uuid, usize>,
    /// The number of the first event with each aggregate ID.
    aggregates: HashMap<String, usize>,
    chains: Chains,
    timer_chains: TimerChains,
    /// The due time of the timers whose events are being recorded.
    pub(super) timers_due_at: Option<DateTime<Utc>>,
    progress: u64,
}

impl Recorder {
    pub(super) fn steps(&self) -> &[TranscriptStep] {
        &self.steps
    }

    /// Returns a count that grows with every new or applied event.
    pub(super) fn progress(&self) -> u64 {
        self.progress
    }

    /// Returns the event's number, and assigns one if it has none.
    pub(super) fn number(&mut self, event: &Envelope) -> usize {
        let next = self.events.len() + 1;
        self.aggregates.entry(event.context.aggregate_id.clone()).or_insert(next);
        *self.events.entry(event.context.event_id).or_insert(next)
    }

    pub(super) fn find(&self, event_id: Uuid) -> Option<usize> {
        self.events.get(&event_id).copied()
    }

    /// Returns a key that sorts aggregate IDs and saga keys by their first appearance.
    pub(super) fn rank(&self, id: &str) -> (Option<usize>, String) {
        (self.aggregates.get(id).copied(), id.to_owned())
    }

    pub(super) fn label(&mut self, event: &Envelope) -> String {
        format!("#{} {}", self.number(event), event.event_type)
    }

    pub(super) fn note(&mut self, text: String) {
        self.push(text, Detail::None);
    }

    /// Records a new event. Fails if it belongs to an endless chain.
    pub(super) fn record_event(&mut self, event: &Arc<Envelope>, emitter: &str) -> Result<(), TestError> {
        let context = &event.context;
        let cause_id = context.headers.get(CAUSATION_HEADER).and_then(|id| id.parse::<Uuid>().ok());
        let cause = cause_id.and_then(|id| self.find(id));
        let suffix = cause.map(|number| format!(", caused by #{number}")).unwrap_or_default();
        let aggregate = format!("{} {}", context.aggregate_type, context.aggregate_id);
        let text = format!("event {} ({}){suffix}", self.label(event), aggregate.trim_end());
        self.push(text, Detail::Event(Arc::clone(event)));
        self.progress += 1;
        self.timer_chains.add(event, cause_id, self.timers_due_at)?;
        self.chains.add(event, cause_id, emitter);
        self.chains.check(context.event_id)
    }

    pub(super) fn record_observations(&mut self, consumer: &str, observations: Observations) {
        for (event, observation) in observations {
            let label = self.label(&event);
            match observation {
                Observation::Rollback => {
                    self.note(format!("  fault: {consumer} rolled back {label} after its handler"));
                }
                Observation::PreventedCall { step } => {
                    self.note(format!("  fault: {consumer} failed to call `{step}` for {label}"));
                }
                Observation::LostResponse { step } => {
                    self.note(format!("  fault: {consumer} lost the response of `{step}` for {label}"));
                }
                Observation::Call { step, error } => {
                    self.note(format!("  {consumer} called `{step}` for {label}{}", error_suffix(error.as_deref())));
                }
            }
        }
    }

    pub(super) fn record_outcome(&mut self, consumer: &str, outcome: &Outcome) {
        if let Outcome::Superseded { info, .. } = outcome
            && let Some(event) = &info.event
        {
            let label = self.label(event);
            return self.note(format!("  {consumer} passed {label} as superseded"));
        }
        let (Outcome::Applied { info, .. } | Outcome::Parked { info, .. } | Outcome::GivenUp { info, .. }) = outcome
        else {
            return;
        };
        let Some(event) = info.event.clone() else { return };
        let label = self.label(&event);
        let (text, error) = if let Outcome::Parked { reason, error, .. } = outcome {
            let error = error.as_ref().map(|error| error.text().to_owned());
            let text =
                format!("  {consumer} parked {label} as {}{}", reason.into_str(), error_suffix(error.as_deref()));
            if error.is_none() {
                return self.note(text);
            }
            (text, error)
        } else if let Outcome::GivenUp { error, .. } = outcome {
            self.progress += 1;
            (format!("  {consumer} gave up {label}: {}", error.text()), Some(error.text().to_owned()))
        } else {
            self.progress += 1;
            (format!("  {consumer} applied {label}"), None)
        };
        let delivery = RecordedDelivery { consumer: consumer.to_owned(), event, at: clock::now(), error };
        self.push(text, Detail::Delivery(delivery));
    }

    fn push(&mut self, text: String, detail: Detail) {
        self.steps.extend(seed::take_notes().into_iter().map(TranscriptStep::note));
        self.steps.push(TranscriptStep { at: clock::now(), text, detail });
    }
}

fn error_suffix(error: Option<&str>) -> String {
    error.map(|error| format!(": {error}")).unwrap_or_default()
}
