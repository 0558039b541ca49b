//! Checks projections and indexes.

use std::time::Duration;

use sea_orm::DatabaseConnection;

use super::{
    alert,
    finding::{FAILING_THRESHOLD, Finding, Severity, count, finding},
};
use crate::{
    db::StoreError,
    store::{
        inbox::{erasure::doubtful_omission, halts, record::ConsumerProgress, registry},
        outbox::history,
        stats::{consumers::ConsumerHealth, verify},
    },
    telemetry::{format_age, shell_word},
};

const MAX_PROJECTION_LAG: Duration = Duration::from_mins(5);

pub(super) fn check_documents(index: &ConsumerHealth) -> Option<Finding> {
    let ConsumerHealth { name, failing_documents, failing_for, .. } = index;
    let documents = match failing_documents {
        0 => failing_for.map(|_| "its documents".to_owned())?,
        number => count(*number, "document"),
    };
    let time = failing_for.map(|time| format!(" for {}", format_age(time))).unwrap_or_default();
    let found = format!("index `{name}` has failed to send {documents}{time}");
    let quoted = shell_word(name);
    let remedy = format!(
        "find the errors in its logs or with `outbox consumers documents {quoted} --reveal`, and correct the rows or \
         restore the index; the documents are retried automatically"
    );
    // Like a quarantined event, a rejected document needs an operator.
    let is_problem = index.has_rejected_documents || *failing_for >= Some(FAILING_THRESHOLD);
    let failing = finding("consumers", if is_problem { Severity::Problem } else { Severity::Warning }, found, &remedy);
    Some(failing.raising_if(index.paused_for.is_none(), alert::INDEX_DOCUMENTS_FAILING, name))
}

/// Counts the erasures that each halted projection has yet to apply. Scans the log if there is such a projection.
pub(super) async fn check_delayed_erasures(db: &DatabaseConnection) -> Result<Vec<Finding>, StoreError> {
    let mut halted = Vec::new();
    for entry in registry::list(db).await? {
        if let Some(halt) = halts::find(db, &entry).await? {
            halted.push((entry, halt));
        }
    }
    if halted.is_empty() {
        return Ok(Vec::new());
    }
    let all = history::markers(db, chrono::DateTime::UNIX_EPOCH).await?;
    let mut findings = Vec::new();
    for (entry, halt) in halted {
        let markers: Vec<_> =
            all.iter().filter(|marker| entry.record.coverage.reads_erasures(&marker.sequence_name)).collect();
        let mut delayed = 0;
        for page in markers.chunks(500) {
            let keys: Vec<_> =
                page.iter().map(|marker| (marker.key().to_string(), marker.aggregate_sequence)).collect();
            // Unlike inbox rows, positions never expire.
            let spans = verify::spans(db, &entry.name, &keys).await?;
            for ((key, sequence), span) in keys.into_iter().zip(spans) {
                // In a filtered sequence, a marker raises the first number instead, even if it then fails.
                let is_ahead = span.is_none_or(|(first, position)| position < sequence && first <= sequence);
                delayed += u64::from(is_ahead || (key == halt.ordering_key && sequence >= halt.aggregate_sequence));
            }
        }
        if delayed > 0 {
            let found =
                format!("the halt of projection `{}` delays {} behind it", entry.name, count(delayed, "erasure"));
            let remedy = "end the halt, because the tables may keep personal data until then. If a handler rejects \
                an erased event, make it check `is_erased`";
            findings.push(finding("consumers", Severity::Problem, found, remedy));
        }
    }
    Ok(findings)
}

pub(super) async fn check_omissions(db: &DatabaseConnection, name: &str) -> Result<Option<Finding>, StoreError> {
    let Some(Some(event_id)) = StoreError::unless_denied(doubtful_omission(db, name).await)? else { return Ok(None) };
    let quoted = shell_word(name);
    let found = format!("projection `{name}` has omitted the erased event {event_id}, which it failed to apply");
    let remedy = format!(
        "if that error was temporary or later events need the event's rows, fix the cause and rebuild the projection. \
         Otherwise run `outbox verify --consumer {quoted} --dismiss --event {event_id} --reason TEXT`"
    );
    Ok(Some(finding("consumers", Severity::Problem, found, &remedy)))
}

pub(super) fn check_projection_lag(consumer: &ConsumerHealth) -> Option<Finding> {
    let ConsumerProgress::Live { lag: Some(lag), .. } = consumer.progress else { return None };
    let name = &consumer.name;
    let quoted = shell_word(name);
    let found = format!("{} `{name}` may lack the events of the last {}", consumer.kind(), format_age(lag));
    let remedy = format!(
        "find parked events with `outbox parked list --consumer {quoted}`, and unpublished ones with \
         `outbox status` on the producer's database. If there are none and the {} is running, {}",
        consumer.kind(),
        if consumer.is_index {
            "check its errors and the speed of `send`"
        } else {
            "speed up its handlers or use batches"
        }
    );
    (lag > MAX_PROJECTION_LAG && consumer.paused_for.is_none())
        .then(|| finding("consumer health", Severity::Warning, found, &remedy).raising(alert::PROJECTION_LAGS, name))
}
