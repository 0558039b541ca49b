//! Timers: events that have not been appended yet.
//!
//! A transaction that needs both locks takes the sequence's before the timer's. Every timer has a sequence row, so that
//! lock also orders a timer against an erasure or a move of its aggregate.
//!
//! The table `outbox_timers` has the columns `name`, `timer_id`, `due_at`, `sequence_name`, `sequence_id`,
//! `aggregate_type`, `aggregate_id`, `event_type`, `schema_version`, `payload`, `headers`, `size_bytes` and
//! `last_error`, and also:
//!
//! - `owner` and `aggregate_key`: the aggregate's name, and its ID with any tenant.
//! - `fire_at`: the next attempt.
//! - `recurs_after`: the schedule's argument for a recurring event, whose `owner` is empty.
//! - `postponed`: whether a changed schedule has postponed that occurrence.

use std::collections::BTreeSet;

use chrono::{DateTime, Utc};
use sea_orm::{ConnectionTrait, DatabaseConnection, DbErr, QueryResult, Value};
use serde_json::json;
use uuid::Uuid;

use super::{
    append::{INSERT_SEQUENCE, NewEvent, OWN_ID, dialect_of},
    producer::ensure_sequence_sql,
    repair::audit_entry,
    tenants::{self, TenantSearch},
};
use crate::{
    db::{Decode as _, Dialect, FromRow, Params, Row as _, StoreError, autocommit, execute_audited},
    event::{
        Tenancy,
        headers::{tenant_of, tenant_prefix},
        is_shared_sequence, names_of, sequence_id,
    },
};

const SELECT: &str = "SELECT timer_id, owner, name, aggregate_type, aggregate_id, aggregate_key, event_type, due_at";

/// Excludes the timers of recurring events. Without statistics, PostgreSQL would expect few rows to match
/// `recurs_after IS NULL`, and sort them instead of following an index.
pub(crate) const NOT_RECURRING: &str = "length(owner) <> 0";

/// Locks a sequence, and violates its constraint if it has moved. Unlike a plain lock, an update makes PostgreSQL fail
/// a transaction whose snapshot would hide the changed timers.
const TOUCH_SEQUENCE: &str =
    "last_sequence = outbox_sequences.last_sequence + CASE WHEN outbox_sequences.moved_after IS NULL THEN 0 ELSE 1 END";

/// A saved timer that has not fired.
#[derive(Clone, Debug, PartialEq, Eq, FromRow)]
#[non_exhaustive]
pub struct Timer {
    /// Identifies the timer until it is scheduled again. Its event gets another ID.
    pub timer_id: Uuid,
    /// The name under which it was scheduled.
    pub name: String,
    /// The aggregate's name at that time.
    pub aggregate_type: String,
    /// The aggregate's ID.
    pub aggregate_id: String,
    /// The aggregate's [tenant](crate::aggregate::with_tenant).
    #[row(try_with = tenant)]
    pub tenant: Option<String>,
    /// The type of the event that it will append.
    pub event_type: String,
    /// When it is due, by the database clock.
    pub due_at: DateTime<Utc>,
    /// Whether it is the next occurrence of a [recurring event](crate::ServiceBuilder::recurring).
    #[row(try_with = has_no_owner)]
    pub is_recurring: bool,
    /// Why the last attempt to append its event failed. This may quote the payload, so only
    /// the command line and the dashboard receive it.
    #[row("last_error")]
    pub error: Option<String>,
}

fn has_no_owner(row: &QueryResult) -> Result<bool, DbErr> {
    Ok(row.get::<String>("owner")?.is_empty())
}

fn tenant(row: &QueryResult) -> Result<Option<String>, DbErr> {
    Ok(tenant_of(&row.get::<String>("aggregate_key")?, &row.get::<String>("aggregate_id")?))
}

/// The aggregate that a timer belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Owner {
    sequence_name: String,
    /// The values of `owner` that its timers can have. New timers get the first.
    names: Vec<String>,
    /// The aggregate's ID, with the prefix of its tenant.
    key: String,
    /// The ID of an aggregate with `tenant = false`. A timer of another aggregate can have the same key, and its own
    /// can have the keys of [tenants].
    id: Option<String>,
}

impl Owner {
    pub(crate) fn new(aggregate: &'static str, sequence_name: &'static str, key: String) -> Self {
        let names =
            if is_shared_sequence(sequence_name) { names_of(aggregate, sequence_name) } else { vec![sequence_name] };
        let names = names.into_iter().map(str::to_owned).collect();
        let id = (Tenancy::of(aggregate) == Tenancy::Ignored).then(|| key.clone());
        Self { sequence_name: sequence_name.to_owned(), names, key, id }
    }

    /// Returns the tenants under which an aggregate without a tenant has timers.
    pub(crate) async fn tenants(
        &self,
        tx: &impl ConnectionTrait,
        search: TenantSearch,
    ) -> Result<BTreeSet<String>, DbErr> {
        let mut found = BTreeSet::new();
        for name in &self.names {
            found.extend(tenants::with_timers(tx, name, &self.key, search).await?);
        }
        Ok(found)
    }

    /// Returns the owners of the timers that were scheduled before the aggregate had `tenant = false`, in lock order.
    async fn earlier(&self, tx: &impl ConnectionTrait) -> Result<Vec<Self>, DbErr> {
        if self.id.is_none() {
            return Ok(Vec::new());
        }
        let found = self.tenants(tx, TenantSearch::Remembered).await?;
        Ok(found.iter().map(|tenant| Self { key: tenant_prefix(tenant) + &self.key, ..self.clone() }).collect())
    }

    /// Returns the condition for its timers with one of its [`keys`](Self::keys), and with `name` if there is one.
    fn condition(&self, key: [Value; 2], name: Option<&String>) -> (String, Vec<Value>) {
        let mut params = Params(key.into());
        let name = params.and("name =", name);
        let id = params.and("aggregate_id =", self.id.as_ref());
        (format!("owner = $1 AND aggregate_key = $2{name}{id}"), params.0)
    }

    fn sequence(&self) -> [Value; 2] {
        [self.sequence_name.as_str(), sequence_id(&self.sequence_name, &self.key)].map(Value::from)
    }

    /// Returns each pair of `owner` and `aggregate_key`.
    pub(super) fn keys(&self) -> Vec<[Value; 2]> {
        self.names.iter().map(|name| [name.into(), (&self.key).into()]).collect()
    }
}

#[derive(Clone, Debug)]
pub(crate) struct NewTimer {
    pub(crate) name: String,
    pub(crate) due_at: DateTime<Utc>,
    /// Firing gives the event a new ID and time.
    pub(crate) event: NewEvent,
}

#[derive(Clone, Debug)]
pub(crate) enum TimerChange {
    Schedule(Box<NewTimer>),
    Cancel(String),
    /// Also allowed after a move, so that the aggregate's old row can be deleted. Creates a missing sequence, which
    /// shows a later `outbox erase` that the row was in this database.
    CancelAll,
}

/// Returns the statement that creates or locks the sequence with the name `$1` and the ID `$2`.
pub(super) fn upsert_sequence_sql(dialect: Dialect) -> String {
    let on_conflict = dialect.upsert("sequence_name, sequence_id", &[]);
    format!("{INSERT_SEQUENCE} VALUES ($1, $2, 0, {OWN_ID}) {on_conflict} {TOUCH_SEQUENCE}")
}

/// Applies `change`, and returns whether it has cancelled a timer.
pub(crate) async fn apply(tx: &impl ConnectionTrait, owner: &Owner, change: &TimerChange) -> Result<bool, DbErr> {
    let mut has_cancelled = apply_to(tx, owner, change).await?;
    for earlier in owner.earlier(tx).await? {
        let cancellation = match change {
            TimerChange::Schedule(timer) => TimerChange::Cancel(timer.name.clone()),
            cancellation => cancellation.clone(),
        };
        has_cancelled |= apply_to(tx, &earlier, &cancellation).await?;
    }
    Ok(has_cancelled)
}

async fn apply_to(tx: &impl ConnectionTrait, owner: &Owner, change: &TimerChange) -> Result<bool, DbErr> {
    let dialect = dialect_of(tx)?;
    let update = |set| format!("UPDATE outbox_sequences SET {set} WHERE sequence_name = $1 AND sequence_id = $2");
    let (lock, name) = match change {
        TimerChange::Schedule(timer) => (upsert_sequence_sql(dialect), Some(&timer.name)),
        TimerChange::Cancel(name) => (update(TOUCH_SEQUENCE), Some(name)),
        TimerChange::CancelAll => (ensure_sequence_sql(dialect), None),
    };
    tx.execute_raw(dialect.statement(lock, owner.sequence())).await?;
    let mut keys = owner.keys().into_iter();
    if let TimerChange::Schedule(timer) = change
        && let Some(key) = keys.next()
    {
        if let Some(id) = owner.id.as_ref().filter(|id| id.contains('/')) {
            check_unused(tx, dialect, key.clone(), &timer.name, id).await?;
        }
        upsert(tx, dialect, key, owner.sequence(), timer).await?;
    }
    let mut deleted = 0;
    for key in keys {
        let (condition, values) = owner.condition(key, name);
        let statement = dialect.statement(format!("DELETE FROM outbox_timers WHERE {condition}"), values);
        deleted += tx.execute_raw(statement).await?.rows_affected();
    }
    Ok(deleted > 0)
}

/// Fails if a timer of the text ID `acme/1` would replace one that the ID `1` has under the tenant `acme`.
async fn check_unused(
    tx: &impl ConnectionTrait,
    dialect: Dialect,
    [owner, key]: [Value; 2],
    name: &str,
    id: &str,
) -> Result<(), DbErr> {
    let sql =
        "SELECT 1 FROM outbox_timers WHERE owner = $1 AND aggregate_key = $2 AND name = $3 AND aggregate_id <> $4";
    if tx.query_one_raw(dialect.statement(sql, [owner, key, name.into(), id.into()])).await?.is_none() {
        return Ok(());
    }
    Err(DbErr::Custom(format!(
        "cannot schedule timer `{name}`: it would replace a timer that another ID has under a tenant; schedule that \
         one again first"
    )))
}

async fn upsert(
    tx: &impl ConnectionTrait,
    dialect: Dialect,
    key: [Value; 2],
    sequence: [Value; 2],
    NewTimer { name, due_at, event }: &NewTimer,
) -> Result<(), DbErr> {
    let mut params = Params::default();
    let [key, sequence] = [key, sequence].map(|pair| pair.map(|value| params.bind(value)).join(", "));
    let name = params.bind(name);
    let timer_id = params.bind(dialect.uuid(Uuid::now_v7()));
    let due_at = params.bind(dialect.timestamp(*due_at));
    let aggregate_type = params.bind(event.aggregate_type);
    let aggregate_id = params.bind(&event.aggregate_id);
    let event_type = params.bind(event.event_type);
    let version = params.bind(i32::from(event.schema_version));
    let payload = params.bind(event.payload.clone());
    let headers = params.bind(json!(event.headers));
    let into = format!(
        "INTO outbox_timers (owner, aggregate_key, sequence_name, sequence_id, name, timer_id, due_at, fire_at,
           aggregate_type, aggregate_id, event_type, schema_version, payload, headers)
         VALUES ({key}, {sequence}, {name}, {timer_id}, {due_at}, {due_at},
           {aggregate_type}, {aggregate_id}, {event_type}, {version}, {payload}, {headers})"
    );
    // `Dialect::upsert` would require the privilege to read payloads.
    let sql = if dialect == Dialect::Postgres {
        format!(
            "INSERT {into} ON CONFLICT (owner, aggregate_key, name) DO UPDATE SET
               timer_id = {timer_id}, due_at = {due_at}, fire_at = {due_at}, aggregate_type = {aggregate_type},
               aggregate_id = {aggregate_id}, event_type = {event_type}, schema_version = {version},
               payload = {payload}, headers = {headers}, last_error = NULL"
        )
    } else {
        format!("REPLACE {into}")
    };
    tx.execute_raw(dialect.statement(sql, params.0)).await.map(drop)
}

/// Returns an aggregate's timers, earliest first. `lock` is the query's locking clause, or empty.
pub(crate) async fn of_owner(tx: &impl ConnectionTrait, owner: &Owner, lock: &str) -> Result<Vec<Timer>, DbErr> {
    let dialect = dialect_of(tx)?;
    let mut timers = Vec::<Timer>::new();
    // A writer may not read errors, which can quote payloads.
    let select = format!("{SELECT}, NULL AS last_error FROM outbox_timers");
    let mut keys = owner.keys();
    keys.extend(owner.earlier(tx).await?.iter().flat_map(Owner::keys));
    for key in keys {
        let (condition, values) = owner.condition(key, None);
        let statement = dialect.statement(format!("{select} WHERE {condition} {lock}"), values);
        timers.extend(tx.query_all_raw(statement).await?.decode::<Timer>()?);
    }
    timers.sort_by_key(|timer| (timer.due_at, timer.timer_id));
    Ok(timers)
}

/// Returns up to `limit` timers in the order of their next attempt to fire.
///
/// `aggregate_id` selects the timers of aggregates with that ID, and `tenant` those of one
/// [tenant](crate::aggregate::with_tenant). Either search can read the whole table.
///
/// # Errors
/// Returns [`StoreError`] if the query fails.
pub async fn list(
    db: &DatabaseConnection,
    aggregate_id: Option<&str>,
    tenant: Option<&str>,
    limit: u32,
) -> Result<Vec<Timer>, StoreError> {
    let dialect = Dialect::of(db)?;
    let mut params = Params::default();
    let tenant = tenant.map(|tenant| dialect.is_of_tenant("aggregate_key", &params.bind(tenant_prefix(tenant))));
    let filter = tenant.unwrap_or_else(|| "1 = 1".into()) + &params.and("aggregate_id =", aggregate_id);
    let sql =
        format!("{SELECT}, last_error FROM outbox_timers WHERE {filter} ORDER BY fire_at, timer_id LIMIT {limit}");
    autocommit::fetch_all(db, &dialect.statement(sql, params.0)).await
}

/// Returns a timer, or `None` if it has fired, was cancelled or was scheduled again.
///
/// # Errors
/// Returns [`StoreError`] if the query fails.
pub async fn find(db: &DatabaseConnection, timer_id: Uuid) -> Result<Option<Timer>, StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = format!("{SELECT}, last_error FROM outbox_timers WHERE timer_id = $1");
    autocommit::fetch_optional(db, &dialect.statement(sql, [dialect.uuid(timer_id)])).await
}

/// An operator's change to a timer.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Intervention {
    Cancel,
    MakeDue,
}

/// Changes a timer and adds an audit entry. Returns `false` if the timer does not exist.
pub(crate) async fn intervene(
    db: &DatabaseConnection,
    timer_id: Uuid,
    intervention: Intervention,
    actor: &str,
    reason: &str,
) -> Result<bool, StoreError> {
    let Some(timer) = find(db, timer_id).await? else { return Ok(false) };
    let dialect = Dialect::of(db)?;
    let id = dialect.uuid(timer_id);
    let now = dialect.now();
    let (kind, change) = match intervention {
        Intervention::Cancel => ("cancel_timer", "DELETE FROM outbox_timers".to_owned()),
        Intervention::MakeDue if timer.is_recurring => {
            ("fire_timer", format!("UPDATE outbox_timers SET fire_at = {now}"))
        }
        Intervention::MakeDue => ("fire_timer", format!("UPDATE outbox_timers SET due_at = {now}, fire_at = {now}")),
    };
    let entry = audit_entry(dialect, timer_id, [kind, actor, reason])
        .value("tenant", timer.tenant)
        .value("aggregate_type", timer.aggregate_type)
        .value("aggregate_id", timer.aggregate_id)
        .value("event_type", timer.event_type);
    execute_audited(db, vec![dialect.statement(format!("{change} WHERE timer_id = $1"), [id])], entry.build("")).await
}
