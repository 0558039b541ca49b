//! The mode in which Debezium publishes the log, and the progress of its connector.
//!
//! A trigger keeps events out of the queue, so appends are the same in both modes and cost nothing extra without
//! Debezium. Unlike a flag in a table, a trigger also applies to transactions with an older snapshot.

use sea_orm::{ConnectionTrait as _, DatabaseConnection};

use crate::{
    db::{Decode as _, Dialect, FromRow, StoreError, TransactionGuard, TxError, autocommit, begin, read_committed},
    event::local::{LOCAL_HEADER, linked_types},
};

/// Returns the connector's slot, or `None` if relays publish the outbox.
pub(crate) async fn slot(db: &DatabaseConnection) -> Result<Option<String>, StoreError> {
    if Dialect::of(db)? != Dialect::Postgres {
        return Ok(None);
    }
    let select = Dialect::Postgres.statement("SELECT (SELECT debezium_slot FROM outbox_meta)", []);
    autocommit::fetch_one(db, &select).await
}

/// Returns the names of the database and of the schema that contains the outbox.
pub(crate) async fn location(db: &DatabaseConnection) -> Result<(String, String), StoreError> {
    let sql = "SELECT current_database()::text, n.nspname::text FROM pg_class c
               JOIN pg_namespace n ON n.oid = c.relnamespace WHERE c.oid = to_regclass('outbox_events')";
    autocommit::fetch_one(db, &Dialect::Postgres.statement(sql, [])).await
}

/// Waits for open transactions that have appended events, and blocks further appends. Returns the current slot.
async fn lock(db: &DatabaseConnection) -> Result<(TransactionGuard, Option<String>), StoreError> {
    let tx = begin(db, read_committed(db)).await?.allow_ddl();
    let lock = "SET LOCAL lock_timeout = '10s'; SET LOCAL idle_in_transaction_session_timeout = '10s';
                LOCK TABLE outbox_pending";
    tx.execute_unprepared(lock).await?;
    let meta = tx.query_one_raw(Dialect::Postgres.statement("SELECT debezium_slot FROM outbox_meta", [])).await?;
    let slot = meta.decode::<Option<String>>()?.ok_or(StoreError::NotMigrated)?;
    Ok((tx, slot))
}

/// The reason why [`enable`] changed nothing.
#[derive(Debug)]
pub(crate) enum Obstacle {
    OtherSlot(String),
    SlotExists,
    HeldEvents,
    RepairedEvents,
    Subscriptions,
    LocalTypes,
}

/// Returns whether an event or timer was saved as local. Scans the whole log.
async fn has_local_events(db: &DatabaseConnection) -> Result<bool, StoreError> {
    let filter = format!("WHERE headers -> '{LOCAL_HEADER}' IS NOT NULL");
    let sql = format!("SELECT 1 FROM outbox_events {filter} UNION ALL SELECT 1 FROM outbox_timers {filter} LIMIT 1");
    Ok(autocommit::query_one(db, &Dialect::Postgres.statement(sql, [])).await?.is_some())
}

/// Stops queueing events and creates a publication named `slot`, which must be a valid slot name.
pub(crate) async fn enable(db: &DatabaseConnection, slot: &str) -> Result<Option<Obstacle>, StoreError> {
    // The scan precedes the lock, which blocks saves.
    if !linked_types().is_empty() || has_local_events(db).await? {
        return Ok(Some(Obstacle::LocalTypes));
    }
    let (tx, current) = lock(db).await?;
    tx.execute_unprepared("LOCK TABLE outbox_local_types IN SHARE MODE").await?;
    let exists = async |sql: &str| {
        let statement = Dialect::Postgres.statement(format!("SELECT $1::text WHERE EXISTS ({sql})"), [slot.into()]);
        tx.query_one_raw(statement).await.map(|row| row.is_some())
    };
    let is_intact = exists(&intact_publication("$1")).await?;
    // An event that has committed since the scan is still pending, unless a relay has already published its marker.
    let pending_local = format!(
        "SELECT FROM outbox_pending JOIN outbox_events e USING (event_id)
         WHERE e.headers -> '{LOCAL_HEADER}' IS NOT NULL"
    );
    let obstacle = match &current {
        Some(current) if current != slot => Some(Obstacle::OtherSlot(current.clone())),
        None if !is_intact && exists("SELECT FROM pg_replication_slots WHERE slot_name = $1").await? => {
            Some(Obstacle::SlotExists)
        }
        _ if exists("SELECT FROM outbox_subscriptions UNION ALL SELECT FROM outbox_fanout").await? => {
            Some(Obstacle::Subscriptions)
        }
        _ if exists("SELECT FROM outbox_local_types").await? || exists(&pending_local).await? => {
            Some(Obstacle::LocalTypes)
        }
        _ if exists("SELECT FROM outbox_holds").await? => Some(Obstacle::HeldEvents),
        _ => exists("SELECT FROM outbox_repairs").await?.then_some(Obstacle::RepairedEvents),
    };
    if obstacle.is_some() {
        tx.rollback().await?;
        return Ok(obstacle);
    }
    if !is_intact {
        if current.is_some() {
            tx.execute_unprepared(&format!("DROP PUBLICATION IF EXISTS \"{slot}\"")).await?;
            // The slot may have advanced past events that the publication excluded.
            let drop_slot = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots
                             WHERE slot_name = $1 AND database = current_database()";
            tx.execute_raw(Dialect::Postgres.statement(drop_slot, [slot.into()])).await?;
        }
        let create = format!(
            "CREATE PUBLICATION \"{slot}\" FOR TABLE outbox_events WITH (publish = 'insert');
             DO $$ BEGIN
               EXECUTE format('COMMENT ON PUBLICATION %I IS %L', '{slot}', pg_current_xact_id()::text::bigint % 4294967296);
             END $$"
        );
        tx.execute_unprepared(&create).await?;
    }
    // `ALWAYS` also covers sessions that set `session_replication_role`, such as data migrations.
    let trigger = "CREATE OR REPLACE TRIGGER outbox_skip_queue BEFORE INSERT ON outbox_pending
                   FOR EACH ROW EXECUTE FUNCTION outbox_skip_queue();
                   ALTER TABLE outbox_pending ENABLE ALWAYS TRIGGER outbox_skip_queue";
    tx.execute_unprepared(trigger).await?;
    tx.execute_raw(Dialect::Postgres.statement("UPDATE outbox_meta SET debezium_slot = $1", [slot.into()])).await?;
    tx.commit().await.map_err(TxError::from_commit)?;
    Ok(None)
}

/// Resumes queueing, and queues every event in the log. Returns the number of added events.
pub(crate) async fn disable(db: &DatabaseConnection) -> Result<u64, StoreError> {
    let (tx, current) = lock(db).await?;
    let mut queued = 0;
    if current.is_some() {
        let reset = "DROP TRIGGER IF EXISTS outbox_skip_queue ON outbox_pending;
                     UPDATE outbox_meta SET debezium_slot = NULL";
        tx.execute_unprepared(reset).await?;
        // The lane must match `lane_of`. The running maximum keeps a sequence in order if the clock has stepped back.
        let requeue = "INSERT INTO outbox_pending (lane, event_id)
            SELECT (get_byte(digest, 0) * 65536 + get_byte(digest, 1) * 256 + get_byte(digest, 2)) % m.lanes, e.event_id
            FROM outbox_meta m, outbox_events e,
              sha256(convert_to(e.sequence_name, 'UTF8') || decode('00', 'hex') || convert_to(e.sequence_id, 'UTF8')) digest
            ORDER BY max(e.recorded_at) OVER (PARTITION BY e.sequence_name, e.sequence_id ORDER BY e.aggregate_sequence),
                     e.aggregate_sequence, e.event_id
            ON CONFLICT (event_id) DO NOTHING";
        queued = tx.execute_unprepared(requeue).await?.rows_affected();
    }
    tx.commit().await.map_err(TxError::from_commit)?;
    Ok(queued)
}

/// Returns a query that yields a row if the publication `name` is as [`enable`] created it.
///
/// Its comment is the ID of the creating transaction. Any change, even one that was reverted, rewrites a catalog row.
fn intact_publication(name: &str) -> String {
    format!(
        "SELECT FROM pg_publication p JOIN pg_publication_rel r ON r.prpubid = p.oid
         WHERE p.pubname = {name} AND r.prrelid = to_regclass('outbox_events')
           AND p.xmin = r.xmin AND p.xmin::text = obj_description(p.oid, 'pg_publication')"
    )
}

/// The connector's progress, together with the state of the server at that moment.
#[derive(Debug, FromRow)]
pub(crate) struct ConnectorState {
    pub(crate) slot: String,
    pub(crate) has_publication: bool,
    /// Whether the slot exists and has not been invalidated.
    pub(crate) has_slot: bool,
    /// The server process that is streaming to the connector.
    pub(crate) sender: Option<i32>,
    pub(crate) confirmed: Option<i64>,
    /// Every transaction with a lower ID ended before `position`.
    pub(crate) horizon: i64,
    pub(crate) position: i64,
}

/// Returns `None` if relays publish the outbox.
pub(crate) async fn connector_state(db: &DatabaseConnection) -> Result<Option<ConnectorState>, StoreError> {
    if Dialect::of(db)? != Dialect::Postgres {
        return Ok(None);
    }
    let sql = format!(
        "SELECT m.debezium_slot AS slot, EXISTS ({}) AS has_publication,
           (s.wal_status <> 'lost') IS TRUE AS has_slot,
           s.active_pid AS sender, (s.confirmed_flush_lsn - '0/0')::bigint AS confirmed,
           pg_snapshot_xmin(pg_current_snapshot())::text::bigint AS horizon,
           (pg_current_wal_insert_lsn() - '0/0')::bigint AS position
         FROM outbox_meta m
         LEFT JOIN pg_replication_slots s ON s.slot_name = m.debezium_slot AND s.database = current_database()
         WHERE m.debezium_slot IS NOT NULL",
        intact_publication("m.debezium_slot")
    );
    autocommit::fetch_optional(db, &Dialect::Postgres.statement(sql, [])).await
}
