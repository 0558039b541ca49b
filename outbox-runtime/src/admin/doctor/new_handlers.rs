//! Reports the events that consumers have passed before they gained a handler.
//!
//! A consumer waits for a newer release only on the feed, and only at a new type of an aggregate that its program
//! declares. This search covers the other cases. Its result is only a warning, because a new handler of an old type
//! often needs no earlier events.

use chrono::SecondsFormat;
use futures_util::future::BoxFuture;
use sea_orm::DatabaseConnection;

use super::finding::{Finding, Severity, finding};
use crate::{
    db::StoreError,
    store::{
        inbox::{
            instances, lookup,
            record::Stage,
            registry::{self, Entry},
        },
        outbox::producer,
        stats::{
            consumers,
            passed::{self, PERIOD, Search, Searches},
            progress,
        },
    },
    telemetry::shell_word,
};

/// Checks the handlers that were added in the last week. A read model needs a rebuild or a fill instead.
pub(super) fn check_new_handlers(db: &DatabaseConnection) -> BoxFuture<'_, Result<Vec<Finding>, StoreError>> {
    Box::pin(async move {
        let mut findings = Vec::new();
        // Other findings report an inbox that cannot be read.
        let consumers = consumers::list(db).await.unwrap_or_default();
        for entry in registry::list(db).await.unwrap_or_default() {
            // A consumer that was removed can keep its record.
            let exists = consumers.iter().any(|consumer| consumer.name == entry.name);
            if exists && !entry.record.is_read_model() && entry.record.stage() == Stage::Live {
                findings.extend(check_consumer(db, &entry).await?);
            }
        }
        Ok(findings)
    })
}

async fn check_consumer(db: &DatabaseConnection, entry: &Entry) -> Result<Vec<Finding>, StoreError> {
    let Entry { name, record, now, .. } = entry;
    let mut searches = Searches::new();
    for (event_type, &added_at) in record.coverage.event_types() {
        if added_at > record.created_at() && *now - added_at < PERIOD {
            searches.insert(event_type.clone(), Search::new(added_at));
        }
    }
    if searches.is_empty() {
        return Ok(Vec::new());
    }
    let own_id = if lookup::has_log(db).await? { StoreError::unless_denied(producer::id(db).await)? } else { None };
    let reads_own_feed = own_id.is_some() && record.input().feed_producer() == own_id.as_ref();
    let feed = progress::of_feed(db, record.input().subscription().filter(|_| reads_own_feed)).await?;
    let has_read_feed = feed.is_some_and(|feed| feed.next_position >= feed.end_position);
    let drained_at = instances::drained_at(db, name).await?;
    for search in searches.values_mut() {
        search.is_drained = has_read_feed || drained_at > Some(search.added_at);
    }
    passed::count(db, entry, own_id.is_some().then_some(db), &mut searches).await?;

    let mut findings = Vec::new();
    for (event_type, search) in &mut searches {
        let added_at = search.added_at;
        // The events that it has filtered out may be in another log.
        search.is_incomplete |=
            !reads_own_feed && record.coverage.added_aggregates().values().any(|at| *at == added_at);
        // A later verification has its own finding for missing evidence.
        search.is_incomplete &= record.verification.latest().is_none_or(|latest| latest.as_of < added_at);
        if !search.is_empty() {
            let (problem, mut remedy) = explain(name, event_type, search);
            if !reads_own_feed {
                remedy.push_str(". If a producer has another database, pass it to `verify` with `--outbox URL`");
            }
            findings.push(finding("new handlers", Severity::Warning, problem, &remedy));
        }
    }
    Ok(findings)
}

/// Returns the problem and its remedy.
fn explain(consumer: &str, event_type: &str, search: &Search) -> (String, String) {
    let Search { count, unlogged, first, last, is_incomplete, .. } = *search;
    let [since, first, last] =
        [search.since(), first, last].map(|time| time.to_rfc3339_opts(SecondsFormat::Secs, true));
    let quoted = shell_word(consumer);
    let quoted_type = shell_word(event_type);
    let verify = format!("check with `outbox verify --consumer {quoted}`");
    let doubt = "because the consumer has a backlog, or their log or inbox rows are unavailable";
    if count == 0 {
        let problem = format!(
            "consumer `{consumer}` may have passed `{event_type}` events before it had their handler. They could not \
             be counted, {doubt}"
        );
        return (problem, verify);
    }
    let bound = if is_incomplete { "at least " } else { "" };
    let noun = if count == 1 { "event" } else { "events" };
    let mut problem = vec![format!(
        "consumer `{consumer}` passed {bound}{count} `{event_type}` {noun} in the week before it had that handler, \
         from {first} to {last}"
    )];
    let mut remedy = vec![format!(
        "while the release with the handler is deployed, you can run them out of order and with effects: \
         `outbox verify --consumer {quoted} --run-unhandled --event-type {quoted_type} --since {since} \
         --reason TEXT`. To dismiss them instead, or any older ones afterwards, run \
         `outbox verify --consumer {quoted} --dismiss --event-type {quoted_type} --reason TEXT`"
    )];
    for name in &search.unread {
        remedy.push(format!("For the events of `{name}`, first add that name to the builder's `aggregates`"));
    }
    if unlogged > 0 {
        problem.push(format!("No log in this database has {unlogged} of them"));
        remedy.push("An event that has left its log can only be dismissed".to_owned());
    }
    if is_incomplete {
        problem.push(format!("Others could not be counted, {doubt}"));
        remedy.push(format!("For the others, {verify}"));
    }
    (problem.join(". "), remedy.join(". "))
}
