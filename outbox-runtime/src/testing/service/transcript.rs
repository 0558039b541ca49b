//! The steps of a test, as values and as text.

use std::{collections::HashMap, fmt, sync::Arc};

use chrono::{DateTime, Utc};
use uuid::{Uuid, fmt::Hyphenated};

use super::problem::Problem;
use crate::{
    clock,
    event::{Envelope, EventSet},
};

/// The events, deliveries and external calls of one call of a [`TestService`](crate::testing::TestService).
///
/// It includes the events that the test has saved since the previous call. External calls and injected faults appear
/// only in the text. Faults do not change the number of events or successful deliveries.
///
/// # Text
///
/// `Display` and `Debug` print one line per step. The text suits a snapshot: it has no payloads, events and UUIDs are
/// numbered in order of appearance, and times are relative to the start of the call, or of a preceding `elapse`.
///
/// ```text
/// event #1 order.placed (order 7)
///   billing called `charge` for #1 order.placed
///   billing applied #1 order.placed
/// event #2 invoice.sent (invoice <uuid 1>), caused by #1
/// after 30d:
/// timer `reminder` of <uuid 1> is due
/// event #3 invoice.overdue (invoice <uuid 1>), caused by #1
/// ```
#[derive(Clone)]
pub struct Transcript {
    started_at: DateTime<Utc>,
    steps: Vec<TranscriptStep>,
    problems: Vec<Problem>,
}

/// An attempt of a consumer or projection to apply an event.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RecordedDelivery {
    /// The name of the consumer or projection.
    pub consumer: String,
    /// The event.
    pub event: Arc<Envelope>,
    /// The test's time.
    pub at: DateTime<Utc>,
    /// The error, or `None` if the event was applied.
    pub error: Option<String>,
}

#[derive(Clone)]
pub(super) struct TranscriptStep {
    pub(super) at: DateTime<Utc>,
    pub(super) text: String,
    pub(super) detail: Detail,
}

impl TranscriptStep {
    pub(super) fn note(text: String) -> Self {
        Self { at: clock::now(), text, detail: Detail::None }
    }
}

#[derive(Clone)]
pub(super) enum Detail {
    Event(Arc<Envelope>),
    Delivery(RecordedDelivery),
    None,
}

impl Transcript {
    pub(super) fn new(started_at: DateTime<Utc>, steps: Vec<TranscriptStep>, problems: Vec<Problem>) -> Self {
        Self { started_at, steps, problems }
    }

    /// Returns the new events that decode as `E`, in the order of their saves. `E` is an event, an enum of events, or
    /// [`Envelope`] for all events with their metadata.
    pub fn events<E: EventSet>(&self) -> Vec<E> {
        let decoded = self.steps.iter().filter_map(|step| match &step.detail {
            Detail::Event(event) => E::decode(event).ok(),
            _ => None,
        });
        decoded.flatten().collect()
    }

    /// Returns the attempts that have succeeded or failed, without duplicates and events that have no handler.
    pub fn deliveries(&self) -> Vec<&RecordedDelivery> {
        let deliveries = self.steps.iter().filter_map(|step| match &step.detail {
            Detail::Delivery(delivery) => Some(delivery),
            _ => None,
        });
        deliveries.collect()
    }

    /// Returns the problems that remained at the end of the call, including those of earlier calls.
    pub fn problems(&self) -> &[Problem] {
        &self.problems
    }

    /// Returns whether the transcript has no steps.
    pub fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    pub(super) fn add_notes(&mut self, notes: Vec<String>) {
        self.steps.extend(notes.into_iter().map(TranscriptStep::note));
    }

    pub(super) fn started_at(&self) -> DateTime<Utc> {
        self.started_at
    }

    /// Formats as many steps as an error message can show.
    pub(super) fn last_steps(&self) -> String {
        const LIMIT: usize = 200;
        match self.steps.len().saturating_sub(LIMIT) {
            0 => self.format(0),
            skipped => format!("({skipped} earlier steps)\n{}", self.format(skipped)),
        }
    }

    fn format(&self, skipped: usize) -> String {
        let mut time = self.started_at;
        let mut lines = Vec::new();
        for step in self.steps.iter().skip(skipped) {
            if step.at != time {
                time = step.at;
                lines.push(format!(
                    "after {}:",
                    format_micros((time - self.started_at).num_microseconds().unwrap_or(0))
                ));
            }
            lines.push(step.text.clone());
        }
        number_uuids(&lines.join("\n"))
    }
}

impl fmt::Display for Transcript {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.format(0))
    }
}

impl fmt::Debug for Transcript {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Formats a duration in the short units of a transcript, such as `30d 1h`.
fn format_micros(mut micros: i64) -> String {
    const UNITS: [(&str, i64); 6] =
        [("d", 86_400_000_000), ("h", 3_600_000_000), ("m", 60_000_000), ("s", 1_000_000), ("ms", 1_000), ("us", 1)];
    let mut parts = Vec::new();
    for (unit, size) in UNITS {
        if micros >= size {
            parts.push(format!("{}{unit}", micros / size));
            micros %= size;
        }
    }
    parts.join(" ")
}

fn number_uuids(mut text: &str) -> String {
    let mut numbers = HashMap::new();
    let mut result = String::new();
    loop {
        if let Some((head, rest)) = text.split_at_checked(Hyphenated::LENGTH)
            && let Ok(id) = Uuid::try_parse(head)
        {
            let next = numbers.len() + 1;
            let number = numbers.entry(id).or_insert(next).to_string();
            result.extend(["<uuid ", number.as_str(), ">"]);
            text = rest;
        } else {
            let mut chars = text.chars();
            let Some(first) = chars.next() else { return result };
            result.push(first);
            text = chars.as_str();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_uuids_get_the_same_number() {
        let [first, second] = [Uuid::max(), Uuid::nil()];
        assert_eq!(number_uuids(&format!("é{first}/{second} {first}")), "é<uuid 1>/<uuid 2> <uuid 1>");
    }

    #[test]
    fn long_durations_are_shown_in_days() {
        assert_eq!(format_micros(400 * 86_400_000_000 + 1_500_000), "400d 1s 500ms");
    }
}
