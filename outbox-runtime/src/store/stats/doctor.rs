//! Diagnostic queries about the database itself: its catalog, settings and privileges.

use std::collections::{BTreeMap, BTreeSet};

use sea_orm::{ConnectionTrait as _, DatabaseConnection, Value};

use super::query::fetch;
use crate::{
    db::{ConnectionRef, Dialect, StoreError, autocommit, is_permission_denied},
    event::is_shared_sequence,
    store::{
        outbox::{names, search},
        row_security,
    },
};

/// Returns the server settings that affect durability, locking or performance.
pub(crate) async fn settings(db: &DatabaseConnection) -> Result<BTreeMap<String, String>, StoreError> {
    let sql = match Dialect::of(db)? {
        Dialect::Postgres => {
            "SELECT name, setting FROM pg_settings WHERE name IN ('autovacuum', 'track_counts', 'fsync',
               'synchronous_commit', 'transaction_read_only', 'synchronous_standby_names', 'wal_level')"
        }
        Dialect::MySql => {
            "SHOW VARIABLES WHERE Variable_name IN ('log_bin', 'binlog_format',
               'innodb_flush_log_at_trx_commit', 'read_only', 'idle_transaction_timeout', 'wait_timeout')"
        }
        Dialect::Sqlite => "SELECT 'journal_mode', journal_mode FROM pragma_journal_mode",
    };
    Ok(fetch::<(String, String)>(db, sql, &[]).await?.into_iter().collect())
}

/// Fails with [`StoreError::Setting`] if work on `tables` would stall or disappear, although reading them succeeds.
pub(crate) async fn check_settings(db: &DatabaseConnection, tables: &[&str]) -> Result<(), StoreError> {
    let (problem, remedy) = match Dialect::of(db)? {
        Dialect::Postgres => {
            let hidden = row_security::restricted_tables(db, tables).await?;
            if hidden.is_empty() {
                return Ok(());
            }
            let remedy = "give the role BYPASSRLS or a policy with `USING (true)`, or disable row-level security there";
            (
                format!("row-level security can hide rows of {} from this role", Vec::from_iter(hidden).join(", ")),
                remedy,
            )
        }
        Dialect::MySql => {
            autocommit::check_enabled(db).await?;
            let settings = settings(db).await?;
            let equals = |name: &str, expected: &str| settings.get(name).is_some_and(|value| value == expected);
            if equals("log_bin", "ON") && equals("binlog_format", "STATEMENT") {
                let problem = "binlog_format is STATEMENT, which InnoDB rejects in READ COMMITTED transactions";
                (problem.into(), "SET GLOBAL binlog_format = 'ROW' (or MIXED)")
            } else {
                return Ok(());
            }
        }
        Dialect::Sqlite => return Ok(()),
    };
    Err(StoreError::Setting { problem, remedy })
}

/// Returns each PostgreSQL role with access to any of `tables`, and whether it can read and whether it can write.
///
/// The role `None` is `PUBLIC`. Omits superusers, predefined roles and each table's owner, but not their members.
/// Membership counts even without inheritance, because a member can use `SET ROLE`.
pub(crate) async fn roles_with_access(
    db: &DatabaseConnection,
    tables: &[&str],
) -> Result<Vec<(Option<String>, bool, bool)>, StoreError> {
    let sql = format!(
        "WITH roles AS (SELECT oid, rolname::text AS name, rolsuper OR rolname ~ '^pg_' AS is_omitted FROM pg_roles
                        UNION ALL SELECT 0::oid, NULL, false),
         holders AS MATERIALIZED (
           SELECT r.oid, c.relowner, bool_or(has_any_column_privilege(r.oid, c.oid, 'SELECT')) AS can_read,
             bool_or(has_any_column_privilege(r.oid, c.oid, 'INSERT, UPDATE')
                     OR has_table_privilege(r.oid, c.oid, 'DELETE, TRUNCATE')) AS can_write
           FROM roles r, pg_class c
           WHERE c.relname IN ('{}') AND pg_table_is_visible(c.oid)
             AND has_schema_privilege(r.oid, c.relnamespace, 'USAGE')
           GROUP BY 1, 2)
         SELECT r.name, bool_or(h.can_read) AS can_read, bool_or(h.can_write) AS can_write
         FROM roles r JOIN holders h ON r.oid = h.oid OR pg_has_role(r.oid, h.oid, 'MEMBER')
         WHERE NOT r.is_omitted AND r.oid <> h.relowner AND (h.can_read OR h.can_write)
         GROUP BY 1 ORDER BY 1",
        tables.join("', '")
    );
    fetch(db, &sql, &[]).await
}

/// Returns the tables that unqualified names resolve to. MySQL omits tables on which the role has no privilege.
pub(crate) async fn table_names(db: &DatabaseConnection) -> Result<BTreeSet<String>, StoreError> {
    let sql = match Dialect::of(db)? {
        Dialect::Postgres => {
            "SELECT CAST(relname AS text) AS name FROM pg_class
             WHERE relkind IN ('r', 'p') AND pg_table_is_visible(oid)"
        }
        Dialect::MySql => {
            "SELECT CAST(table_name AS CHAR) AS name FROM information_schema.tables WHERE table_schema = DATABASE()"
        }
        Dialect::Sqlite => "SELECT name FROM sqlite_master WHERE type = 'table'",
    };
    fetch_names(db, sql).await
}

async fn fetch_names(db: &DatabaseConnection, sql: &str) -> Result<BTreeSet<String>, StoreError> {
    Ok(fetch::<String>(db, sql, &[]).await?.into_iter().collect())
}

/// Returns the name and ID of each sequence that has not assigned the number of one of the newest `events` events.
///
/// Omits moved sequences, which assign no more numbers.
pub(crate) async fn sequences_behind(
    db: &DatabaseConnection,
    events: u32,
) -> Result<Vec<(String, String)>, StoreError> {
    let join = Dialect::of(db)?.ordered_join();
    let any_time = Dialect::of(db)?.any_time("recorded_at");
    // The subquery reads only an index. With more columns, MySQL could sort the whole log instead.
    let sql = format!(
        "SELECT DISTINCT e.sequence_name, e.sequence_id
         FROM (SELECT event_id FROM outbox_events WHERE {any_time}
               ORDER BY recorded_at DESC LIMIT {events}) newest
         {join} outbox_events e ON e.event_id = newest.event_id
         LEFT JOIN outbox_sequences s ON s.sequence_name = e.sequence_name AND s.sequence_id = e.sequence_id
         WHERE e.aggregate_sequence > COALESCE(s.last_sequence, 0) AND s.moved_after IS NULL
         ORDER BY e.sequence_name, e.sequence_id"
    );
    fetch(db, &sql, &[]).await
}

/// Returns the aggregate types that have several original names in the declarations and the log.
///
/// Reads the newest `events` events, and a sample under each sequence name, so that old names are found too. Joining or
/// leaving a shared sequence also starts a new sequence, but deliberately.
pub(crate) async fn split_aggregates(db: &DatabaseConnection, events: u32) -> Result<BTreeSet<String>, StoreError> {
    const SAMPLE: u32 = 1_000;

    let dialect = Dialect::of(db)?;
    let select = |index: &str, clauses: &str| {
        format!(
            "SELECT DISTINCT aggregate_type, sequence_name
             FROM (SELECT aggregate_type, sequence_name FROM outbox_events {} {clauses}) part",
            dialect.force_index(index)
        )
    };
    let newest = select("PRIMARY", &format!("ORDER BY event_id DESC LIMIT {events}"));
    let sample = select(
        "outbox_events_sequence",
        &format!("WHERE sequence_name = $1 ORDER BY sequence_id DESC, aggregate_sequence DESC LIMIT {SAMPLE}"),
    );
    let mut known = BTreeSet::new();
    known.extend(fetch::<(String, String)>(db, &newest, &[]).await?);
    for name in search::sequence_names(db, "outbox_events").await? {
        let values = [Value::from(name)];
        known.extend(fetch::<(String, String)>(db, &sample, &values).await?);
    }
    known.extend(names::declared(db).await?);
    known.retain(|(_, original)| !is_shared_sequence(original));
    let is_split = |name: &String, original: &String| {
        known.iter().any(|other| (other.0 == *name || other.1 == *name) && other.1 != *original)
    };
    Ok(known.iter().filter(|(name, original)| is_split(name, original)).map(|(name, _)| name.clone()).collect())
}

/// Fails if the role lacks a privilege that every consumer needs. Leaves other errors to the statements that matter.
///
/// Each test is a statement that matches no rows.
pub(crate) async fn check_consumer_privileges(db: &DatabaseConnection) -> Result<(), StoreError> {
    if Dialect::of(db)? == Dialect::Sqlite {
        return Ok(());
    }
    let event = "event_id, aggregate_type, aggregate_id, aggregate_sequence";
    let statements = [
        insert("outbox_consumer_processed", "consumer_name, event_id"),
        "UPDATE outbox_consumer_processed SET unhandled_type = NULL".into(),
        insert("outbox_consumer_parked", &format!("consumer_name, ordering_key, {event}, envelope, reason")),
        "UPDATE outbox_consumer_parked SET retry_at = NULL".into(),
        "DELETE FROM outbox_consumer_parked".into(),
        insert("outbox_consumer_positions", "consumer_name, ordering_key, last_sequence"),
        "UPDATE outbox_consumer_positions SET last_sequence = 0".into(),
        insert(
            "outbox_consumer_omissions",
            "consumer_name, event_id, only_effects, omission_id, aggregate_key, aggregate_sequence, event_type, \
             in_doubt",
        ),
        "UPDATE outbox_consumer_repairs SET original = original".into(),
        insert(
            "outbox_consumer_erasures",
            "consumer_name, event_id, aggregate_key, aggregate_sequence, envelope, received_at",
        ),
        "UPDATE outbox_consumer_erasures SET next_pass_at = next_pass_at".into(),
        insert(
            "outbox_consumer_attempts",
            "consumer_name, event_id, slot, aggregate_key, aggregate_sequence, event_type, attempt_number, error, \
             instance_id, failed_at, expires_at",
        ),
        "UPDATE outbox_consumer_attempts SET error = error".into(),
        "DELETE FROM outbox_consumer_attempts".into(),
        insert("outbox_consumer_effects", "consumer_name, event_id, step, state, call_id, busy_until"),
        "UPDATE outbox_consumer_effects SET response = response".into(),
        "DELETE FROM outbox_consumer_effects".into(),
        "SELECT revision FROM outbox_consumer_meta".into(),
        insert("outbox_consumer_registry", "consumer_name, record"),
        "UPDATE outbox_consumer_registry SET record = record".into(),
    ];
    probe(db, &statements).await
}

/// Returns the activities on the outbox for which the role lacks a privilege. Tests only their main statements.
pub(crate) async fn denied_outbox_activities(db: &DatabaseConnection) -> Vec<&'static str> {
    let event = "event_id, aggregate_type, aggregate_id, aggregate_sequence, producer_id, sequence_name, sequence_id, \
        event_type, schema_version, payload, occurred_at";
    let writer = vec![
        insert("outbox_events", event),
        insert("outbox_pending", "lane, event_id"),
        insert("outbox_sequences", "sequence_name, sequence_id, last_sequence, producer_id"),
        "UPDATE outbox_sequences SET last_sequence = last_sequence".into(),
        "DELETE FROM outbox_timers".into(),
    ];
    let relay = vec![
        "SELECT payload FROM outbox_events".into(),
        "UPDATE outbox_lanes SET claim_until = claim_until".into(),
        "UPDATE outbox_pending SET held = held".into(),
        "DELETE FROM outbox_pending".into(),
        "UPDATE outbox_holds SET retry_at = retry_at".into(),
        "DELETE FROM outbox_holds".into(),
        insert("outbox_published", "event_id"),
        insert("outbox_relays", "relay_id, heartbeat_until"),
        "UPDATE outbox_relays SET heartbeat_until = heartbeat_until".into(),
    ];
    let operator = vec![
        "UPDATE outbox_holds SET retry_at = retry_at".into(),
        insert("outbox_repairs", "event_id, kind, actor, reason"),
        insert("outbox_audit", "audit_id, event_id, kind, actor, reason"),
    ];
    let activities = [
        ("save events", writer),
        ("run a relay", relay),
        ("repair the outbox", operator),
        ("delete expired events", vec!["DELETE FROM outbox_events".into()]),
        ("erase personal data", vec!["UPDATE outbox_events SET payload = payload".into()]),
    ];
    let mut denied = Vec::new();
    for (activity, statements) in activities {
        if probe(db, &statements).await.is_err() {
            denied.push(activity);
        }
    }
    denied
}

/// Like [`denied_outbox_activities`], for the inbox.
pub(crate) async fn denied_inbox_activities(db: &DatabaseConnection) -> Vec<&'static str> {
    let operator = [
        "UPDATE outbox_consumer_parked SET retry_at = retry_at".into(),
        "DELETE FROM outbox_consumer_parked".into(),
        insert("outbox_consumer_repairs", "repair_id, consumer_name, event_id, kind, original, actor, reason"),
    ];
    let mut denied = Vec::new();
    if check_consumer_privileges(db).await.is_err() {
        denied.push("run a consumer");
    }
    if probe(db, &operator).await.is_err() {
        denied.push("repair parked events");
    }
    denied
}

/// MariaDB requires all columns without a default, even if no row is inserted.
fn insert(table: &str, columns: &str) -> String {
    let nulls = vec!["NULL"; columns.split(',').count()].join(", ");
    format!("INSERT INTO {table} ({columns}) SELECT {nulls} FROM (SELECT 1 AS one) none")
}

/// Runs `statements` on no rows. Fails only for a missing privilege.
async fn probe(db: &DatabaseConnection, statements: &[String]) -> Result<(), StoreError> {
    for sql in statements {
        if let Err(error) = ConnectionRef::pool(db).execute_unprepared(&format!("{sql} WHERE 1 = 0")).await {
            return if is_permission_denied(&error) { Err(error.into()) } else { Ok(()) };
        }
    }
    Ok(())
}
