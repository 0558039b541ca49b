//! Positions and processed events for a batch of deliveries, in a fixed number of statements.

use sea_orm::{ConnectionTrait, DbErr, QueryResult, Value};
use serde_json::json;
use uuid::Uuid;

use super::scope::{ConsumerScope, parked_for};
use crate::db::{
    Dialect,
    dialect::{
        json_list,
        mysql::{BINARY, UUID},
    },
};

/// A batch locks rows in an order that no single handler would, so it could deadlock with other transactions. With a
/// timeout far below PostgreSQL's `deadlock_timeout`, the batch is always the one to give way.
const LOCK_TIMEOUT: &str = "25ms";
/// A cancelled batch keeps its locks until its running statement ends. A lower setting of the connection is kept.
const STATEMENT_TIMEOUT: &str = "2s";

/// An ordering key and a sequence number.
pub(crate) type KeyPosition = (String, i64);

/// A consumer's progress on one aggregate.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AggregateProgress {
    /// The last applied sequence, or 0 if the aggregate has no position.
    pub(crate) position: i64,
    pub(crate) has_parked: bool,
}

/// The batch queries of one consumer.
#[derive(Debug)]
pub(crate) struct Batches {
    scope: ConsumerScope,
}

impl Batches {
    pub(super) fn new(scope: ConsumerScope) -> Self {
        Self { scope }
    }

    /// Locks positions until the transaction ends and returns the progress of each aggregate, in the order of `keys`.
    /// All callers must sort `keys` the same way to avoid deadlocks. Missing positions are created at 0.
    ///
    /// Aggregates with parked events are not locked: a retry in another instance would stall the whole batch.
    ///
    /// On PostgreSQL, this also sets the [lock timeout](LOCK_TIMEOUT) for the rest of the transaction.
    pub(crate) async fn lock(
        &self,
        tx: &impl ConnectionTrait,
        keys: &[String],
    ) -> Result<Vec<AggregateProgress>, DbErr> {
        let mut progress = self.progress(tx, keys).await?;
        let lockable: Vec<String> =
            keys.iter().zip(&progress).filter(|(_, entry)| !entry.has_parked).map(|(key, _)| key.clone()).collect();
        if lockable.is_empty() {
            return Ok(progress);
        }
        self.lock_positions(tx, &lockable).await?;
        // Only a new statement sees the changes committed during the lock wait.
        let current = self.progress(tx, &lockable).await?;
        for (entry, current) in progress.iter_mut().filter(|entry| !entry.has_parked).zip(current) {
            *entry = current;
        }
        Ok(progress)
    }

    /// Records events as processed and advances the locked positions. Fails if any event was already processed.
    pub(crate) async fn record(
        &self,
        tx: &impl ConnectionTrait,
        event_ids: Vec<Uuid>,
        positions: &[KeyPosition],
    ) -> Result<(), DbErr> {
        let dialect = self.scope.dialect();
        let ids = match dialect {
            Dialect::Postgres => {
                "CAST(j.value ->> 0 AS uuid) FROM json_array_elements($2::text::json) AS j (value)".to_owned()
            }
            Dialect::MySql => format!("j.event_id FROM JSON_TABLE($2, '$[*]' COLUMNS (event_id {UUID} PATH '$[0]')) j"),
            Dialect::Sqlite => "(j.value ->> 0) FROM json_each($2) j".to_owned(),
        };
        let sql = format!("INSERT INTO processed_events (consumer_name, event_id) SELECT $1, {ids}");
        let event_ids = json_list(event_ids.into_iter().map(|id| json!([id])));
        tx.execute_raw(self.scope.statement(sql, [event_ids])).await?;

        let PositionList { table, index, key, sequence } = PositionList::new(dialect);
        let upsert = dialect.upsert("consumer_name, ordering_key", &["last_sequence"]);
        let sql = format!(
            "INSERT INTO consumer_positions (consumer_name, ordering_key, last_sequence)
             SELECT $1, {key}, {sequence} FROM {table} WHERE 1 = 1 ORDER BY {index}
             {upsert}"
        );
        tx.execute_raw(self.scope.statement(sql, [PositionList::encode(positions)])).await.map(drop)
    }

    async fn lock_positions(&self, tx: &impl ConnectionTrait, keys: &[String]) -> Result<(), DbErr> {
        let dialect = self.scope.dialect();
        let PositionList { table, index, key, .. } = PositionList::new(dialect);
        let on_conflict = match dialect {
            Dialect::Postgres | Dialect::Sqlite => "ON CONFLICT (consumer_name, ordering_key) DO UPDATE SET",
            Dialect::MySql => "ON DUPLICATE KEY UPDATE",
        };
        // SQLite asks for a `WHERE` clause in an upsert's `SELECT`, so that `ON` is not parsed as a join condition.
        let sql = format!(
            "INSERT INTO consumer_positions (consumer_name, ordering_key, last_sequence)
             SELECT $1, {key}, 0 FROM {table} WHERE 1 = 1 ORDER BY {index}
             {on_conflict} last_sequence = consumer_positions.last_sequence"
        );
        tx.execute_raw(self.scope.statement(sql, [PositionList::encode_keys(keys)])).await.map(drop)
    }

    async fn progress(&self, tx: &impl ConnectionTrait, keys: &[String]) -> Result<Vec<AggregateProgress>, DbErr> {
        let PositionList { table, index, key, .. } = PositionList::new(self.scope.dialect());
        // Subqueries with a limit do one index lookup per row, regardless of the planner's estimate for the list.
        let parked = parked_for(self.scope.dialect(), key);
        let timeouts = match self.scope.dialect() {
            Dialect::Postgres => format!(
                "(SELECT set_config('lock_timeout', '{LOCK_TIMEOUT}', true)),
                 (SELECT set_config('statement_timeout', (1000 * extract(epoch FROM least(
                   nullif(current_setting('statement_timeout'), '0')::interval, '{STATEMENT_TIMEOUT}')))::int::text, true)),"
            ),
            Dialect::MySql | Dialect::Sqlite => String::new(),
        };
        let sql = format!(
            "SELECT {timeouts}
               (SELECT p.last_sequence FROM consumer_positions p
                WHERE p.consumer_name = $1 AND p.ordering_key = {key}
                LIMIT 1) AS last_sequence,
               (SELECT q.event_id FROM consumer_parked q WHERE {parked} LIMIT 1) IS NOT NULL AS has_parked
             FROM {table} ORDER BY {index}"
        );
        let rows = tx.query_all_raw(self.scope.statement(sql, [PositionList::encode_keys(keys)])).await?;
        let decode = |row: &QueryResult| {
            let position: Option<i64> = row.try_get("", "last_sequence")?;
            Ok(AggregateProgress { position: position.unwrap_or(0), has_parked: row.try_get("", "has_parked")? })
        };
        rows.iter().map(decode).collect()
    }
}

/// SQL fragments that read an [encoded](Self::encode) list of positions from `$2` as a table.
struct PositionList {
    table: String,
    index: &'static str,
    key: &'static str,
    sequence: &'static str,
}

impl PositionList {
    fn new(dialect: Dialect) -> Self {
        match dialect {
            Dialect::Postgres => Self {
                table: "json_array_elements($2::text::json) WITH ORDINALITY AS j (value, ord)".into(),
                index: "j.ord",
                key: "(j.value ->> 0)",
                sequence: "CAST(j.value ->> 1 AS bigint)",
            },
            Dialect::MySql => Self {
                table: format!(
                    "JSON_TABLE($2, '$[*]' COLUMNS (ord FOR ORDINALITY,
                       ordering_key varchar(385) {BINARY} PATH '$[0]',
                       aggregate_sequence bigint PATH '$[1]')) j"
                ),
                index: "j.ord",
                key: "j.ordering_key",
                sequence: "j.aggregate_sequence",
            },
            Dialect::Sqlite => Self {
                table: "json_each($2) j".into(),
                index: "j.key",
                key: "(j.value ->> 0)",
                sequence: "(j.value ->> 1)",
            },
        }
    }

    fn encode(positions: &[KeyPosition]) -> Value {
        json_list(positions.iter().map(|(key, sequence)| json!([key, sequence])))
    }

    fn encode_keys(keys: &[String]) -> Value {
        json_list(keys.iter().map(|key| json!([key, 0])))
    }
}
