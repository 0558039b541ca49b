//! Monitoring and controlling consumers.

use chrono::{DateTime, Utc};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, Statement};
use uuid::Uuid;

use super::{error::AdminError, migrations::installed_schemas, repair::Audit, subscriptions::unsubscribe};
use crate::{
    db::{Dialect, StoreError, TxError, begin, execute_audited, read_committed},
    store::{
        inbox::{
            documents::{Documents, FailingDocument},
            instances, lookup,
            record::{Record, Stage},
            registry::{self, Entry, Registry},
            repair::{self, audit_statement},
            states::Kind,
        },
        migrations::{Schema, read_inbox_id},
        outbox::{cursors, subscriptions},
        stats::consumers::list,
    },
    telemetry::shell_word,
    transport::StartFrom,
};

/// What [`remove_consumer`] does with the consumer's inbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum InboxPolicy {
    /// Keeps it, so that the consumer continues without repeating an event or a successful call if it starts again.
    /// Until then, no erasure is reported as finished. The consumer must have no parked events.
    Keep,
    /// Deletes its start, positions, processed and parked events, and effects. A later consumer of that name is new.
    /// Saga instances and their buffered events remain, and so does the audit log.
    Delete,
}

impl InboxPolicy {
    /// Refuses a removal that would keep parked events, because no erasure would reach them.
    #[doc(hidden)]
    pub async fn check(self, db: &DatabaseConnection, name: &str) -> Result<(), AdminError> {
        let entry = find(db, name).await?;
        if self == Self::Delete || entry.record.is_index() || lookup::count_parked(db, &entry.name).await? == 0 {
            return Ok(());
        }
        let quoted = shell_word(name);
        Err(AdminError::Refused(format!(
            "cannot remove consumer `{name}`: no erasure would reach its parked events; repair those in \
             `outbox parked list --consumer {quoted}` while it runs, or pass `--delete-inbox` to delete them"
        )))
    }
}

/// Pauses a consumer until it is [resumed](resume_consumer), even across restarts, and records this in the audit log.
/// Returns `false` and changes nothing if it is already paused.
///
/// This does not wait for the instances. Within about two seconds, they stop starting deliveries, retries and saga
/// deadlines; running handlers finish. They stay ready. Events wait in the feed, or in the broker, whose retention
/// must outlast the pause.
///
/// # Errors
/// Returns [`AdminError::NotFound`], [`AdminError::Invalid`] or [`AdminError::Store`].
#[doc(alias = "suspend")]
pub async fn pause_consumer(db: &DatabaseConnection, name: &str, audit: Audit<'_>) -> Result<bool, AdminError> {
    set_paused(db, name, true, audit).await
}

/// Ends a [pause](pause_consumer) and records this in the audit log. Returns `false` and changes nothing if the
/// consumer is not paused.
///
/// # Errors
/// Returns [`AdminError::NotFound`], [`AdminError::Invalid`] or [`AdminError::Store`].
pub async fn resume_consumer(db: &DatabaseConnection, name: &str, audit: Audit<'_>) -> Result<bool, AdminError> {
    set_paused(db, name, false, audit).await
}

async fn set_paused(
    db: &DatabaseConnection,
    name: &str,
    is_paused: bool,
    audit: Audit<'_>,
) -> Result<bool, AdminError> {
    audit.validate_for(db)?;
    let name = find(db, name).await?.name;
    // The pause of a removed consumer would be invisible.
    if !list(db).await?.iter().any(|consumer| consumer.name == name) {
        return Err(AdminError::unknown_consumer(&name));
    }
    if !is_paused {
        // A quiet instance that has died during the pause would otherwise stay `paused` for the rest of its promise.
        instances::challenge(db, &name, None).await?;
    }
    let statements = vec![registry::set_paused(Dialect::of(db)?, &name, is_paused)];
    Ok(execute(db, &name, if is_paused { "pause" } else { "resume" }, audit, statements).await?)
}

/// Gives a waiting consumer its start, and records this in the audit log. Running
/// instances begin within about a second. Changes nothing if the consumer already has this start.
///
/// # Errors
/// Returns [`AdminError::Refused`] if it has begun at another start or is a projection,
/// [`AdminError::NotFound`], [`AdminError::Invalid`] or [`AdminError::Store`].
pub async fn start_consumer(
    db: &DatabaseConnection,
    name: &str,
    start: StartFrom,
    audit: Audit<'_>,
) -> Result<(), AdminError> {
    audit.validate_for(db)?;
    let entry = find(db, name).await?;
    if !matches!(entry.record.kind(), Kind::Consumer | Kind::Index) {
        return Err(AdminError::not_for_projection(name));
    }
    let change = |record: &mut Record, now| record.set_start(start.resolve(now));
    let is_set = update(db, &entry.name, ["start", &format!("{start:?}")], audit, &change).await?;
    if is_set {
        Ok(())
    } else {
        Err(AdminError::Refused(format!("cannot change the start of consumer `{name}`: it has already started")))
    }
}

/// Declares that a consumer or projection no longer handles an event type, and records this in the audit log. Returns
/// the number of its parked events, or `None` if the type was not stored.
///
/// Its events that were parked for lack of a handler become due, also if the program does not link their type. An
/// instance that starts with a handler for the type stores it again, and a [verification](super::verify) then reports
/// those events as unhandled.
///
/// # Errors
/// Returns [`AdminError::NotFound`], [`AdminError::Invalid`] or [`AdminError::Store`].
pub async fn drop_event_type(
    db: &DatabaseConnection,
    name: &str,
    event_type: &str,
    audit: Audit<'_>,
) -> Result<Option<u64>, AdminError> {
    audit.validate_for(db)?;
    let name = find(db, name).await?.name;
    let parked = repair::count_parked(db, &name, event_type).await?;
    let change = |record: &mut Record, _| record.drop_event_type(event_type);
    let is_dropped = update(db, &name, ["drop_type", event_type], audit, &change).await?;
    repair::retry_unhandled(db, &name).await?;
    Ok(is_dropped.then_some(parked))
}

/// Makes an index send the documents of all rows again, and records this in the audit log. Does not wait for the fill,
/// and restarts an unfinished one.
///
/// The active instance runs the fill, and that may be an old replica. For a release that changes the documents, set a
/// new [`revision`](crate::consumer::ConsumerBuilder::revision) instead. Live changes continue during a fill. A
/// document that has no row stays in the index.
///
/// # Errors
/// Returns [`AdminError::NotFound`] for an unknown name, [`AdminError::Refused`] if it is not an index,
/// [`AdminError::Invalid`] for a blank actor or reason, or [`AdminError::Store`].
#[doc(alias("reindex", "backfill"))]
pub async fn fill_index(db: &DatabaseConnection, name: &str, audit: Audit<'_>) -> Result<(), AdminError> {
    audit.validate_for(db)?;
    let name = find_index(db, name).await?;
    let change = |record: &mut Record, _| {
        record.begin_fill();
        true
    };
    update(db, &name, ["fill", "all documents"], audit, &change).await?;
    Ok(())
}

/// Returns up to `limit` documents that an index has failed to load or send, starting with the most attempts.
///
/// A document leaves the list once it is sent or deleted. An outage also adds a document every few seconds.
///
/// # Errors
/// Returns [`AdminError::Refused`], [`AdminError::NotFound`] or [`AdminError::Store`].
pub async fn failing_documents(
    db: &DatabaseConnection,
    name: &str,
    limit: u32,
) -> Result<Vec<FailingDocument>, AdminError> {
    let documents = Documents::of(db, &find_index(db, name).await?)?;
    Ok(documents.failing(db, limit).await?)
}

/// Returns the stored name of an index.
async fn find_index(db: &DatabaseConnection, name: &str) -> Result<String, AdminError> {
    let entry = find(db, name).await?;
    if entry.record.is_index() { Ok(entry.name) } else { Err(AdminError::not_an_index(name)) }
}

/// Removes a stopped consumer or projection, and records this in the audit log.
///
/// It is no longer reported, a pause ends, and its subscription to the database transport in `db` is
/// [removed](unsubscribe). Delete a broker's queue or group yourself. If this call is interrupted, repeat it.
/// A projection's tables keep their rows, but no longer have an owner. The inbox of an external index is always
/// deleted, because its documents may be gone when it returns.
///
/// No later erasure would reach the consumer's effect responses, errors, or the payloads and reasons of its repairs, so
/// they are always cleared. A projection that returns therefore repeats none of its repairs in a rebuild.
///
/// An idle instance that runs alone writes no heartbeats, so its crash may not have been noticed. This call then asks
/// it for one, and succeeds when it is repeated 30 seconds later.
///
/// # Errors
/// Returns [`AdminError::InUse`] until all instances count as stopped, [`AdminError::Refused`] if parked events would remain,
/// [`AdminError::NotFound`], [`AdminError::Invalid`] or [`AdminError::Store`].
pub async fn remove_consumer(
    db: &DatabaseConnection,
    name: &str,
    inbox: InboxPolicy,
    audit: Audit<'_>,
) -> Result<(), AdminError> {
    audit.validate_for(db)?;
    let entry = find(db, name).await?;
    let is_leased = entry.is_leased();
    let Entry { name, record, .. } = entry;
    // The subscription may belong to a consumer of the same name in another database.
    let mut subscription = None;
    if installed_schemas(db).await?.contains(&Schema::Outbox)
        && let Some(found) = subscriptions::find(db, &name).await?
        && (found.inbox_id.is_empty() || found.inbox_id == read_inbox_id(db).await?)
    {
        subscription = Some(found.id);
        cursors::challenge(db, found.id, None, cursors::DEFAULT_LEASE).await?;
    }
    instances::challenge(db, &name, None).await?;
    if is_leased || list(db).await?.iter().any(|consumer| consumer.name == name && !consumer.instances.is_empty()) {
        return Err(AdminError::consumer_running(&name));
    }
    inbox.check(db, &name).await?;
    if subscription.is_some() {
        unsubscribe(db, &name, audit).await?;
    }
    // Such a projection has no inbox to keep, and its record would hide one that is renamed to its name.
    let has_only_waited = record.stage() == Stage::New && record.projection.table_conflict().is_some();
    let deletes_inbox = inbox == InboxPolicy::Delete || has_only_waited || record.is_index();
    let statements = repair::removal(Dialect::of(db)?, &name, deletes_inbox);
    execute(db, &name, "remove", audit, statements).await?;
    Ok(())
}

/// Returns the consumer with this name or alias.
pub(super) async fn find(db: &DatabaseConnection, name: &str) -> Result<Entry, AdminError> {
    let found = registry::find(db, name).await?;
    found.ok_or_else(|| AdminError::unknown_consumer(name))
}

/// Passes the record and the database's time to `change`, and returns its result. Audits any change.
async fn update(
    db: &DatabaseConnection,
    name: &str,
    [kind, subject]: [&str; 2],
    audit: Audit<'_>,
    change: &(dyn Fn(&mut Record, DateTime<Utc>) -> bool + Sync),
) -> Result<bool, StoreError> {
    let registry = Registry::of(db, name)?;
    let fields = [kind, audit.actor, audit.reason];
    let tx = begin(db, read_committed(db)).await?;
    let mut entry = registry.lock(&tx).await?;
    let before = entry.record.clone();
    let result = change(&mut entry.record, entry.now);
    if entry.record != before {
        registry.write(&tx, &entry).await?;
        tx.execute_raw(audit_statement(Dialect::of(db)?, name, Uuid::nil(), Some(subject), fields)).await?;
    }
    tx.commit().await.map_err(TxError::from_commit)?;
    Ok(result)
}

/// Runs `statements` in a transaction, with an audit entry if they change a row. Returns whether they did.
async fn execute(
    db: &DatabaseConnection,
    name: &str,
    kind: &str,
    audit: Audit<'_>,
    statements: Vec<Statement>,
) -> Result<bool, StoreError> {
    let entry = audit_statement(Dialect::of(db)?, name, Uuid::nil(), None, [kind, audit.actor, audit.reason]);
    execute_audited(db, statements, entry).await
}
