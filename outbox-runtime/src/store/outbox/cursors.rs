//! How far each subscription has read the feed, and which instances read it.
//!
//! Ordering keys are hashed to 64 slots. A row of `outbox_subscribers` states that the events of some slots are
//! acknowledged up to a position. That stays true for every later reader of the slots, so instances need no leases.
//!
//! The table `outbox_subscribers` has the columns `instance_id`, `subscription_id`, `next_position` and
//! `heartbeat_until`, and also:
//!
//! - `slots`: a bit per hash slot.
//! - `is_quiet`: whether the instance runs alone, and `heartbeat_until` is minutes ahead.

use std::{collections::HashMap, time::Duration};

use sea_orm::DatabaseConnection;
use serde_json::json;

use super::feed::BatchId;
use crate::{
    db::{
        Dialect, FromRow, Params, Row as _, StoreError, Subquery, autocommit,
        dialect::{json_list, millis},
        group_commit,
    },
    store::quiet::{Company, PROMISE, Promise},
};

pub(crate) const SLOTS: usize = 64;
pub(crate) const DEFAULT_LEASE: Duration = Duration::from_secs(10);

/// An instance's progress with a set of slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromRow)]
pub(crate) struct Cursor {
    pub(crate) subscription_id: i64,
    pub(crate) instance_id: i64,
    /// One bit per slot.
    pub(crate) slots: i64,
    pub(crate) next_position: i64,
}

/// The stored state of a subscription.
#[derive(Debug)]
pub(crate) struct SubscriptionProgress {
    /// The position that every slot is known to have reached. Cleanup and reports use only this one.
    pub(crate) floor: i64,
    pub(crate) slots: [i64; SLOTS],
    /// The instances that have slots and a current heartbeat. May contain duplicates.
    pub(crate) instances: Vec<i64>,
    /// The time until the first of their heartbeats expires.
    pub(crate) next_expiry: Duration,
    /// The instance of each row that has not expired, and whether the row is quiet.
    live: Vec<(i64, bool)>,
}

impl SubscriptionProgress {
    pub(crate) fn new(floor: i64) -> Self {
        Self { floor, slots: [floor; SLOTS], instances: Vec::new(), next_expiry: Duration::MAX, live: Vec::new() }
    }

    /// Adds a stored cursor whose heartbeat lasts for another `ttl`.
    pub(crate) fn add(&mut self, cursor: Cursor, ttl: Duration, is_quiet: bool) {
        self.live.extend((!ttl.is_zero()).then_some((cursor.instance_id, is_quiet)));
        if cursor.slots != 0 && !ttl.is_zero() {
            self.instances.push(cursor.instance_id);
            self.next_expiry = self.next_expiry.min(ttl);
        }
        for (_, position) in self.slots.iter_mut().enumerate().filter(|(slot, _)| cursor.slots >> slot & 1 == 1) {
            *position = cursor.next_position.max(*position);
        }
    }

    pub(crate) fn company(&self, instance_id: i64) -> Company {
        self.live.iter().map(|(id, is_quiet)| Company::of_row(*id == instance_id, *is_quiet)).max().unwrap_or_default()
    }
}

/// Returns a table `j` with these integer columns, from a JSON array of arrays in `$1`.
fn integer_table(dialect: Dialect, columns: &[&str]) -> String {
    let column = |(index, name)| match dialect {
        Dialect::MySql => format!("{name} bigint PATH '$[{index}]'"),
        _ => format!("CAST(value ->> {index} AS bigint) AS {name}"),
    };
    let columns = columns.iter().enumerate().map(column).collect::<Vec<_>>().join(", ");
    match dialect {
        Dialect::Postgres => format!("(SELECT {columns} FROM jsonb_array_elements($1::jsonb)) j"),
        Dialect::MySql => format!("JSON_TABLE($1, '$[*]' COLUMNS ({columns})) j"),
        Dialect::Sqlite => format!("(SELECT {columns} FROM json_each($1)) j"),
    }
}

/// Returns the condition of a cursor's write. Losing the write only causes duplicates, so it need not wait for the disk.
fn write_condition(dialect: Dialect) -> String {
    format!("{} AND (SELECT {}) = 1", BatchId::exists(dialect), dialect.without_flush("1"))
}

/// Stores cursors with a heartbeat. Does nothing if the database has lost `last`, up to which they refer to the feed.
///
/// With `shares_commit`, waits briefly for the other periodic writes of the process. That is only for SQLite.
pub(crate) async fn store(
    db: &DatabaseConnection,
    last: BatchId,
    cursors: &[Cursor],
    ttl: Duration,
    shares_commit: bool,
) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = format!(
        "INSERT INTO outbox_subscribers (subscription_id, instance_id, slots, next_position, heartbeat_until, is_quiet)
         SELECT j.id, j.member_id, j.mask, j.reached, {}, false FROM {} WHERE {} {}",
        dialect.after("$5"),
        integer_table(dialect, &["id", "member_id", "mask", "reached"]),
        write_condition(dialect),
        dialect.upsert("instance_id, slots", &["next_position", "heartbeat_until", "is_quiet"])
    );
    let rows = cursors.iter().map(|row| json!([row.subscription_id, row.instance_id, row.slots, row.next_position]));
    let statement = dialect.statement(sql, last.values(json_list(rows)).into_iter().chain([millis(ttl).into()]));
    if shares_commit && group_commit::execute(db, statement.clone()).await.is_some() {
        return Ok(());
    }
    // Unlike `execute`, this retries after a lost connection.
    autocommit::query_one(db, &statement).await.map(drop)
}

/// Returns the progress of every subscription by its ID.
pub(crate) async fn load(db: &DatabaseConnection) -> Result<HashMap<i64, SubscriptionProgress>, StoreError> {
    let dialect = Dialect::of(db)?;
    let ttl = dialect.millis_until("m.heartbeat_until");
    let sql = format!(
        "SELECT s.subscription_id, s.next_position AS reached, m.instance_id, m.slots, m.next_position,
           {ttl} AS ttl, m.is_quiet
         FROM outbox_subscriptions s LEFT JOIN outbox_subscribers m ON m.subscription_id = s.subscription_id"
    );
    let mut all = HashMap::new();
    for row in autocommit::query_all(db, || dialect.statement(&sql, [])).await? {
        let id = row.get("subscription_id")?;
        let floor = row.get("reached")?;
        let progress = all.entry(id).or_insert_with(|| SubscriptionProgress::new(floor));
        if let Some(ttl) = row.get("ttl")? {
            progress.add(Cursor::from_row(&row)?, ttl, row.get("is_quiet")?);
        }
    }
    Ok(all)
}

/// Raises [`SubscriptionProgress::floor`] for each pair of a subscription's ID and a position, under the condition of
/// [`store`].
pub(crate) async fn raise_floors(
    db: &DatabaseConnection,
    last: BatchId,
    floors: &[(i64, i64)],
) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let table = integer_table(dialect, &["id", "reached"]);
    let condition = write_condition(dialect);
    let filter = format!("WHERE s.subscription_id = j.id AND s.next_position < j.reached AND {condition}");
    let sql = match dialect {
        // Locking in order prevents deadlocks between instances.
        Dialect::Postgres => format!(
            "UPDATE outbox_subscriptions u SET next_position = j.reached
             FROM (SELECT j.* FROM outbox_subscriptions s, {table} {filter} ORDER BY j.id FOR NO KEY UPDATE OF s) j
             WHERE u.subscription_id = j.id"
        ),
        Dialect::MySql => {
            format!("UPDATE outbox_subscriptions s STRAIGHT_JOIN {table} SET s.next_position = j.reached {filter}")
        }
        Dialect::Sqlite => {
            format!("UPDATE outbox_subscriptions AS s SET next_position = j.reached FROM {table} {filter}")
        }
    };
    let rows = json_list(floors.iter().map(|floor| json!(floor)));
    autocommit::query_one(db, &dialect.statement(sql, last.values(rows))).await.map(drop)
}

/// Makes the heartbeats of a subscription expire after `limit`, unless they are renewed. A process that was killed and
/// restarted would otherwise leave half of the slots to its predecessor for a whole lease.
pub(crate) async fn probe_liveness(
    db: &DatabaseConnection,
    subscription_id: i64,
    limit: Duration,
) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let deadline = dialect.after("$2");
    let sql = format!(
        "UPDATE outbox_subscribers SET heartbeat_until = {deadline}, is_quiet = false
         WHERE subscription_id = $1 AND slots <> 0 AND heartbeat_until > {deadline}"
    );
    autocommit::execute(db, &dialect.statement(sql, [subscription_id.into(), millis(limit).into()])).await.map(drop)
}

/// Makes the rows of `cursors` [quiet](crate::store::quiet), unless they have expired. [`watch`] shows the result.
pub(crate) async fn promise(db: &DatabaseConnection, promise: Promise, cursors: &[Cursor]) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let mut params = Params::default();
    let until = dialect.after(&params.bind(millis(PROMISE)));
    let key =
        |one: &Cursor| format!("instance_id = {} AND slots = {}", params.bind(one.instance_id), params.bind(one.slots));
    let sql = format!(
        "UPDATE outbox_subscribers SET heartbeat_until = {until}, is_quiet = true
         WHERE ({}) AND heartbeat_until > {}{}",
        cursors.iter().map(key).collect::<Vec<_>>().join(" OR "),
        dialect.now(),
        if promise == Promise::Renewal { " AND is_quiet" } else { "" }
    );
    group_commit::execute_chore(db, &dialect.statement(sql, params.0)).await.map(drop)
}

/// Reports work unless each of these instances has a quiet row and a subscription.
pub(crate) fn watch(dialect: Dialect, instance_ids: Vec<i64>) -> Subquery {
    let condition = format!(
        "(SELECT count(DISTINCT m.instance_id) FROM outbox_subscribers m
            JOIN outbox_subscriptions s ON s.subscription_id = m.subscription_id
          WHERE m.is_quiet AND m.heartbeat_until > {} AND {}) <> $2",
        dialect.now(),
        dialect.in_list("m.instance_id", "$1")
    );
    let count = i64::try_from(instance_ids.len()).unwrap_or(i64::MAX);
    Subquery::when(&condition, [dialect.list(instance_ids), count.into()])
}

/// Turns a subscription's quiet rows into ordinary ones that expire after `ttl`, except those of `own_id`.
pub(crate) async fn challenge(
    db: &DatabaseConnection,
    subscription_id: i64,
    own_id: Option<i64>,
    ttl: Duration,
) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let deadline = dialect.after("$3");
    let sql = format!(
        "UPDATE outbox_subscribers SET heartbeat_until = {deadline}, is_quiet = false
         WHERE subscription_id = $1 AND instance_id <> $2 AND is_quiet AND heartbeat_until > {}",
        dialect.now()
    );
    let values = [subscription_id.into(), own_id.unwrap_or(-1).into(), millis(ttl).into()];
    autocommit::execute(db, &dialect.statement(sql, values)).await.map(drop)
}

/// Ends an instance's heartbeat, so that others take over its slots.
pub(crate) async fn leave(db: &DatabaseConnection, instance_id: i64) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let now = dialect.now();
    let sql = format!("UPDATE outbox_subscribers SET heartbeat_until = {now}, is_quiet = false WHERE instance_id = $1");
    autocommit::execute(db, &dialect.statement(sql, [instance_id.into()])).await.map(drop)
}

/// Deletes the cursors that have no heartbeat and add nothing to their subscription's floor.
pub(crate) async fn delete_obsolete(db: &DatabaseConnection) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let rows = format!(
        "FROM outbox_subscribers WHERE heartbeat_until < {} AND NOT EXISTS (
           SELECT 1 FROM outbox_subscriptions s WHERE s.subscription_id = outbox_subscribers.subscription_id
             AND s.next_position < outbox_subscribers.next_position)",
        dialect.now()
    );
    // On SQLite, even a deletion of no rows would wait for the write lock.
    if autocommit::query_one(db, &dialect.statement(format!("SELECT 1 {rows} LIMIT 1"), [])).await?.is_some() {
        autocommit::execute(db, &dialect.statement(format!("DELETE {rows}"), [])).await?;
    }
    Ok(())
}
