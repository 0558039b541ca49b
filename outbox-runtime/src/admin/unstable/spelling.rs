//! Explains why a name or ID that an operator has typed matches nothing.
//!
//! An ID can contain spaces and capitals, so the tools always use it exactly as typed, and never act on a guess. If
//! that finds nothing, these functions look up a few other spellings, and return a message that names the difference.
//! A lookup in the log uses an index, or examines 5,000 events.

use std::collections::BTreeSet;

use futures_util::future::BoxFuture;
use sea_orm::DatabaseConnection;
use uuid::Uuid;

use super::{
    events::{self, EventFilter},
    timers,
};
use crate::{
    admin::{
        error::AdminError,
        migrations::installed_schemas,
        names::{aggregate_types, has_tenant},
        repair::{self, RepairFilter, Target},
    },
    db::StoreError,
    event::EventDescriptor,
    store::{migrations::Schema, stats::names},
};

/// Removes the spaces and the invisible characters that are often copied together with a value.
pub fn trim(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || matches!(c, '\u{200b}' | '\u{feff}'))
}

/// Parses the last eight digits of an event's ID, with or without the ellipsis that the dashboard puts before them.
pub fn short_id(text: &str) -> Option<u32> {
    let digits = trim(text).trim_start_matches(['…', '.']);
    let is_short_id = digits.len() == 8 && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    u32::from_str_radix(digits, 16).ok().filter(|_| is_short_id)
}

/// Returns a message if `given` starts or ends with a space. `kind` names the value, such as "consumer".
pub fn of_text(kind: &str, given: &str) -> Option<String> {
    describe(kind, given, None)
}

/// Returns a message if `given` is not `known`, and has a space at either end or is a known name in another case.
pub fn of_name(kind: &str, given: &str, known: &BTreeSet<String>) -> Option<String> {
    if known.contains(given) {
        return None;
    }
    let trimmed = trim(given);
    let similar = known.get(trimmed).or_else(|| known.iter().find(|name| name.eq_ignore_ascii_case(trimmed)));
    describe(kind, given, similar.map(String::as_str))
}

/// Returns the message of [`of_name`] for a name that is not `known`, or else one that lists the known names.
pub fn unknown(kind: &str, given: &str, known: &BTreeSet<String>) -> String {
    of_name(kind, given, known).unwrap_or_else(|| format!("unknown {kind} `{given}`; known {kind}s: {}", join(known)))
}

/// Returns a message for each misspelled field of a search that has found no events.
///
/// # Errors
/// Returns [`AdminError::Store`] if a query fails.
pub async fn of_events(db: &DatabaseConnection, filter: &EventFilter<'_>) -> Result<Vec<String>, AdminError> {
    let mut messages = Vec::new();
    let mut aggregate_type = filter.aggregate_type;
    if let Some(name) = filter.aggregate_type {
        let known = aggregate_types(db, Schema::Outbox).await?;
        // The new name of a renamed aggregate appears only in its events, unless `migrate` has declared it.
        if !known.contains(name) && !has_event(db, EventFilter { aggregate_type, ..EventFilter::default() }).await? {
            messages.push(unknown("aggregate type", name, &known));
            aggregate_type = None;
        }
    }
    let aggregate_id = SearchField::AggregateId { aggregate_type, tenant: filter.tenant };
    messages.extend(aggregate_id.check(db, filter.aggregate_id).await?);
    messages.extend(of_tenant(db, filter.tenant).await?);
    messages.extend(of_event_type(db, filter.event_type).await?);
    messages.extend(SearchField::CorrelationId { after: filter.after }.check(db, filter.correlation_id).await?);
    Ok(messages)
}

/// Returns a message for each misspelled field of a search that has found no timers. Each lookup can read all timers.
///
/// # Errors
/// Returns [`AdminError::Store`] if a query fails.
pub async fn of_timers(
    db: &DatabaseConnection,
    aggregate_id: Option<&str>,
    tenant: Option<&str>,
) -> Result<Vec<String>, AdminError> {
    let id = SearchField::TimerOwner.check(db, aggregate_id).await?;
    let tenant = of_tenant(db, tenant).await?;
    Ok(id.into_iter().chain(tenant).collect())
}

/// Returns a message if `tenant` is misspelled.
///
/// # Errors
/// Returns [`AdminError::Store`] if a query fails.
pub async fn of_tenant(db: &DatabaseConnection, tenant: Option<&str>) -> Result<Option<String>, AdminError> {
    SearchField::Tenant.check(db, tenant).await
}

/// Returns a message unless the event type is linked into this program, or a parked or recent event has it.
///
/// # Errors
/// Returns [`AdminError::Store`] if a query fails.
pub async fn of_event_type(db: &DatabaseConnection, name: Option<&str>) -> Result<Option<String>, AdminError> {
    let Some(name) = name else { return Ok(None) };
    let field = SearchField::EventType;
    if field.exists(db, name).await? {
        return Ok(None);
    }
    let linked = EventDescriptor::all().find(|linked| linked.event_type.eq_ignore_ascii_case(trim(name)));
    let similar = match linked {
        Some(linked) => Some(linked.event_type.to_owned()),
        None => field.find_similar(db, name).await?,
    };
    let message = describe(field.kind(), name, similar.as_deref());
    Ok(message.or_else(|| Some(format!("no parked or recent event has the type `{name}`; check its spelling"))))
}

/// Returns a message if the saga `name` has no instances, or if `key` is misspelled.
///
/// # Errors
/// Returns [`AdminError::Store`] if a query fails.
#[cfg(feature = "sagas")]
pub async fn of_saga(db: &DatabaseConnection, name: &str, key: Option<&str>) -> Result<Option<String>, AdminError> {
    let known = names::sagas(db).await?;
    if known.contains(name) {
        return SearchField::SagaKey { saga: name }.check(db, key).await;
    }
    let list = || format!("saga `{name}` has no instances; sagas with instances: {}", join(&known));
    Ok(Some(of_name("saga", name, &known).unwrap_or_else(list)))
}

/// A field whose values are too many to list, so that each spelling must be looked up.
#[derive(Clone, Copy)]
enum SearchField<'a> {
    AggregateId {
        aggregate_type: Option<&'a str>,
        tenant: Option<&'a str>,
    },
    /// `after` is the start of the search's page.
    CorrelationId {
        after: Option<Uuid>,
    },
    EventType,
    #[cfg(feature = "sagas")]
    SagaKey {
        saga: &'a str,
    },
    Tenant,
    /// The ID of a timer's aggregate.
    TimerOwner,
}

impl<'a> SearchField<'a> {
    fn kind(self) -> &'static str {
        match self {
            Self::AggregateId { .. } | Self::TimerOwner => "aggregate ID",
            Self::CorrelationId { .. } => "correlation ID",
            Self::EventType => "event type",
            #[cfg(feature = "sagas")]
            Self::SagaKey { .. } => "key",
            Self::Tenant => "tenant",
        }
    }

    /// Returns a message if `given` does not exist, and has a space at either end or exists in another case.
    async fn check(self, db: &DatabaseConnection, given: Option<&str>) -> Result<Option<String>, AdminError> {
        let Some(given) = given else { return Ok(None) };
        let similar = self.find_similar(db, given).await?;
        let Some(message) = describe(self.kind(), given, similar.as_deref()) else { return Ok(None) };
        Ok((!self.exists(db, given).await?).then_some(message))
    }

    async fn find_similar(self, db: &DatabaseConnection, given: &str) -> Result<Option<String>, AdminError> {
        for spelling in other_spellings(given) {
            if self.exists(db, &spelling).await? {
                return Ok(Some(spelling));
            }
        }
        Ok(None)
    }

    fn exists(self, db: &'a DatabaseConnection, text: &'a str) -> BoxFuture<'a, Result<bool, AdminError>> {
        Box::pin(async move {
            let all = EventFilter::default();
            Ok(match self {
                Self::AggregateId { aggregate_type, tenant } => {
                    has_event(db, EventFilter { aggregate_type, aggregate_id: Some(text), tenant, ..all }).await?
                }
                Self::CorrelationId { after } => {
                    has_event(db, EventFilter { correlation_id: Some(text), after, ..all }).await?
                }
                Self::EventType => EventDescriptor::find(text).is_some() || has_event_type(db, text).await?,
                #[cfg(feature = "sagas")]
                Self::SagaKey { saga } => crate::admin::sagas::find(db, saga, text).await?.is_some(),
                Self::Tenant => is_tenant(db, text).await?,
                Self::TimerOwner => !timers::list(db, Some(text), None, 1).await?.is_empty(),
            })
        })
    }
}

async fn has_event(db: &DatabaseConnection, filter: EventFilter<'_>) -> Result<bool, StoreError> {
    Ok(!events::search(db, &filter, 1).await?.events.is_empty())
}

/// Returns whether a parked or recent event has this type.
async fn has_event_type(db: &DatabaseConnection, name: &str) -> Result<bool, AdminError> {
    let schemas = installed_schemas(db).await?;
    let parked = RepairFilter { event_type: Some(name), ..RepairFilter::default() };
    if schemas.contains(&Schema::Inbox) {
        let consumers = StoreError::unless_denied(names::consumers(db).await)?.unwrap_or_default();
        for consumer in &consumers {
            if !repair::search(db, Target::Consumer(consumer), &parked, None, 1).await?.is_empty() {
                return Ok(true);
            }
        }
    }
    Ok(schemas.contains(&Schema::Outbox)
        && (has_event(db, EventFilter { event_type: Some(name), ..EventFilter::default() }).await?
            || !repair::search(db, Target::Outbox, &parked, None, 1).await?.is_empty()))
}

async fn is_tenant(db: &DatabaseConnection, name: &str) -> Result<bool, StoreError> {
    for schema in installed_schemas(db).await? {
        if StoreError::unless_denied(has_tenant(db, schema, name).await)? == Some(true) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns `given` without the spaces around it, and then in lower and upper case, as far as these differ from it.
fn other_spellings(given: &str) -> Vec<String> {
    let trimmed = trim(given);
    let mut spellings = Vec::new();
    for spelling in [trimmed.to_owned(), trimmed.to_lowercase(), trimmed.to_uppercase()] {
        if !spelling.is_empty() && spelling != given && !spellings.contains(&spelling) {
            spellings.push(spelling);
        }
    }
    spellings
}

/// Names the spaces around `given`, and its difference from the existing value `similar`.
fn describe(kind: &str, given: &str, similar: Option<&str>) -> Option<String> {
    let trimmed = trim(given);
    let problem = match (trimmed != given, similar.is_some_and(|similar| similar != trimmed)) {
        (true, true) => "starts or ends with a space, and has the wrong case",
        (true, false) => "starts or ends with a space",
        (false, true) => "has the wrong case",
        (false, false) => return None,
    };
    let suggestion = similar.map(|similar| format!("; did you mean `{similar}`?")).unwrap_or_default();
    Some(format!("{kind} `{given}` {problem}{suggestion}"))
}

fn join(names: &BTreeSet<String>) -> String {
    if names.is_empty() { "none".to_owned() } else { names.iter().map(String::as_str).collect::<Vec<_>>().join(", ") }
}
