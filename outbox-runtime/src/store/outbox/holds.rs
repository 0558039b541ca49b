//! Aggregates whose head was not taken: the head is tried again later, and what follows it waits.
//!
//! Only the owner of the lane writes here, one operation after the other; each locks the lane's row first and does
//! nothing if its fence has moved. Repair verbs change no more than a hold's state and time, by which the owner sees them.

use std::time::Duration;

use chrono::{DateTime, Utc};
use sea_orm::{ConnectionTrait, DatabaseConnection, DbErr, IsolationLevel, QueryResult, TransactionOptions};
use uuid::Uuid;

use super::{
    lanes::Lease,
    pending::{PendingRow, pending_row},
};
use crate::{
    db::{StoreError, TxError, autocommit, begin, plans},
    fault::{FaultPoint, reach},
    store::dialect::{Dialect, millis},
};

/// What a hold waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HoldState {
    /// Its head was rejected and is tried again.
    Retrying,
    /// Its head is not to be published before its time.
    Scheduled,
    /// Its head was rejected often enough, or for good: waits for a repair.
    Quarantined,
    /// Its head was published: what followed it is let go, in sequence.
    Releasing,
}

impl HoldState {
    const ALL: [Self; 4] = [Self::Retrying, Self::Scheduled, Self::Quarantined, Self::Releasing];

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Retrying => "retrying",
            Self::Scheduled => "scheduled",
            Self::Quarantined => "quarantined",
            Self::Releasing => "releasing",
        }
    }

    fn parse(text: &str) -> Result<Self, StoreError> {
        let known = Self::ALL.into_iter().find(|state| state.as_str() == text);
        known.ok_or_else(|| StoreError::Corrupt { table: "outbox_holds", found: format!("state = {text}") })
    }
}

/// A hold to be written.
#[derive(Clone, Debug)]
pub(crate) struct Hold {
    /// The name that the aggregate's sequence is counted under.
    pub(crate) name: String,
    pub(crate) aggregate_id: String,
    pub(crate) lane: i16,
    pub(crate) event_id: Uuid,
    pub(crate) sequence: i64,
    pub(crate) state: HoldState,
    pub(crate) attempts: u32,
    /// `None`: when the event itself says, or never.
    pub(crate) retry_after: Option<Duration>,
    pub(crate) error: Option<String>,
    /// The relay replaces the event by a marker: why.
    pub(crate) skip: Option<serde_json::Value>,
    /// The time of the hold that stood there when its head was sent: with another it was repaired since, and stays.
    pub(crate) seen: Option<DateTime<Utc>>,
}

/// A head that the broker has taken.
#[derive(Clone, Debug)]
pub(crate) struct TakenHead {
    pub(crate) name: String,
    pub(crate) aggregate_id: String,
    pub(crate) event_id: Uuid,
    /// As [`Hold::seen`].
    pub(crate) seen: DateTime<Utc>,
}

/// What became of holds that were to be written.
#[derive(Debug, Default)]
pub(crate) struct Written {
    /// Lanes whose lease still stood.
    pub(crate) lanes: Vec<i16>,
    /// Heads that were repaired meanwhile: their holds stand as the repair has left them.
    pub(crate) repaired: Vec<Uuid>,
}

/// A hold whose time has come.
#[derive(Debug)]
pub(crate) struct DueHold {
    pub(crate) name: String,
    pub(crate) aggregate_id: String,
    pub(crate) lane: i16,
    pub(crate) attempts: u32,
    pub(crate) event_id: Uuid,
    pub(crate) retry_at: DateTime<Utc>,
    /// Repairs may change it.
    pub(crate) is_repairable: bool,
    /// The head to be sent again. `None`: it was published, so what follows it can go.
    pub(crate) head: Option<PendingRow>,
}

/// How far a release has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Released {
    /// The lane is not ours any more.
    Lost,
    /// There are more events to let go.
    More,
    /// The hold is gone, or its head is pending again.
    Done,
}

/// Writes holds and flags their heads and `followers`, lane by lane only where the lease still stands; those lanes.
///
/// A hold is written only where its head's pending row still exists, a follower is flagged only where a hold does.
pub(crate) async fn write(
    db: &DatabaseConnection,
    relay: &str,
    leases: &[Lease],
    holds: &[Hold],
    followers: &[(i16, Uuid)],
) -> Result<Written, StoreError> {
    let dialect = Dialect::of(db)?;
    let tx = begin(db, read_committed(dialect)).await?;
    let held = lock(&tx, dialect, relay, leases).await?;
    let mut repaired = Vec::new();
    let mut flagged: Vec<Uuid> = followers.iter().filter(|(lane, _)| held.contains(lane)).map(|(_, id)| *id).collect();
    let (scheduled, others): (Vec<&Hold>, Vec<&Hold>) =
        holds.iter().filter(|hold| held.contains(&hold.lane)).partition(|hold| hold.state == HoldState::Scheduled);
    if !scheduled.is_empty() {
        let heads: Vec<Uuid> = scheduled.iter().map(|hold| hold.event_id).collect();
        plans::execute(&tx, dialect.statement(dialect.schedule(), [dialect.uuids(&heads)])).await?;
        flagged.extend(heads);
    }
    for hold in others {
        if let Some((changed, state)) = standing(&tx, dialect, hold).await?
            && hold.seen != Some(changed)
        {
            // It may be our own: written before, and the answer was lost. A repair may have changed it since, but puts nothing into
            // quarantine.
            let is_ours = hold.seen.is_none() || hold.state == HoldState::Quarantined;
            if !is_ours || state != hold.state.as_str() {
                repaired.push(hold.event_id);
            }
            continue;
        }
        if let Some(marker) = &hold.skip {
            repair(
                &tx,
                dialect,
                hold.event_id,
                "skip",
                marker,
                SKIP_MARKER_VERSION,
                relay,
                hold.error.as_deref().unwrap_or(""),
            )
            .await?;
        }
        let values = [
            (&hold.name).into(),
            (&hold.aggregate_id).into(),
            hold.lane.into(),
            dialect.uuid(hold.event_id),
            hold.sequence.into(),
            hold.state.as_str().into(),
            i32::try_from(hold.attempts).unwrap_or(i32::MAX).into(),
            hold.retry_after.map(millis).into(),
            hold.error.clone().into(),
        ];
        plans::execute(&tx, dialect.statement(dialect.texts().hold, values)).await?;
        flagged.push(hold.event_id);
    }
    if !flagged.is_empty() {
        plans::execute(&tx, dialect.statement(dialect.texts().flag, [dialect.uuids(&flagged)])).await?;
    }
    reach(FaultPoint::DuringHold).await?;
    tx.commit().await.map_err(TxError::Commit)?;
    reach(FaultPoint::AfterHold).await?;
    Ok(Written { lanes: held, repaired })
}

/// When the hold with this head was last changed, and its state, locked until the transaction ends.
async fn standing(
    tx: &impl ConnectionTrait,
    dialect: Dialect,
    hold: &Hold,
) -> Result<Option<(DateTime<Utc>, String)>, DbErr> {
    let values = [(&hold.name).into(), (&hold.aggregate_id).into(), dialect.uuid(hold.event_id)];
    let row = tx.query_one_raw(dialect.statement(dialect.heads().standing, values)).await?;
    row.map(|row| Ok((dialect.get_timestamp(&row, "retry_at")?, row.try_get("", "state")?))).transpose()
}

/// Says of a hold that its head was published, so that it cannot be repaired any more. `false`: it was repaired before.
pub(crate) async fn settle(db: &DatabaseConnection, head: &TakenHead) -> Result<bool, StoreError> {
    let dialect = Dialect::of(db)?;
    let values =
        [(&head.name).into(), (&head.aggregate_id).into(), dialect.uuid(head.event_id), dialect.instant(head.seen)];
    Ok(autocommit::execute(db, &dialect.statement(dialect.heads().settle, values)).await? > 0)
}

/// Holds of these lanes whose time has come, at most `most`, in the order of their times and heads, behind `after`.
pub(crate) async fn due(
    db: &DatabaseConnection,
    lanes: &[i16],
    most: usize,
    after: Option<(DateTime<Utc>, Uuid)>,
) -> Result<Vec<DueHold>, StoreError> {
    let dialect = Dialect::of(db)?;
    let (time, event_id) = after.unwrap_or_default();
    let most = i64::try_from(most).unwrap_or(i64::MAX);
    let values = [dialect.lanes(lanes), most.into(), dialect.instant(time), dialect.uuid(event_id)];
    let statement = dialect.statement(dialect.heads().due, values);
    let rows = autocommit::query_all(db, || statement.clone()).await?;
    rows.iter().map(|row| due_hold(dialect, row)).collect()
}

/// Lets up to `most` of the events go that wait behind a published head; the last step ends the hold.
pub(crate) async fn release(
    db: &DatabaseConnection,
    relay: &str,
    lease: Lease,
    (name, aggregate_id): (&str, &str),
    most: i64,
) -> Result<Released, StoreError> {
    let dialect = Dialect::of(db)?;
    let texts = dialect.texts();
    let tx = begin(db, read_committed(dialect)).await?;
    if lock(&tx, dialect, relay, &[lease]).await?.is_empty() {
        tx.rollback().await?;
        return Ok(Released::Lost);
    }
    let key = || [name.into(), aggregate_id.into()];
    if tx.query_one_raw(dialect.statement(dialect.heads().is_pending, key())).await?.is_some() {
        // The next of its aggregate is held already: whoever asks for this has heard late of the last one.
        tx.rollback().await?;
        return Ok(Released::Done);
    }
    let chunk = || [name.into(), aggregate_id.into(), most.into()];
    tx.execute_raw(dialect.statement(texts.begin_release, key())).await?;
    dialect.unflag(&tx, chunk().into()).await?;
    let goes_on = tx.execute_raw(dialect.statement(texts.advance_release, chunk())).await?.rows_affected() > 0;
    let ended = dialect.end_release(&tx, key().into()).await?;
    reach(FaultPoint::DuringRelease).await?;
    tx.commit().await.map_err(TxError::Commit)?;
    Ok(if goes_on && !ended { Released::More } else { Released::Done })
}

/// Frees flagged rows of these lanes that no hold stands for, which only a hand in the tables can leave; their number.
pub(crate) async fn sweep(db: &DatabaseConnection, relay: &str, leases: &[Lease]) -> Result<u64, StoreError> {
    let dialect = Dialect::of(db)?;
    let tx = begin(db, read_committed(dialect)).await?;
    let held = lock(&tx, dialect, relay, leases).await?;
    let freed = dialect.sweep(&tx, vec![dialect.lanes(&held)]).await?;
    tx.commit().await.map_err(TxError::Commit)?;
    Ok(freed)
}

/// Puts a repaired payload over the event's own, which stays in the log, and notes who did so for good.
#[expect(clippy::too_many_arguments, reason = "the columns of one row")]
pub(crate) async fn repair(
    tx: &impl ConnectionTrait,
    dialect: Dialect,
    event_id: Uuid,
    kind: &'static str,
    payload: &serde_json::Value,
    schema_version: u16,
    who: &str,
    why: &str,
) -> Result<(), DbErr> {
    let values = [
        dialect.uuid(event_id),
        kind.into(),
        payload.clone().into(),
        i32::from(schema_version).into(),
        who.into(),
        why.into(),
    ];
    tx.execute_raw(dialect.statement(dialect.repairs().lay_over, values)).await?;
    let note = [dialect.uuid(Uuid::now_v7()), dialect.uuid(event_id), kind.into(), who.into(), why.into()];
    tx.execute_raw(dialect.statement(dialect.repairs().note, note)).await.map(drop)
}

/// The version of the marker that stands for a skipped event.
pub(crate) const SKIP_MARKER_VERSION: u16 = 1;

/// Later statements of a transaction must see what was committed before the lane was locked.
pub(crate) fn read_committed(dialect: Dialect) -> TransactionOptions {
    let isolation_level = dialect.has_isolation_levels().then_some(IsolationLevel::ReadCommitted);
    TransactionOptions { isolation_level, ..TransactionOptions::default() }
}

/// Locks the lane rows against claims until the transaction ends; the lanes whose lease still stands.
async fn lock(
    tx: &impl ConnectionTrait,
    dialect: Dialect,
    relay: &str,
    leases: &[Lease],
) -> Result<Vec<i16>, StoreError> {
    let [lanes, fences] = dialect.leases(leases);
    let rows = tx.query_all_raw(dialect.statement(dialect.texts().lock_lanes, [relay.into(), lanes, fences])).await?;
    Ok(rows.iter().map(|row| row.try_get("", "lane")).collect::<Result<_, _>>()?)
}

/// The first columns are those of a read, so that a head can be sent like any other event.
fn due_hold(dialect: Dialect, row: &QueryResult) -> Result<DueHold, StoreError> {
    let attempts: i32 = row.try_get("", "attempt_count")?;
    let state = HoldState::parse(&row.try_get::<String>("", "state")?)?;
    let is_pending: bool = row.try_get("", "is_pending")?;
    // Also of one that was published and not marked: the relay has ended in between.
    let head = is_pending.then(|| pending_row(dialect, row)).transpose()?;
    Ok(DueHold {
        name: row.try_get("", "hold_name")?,
        aggregate_id: row.try_get("", "hold_id")?,
        lane: row.try_get_by_index(0)?,
        attempts: u32::try_from(attempts).unwrap_or(0),
        event_id: dialect.get_uuid(row, 2)?,
        retry_at: dialect.get_timestamp(row, "retry_at")?,
        is_repairable: state != HoldState::Scheduled,
        head,
    })
}
