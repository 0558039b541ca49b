//! The operations to compare, and the handwritten SQL for each.

use anyhow::Result;
use futures_util::future::LocalBoxFuture;
use sea_orm::DatabaseConnection;

use super::{calls, input::Input};
use crate::playlist;

pub(super) struct Feature {
    pub(super) name: &'static str,
    pub(super) input: Input,
    pub(super) ours: Work,
    pub(super) by_hand: Work,
    pub(super) expected: Expected,
}

#[derive(Clone, Copy)]
pub(super) enum Work {
    /// A function that receives the size of the input.
    Rust(fn(&DatabaseConnection, u32) -> LocalBoxFuture<'_, Result<()>>),
    /// Statements, in which `:size` stands for the size of the input. Their rows are fetched but not decoded.
    Sql(&'static [&'static str]),
    /// The arguments of `outbox`, separated by spaces.
    Outbox(&'static str),
    /// Statements for `psql`, which like `outbox` must first start and connect.
    Psql(&'static [&'static str]),
}

/// The rows that both sides must leave in a table, which can have a `WHERE` clause.
#[derive(Clone, Copy)]
pub(super) enum Expected {
    /// The case writes nothing.
    Read,
    NoRows(&'static str),
    OneRow(&'static str),
    /// As many rows as the size of the input.
    AllRows(&'static str),
}

const STATUS: &[&str] = &[
    "SELECT count(*), min(recorded_at) FROM outbox_pending JOIN outbox_events USING (event_id)",
    "SELECT state, count(*) FROM outbox_holds GROUP BY state",
    "SELECT consumer_name, count(*) FROM outbox_consumer_parked GROUP BY consumer_name",
    "SELECT * FROM outbox_relays",
];
const DOCTOR: &[&str] = &[
    "SELECT state, count(*), min(recorded_at) FROM outbox_status WHERE state <> 'published' GROUP BY state",
    "SELECT relname, n_dead_tup, pg_total_relation_size(relid) FROM pg_stat_user_tables",
    "SELECT indexname, indexdef FROM pg_indexes WHERE tablename LIKE 'outbox%'",
    "SELECT min(xact_start) FROM pg_stat_activity",
];
const RETRY: &[&str] =
    &["UPDATE outbox_holds SET state = 'retrying', retry_at = now(), attempt_count = 0 WHERE state = 'quarantined'"];
const RETRIED: Expected = Expected::AllRows("outbox_holds WHERE state = 'retrying'");

pub(super) const FEATURES: &[Feature] = &[
    Feature {
        name: "load",
        input: Input::Children,
        ours: Work::Rust(|db, size| Box::pin(calls::load(db, size))),
        by_hand: Work::Rust(|db, size| Box::pin(calls::load_by_hand(db, size))),
        expected: Expected::Read,
    },
    Feature {
        name: "read-all",
        input: Input::Roots,
        ours: Work::Rust(|db, size| Box::pin(calls::read_all(db, size))),
        by_hand: Work::Rust(|db, size| Box::pin(calls::read_all_by_hand(db, size))),
        expected: Expected::Read,
    },
    Feature {
        name: "history",
        input: Input::Events,
        ours: Work::Rust(|db, size| Box::pin(calls::history(db, size))),
        by_hand: Work::Rust(|db, size| Box::pin(calls::history_by_hand(db, size))),
        expected: Expected::Read,
    },
    Feature {
        name: "append-all",
        input: Input::NewEvents,
        ours: Work::Rust(|db, size| Box::pin(playlist::append_edits(db, size))),
        by_hand: Work::Sql(&[
            "INSERT INTO outbox_sequences (sequence_name, sequence_id, last_sequence, producer_id) \
             VALUES ('bench_playlist', '1', :size, 'bench')",
            "WITH log AS ( \
               INSERT INTO outbox_events (event_id, aggregate_sequence, occurred_at, schema_version, event_type, \
                 aggregate_type, aggregate_id, producer_id, sequence_name, sequence_id, payload) \
               SELECT gen_random_uuid(), n, now(), 1, 'bench.edited', 'bench_playlist', '1', 'bench', \
                 'bench_playlist', '1', jsonb_build_object('editor', 'ada@example.com') \
               FROM generate_series(1, :size) n RETURNING event_id \
             ) INSERT INTO outbox_pending (lane, event_id) SELECT 0, event_id FROM log",
        ]),
        expected: Expected::AllRows("outbox_pending"),
    },
    Feature {
        name: "delete",
        input: Input::Children,
        ours: Work::Rust(|db, _| Box::pin(calls::delete(db))),
        by_hand: Work::Sql(&[
            "DELETE FROM bench_tracks WHERE playlist_id = 1",
            "DELETE FROM bench_playlists WHERE id = 1",
        ]),
        expected: Expected::NoRows("bench_playlists"),
    },
    Feature {
        name: "transact-once",
        input: Input::IdempotencyKeys,
        ours: Work::Rust(|db, _| Box::pin(calls::insert_once(db))),
        by_hand: Work::Sql(&[
            "INSERT INTO outbox_idempotency_keys (idempotency_key, fingerprint) VALUES ('new', 'request') \
             ON CONFLICT DO NOTHING",
            calls::INSERT_PLAYLIST,
            "UPDATE outbox_idempotency_keys SET response = '1' WHERE idempotency_key = 'new'",
        ]),
        expected: Expected::OneRow("bench_playlists"),
    },
    Feature {
        name: "list-timers",
        input: Input::Timers,
        ours: Work::Rust(|db, size| Box::pin(calls::list_timers(db, size))),
        by_hand: Work::Sql(&["SELECT timer_id, name, event_type, due_at FROM outbox_timers \
            WHERE owner = 'bench_playlist' AND aggregate_key = '1' ORDER BY due_at"]),
        expected: Expected::Read,
    },
    Feature {
        name: "cancel-timers",
        input: Input::Timers,
        ours: Work::Rust(|db, size| Box::pin(calls::cancel_timers(db, size))),
        by_hand: Work::Sql(&[
            "SELECT * FROM bench_playlists WHERE id = 1 FOR UPDATE",
            "DELETE FROM outbox_timers WHERE owner = 'bench_playlist' AND aggregate_key = '1' \
             AND name IN (SELECT n::text FROM generate_series(1, :size) n)",
        ]),
        expected: Expected::NoRows("outbox_timers"),
    },
    Feature {
        name: "status",
        input: Input::Events,
        ours: Work::Rust(|db, _| Box::pin(calls::status(db))),
        by_hand: Work::Sql(STATUS),
        expected: Expected::Read,
    },
    Feature {
        name: "doctor",
        input: Input::Quarantined,
        ours: Work::Rust(|db, _| Box::pin(calls::doctor(db))),
        by_hand: Work::Sql(DOCTOR),
        expected: Expected::Read,
    },
    Feature {
        name: "retry-all",
        input: Input::Quarantined,
        ours: Work::Rust(|db, _| Box::pin(calls::retry_all(db))),
        by_hand: Work::Sql(RETRY),
        expected: RETRIED,
    },
    Feature {
        name: "skip-all",
        input: Input::Quarantined,
        ours: Work::Rust(|db, _| Box::pin(calls::skip_all(db))),
        by_hand: Work::Sql(&["WITH skipped AS ( \
              UPDATE outbox_holds SET state = 'retrying', retry_at = now(), attempt_count = 0 \
              WHERE state = 'quarantined' RETURNING event_id \
            ) INSERT INTO outbox_repairs (event_id, kind, actor, reason) \
            SELECT event_id, 'skip', 'bench', 'benchmark' FROM skipped"]),
        expected: Expected::AllRows("outbox_repairs"),
    },
    Feature {
        name: "cleanup",
        input: Input::Expired,
        ours: Work::Rust(|db, _| Box::pin(calls::clean_up(db))),
        by_hand: Work::Sql(&["DELETE FROM outbox_events e WHERE recorded_at < now() - interval '1 day' \
            AND NOT EXISTS (SELECT FROM outbox_pending p WHERE p.event_id = e.event_id)"]),
        expected: Expected::NoRows("outbox_events"),
    },
    Feature {
        name: "erase-command",
        input: Input::Events,
        ours: Work::Rust(|db, _| Box::pin(calls::erase_as_command(db))),
        by_hand: Work::Sql(&["UPDATE outbox_events SET payload = payload || jsonb_build_object('editor', '') \
            WHERE sequence_name = 'bench_playlist' AND sequence_id = '1'"]),
        expected: Expected::NoRows("outbox_events WHERE payload ->> 'editor' LIKE '%@%'"),
    },
    Feature {
        name: "status-command",
        input: Input::Events,
        ours: Work::Outbox("status"),
        by_hand: Work::Psql(STATUS),
        expected: Expected::Read,
    },
    Feature {
        name: "doctor-command",
        input: Input::Quarantined,
        ours: Work::Outbox("doctor"),
        by_hand: Work::Psql(DOCTOR),
        expected: Expected::Read,
    },
    Feature {
        name: "search-aggregate-command",
        input: Input::Events,
        ours: Work::Outbox("events list --aggregate-type bench_playlist --aggregate-id 1 --limit 10000"),
        by_hand: Work::Psql(&[
            "SELECT event_id, recorded_at, event_type, aggregate_sequence, state FROM outbox_status \
            WHERE sequence_name = 'bench_playlist' AND sequence_id = '1' ORDER BY aggregate_sequence LIMIT 10000",
        ]),
        expected: Expected::Read,
    },
    Feature {
        name: "search-type-command",
        input: Input::Events,
        ours: Work::Outbox("events list --event-type bench.edited"),
        by_hand: Work::Psql(&[
            "SELECT event_id, recorded_at, aggregate_id, aggregate_sequence, state FROM outbox_status \
            WHERE event_type = 'bench.edited' ORDER BY event_id DESC LIMIT 50",
        ]),
        expected: Expected::Read,
    },
    Feature {
        name: "retry-command",
        input: Input::Quarantined,
        ours: Work::Outbox("parked retry --all --actor bench"),
        by_hand: Work::Psql(RETRY),
        expected: RETRIED,
    },
];
