//! Monitoring and controlling consumers.

use sea_orm::{ConnectionTrait as _, DatabaseConnection, Statement};
use uuid::Uuid;

use super::{error::AdminError, repair::Audit};
use crate::{
    db::{Dialect, StoreError, Tx, read_committed},
    store::{
        inbox::{instances, repair::audit_statement},
        stats::consumers::{ConsumerHealth, list},
    },
};

/// Reports the health of the consumers in this database, ordered by name.
///
/// A consumer appears when it first starts with a source, and stays until it is [retired](retire_consumer). Replays
/// and `testing::deliver_pending` do not add one.
///
/// # Errors
/// Returns [`StoreError`] if the inbox tables are missing or a query fails.
#[doc(alias("consumer lag", "heartbeat"))]
pub async fn consumer_health(db: &DatabaseConnection) -> Result<Vec<ConsumerHealth>, StoreError> {
    list(db).await
}

/// Pauses a consumer until it is [resumed](resume_consumer), even across restarts, and records this in the audit log.
/// Returns `false` and changes nothing if it is already paused.
///
/// This does not wait for the instances. Within about a second, they stop starting deliveries, retries and saga
/// deadlines; running handlers finish. They stay ready. Events wait in the broker, whose retention must outlast the
/// pause. Replays are not affected.
///
/// # Errors
/// Returns [`AdminError::UnknownConsumer`], [`AdminError::InvalidAudit`] or [`AdminError::Store`].
#[doc(alias = "suspend")]
pub async fn pause_consumer(db: &DatabaseConnection, name: &str, audit: Audit<'_>) -> Result<bool, AdminError> {
    audit.validate()?;
    find(db, name).await?;
    let statements = vec![instances::pause(Dialect::of(db)?, name)];
    Ok(Box::pin(change(db, name, "pause", audit, statements)).await?)
}

/// Ends a [pause](pause_consumer) and records this in the audit log. Returns `false` and changes nothing if the
/// consumer is not paused.
///
/// # Errors
/// Returns [`AdminError::UnknownConsumer`], [`AdminError::InvalidAudit`] or [`AdminError::Store`].
pub async fn resume_consumer(db: &DatabaseConnection, name: &str, audit: Audit<'_>) -> Result<bool, AdminError> {
    audit.validate()?;
    find(db, name).await?;
    let statements = vec![instances::resume(Dialect::of(db)?, name)];
    Ok(Box::pin(change(db, name, "resume", audit, statements)).await?)
}

/// Stops reporting a consumer that is no longer expected to run, and records this in the audit log.
///
/// Its inbox, parked events and subscription remain, and a pause ends. It is reported again if it starts.
///
/// # Errors
/// Returns [`AdminError::UnknownConsumer`], [`AdminError::ConsumerRunning`] until all instances count as stopped,
/// [`AdminError::InvalidAudit`] or [`AdminError::Store`].
pub async fn retire_consumer(db: &DatabaseConnection, name: &str, audit: Audit<'_>) -> Result<(), AdminError> {
    audit.validate()?;
    if !find(db, name).await?.instances.is_empty() {
        return Err(AdminError::ConsumerRunning(name.to_owned()));
    }
    let dialect = Dialect::of(db)?;
    let statements = vec![instances::retire(dialect, name), instances::resume(dialect, name)];
    Box::pin(change(db, name, "retire", audit, statements)).await?;
    Ok(())
}

async fn find(db: &DatabaseConnection, name: &str) -> Result<ConsumerHealth, AdminError> {
    let found = list(db).await?.into_iter().find(|consumer| consumer.name == name);
    found.ok_or_else(|| AdminError::UnknownConsumer(name.to_owned()))
}

/// Runs `statements` in a transaction, with an audit entry if they change a row. Returns whether they did.
async fn change(
    db: &DatabaseConnection,
    name: &str,
    kind: &str,
    audit: Audit<'_>,
    statements: Vec<Statement>,
) -> Result<bool, StoreError> {
    let entry = audit_statement(Dialect::of(db)?, name, Uuid::nil(), None, [kind, audit.actor, audit.reason]);
    let tx = Tx::open(db, read_committed(db)).await?;
    let attempt = async {
        let mut is_changed = false;
        for statement in statements {
            is_changed |= tx.execute_raw(statement).await?.rows_affected() > 0;
        }
        if is_changed {
            tx.execute_raw(entry).await?;
        }
        Ok::<_, StoreError>(is_changed)
    };
    let result = attempt.await;
    if result.is_ok() {
        tx.finish().await?;
    } else {
        tx.abort().await;
    }
    result
}
