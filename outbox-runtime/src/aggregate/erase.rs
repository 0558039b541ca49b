//! Erases the sensitive fields of an aggregate's events.

use std::collections::BTreeSet;

use futures_util::future::BoxFuture;
use sea_orm::DbErr;
use serde_json::json;
use uuid::Uuid;

use super::{
    ConnectionKind,
    error::SaveError,
    outgoing::{append_events, check_may_append, check_tenant},
    save_transaction::{self, EventIds, SaveFailure},
};
pub use crate::store::outbox::erasure::Erasure;
use crate::{
    clock,
    db::{ConnectionRef, Dialect},
    event::{
        Erased, Payload as _, TENANT_HEADER, Tenancy, changes::is_tracked, declared_rules, erase_headers,
        is_shared_sequence, names_of, with_tenant_prefix,
    },
    store::outbox::{
        append::NewEvent,
        erasure::{AggregateErasure, EraseFailure},
        tenants::{self, TenantSearch},
        timers::Owner,
    },
    telemetry::propagation,
};

/// An aggregate to erase, with the actor and reason for the audit log.
pub(crate) struct EraseRequest {
    pub(crate) aggregate: &'static str,
    pub(crate) sequence_name: &'static str,
    pub(crate) aggregate_id: Result<String, SaveError>,
    /// Whether an ID without a sequence belongs to this outbox, and therefore gets a marker.
    pub(crate) starts_sequence: bool,
    pub(crate) audit: [String; 2],
    /// Whether the ID may keep events outside the current scope. Has no effect with `tenant = false`.
    pub(crate) is_partial: bool,
}

pub(crate) fn erase_aggregate(
    tx: ConnectionKind<'_>,
    request: EraseRequest,
) -> BoxFuture<'_, Result<Erasure, SaveError>> {
    Box::pin(async move {
        let EraseRequest { aggregate, sequence_name, aggregate_id, starts_sequence, audit, is_partial } = request;
        let marker = aggregate_id.and_then(|id| {
            check_may_append(tx, aggregate)?;
            #[cfg(feature = "testing")]
            super::missing_events::cover(tx, aggregate, &id);
            let marker = new_marker(aggregate, sequence_name, id)?;
            if !(is_partial && propagation::is_tenant_missing(aggregate)) {
                check_tenant(aggregate)?;
            }
            if is_tracked(aggregate) {
                remember_erasure(tx, &marker)?;
            }
            Ok(marker)
        });
        let ids = EventIds::appended(marker.as_ref().map(std::slice::from_ref).unwrap_or_default());
        let work = async move |tx: ConnectionRef<'_>| -> Result<Erasure, SaveFailure> {
            // The caller may already have deleted the row, so an invalid key must fail the transaction.
            let marker = marker?;
            erase_on(tx, marker, starts_sequence, audit, is_partial).await
        };
        let (erasure, _) = save_transaction::run(aggregate, tx, ids, work).await?;
        Ok(erasure)
    })
}

/// Keeps the values out of the aggregate's later change events in this transaction.
fn remember_erasure(tx: ConnectionKind<'_>, marker: &NewEvent) -> Result<(), SaveError> {
    let aggregate = marker.aggregate_type;
    let Some(tx) = tx.as_tx() else {
        return Err(SaveError::Refused(format!(
            "cannot erase aggregate `{aggregate}` on a plain `DatabaseTransaction`, because a later write in it would \
             store the old values of its `changes` again; use `transact`"
        )));
    };
    tx.writes().erasures().push((aggregate, with_tenant_prefix(&marker.aggregate_id, &marker.headers).into_owned()));
    Ok(())
}

/// Returns the [`Erased`] event without its payload.
fn new_marker(
    aggregate_type: &'static str,
    sequence_name: &'static str,
    aggregate_id: String,
) -> Result<NewEvent, SaveError> {
    propagation::report_event();
    let event_id = Uuid::now_v7();
    let scope = propagation::headers();
    // Ignoring an invalid tenant would erase another aggregate.
    let mut headers =
        scope.build(&scope).map_err(|source| SaveError::Header { event_type: Erased::TYPE, event_id, source })?;
    erase_headers(&mut headers);
    if Tenancy::of(aggregate_type) == Tenancy::Ignored {
        headers.remove(TENANT_HEADER);
    }
    Ok(NewEvent {
        event_id,
        sequence_name,
        aggregate_type,
        aggregate_id,
        event_type: Erased::TYPE,
        schema_version: Erased::VERSION,
        payload: serde_json::Value::Null,
        headers,
        occurred_at: clock::now(),
    })
}

/// Boxed, so that the caller's future is provably `Send` for every lifetime of `tx`.
fn erase_on(
    tx: ConnectionRef<'_>,
    mut marker: NewEvent,
    starts_sequence: bool,
    [actor, reason]: [String; 2],
    is_partial: bool,
) -> BoxFuture<'_, Result<Erasure, SaveFailure>> {
    Box::pin(async move {
        let aggregate = marker.aggregate_type;
        let event_id = marker.event_id;
        let failed = move |source: DbErr| SaveError::Db { aggregate, source };
        let dialect = Dialect::of(&tx).map_err(|error| failed(DbErr::Custom(error.to_string())))?;
        let mut erasure = target(tx, dialect, &marker);
        if erasure.has_fixed_snapshot().await.map_err(failed)? {
            return Err(SaveError::Refused(format!(
                "cannot erase aggregate `{aggregate}` above READ COMMITTED; set `TxPolicy::isolation` in \
                 `transact_with`"
            ))
            .into());
        }
        let tenancy = Tenancy::of(aggregate);
        // Without a tenant, the erasure must either cover the ID's earlier tenants or fail.
        let seeks_tenants = erasure.tenant.is_none() && (tenancy == Tenancy::Ignored || !is_partial);
        let mut earlier = BTreeSet::new();
        if seeks_tenants {
            earlier = earlier_tenants(&erasure, tenancy).await.map_err(failed)?;
        }
        if starts_sequence || (tenancy == Tenancy::Ignored && !earlier.is_empty()) {
            erasure.ensure_sequence().await.map_err(failed)?;
        }
        let mut result = Erasure { sequence_name: marker.sequence_name.to_owned(), ..Erasure::default() };
        let names = names_of(aggregate, marker.sequence_name);
        let (last_without_tenant, shared) = clear(&mut erasure, &mut marker, &names, &mut result).await?;
        earlier.extend(shared);
        if seeks_tenants && !earlier.is_empty() && covers_tenants(tx, aggregate, tenancy).await? {
            for tenant in earlier {
                marker.headers.insert(TENANT_HEADER.to_owned(), tenant);
                clear(&mut target(tx, dialect, &marker), &mut marker, &names, &mut result).await?;
            }
        }
        // Only the operator knows which tenant these events belong to.
        if !is_partial
            && propagation::requires_tenant(aggregate)
            && erasure.has_events_without_tenant(&names, last_without_tenant).await.map_err(failed)?
        {
            return Err(SaveError::Refused(format!(
                "cannot erase aggregate `{aggregate}`: its ID also has events without a tenant; if they are this \
                 tenant's, first run `outbox erase {aggregate} ID --no-tenant --reason TEXT`; to keep them, pass \
                 `--tenant` and `--partial` instead"
            ))
            .into());
        }
        erasure.record(event_id, &actor, &reason, &result).await.map_err(failed)?;
        Ok(result)
    })
}

/// Selects the sequence of `marker`.
fn target<'a>(tx: ConnectionRef<'a>, dialect: Dialect, marker: &NewEvent) -> AggregateErasure<'a> {
    AggregateErasure {
        tx,
        dialect,
        sequence_name: marker.sequence_name,
        sequence_id: marker.sequence_id().into_owned(),
        aggregate_type: marker.aggregate_type,
        aggregate_id: marker.aggregate_id.clone(),
        tenant: marker.headers.get(TENANT_HEADER).cloned(),
    }
}

/// Clears the events of one tenant, or those without one, and appends their markers.
///
/// Returns what a shared sequence has kept of the ID: the number of its last event without a tenant, and its tenants.
fn clear<'a>(
    erasure: &'a mut AggregateErasure<'_>,
    marker: &'a mut NewEvent,
    names: &'a [&'static str],
    result: &'a mut Erasure,
) -> BoxFuture<'a, Result<(i64, BTreeSet<String>), SaveFailure>> {
    Box::pin(async move {
        let aggregate = erasure.aggregate_type;
        let mut last_without_tenant = 0_i64;
        let mut other_tenants = BTreeSet::new();
        // Consumers find their copies by the name in a marker, so each name needs one.
        for &name in names {
            (erasure.aggregate_type, marker.aggregate_type) = (name, name);
            let cleared = erasure.run(declared_rules(aggregate), result).await.map_err(|failure| match failure {
                EraseFailure::Db(source) => SaveError::Db { aggregate, source },
                EraseFailure::Event { event_id, event_type, schema_version, problem } => SaveError::Refused(format!(
                    "cannot erase event `{event_type}` version {schema_version} ({event_id}): {problem}"
                )),
            })?;
            last_without_tenant = last_without_tenant.max(cleared.last_without_tenant);
            other_tenants.extend(cleared.other_tenants);
            if let Some(erased) = &cleared.marker {
                marker.payload = json!(erased);
                append_events(aggregate, erasure.tx, std::slice::from_ref(&*marker)).await?;
                #[cfg(feature = "testing")]
                super::races::forget_events();
                result.markers.push(std::mem::replace(&mut marker.event_id, Uuid::now_v7()));
            }
        }
        (erasure.aggregate_type, marker.aggregate_type) = (aggregate, aggregate);
        Ok((last_without_tenant, other_tenants))
    })
}

/// Returns the tenants under which an ID without a tenant has timers, or a sequence of its own.
fn earlier_tenants<'a>(
    erasure: &'a AggregateErasure<'_>,
    tenancy: Tenancy,
) -> BoxFuture<'a, Result<BTreeSet<String>, DbErr>> {
    Box::pin(async move {
        // A service that never had tenants must not pay for a scan in each erasure.
        let search = if tenancy == Tenancy::Ignored { TenantSearch::Scan } else { TenantSearch::Remembered };
        let sequence_name = erasure.sequence_name;
        let owner = Owner::new(erasure.aggregate_type, sequence_name, erasure.aggregate_id.clone());
        // In the opposite order, both queries would miss a timer that fires between them.
        let mut found = owner.tenants(&erasure.tx, search).await?;
        if !is_shared_sequence(sequence_name) {
            found.extend(tenants::with_events(&erasure.tx, sequence_name, &erasure.aggregate_id, search).await?);
        }
        Ok(found)
    })
}

/// Returns whether an erasure without a tenant covers the ID's tenants. Fails if they may be the same aggregate or not.
async fn covers_tenants(tx: ConnectionRef<'_>, aggregate: &'static str, tenancy: Tenancy) -> Result<bool, SaveError> {
    let is_required =
        tenants::is_required(&tx, aggregate).await.map_err(|source| SaveError::Db { aggregate, source })?;
    let remedy = match (tenancy, is_required) {
        (Tenancy::Ignored, Some(true)) => {
            "its type was declared with `tenant`, so they may be other aggregates; if they are not, clear \
             `outbox_aggregates.requires_tenant`"
        }
        (Tenancy::Ignored, _) => return Ok(true),
        // A saga's key is used by one tenant after another.
        (Tenancy::Unknown, None) => return Ok(false),
        (Tenancy::Unknown, Some(_)) => "pass `--tenant` for each, and `--no-tenant` for the events without one",
        _ => {
            "add `tenant` to its `#[aggregate(…)]` if each one belongs to one tenant, or `tenant = false` if an ID \
             names the same one for all tenants; to keep them, pass `--no-tenant` on the command line"
        }
    };
    Err(SaveError::Refused(format!(
        "cannot erase aggregate `{aggregate}`: its ID also has events or timers under a tenant; {remedy}"
    )))
}
