//! Discards the parked occurrences of a job that is being removed.
//!
//! The job's type stays in the consumer's record, so that no replica passes an occurrence if the job returns.

use sea_orm::{ConnectionTrait as _, DatabaseConnection};
use uuid::Uuid;

use super::{
    parked::{ParkedEvents, RetryOrder},
    positions::Positions,
    processed::ProcessedEvents,
    repair::audit_statement,
    scope::{ConsumerScope, parked_for},
};
use crate::{
    db::{Decode as _, StoreError, TxError, autocommit, begin, read_committed},
    event::job::JOB_CONSUMER,
};

/// Returns the ordering keys under which the job has parked occurrences.
pub(crate) async fn parked_keys(db: &DatabaseConnection, name: &str) -> Result<Vec<String>, StoreError> {
    let sql = "SELECT DISTINCT ordering_key FROM outbox_consumer_parked WHERE consumer_name = $1 AND aggregate_id = $2";
    autocommit::fetch_all(db, &ConsumerScope::new(db, JOB_CONSUMER)?.statement(sql, [name.into()])).await
}

/// Records the parked occurrences under `key` as discarded, and advances the position past them.
pub(crate) async fn discard(db: &DatabaseConnection, key: &str, actor: &str, reason: &str) -> Result<(), StoreError> {
    let scope = ConsumerScope::new(db, JOB_CONSUMER)?;
    let dialect = scope.dialect();
    let processed = ProcessedEvents::new(scope.clone());
    let parked = ParkedEvents::new(scope.clone(), RetryOrder::Sequence);
    let tx = begin(db, read_committed(db)).await?;
    scope.set_timeouts(&tx).await?;
    let mut position = Positions::new(scope.clone()).lock(&tx, key).await?;
    let sql = format!(
        "SELECT event_id, aggregate_sequence FROM outbox_consumer_parked q WHERE {}",
        parked_for(dialect, "$2")
    );
    let rows = tx.query_all_raw(scope.key_statement(sql, key, [])).await?;
    for (event_id, sequence) in rows.decode::<(Uuid, i64)>()? {
        processed.resolve(&tx, event_id, true).await?;
        parked.remove(&tx, event_id).await?;
        tx.execute_raw(audit_statement(dialect, JOB_CONSUMER, event_id, None, ["discard", actor, reason])).await?;
        position = position.max(sequence);
    }
    let sql = "UPDATE outbox_consumer_positions SET last_sequence = $3, failing_since = NULL
               WHERE consumer_name = $1 AND ordering_key = $2";
    tx.execute_raw(scope.key_statement(sql, key, [position.into()])).await?;
    Ok(tx.commit().await.map_err(TxError::from_commit)?)
}
