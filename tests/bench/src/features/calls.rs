//! The work that is written in Rust. A read fails unless it returns the whole input.

use std::time::Duration;

use anyhow::{Result, ensure};
use outbox_runtime::{
    admin::{
        Cleanup,
        erasure::{self, EraseOptions},
        repair::{self, Audit, RepairFilter, Target},
        unstable,
    },
    aggregate::IdempotencyKey,
    prelude::*,
    retention::CleanupConfig,
    transact_once,
};
use sea_orm::{
    ColumnTrait as _, ConnectionTrait as _, DatabaseConnection, DbBackend, EntityTrait as _, QueryFilter as _,
    QueryOrder as _, QuerySelect as _, Statement, TransactionTrait as _,
};

use super::input::TRACKS_PER_PLAYLIST;
use crate::playlist::{Edited, Playlist, list, track};

pub(super) const INSERT_PLAYLIST: &str = "INSERT INTO bench_playlists (id, name) VALUES (1, 'favourites')";
/// The largest page of `history`.
const HISTORY_PAGE: u32 = 1_000;

fn audit() -> Audit<'static> {
    Audit::new("bench", "benchmark")
}

fn expect_count(found: usize, expected: u32) -> Result<()> {
    ensure!(found == expected as usize, "read {found} of {expected} rows");
    Ok(())
}

pub(super) async fn load(db: &DatabaseConnection, size: u32) -> Result<()> {
    let count = async |tx: &Tx| {
        let playlist = Playlist::load(tx, Playlist::ID).await?;
        let count = playlist.titles().count();
        anyhow::Ok(count)
    };
    expect_count(transact(db, count).await?, size)
}

pub(super) async fn load_by_hand(db: &DatabaseConnection, size: u32) -> Result<()> {
    let tx = db.begin().await?;
    list::Entity::find_by_id(Playlist::ID).lock_exclusive().one(&tx).await?;
    let query = track::Entity::find().filter(track::Column::PlaylistId.eq(Playlist::ID));
    let tracks = query.order_by_asc(track::Column::Place).all(&tx).await?;
    tx.commit().await?;
    expect_count(tracks.len(), size)
}

pub(super) async fn read_all(db: &DatabaseConnection, size: u32) -> Result<()> {
    let playlists = Playlist::read_all(db, list::Entity::find()).await?;
    expect_count(playlists.iter().flat_map(Playlist::titles).count(), size * TRACKS_PER_PLAYLIST)
}

pub(super) async fn read_all_by_hand(db: &DatabaseConnection, size: u32) -> Result<()> {
    let playlists = list::Entity::find().all(db).await?;
    let query = track::Entity::find().filter(track::Column::PlaylistId.is_in(playlists.iter().map(|row| row.id)));
    let tracks = query.order_by_asc(track::Column::PlaylistId).order_by_asc(track::Column::Place).all(db).await?;
    expect_count(tracks.len(), size * TRACKS_PER_PLAYLIST)
}

pub(super) async fn history(db: &DatabaseConnection, size: u32) -> Result<()> {
    let mut before = None;
    let mut count = 0;
    loop {
        let page = Playlist::history(db, Playlist::ID, before, HISTORY_PAGE).await?;
        count += page.entries.iter().filter(|entry| entry.event.is_ok()).count();
        before = page.next;
        if before.is_none() {
            return expect_count(count, size);
        }
    }
}

pub(super) async fn history_by_hand(db: &DatabaseConnection, size: u32) -> Result<()> {
    let sql = "SELECT payload, event_id, aggregate_sequence, occurred_at, headers FROM outbox_events \
        WHERE sequence_name = 'bench_playlist' AND sequence_id = '1' ORDER BY aggregate_sequence DESC";
    let mut events = Vec::<Edited>::new();
    for row in db.query_all_raw(Statement::from_string(DbBackend::Postgres, sql)).await? {
        events.push(serde_json::from_value(row.try_get_by_index(0)?)?);
    }
    expect_count(events.len(), size)
}

pub(super) async fn delete(db: &DatabaseConnection) -> Result<()> {
    let delete = async |tx: &Tx| {
        Playlist::load(tx, Playlist::ID).await?.delete(tx).await?;
        anyhow::Ok(())
    };
    transact(db, delete).await
}

pub(super) async fn insert_once(db: &DatabaseConnection) -> Result<()> {
    let insert = async |tx: &Tx| {
        tx.execute_raw(Statement::from_string(DbBackend::Postgres, INSERT_PLAYLIST)).await?;
        anyhow::Ok(Playlist::ID)
    };
    transact_once(db, IdempotencyKey::new("new", "request"), insert).await?;
    Ok(())
}

pub(super) async fn list_timers(db: &DatabaseConnection, size: u32) -> Result<()> {
    let list = async |tx: &Tx| anyhow::Ok(Playlist::timers_for(tx, Playlist::ID).await?);
    expect_count(transact(db, list).await?.len(), size)
}

pub(super) async fn cancel_timers(db: &DatabaseConnection, size: u32) -> Result<()> {
    Playlist::modify(db, Playlist::ID, move |playlist| playlist.cancel_numbered_timers(size)).await?;
    Ok(())
}

pub(super) async fn status(db: &DatabaseConnection) -> Result<()> {
    ensure!(unstable::status(db).await?.backlog.pending > 0, "the status has no pending events");
    Ok(())
}

pub(super) async fn doctor(db: &DatabaseConnection) -> Result<()> {
    ensure!(!unstable::examine(db).await?.is_empty(), "the examination has no findings");
    Ok(())
}

pub(super) async fn retry_all(db: &DatabaseConnection) -> Result<()> {
    repair::retry_all(db, Target::Outbox, &RepairFilter::default(), audit()).await?;
    Ok(())
}

pub(super) async fn skip_all(db: &DatabaseConnection) -> Result<()> {
    let filter = RepairFilter::default();
    let counted = repair::count_parked(db, Target::Outbox, &filter).await?;
    let report = repair::skip_all(db, Target::Outbox, &filter, counted, audit()).await?;
    anyhow::ensure!(report.not_skipped == 0, "{} events were not skipped", report.not_skipped);
    Ok(())
}

/// Omits the pauses between batches, which are deliberate.
pub(super) async fn clean_up(db: &DatabaseConnection) -> Result<()> {
    Cleanup::older_than(Duration::from_hours(24)).config(CleanupConfig::default().pause_factor(0)).run(db).await?;
    Ok(())
}

/// Makes the calls of `outbox erase`, which the standalone program refuses because it links no event types.
pub(super) async fn erase_as_command(db: &DatabaseConnection) -> Result<()> {
    for dry_run in [true, false] {
        erasure::erase(db, "bench_playlist", "1", audit(), EraseOptions { dry_run, ..EraseOptions::default() }).await?;
    }
    Ok(())
}
