//! Checks the retention, local event types and sequences of the log.

use sea_orm::DatabaseConnection;

use super::finding::{Finding, Severity, count, finding, not_checked, passed};
use crate::{
    db::StoreError,
    event::changes::CHANGED_EVENT,
    retention::policy::is_forever,
    store::{
        cleanup::{projections, retentions::log_retention_ms},
        outbox::local_types,
        stats::doctor,
    },
    telemetry::shell_word,
};

/// The number of recent events whose sequence names and numbers are checked.
const SEQUENCE_CHECK_EVENTS: u32 = 100_000;
const MAX_LISTED_SEQUENCES: usize = 5;

/// Reports the projections that keep a live process from applying its retention.
pub(super) async fn check_retention(db: &DatabaseConnection) -> Result<Vec<Finding>, StoreError> {
    // Other findings report an inbox that cannot be read.
    let names = projections::keeping_log(db).await.unwrap_or_default();
    let retention_ms = if names.is_empty() { 0 } else { log_retention_ms(db).await? };
    if retention_ms == 0 || is_forever(retention_ms) {
        return Ok(Vec::new());
    }
    let describe = |name: &String| {
        let quoted = shell_word(name);
        let found = format!("projection `{name}` overrides the retention, so no events are deleted");
        let remedy = format!(
            "replace `retention` with `inbox_retention`, or deploy the projection with `allow_log_expiry`, which \
             gives up rebuilds. If it is obsolete, run `outbox consumers remove {quoted} --reason TEXT`"
        );
        finding("retention", Severity::Problem, found, &remedy)
    };
    Ok(names.iter().map(describe).collect())
}

pub(super) async fn check_local_types(db: &DatabaseConnection) -> Option<Finding> {
    // The application cannot publish the library's own type.
    let names: Vec<_> = local_types::list(db).await.ok()?.into_iter().filter(|name| name != CHANGED_EVENT).collect();
    let found = format!("brokers get only markers for the local event types `{}`", names.join("`, `"));
    let remedy = "to publish a type, deploy it without `local` and run `outbox publish-type TYPE --reason TEXT`";
    (!names.is_empty()).then(|| finding("events", Severity::Note, found, remedy))
}

pub(super) async fn check_sequences(db: &DatabaseConnection) -> Finding {
    match doctor::split_aggregates(db, SEQUENCE_CHECK_EVENTS).await {
        Ok(split) if split.is_empty() => passed("sequences", "each aggregate type has one original name"),
        Ok(split) => {
            let found = format!("aggregate types {split:?} have several original names, which splits their sequences");
            let remedy = "use the same `formerly` in every producer and in outbox_aggregates, and call `migrate` at \
                startup. Events under different original names are not ordered, and are reported while in the log";
            finding("sequences", Severity::Problem, found, remedy)
        }
        Err(error) => not_checked("sequences", &error),
    }
}

pub(super) async fn check_sequence_numbers(db: &DatabaseConnection) -> Finding {
    let behind = match doctor::sequences_behind(db, SEQUENCE_CHECK_EVENTS).await {
        Ok(behind) => behind,
        Err(error) => return not_checked("sequences", &error),
    };
    if behind.is_empty() {
        return passed("sequences", format!("none is behind the newest {SEQUENCE_CHECK_EVENTS} events of the log"));
    }
    let names: Vec<_> = behind.iter().take(MAX_LISTED_SEQUENCES).map(|(name, id)| format!("{name}/{id}")).collect();
    let found =
        format!("found {} behind the log, including {}", count(behind.len() as u64, "sequence"), names.join(", "));
    let remedy = "saves of these aggregates fail or reuse numbers. In outbox_sequences, raise `last_sequence` to the \
        sequence's highest `aggregate_sequence` in outbox_events, or insert a missing row with that event's \
        `producer_id`. Restore these tables only together, and never insert into outbox_events directly";
    finding("sequences", Severity::Problem, found, remedy)
}
