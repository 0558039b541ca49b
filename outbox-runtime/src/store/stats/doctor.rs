//! What a database tells of itself.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use chrono::{DateTime, TimeDelta, Utc};
use sea_orm::{ConnectionTrait as _, DatabaseConnection};
use uuid::Uuid;

use crate::{
    db::{StoreError, autocommit},
    store::dialect::{
        Dialect,
        doctor::{INDEXES, PROBES},
    },
};

pub(crate) async fn settings(db: &DatabaseConnection) -> Result<BTreeMap<String, String>, StoreError> {
    let dialect = Dialect::of(db)?;
    let rows = autocommit::query_all(db, || dialect.statement(dialect.doctor().settings, [])).await?;
    Ok(rows.iter().map(|row| Ok((row.try_get_by(0)?, row.try_get_by(1)?))).collect::<Result<_, sea_orm::DbErr>>()?)
}

/// All tables of the database that this login may see.
pub(crate) async fn tables(db: &DatabaseConnection) -> Result<BTreeSet<String>, StoreError> {
    names(db, Dialect::of(db)?.doctor().tables).await
}

async fn names(db: &DatabaseConnection, text: &str) -> Result<BTreeSet<String>, StoreError> {
    let dialect = Dialect::of(db)?;
    let rows = autocommit::query_all(db, || dialect.statement(text, [])).await?;
    Ok(rows.iter().map(|row| row.try_get("", "name")).collect::<Result<_, _>>()?)
}

/// Tables without an index that they should have, with its name.
pub(crate) async fn missing_indexes(
    db: &DatabaseConnection,
    tables: &BTreeSet<String>,
) -> Result<Vec<(&'static str, &'static str)>, StoreError> {
    let texts = Dialect::of(db)?.doctor();
    let there = names(db, texts.indexes).await?;
    let wanted = INDEXES.into_iter().chain([("outbox_events", texts.age_index)]);
    Ok(wanted.filter(|(table, index)| tables.contains(*table) && !there.contains(*index)).collect())
}

/// By how much the database's clock is ahead of this program's, and how exactly that is known.
pub(crate) async fn clock(db: &DatabaseConnection) -> Result<(TimeDelta, Duration), StoreError> {
    let dialect = Dialect::of(db)?;
    let (asked, began) = (Utc::now(), Instant::now());
    let row = autocommit::query_one(db, &dialect.statement(dialect.doctor().now, []))
        .await?
        .ok_or(StoreError::NotMigrated)?;
    let took = began.elapsed();
    let theirs: DateTime<Utc> = dialect.get_timestamp(&row, "now")?;
    Ok((theirs - (asked + took / 2), took / 2))
}

/// For how long the oldest transaction is open that this login sees, and whether it sees all. VACUUM does not count.
pub(crate) async fn oldest_transaction(db: &DatabaseConnection) -> Result<(Option<Duration>, bool), StoreError> {
    let dialect = Dialect::of(db)?;
    let Some(text) = dialect.doctor().oldest_transaction else { return Ok((None, true)) };
    let Some(row) = autocommit::query_one(db, &dialect.statement(text, [])).await? else { return Ok((None, true)) };
    let age: Option<i64> = row.try_get("", "age")?;
    Ok((age.and_then(|age| u64::try_from(age).ok()).map(Duration::from_millis), row.try_get("", "sees_all")?))
}

/// A consumer whose state is being built anew.
#[derive(Debug)]
pub(crate) struct Rebuilding {
    pub(crate) consumer: String,
    pub(crate) replay: Uuid,
    pub(crate) age: Duration,
    /// `None`: the replay is known in another database, or this login may not look.
    pub(crate) is_running: Option<bool>,
}

/// The oldest first; none where this login may not look.
pub(crate) async fn rebuilds(db: &DatabaseConnection) -> Result<Vec<Rebuilding>, StoreError> {
    let (dialect, tables) = (Dialect::of(db)?, tables(db).await?);
    if !tables.contains("consumer_rebuilds") {
        return Ok(Vec::new());
    }
    let looked = autocommit::query_all(db, || dialect.statement(dialect.doctor().rebuilds, [])).await;
    let mut rebuilds = Vec::new();
    for row in StoreError::unless_denied(looked)?.unwrap_or_default() {
        let (replay, age): (String, i64) = (row.try_get("", "replay_id")?, row.try_get("", "age")?);
        let replay: Uuid = replay
            .parse()
            .map_err(|_| StoreError::Corrupt { table: "consumer_rebuilds", found: format!("replay_id: {replay}") })?;
        let is_running = if tables.contains("outbox_replays") { is_running(db, replay).await? } else { None };
        let age = Duration::from_millis(u64::try_from(age).unwrap_or(0));
        rebuilds.push(Rebuilding { consumer: row.try_get("", "consumer_name")?, replay, age, is_running });
    }
    Ok(rebuilds)
}

async fn is_running(db: &DatabaseConnection, replay: Uuid) -> Result<Option<bool>, StoreError> {
    let dialect = Dialect::of(db)?;
    let looked =
        autocommit::query_one(db, &dialect.statement(dialect.doctor().is_running, [dialect.uuid(replay)])).await;
    let row = StoreError::unless_denied(looked)?.flatten();
    Ok(row.map(|row| row.try_get("", "is_running")).transpose()?)
}

/// What this login may do, and what it may not with the database's own words.
pub(crate) async fn abilities(
    db: &DatabaseConnection,
    tables: &BTreeSet<String>,
) -> Vec<(&'static str, Option<String>)> {
    let mut abilities = Vec::new();
    for (ability, _, probes) in PROBES.into_iter().filter(|(_, table, _)| tables.contains(*table)) {
        let mut refusal = None;
        for probe in probes {
            if let Err(error) = db.execute_unprepared(probe).await {
                refusal = Some(error.to_string());
                break;
            }
        }
        abilities.push((ability, refusal));
    }
    abilities
}
