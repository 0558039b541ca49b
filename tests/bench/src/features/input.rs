//! The rows on which a case runs.

use anyhow::Result;
use sea_orm::ConnectionTrait as _;

use crate::{database::BenchDatabase, playlist};

pub(super) const TRACKS_PER_PLAYLIST: u32 = 3;

/// The tables that inputs and cases write, with children before their parents.
const TABLES: [&str; 10] = [
    "bench_tracks",
    "bench_playlists",
    "outbox_audit",
    "outbox_repairs",
    "outbox_holds",
    "outbox_pending",
    "outbox_events",
    "outbox_timers",
    "outbox_sequences",
    "outbox_idempotency_keys",
];

#[derive(Clone, Copy, Debug)]
pub(super) enum Input {
    /// No rows. The case writes events.
    NewEvents,
    /// One playlist with many tracks.
    Children,
    /// Many playlists with a few tracks each.
    Roots,
    /// Pending events of one playlist.
    Events,
    /// One playlist with timers that are named 1, 2, 3 and so on.
    Timers,
    IdempotencyKeys,
    /// Aggregates whose only event the relay has quarantined.
    Quarantined,
    /// Published events that are two days old.
    Expired,
}

impl Input {
    /// Returns the name of the rows that the size counts.
    pub(super) fn unit(self) -> &'static str {
        match self {
            Self::NewEvents | Self::Events | Self::Expired => "events",
            Self::Children => "children",
            Self::Roots => "roots",
            Self::Timers => "timers",
            Self::IdempotencyKeys => "stored keys",
            Self::Quarantined => "quarantined events",
        }
    }

    /// Replaces the rows of the previous measurement.
    pub(super) async fn fill(self, database: &BenchDatabase, size: u32) -> Result<()> {
        let execute = async |sql: String| anyhow::Ok(database.conn.execute_unprepared(&sql).await.map(drop)?);
        database.clear(&TABLES).await?;
        match self {
            Self::NewEvents => {}
            Self::Children => execute(playlists(1, size)).await?,
            Self::Roots => execute(playlists(size, TRACKS_PER_PLAYLIST)).await?,
            Self::Events => playlist::append_edits(&database.conn, size).await?,
            Self::Timers => execute(format!("{}; {}", playlists(1, 0), timers(size))).await?,
            Self::IdempotencyKeys => execute(idempotency_keys(size)).await?,
            Self::Quarantined => database.fill_holds(size, 0).await?,
            Self::Expired => database.fill_expired(size).await?,
        }
        execute(format!("VACUUM (ANALYZE) {}", TABLES.join(", "))).await
    }
}

fn playlists(count: u32, tracks: u32) -> String {
    format!(
        "INSERT INTO bench_playlists (id, name) SELECT n, 'favourites' FROM generate_series(1, {count}) n; \
         INSERT INTO bench_tracks (playlist_id, place, title) \
         SELECT id, n, n::text FROM bench_playlists, generate_series(1, {tracks}) n"
    )
}

fn timers(count: u32) -> String {
    format!(
        "INSERT INTO outbox_sequences (sequence_name, sequence_id, last_sequence, producer_id) \
         SELECT 'bench_playlist', '1', 0, producer_id FROM outbox_meta; \
         INSERT INTO outbox_timers (owner, aggregate_key, name, timer_id, due_at, fire_at, sequence_name, sequence_id, \
           aggregate_type, aggregate_id, event_type, schema_version, headers, payload) \
         SELECT 'bench_playlist', '1', n::text, gen_random_uuid(), due_at, due_at, 'bench_playlist', '1', \
           'bench_playlist', '1', 'bench.edited', 1, '{{}}', jsonb_build_object('editor', '') \
         FROM generate_series(1, {count}) n, (SELECT now() + interval '1 day' AS due_at) due"
    )
}

fn idempotency_keys(count: u32) -> String {
    format!(
        "INSERT INTO outbox_idempotency_keys (idempotency_key, fingerprint, response) \
         SELECT n::text, md5(n::text), '1' FROM generate_series(1, {count}) n"
    )
}
