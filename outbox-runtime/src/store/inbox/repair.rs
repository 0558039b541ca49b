//! Operator repairs of parked events and positions, and their history (`outbox_consumer_repairs`).
//!
//! Events parked as `behind_parked` need no repair of their own, so they can be neither listed nor repaired.

use chrono::{DateTime, Utc};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbErr, QueryResult, Statement};
use serde_json::json;
use uuid::Uuid;

use super::{
    envelope,
    parked::{ParkedEvents, RetryOrder},
    positions::Positions,
    processed::ProcessedEvents,
    registry,
    scope::{ConsumerScope, aggregate_key, parked_for},
    secrets,
};
use crate::{
    db::{
        Decode as _, Dialect, FromRow, Insert, Row as _, StoreError, TransactionGuard, TxError, autocommit, begin,
        read_committed,
    },
    event::{ANY_EVENT_TYPE, ERASED_TEXT, Envelope, secret},
    store::{parked_event::Reason, parked_selection::ParkedSelection, preview},
};

/// Returns the query for the event `$2`, unless it is only blocked by an earlier one.
fn select_repairable(dialect: Dialect) -> String {
    format!("{} AND reason <> 'behind_parked'", select_parked(dialect))
}

fn select_parked(dialect: Dialect) -> String {
    format!(
        "SELECT event_id, aggregate_type, aggregate_id, aggregate_sequence, {} AS envelope, reason, attempt_count,
           since, ordering_key, (SELECT count(*) FROM outbox_consumer_repairs r
             WHERE r.consumer_name = outbox_consumer_parked.consumer_name AND r.event_id = outbox_consumer_parked.event_id) AS revision
         FROM outbox_consumer_parked WHERE consumer_name = $1 AND event_id = $2",
        preview::as_text(dialect, "envelope")
    )
}

/// A parked event, with the columns needed to repair it.
#[derive(Clone, Debug, FromRow)]
pub(crate) struct ParkedRow {
    pub(crate) event_id: Uuid,
    pub(crate) ordering_key: String,
    pub(crate) aggregate_type: String,
    pub(crate) aggregate_id: String,
    pub(crate) aggregate_sequence: i64,
    /// The envelope with a [preview] of its payload, or the error from decoding it.
    #[row(with = preview_envelope)]
    pub(crate) envelope: Result<Envelope, String>,
    pub(crate) reason: Reason,
    #[row("attempt_count")]
    pub(crate) attempts: u32,
    pub(crate) since: DateTime<Utc>,
    /// The number of earlier repairs.
    pub(crate) revision: i64,
}

fn preview_envelope(row: &QueryResult) -> Result<Envelope, String> {
    envelope::decode_with(&row.get::<String>("envelope").map_err(|error| error.to_string())?, preview::parse)
}

/// Returns the event if it is parked and not merely blocked by an earlier one.
pub(crate) async fn find(
    db: &DatabaseConnection,
    consumer: &str,
    event_id: Uuid,
) -> Result<Option<ParkedRow>, StoreError> {
    let scope = ConsumerScope::new(db, consumer)?;
    autocommit::fetch_optional(db, &scope.event_statement(select_repairable(scope.dialect()), event_id, [])).await
}

/// Makes the selected events of `consumer` due. Returns their number.
pub(crate) async fn retry_all(
    db: &DatabaseConnection,
    consumer: &str,
    selection: &ParkedSelection<'_>,
    [actor, reason]: [&str; 2],
) -> Result<u64, StoreError> {
    let scope = ConsumerScope::new(db, consumer)?;
    let filter = json!({
        "aggregate_type": selection.aggregate_type,
        "tenant": selection.filter.tenant,
        "event_type": selection.filter.event_type,
        "reason": selection.filter.reason.map(Reason::as_str),
        "error": selection.filter.error,
        "error_group": selection.filter.error_group,
    })
    .to_string();
    // The entry comes first, so that a crash cannot leave a retry unrecorded.
    let entry = audit_statement(scope.dialect(), consumer, Uuid::nil(), Some(&filter), ["retry_all", actor, reason]);
    autocommit::execute(db, &entry).await?;
    let (condition, values) = selection.condition(scope.dialect());
    // The scope binds the consumer's name.
    let values = values.into_iter().skip(1).collect();
    ParkedEvents::new(scope, RetryOrder::Sequence).make_due(db, &condition, values).await
}

/// Returns the statement that records a repair that changes no envelope.
pub(crate) fn audit_statement(
    dialect: Dialect,
    owner: &str,
    event_id: Uuid,
    subject: Option<&str>,
    fields: [&str; 3],
) -> Statement {
    audit_entry(dialect, owner, event_id, Uuid::now_v7(), fields).value("original", json!([subject])).build("")
}

/// Starts a row of `outbox_consumer_repairs` with the columns that every row has, except for `original`.
pub(super) fn audit_entry(dialect: Dialect, owner: &str, event_id: Uuid, repair_id: Uuid, fields: [&str; 3]) -> Insert {
    let [kind, actor, reason] = fields;
    Insert::new(dialect, "outbox_consumer_repairs")
        .default_now("repaired_at")
        .value("consumer_name", owner)
        .value("event_id", dialect.uuid(event_id))
        .value("repair_id", dialect.uuid(repair_id))
        .value("kind", kind)
        .value("actor", actor)
        .value("reason", reason)
}

/// Returns the sequence and ID of up to `limit` parked events that follow `event_id` in its aggregate.
pub(crate) async fn blocked_by(
    db: &DatabaseConnection,
    consumer: &str,
    event_id: Uuid,
    limit: u32,
) -> Result<Vec<(i64, Uuid)>, StoreError> {
    let Some(head) = find(db, consumer, event_id).await? else { return Ok(Vec::new()) };
    let scope = ConsumerScope::new(db, consumer)?;
    let sql = format!(
        "SELECT aggregate_sequence, event_id FROM outbox_consumer_parked q
         WHERE {} AND aggregate_sequence > $3 AND reason = 'behind_parked' ORDER BY aggregate_sequence LIMIT $4",
        parked_for(scope.dialect(), "$2")
    );
    let statement =
        scope.key_statement(sql, &head.ordering_key, [head.aggregate_sequence.into(), i64::from(limit).into()]);
    autocommit::fetch_all(db, &statement).await
}

/// Counts the parked events of a type. For the wildcard, counts those that wait for a handler or a newer release.
pub(crate) async fn count_parked(db: &DatabaseConnection, consumer: &str, event_type: &str) -> Result<u64, StoreError> {
    let (column, value) =
        if event_type == ANY_EVENT_TYPE { ("reason", "newer_version") } else { ("event_type", event_type) };
    let sql = format!("SELECT count(*) FROM outbox_consumer_parked WHERE consumer_name = $1 AND {column} = $2");
    let statement = ConsumerScope::new(db, consumer)?.statement(sql, [value.into()]);
    Ok(autocommit::fetch_optional(db, &statement).await?.unwrap_or(0))
}

/// Makes the events due that wait for a handler or a newer release.
pub(crate) async fn retry_unhandled(db: &DatabaseConnection, consumer: &str) -> Result<(), StoreError> {
    ParkedEvents::new(ConsumerScope::new(db, consumer)?, RetryOrder::Sequence).reschedule_on_startup(db, false).await
}

/// Returns the statements that remove a stopped consumer. Its repairs and erasures always stay.
///
/// Only a consumer clears its own copies after an erasure. A removal therefore clears its responses, its errors, and
/// the envelopes and reasons of its repairs. A kept inbox still has the state of each call, so none is repeated.
pub(crate) fn removal(dialect: Dialect, consumer: &str, deletes_inbox: bool) -> Vec<Statement> {
    let tables: &[&str] = if deletes_inbox {
        &[
            "generations",
            "documents",
            "positions",
            "parked",
            "processed",
            "attempts",
            "effects",
            "omissions",
            "tables",
            "instances",
            "registry",
        ]
    } else {
        &["attempts", "tables", "instances"]
    };
    let delete = |table| {
        dialect.statement(format!("DELETE FROM outbox_consumer_{table} WHERE consumer_name = $1"), [consumer.into()])
    };
    let clear = [
        "UPDATE outbox_consumer_effects SET response = NULL, last_error = $2 WHERE consumer_name = $1",
        // The filter of `retry_all` can quote an error.
        "UPDATE outbox_consumer_repairs SET original = '[null]', replacement = NULL, reason = $2
         WHERE consumer_name = $1 AND (aggregate_key IS NOT NULL OR kind = 'retry_all')",
    ];
    let clear = clear.map(|sql| dialect.statement(sql, [consumer.into(), ERASED_TEXT.into()]));
    tables.iter().map(delete).chain(clear).chain([registry::set_paused(dialect, consumer, false)]).collect()
}

/// The repair of a sequence whose producer has lost events.
pub(crate) struct PositionReset {
    pub(crate) key: String,
    /// The position that was compared with the log.
    pub(crate) position: i64,
    pub(crate) target: i64,
    /// The logged event that follows `target`. Another reset may have let the consumer apply it since.
    pub(crate) unapplied: Option<Uuid>,
    /// The parked events to discard.
    pub(crate) lost: Vec<Uuid>,
}

impl PositionReset {
    /// Returns the number of discarded events, or `None` without a change if the consumer has advanced.
    pub(crate) async fn apply(
        &self,
        db: &DatabaseConnection,
        consumer: &str,
        actor: &str,
        reason: &str,
    ) -> Result<Option<u64>, StoreError> {
        let scope = ConsumerScope::new(db, consumer)?;
        let key = self.key.as_str();
        let dialect = scope.dialect();
        let positions = Positions::new(scope.clone());
        let mut tx = begin(db, read_committed(db)).await?;
        scope.set_timeouts(&tx).await?;
        let mut is_outdated = positions.lock(&tx, key).await? != self.position;
        if let Some(event_id) = self.unapplied {
            is_outdated |= ProcessedEvents::new(scope.clone()).contains(&tx, event_id).await?;
        }
        if is_outdated {
            tx.rollback().await?;
            return Ok(None);
        }
        let mut discarded = 0;
        for event_id in &self.lost {
            let found = tx.query_one_raw(scope.event_statement(select_parked(dialect), *event_id, [])).await?;
            let Some(row) = found.decode::<ParkedRow>()? else { continue };
            // The producer reuses the number, so an erasure with any number must clear the audit entry.
            let row = ParkedRow { aggregate_sequence: 0, ..row };
            let repair = ParkedRepair { tx, scope: scope.clone(), row, position: self.position };
            repair.remove("discard", false, actor, reason).await?;
            tx = repair.tx;
            discarded += 1;
        }
        positions.reset(&tx, key, self.target).await?;
        let now = dialect.now();
        let parked = parked_for(dialect, "$2");
        let sql = format!("UPDATE outbox_consumer_parked AS q SET retry_at = {now} WHERE {parked} AND reason = $3");
        tx.execute_raw(scope.key_statement(sql, key, ["sequence_conflict".into()])).await?;
        ParkedEvents::new(scope, RetryOrder::Sequence).unblock_head(&tx, key, self.target).await?;
        tx.commit().await.map_err(TxError::from_commit)?;
        Ok(Some(discarded))
    }
}

/// A transaction that repairs one parked event. Each repair method commits it.
///
/// It holds the position lock, so the consumer cannot apply events of the aggregate in the meantime.
pub(crate) struct ParkedRepair {
    tx: TransactionGuard,
    scope: ConsumerScope,
    row: ParkedRow,
    position: i64,
}

impl ParkedRepair {
    /// Returns `None` if the event is not parked, or is only blocked by an earlier one.
    pub(crate) async fn begin(
        db: &DatabaseConnection,
        consumer: &str,
        event_id: Uuid,
    ) -> Result<Option<Self>, StoreError> {
        let scope = ConsumerScope::new(db, consumer)?;
        let tx = begin(db, read_committed(db)).await?;
        scope.set_timeouts(&tx).await?;
        let select = scope.event_statement(select_repairable(scope.dialect()), event_id, []);
        if let Some(row) = tx.query_one_raw(select.clone()).await? {
            let key: String = row.get("ordering_key")?;
            let position = Positions::new(scope.clone()).lock(&tx, &key).await?;
            // The event may have changed or been applied during the lock wait.
            if let Some(row) = tx.query_one_raw(select).await?.decode::<ParkedRow>()? {
                return Ok(Some(Self { tx, scope, row, position }));
            }
        }
        tx.rollback().await?;
        Ok(None)
    }

    pub(crate) fn row(&self) -> &ParkedRow {
        &self.row
    }

    /// Returns the aggregate's last applied sequence.
    pub(crate) fn position(&self) -> i64 {
        self.position
    }

    /// Returns whether another parked event of the aggregate has the same sequence.
    pub(crate) async fn has_duplicate_sequence(&self) -> Result<bool, StoreError> {
        let parked = parked_for(self.scope.dialect(), "$2");
        let sql = format!(
            "SELECT 1 FROM outbox_consumer_parked q WHERE {parked} AND aggregate_sequence = $3 AND event_id <> $4 \
             LIMIT 1"
        );
        let values = [self.row.aggregate_sequence.into(), self.scope.dialect().uuid(self.row.event_id)];
        Ok(self.tx.query_one_raw(self.scope.key_statement(sql, &self.row.ordering_key, values)).await?.is_some())
    }

    /// Returns whether this is the first parked event of its aggregate.
    pub(crate) async fn is_head(&self) -> Result<bool, StoreError> {
        let head = self.parked().head_without_envelope(&self.tx, &self.row.ordering_key).await?;
        Ok(head.is_some_and(|head| head.event_id == self.row.event_id))
    }

    /// Resets the event's attempt count and makes it due.
    pub(crate) async fn retry(self, actor: &str, reason: &str) -> Result<(), StoreError> {
        self.record("retry", None, actor, reason).await?;
        self.make_due().await
    }

    async fn make_due(self) -> Result<(), StoreError> {
        // The tools recognize a waiting retry by its equal timestamps.
        let now = self.scope.dialect().stable_now();
        let sql = format!(
            "UPDATE outbox_consumer_parked SET attempt_count = 0, retry_at = {now}, changed_at = {now},
               reason = CASE WHEN reason = 'quarantined' THEN 'failing' ELSE reason END
             WHERE consumer_name = $1 AND event_id = $2 AND reason <> 'behind_parked'"
        );
        self.tx.execute_raw(self.scope.event_statement(sql, self.row.event_id, [])).await?;
        self.commit().await
    }

    /// Replaces the stored envelope and makes the event due. `kind` is `replace`, or `skip` for a skip marker.
    pub(crate) async fn replace(
        self,
        kind: &'static str,
        replacement: &Envelope,
        actor: &str,
        reason: &str,
    ) -> Result<(), StoreError> {
        let json = envelope::encode(replacement)?;
        self.record(kind, Some(json.clone()), actor, reason).await?;
        let now = self.scope.dialect().now();
        let sql = format!(
            "UPDATE outbox_consumer_parked SET envelope = $3, attempt_count = 0, retry_at = {now}, reason = 'failing',
               changed_at = {now}
             WHERE consumer_name = $1 AND event_id = $2"
        );
        self.tx.execute_raw(self.scope.event_statement(sql, self.row.event_id, [json.into()])).await?;
        self.commit().await
    }

    /// Records the event as processed without advancing the position.
    ///
    /// `kind` is `discard`, or `skip` for an event whose sequence is already passed or is shared with another event.
    /// With `is_unhandled`, verification reports the event until it is applied or dismissed.
    pub(crate) async fn discard(
        self,
        kind: &'static str,
        is_unhandled: bool,
        actor: &str,
        reason: &str,
    ) -> Result<(), StoreError> {
        self.remove(kind, is_unhandled, actor, reason).await?;
        self.parked().unblock_head(&self.tx, &self.row.ordering_key, self.position).await?;
        self.commit().await
    }

    async fn remove(&self, kind: &'static str, is_unhandled: bool, actor: &str, reason: &str) -> Result<(), DbErr> {
        let processed = ProcessedEvents::new(self.scope.clone());
        if processed.resolve(&self.tx, self.row.event_id, true).await? && is_unhandled {
            processed.mark_skipped(&self.tx, self.row.event_id).await?;
        }
        self.record(kind, None, actor, reason).await?;
        self.parked().remove(&self.tx, self.row.event_id).await
    }

    /// Advances the position past the missing events and makes this event due.
    pub(crate) async fn accept_gap(self, actor: &str, reason: &str) -> Result<(), StoreError> {
        self.record("accept_gap", None, actor, reason).await?;
        let positions = Positions::new(self.scope.clone());
        positions.advance(&self.tx, &self.row.ordering_key, self.row.aggregate_sequence - 1).await?;
        self.make_due().await
    }

    pub(crate) async fn rollback(self) -> Result<(), StoreError> {
        Ok(self.tx.rollback().await?)
    }

    async fn commit(self) -> Result<(), StoreError> {
        Ok(self.tx.commit().await.map_err(TxError::from_commit)?)
    }

    /// Adds the repair to the history. This copies the original envelope, so it must precede changes to the event.
    async fn record(
        &self,
        kind: &'static str,
        replacement: Option<serde_json::Value>,
        actor: &str,
        reason: &str,
    ) -> Result<(), DbErr> {
        // A retry does not change the envelope.
        let original = if kind == "retry" { "'[null]'" } else { "envelope" };
        let dialect = self.scope.dialect();
        let headers = self.row.envelope.as_ref().ok().map(|event| &event.context.headers);
        let key = aggregate_key(&self.row.ordering_key, &self.row.aggregate_type, &self.row.aggregate_id, headers);
        let consumer = self.scope.consumer();
        let event_id = self.row.event_id;
        let insert = audit_entry(dialect, consumer, event_id, Uuid::now_v7(), [kind, actor, reason])
            .expr("original", original)
            .value("replacement", replacement)
            .value("aggregate_key", key)
            .value("aggregate_sequence", self.row.aggregate_sequence)
            .source(|row, params| {
                let name = params.bind(consumer);
                let id = params.bind(dialect.uuid(event_id));
                format!("SELECT {row} FROM outbox_consumer_parked WHERE consumer_name = {name} AND event_id = {id}")
            });
        self.tx.execute_raw(insert).await?;
        if matches!(kind, "skip" | "discard") && self.row.envelope.as_ref().is_ok_and(secret::is_secret) {
            secrets::clear_copies(&self.tx, consumer, event_id).await?;
        }
        Ok(())
    }

    fn parked(&self) -> ParkedEvents {
        ParkedEvents::new(self.scope.clone(), RetryOrder::Sequence)
    }
}
