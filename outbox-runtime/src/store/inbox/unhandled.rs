//! Finds the events that a consumer has passed without applying them, and resolves the findings of a verification.
//!
//! A verification repairs through the inbox. It parks copies from the log, so it needs no broker, and retries, effects
//! and erasure work as usual. A `late` row bypasses the ordering checks.

use std::time::Duration;

use chrono::{DateTime, Utc};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbErr};
use uuid::Uuid;

use super::{
    erasure::Erasures,
    instances::InstanceRow,
    parked::{ParkReason, ParkState, ParkedEvents, RetryOrder},
    positions::Positions,
    processed::{GIVEN_UP, ProcessedEvents},
    record::Record,
    registry::Registry,
    repair::audit_statement,
    scope::ConsumerScope,
};
use crate::{
    db::{Dialect, FromRow, Row as _, StoreError, Tx, TxError, autocommit, begin, read_committed},
    event::{ANY_EVENT_TYPE, Envelope, changes::CHANGED_EVENT, is_erasure},
};

/// An event that had no handler, that an operator has skipped, or that was given up.
#[derive(Clone, Debug, FromRow)]
pub(crate) struct UnhandledRow {
    pub(crate) event_id: Uuid,
    pub(crate) unhandled_type: String,
    #[row("skipped")]
    pub(crate) is_skipped: bool,
    pub(crate) processed_at: DateTime<Utc>,
}

/// Returns up to 1,000 events that were given up or have a handler now, and are not parked, ordered by ID.
pub(crate) async fn page(
    db: &DatabaseConnection,
    consumer: &str,
    record: &Record,
    after: Option<Uuid>,
) -> Result<Vec<UnhandledRow>, StoreError> {
    let scope = ConsumerScope::new(db, consumer)?;
    let dialect = scope.dialect();
    let names = record.coverage.event_types().keys().cloned().chain([GIVEN_UP.to_owned()]);
    let types = (!record.coverage.handles(ANY_EVENT_TYPE)).then(|| dialect.list(names));
    let is_handled = match types {
        Some(_) => dialect.in_list("unhandled_type", "$3"),
        None if record.coverage.handles(CHANGED_EVENT) => "1 = 1".to_owned(),
        None => format!("unhandled_type <> '{CHANGED_EVENT}'"),
    };
    let sql = format!(
        "SELECT event_id, unhandled_type, skipped, processed_at FROM outbox_consumer_processed e
         WHERE consumer_name = $1 AND event_id > $2 AND unhandled_type IS NOT NULL AND {is_handled}
           AND (SELECT 1 FROM outbox_consumer_parked q WHERE q.consumer_name = $1 AND q.event_id = e.event_id) IS NULL
         ORDER BY event_id LIMIT 1000"
    );
    autocommit::fetch_all(db, &scope.event_statement(sql, after.unwrap_or_default(), types)).await
}

/// Parks an event as due, so that the consumer applies it. A `late` one is applied regardless of the position.
///
/// Returns `false` if the event is parked or dismissed, may have been applied, or would be a sequence conflict, or if
/// a projection's generation has changed.
pub(crate) async fn enqueue(
    db: &DatabaseConnection,
    consumer: &str,
    record: &Record,
    event: &Envelope,
    late: bool,
) -> Result<bool, StoreError> {
    let scope = ConsumerScope::new(db, consumer)?;
    let tx = Tx::open(db, read_committed(db)).await?;
    let result = park(&tx, &scope, record, event, late).await;
    if matches!(result, Ok(true)) {
        tx.finish().await?;
    } else {
        tx.abort().await;
    }
    Ok(result?)
}

async fn park(tx: &Tx, scope: &ConsumerScope, record: &Record, event: &Envelope, late: bool) -> Result<bool, DbErr> {
    scope.set_timeouts(tx).await?;
    if record.is_projection()
        && Registry::new(scope.clone(), InstanceRow::new(scope.clone()))
            .share_generation(tx)
            .await?
            .is_none_or(|fence| fence.generation != record.generation())
    {
        return Ok(false);
    }
    let context = &event.context;
    let key = event.context.ordering_key().to_string();
    let is_passed = context.aggregate_sequence <= Positions::new(scope.clone()).lock(tx, &key).await?;
    let sql = "SELECT unhandled_type FROM outbox_consumer_processed WHERE consumer_name = $1 AND event_id = $2";
    let is_owed = match tx.query_one_raw(scope.event_statement(sql, context.event_id, [])).await? {
        Some(row) => late && row.get::<Option<String>>("unhandled_type")?.is_some_and(|name| name != GIVEN_UP),
        None if late || (is_passed && record.policy().is_unordered) => {
            !Positions::new(scope.clone()).evidence(tx, &key, context).await?.may_have_expired
        }
        None => !is_passed,
    };
    if !is_owed {
        return Ok(false);
    }
    let erasures = Erasures::new(scope.clone());
    let mut parked = ParkedEvents::new(scope.clone(), RetryOrder::Sequence);
    parked.clears_secrets = record.is_read_model();
    if is_erasure(event) {
        erasures.apply(tx, event).await?;
        // As in a delivery, an erasure must not begin a filtered sequence.
        if !record.coverage.has_always_read(context.ordering_key().name) {
            Positions::new(scope.clone()).join_after(tx, &key, context.aggregate_sequence).await?;
        }
    }
    let erased = erasures.erased_copy(tx, event).await?;
    let reason = ParkReason::BehindParked;
    let retry_after = Some(Duration::ZERO);
    let state = ParkState { reason, attempts: 0, retry_after, error: None };
    let is_new = parked.insert(tx, erased.as_ref().unwrap_or(event), &state).await?;
    // A consumer that has passed the event without ordering may enforce the order by now.
    if is_new && (late || is_passed) {
        tx.execute_raw(scope.event_statement(MARK_LATE, context.event_id, [])).await?;
    }
    Ok(is_new)
}

const MARK_LATE: &str = "UPDATE outbox_consumer_parked SET late = true WHERE consumer_name = $1 AND event_id = $2";

/// Lets a parked event bypass the ordering checks.
pub(crate) async fn mark_late(tx: &Tx, consumer: &str, event_id: Uuid) -> Result<(), StoreError> {
    tx.execute_raw(ConsumerScope::new(tx, consumer)?.event_statement(MARK_LATE, event_id, [])).await?;
    Ok(())
}

/// Records events as skipped for good, unless they are applied or parked. Returns the number of changed events.
///
/// With `audit`, also adds each dismissal to the history of repairs, where a rebuild finds it.
pub(crate) async fn dismiss(
    db: &DatabaseConnection,
    consumer: &str,
    ids: &[Uuid],
    audit: Option<[&str; 3]>,
) -> Result<u64, StoreError> {
    let scope = ConsumerScope::new(db, consumer)?;
    let processed = ProcessedEvents::new(scope.clone());
    let parked = ParkedEvents::new(scope, RetryOrder::Sequence);
    let mut dismissed = 0;
    for chunk in ids.chunks(100) {
        let tx = begin(db, read_committed(db)).await?;
        for &event_id in chunk {
            if parked.get(&tx, event_id).await?.is_none() && processed.resolve(&tx, event_id, true).await? {
                dismissed += 1;
                if let Some(fields) = audit {
                    tx.execute_raw(audit_statement(Dialect::of(db)?, consumer, event_id, None, fields)).await?;
                }
            }
        }
        tx.commit().await.map_err(TxError::from_commit)?;
    }
    Ok(dismissed)
}

/// Advances a position past the lost events `first..=last`. Returns `false` unless `first` is next.
pub(crate) async fn pass(
    db: &DatabaseConnection,
    consumer: &str,
    key: &str,
    first: i64,
    last: i64,
) -> Result<bool, StoreError> {
    let scope = ConsumerScope::new(db, consumer)?;
    let positions = Positions::new(scope.clone());
    let tx = begin(db, read_committed(db)).await?;
    scope.set_timeouts(&tx).await?;
    if positions.lock(&tx, key).await? != first.saturating_sub(1) {
        tx.rollback().await?;
        return Ok(false);
    }
    positions.advance(&tx, key, last).await?;
    ParkedEvents::new(scope, RetryOrder::Sequence).unblock_head(&tx, key, last).await?;
    tx.commit().await.map_err(TxError::from_commit)?;
    Ok(true)
}
