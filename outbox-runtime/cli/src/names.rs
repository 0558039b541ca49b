//! Rejects misspelled consumers, tenants, aggregate types and event types, which would silently match no events.

use std::{collections::BTreeSet, io::Write};

use outbox_runtime::{
    admin::{
        self, Schema,
        repair::{self, RepairFilter, Target},
        unstable::{events::EventFilter, shell_word, spelling},
    },
    event::EventDescriptor,
};
use sea_orm::DatabaseConnection;

use super::{broker::DATABASE, error::CliError, output::escape};

/// Writes the likely reasons why `filter` has selected no events to `err`.
pub(super) async fn explain_empty(
    db: &DatabaseConnection,
    filter: &EventFilter<'_>,
    err: &mut (dyn Write + Send),
) -> Result<(), CliError> {
    let mut causes = spelling::of_events(db, filter).await?;
    // Any type can have tenants, and finding them would scan the log.
    if causes.is_empty() && filter.aggregate_id.is_some() && filter.tenant.is_none() && !filter.without_tenant {
        causes.push("if the aggregate belongs to a tenant, add --tenant".to_owned());
    }
    for cause in causes {
        let _ = writeln!(err, "warning: no events found; {}", escape(&cause));
    }
    Ok(())
}

/// Returns an error with `message`, followed by the misspellings that have caused it.
pub(super) fn with_causes(message: String, causes: impl IntoIterator<Item = String>) -> CliError {
    std::iter::once(message).chain(causes).collect::<Vec<_>>().join("; ").into()
}

/// Returns the first name of the consumer with this name or alias.
pub(super) async fn check_consumer(db: &DatabaseConnection, name: &str) -> Result<String, CliError> {
    let known = admin::unstable::consumers(db).await?;
    let name = if known.contains(name) { name.to_owned() } else { first_name(db, name).await };
    check("consumer", &name, &known).map(|()| name)
}

/// Resolves an alias. Returns other names unchanged, and all names if the database has no readable inbox.
pub(super) async fn first_name(db: &DatabaseConnection, name: &str) -> String {
    let consumers = admin::consumer_health(db).await.unwrap_or_default();
    let renamed = consumers.into_iter().find(|consumer| consumer.alias.as_deref() == Some(name));
    renamed.map_or_else(|| name.to_owned(), |consumer| consumer.name)
}

/// Checks the recipient of a replay to the destination `to`. Returns a warning if the name cannot be checked.
pub(super) async fn check_recipient(db: &DatabaseConnection, to: &str, name: &str) -> Result<Option<String>, CliError> {
    if to == DATABASE {
        let known: BTreeSet<_> =
            admin::unstable::subscriptions(db).await?.into_iter().map(|found| found.consumer).collect();
        let name = if known.contains(name) { name.to_owned() } else { first_name(db, name).await };
        check("subscription", &name, &known)?;
        let consumers = admin::consumer_health(db).await.unwrap_or_default();
        let has_switched = consumers.iter().any(|consumer| consumer.name == name && consumer.uses_broker);
        let warning = || format!("consumer `{}` has switched to a broker; pass that broker to --to", escape(&name));
        return Ok(has_switched.then(warning));
    }
    // A broker's consumer may use another database, and this one may have no inbox that the role can read.
    let known = admin::unstable::consumers(db).await.unwrap_or_default();
    Ok((!known.contains(name)).then(|| {
        format!(
            "cannot check consumer `{}`, which was not found in this database (known consumers: {}); if the name is \
             misspelled, no consumer processes the events",
            escape(name),
            format_list(&known)
        )
    }))
}

pub(super) async fn check_aggregate_type(
    db: &DatabaseConnection,
    target: Target<'_>,
    name: Option<&str>,
) -> Result<(), CliError> {
    let Some(name) = name else { return Ok(()) };
    let known = if target == Target::Outbox {
        let known = admin::unstable::aggregate_types(db, Schema::Outbox).await?;
        // The new name of a renamed aggregate appears only in its events, unless `migrate` has declared it.
        let mut filter = EventFilter::default();
        filter.aggregate_type = Some(name);
        if !known.contains(name) && !admin::unstable::events::list(db, &filter, 1).await?.is_empty() {
            return Ok(());
        }
        known
    } else {
        let mut known = admin::unstable::aggregate_types(db, Schema::Inbox).await?;
        // Also accept a type that has not reached any consumer yet.
        if !known.contains(name) && admin::unstable::installed_schemas(db).await?.contains(&Schema::Outbox) {
            known.extend(admin::unstable::aggregate_types(db, Schema::Outbox).await?);
        }
        known
    };
    check("aggregate type", name, &known)
}

/// Accepts a type that is linked into this program, or that has an event in the log or parked in `target`.
pub(super) async fn check_event_type(
    db: &DatabaseConnection,
    target: Target<'_>,
    name: Option<&str>,
) -> Result<(), CliError> {
    let Some(name) = name.filter(|name| EventDescriptor::find(name).is_none()) else { return Ok(()) };
    let mut parked = RepairFilter::default();
    parked.event_type = Some(name);
    let mut logged = EventFilter::default();
    logged.event_type = Some(name);
    if !repair::search(db, target, &parked, None, 1).await?.is_empty()
        || (target == Target::Outbox && !admin::unstable::events::list(db, &logged, 1).await?.is_empty())
    {
        return Ok(());
    }
    let message = match target {
        Target::Outbox => format!("the log has no events of type `{name}`; see `outbox events list`"),
        Target::Consumer(consumer) => format!(
            "consumer `{consumer}` has parked no events of type `{name}`; see \
             `outbox parked groups --consumer {quoted}`",
            quoted = shell_word(consumer)
        ),
    };
    Err(with_causes(message, spelling::of_event_type(db, Some(name)).await?))
}

/// Accepts a tenant that has an event parked in `target`, or an aggregate that this database has recorded.
pub(super) async fn check_known_tenant(
    db: &DatabaseConnection,
    target: Target<'_>,
    tenant: Option<&str>,
) -> Result<(), CliError> {
    let Some(name) = tenant else { return Ok(()) };
    let mut parked = RepairFilter::default();
    parked.tenant = tenant;
    if !repair::search(db, target, &parked, None, 1).await?.is_empty() {
        return Ok(());
    }
    for schema in admin::unstable::installed_schemas(db).await? {
        if admin::unstable::has_tenant(db, schema, name).await? {
            return Ok(());
        }
    }
    let cause = spelling::of_tenant(db, tenant).await?.unwrap_or_else(|| "check the spelling".to_owned());
    Err(format!("unknown tenant `{name}`: this database has no record of its aggregates; {cause}").into())
}

/// Refuses an ID without a tenant if its type requires one. It would select another aggregate, from before the tenants.
pub(super) async fn check_tenant(db: &DatabaseConnection, selected: &[&str]) -> Result<(), CliError> {
    let types = admin::unstable::tenant_types(db).await?;
    match selected.iter().find(|name| types.contains(**name)) {
        Some(name) => Err(CliError::Usage(format!(
            "aggregate type `{}` has tenants; add --tenant, or --no-tenant for events that were saved without one",
            escape(name)
        ))),
        None => Ok(()),
    }
}

fn check(kind: &str, name: &str, known: &BTreeSet<String>) -> Result<(), CliError> {
    if known.contains(name) {
        return Ok(());
    }
    Err(spelling::unknown(kind, name, known).into())
}

pub(super) fn format_list(names: &BTreeSet<String>) -> String {
    if names.is_empty() {
        "none".to_owned()
    } else {
        names.iter().map(|name| escape(name)).collect::<Vec<_>>().join(", ")
    }
}
