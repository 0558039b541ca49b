//! The command-line protocol between `outbox-bench` and a contender. Both compile this file.
//!
//! `PROGRAM prepare SETTINGS` creates the library's tables and any backlog. `PROGRAM run SETTINGS` then measures the
//! workload and prints an [`Outcome`]. Settings and outcomes are JSON.

use serde::{Deserialize, Serialize};

/// Number of transactions that a consumer may run concurrently. This is the default of `outbox-runtime`.
pub const CONCURRENCY: u32 = 16;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Settings {
    /// URL of a database with the tables `bench_orders` and `bench_applied`.
    pub url: String,
    pub workload: Workload,
    /// Number of concurrent saves.
    pub writers: u32,
    /// Number of consumers. Each applies every event.
    pub consumers: u32,
    /// Maximum number of events in a consumer's transaction. 1 selects the defaults, with which our projections batch.
    pub batch_size: u32,
    /// Whether the handler inserts the rows of a batch in one statement.
    pub multi_row: bool,
    /// Time that the handler waits before each statement, in milliseconds.
    pub handler_millis: u64,
    /// Whether `outbox-runtime` runs projections instead of consumers. The other libraries ignore this.
    #[serde(default)]
    pub projections: bool,
    /// Whether `outbox-runtime` lets concurrent writes share a transaction. The other libraries ignore this.
    #[serde(default)]
    pub groups_writes: bool,
    /// Number of connections for the writers. Defaults to one each.
    #[serde(default)]
    pub pool: Option<u32>,
}

impl Settings {
    /// Returns the size of the connection pool. Each consumer has four connections for its background work.
    pub fn connections(&self) -> u32 {
        self.pool.unwrap_or(self.writers) + self.consumers * (CONCURRENCY + 4)
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Workload {
    /// Inserts rows without consumers, each with one event that has `lines` order lines. Measures saves per second.
    Save { millis: u64, lines: u8 },
    /// Like `Save`, but each writer inserts one row, and then repeatedly locks, reads and updates it.
    Modify { millis: u64, lines: u8 },
    /// Like `Modify`, but all writers share one row.
    Hot { millis: u64, lines: u8 },
    /// Starts one consumer on a backlog. Measures events per second, from the start to the last commit.
    Drain { events: u32, aggregates: u32 },
    /// Saves while the consumers run. Measures events per second, from the first save to the last handler's commit.
    Pipeline { events: u32, aggregates: u32 },
    /// Measures the median time from the start of a save to the end of the handler's insert, in microseconds.
    Latency { events: u32 },
    /// Measures the median time from the end of a save to its event in a live stream, in microseconds. At least
    /// `pause_millis` precede each save. With `is_remote`, the stream is in a second process, `PROGRAM watch SETTINGS`.
    /// `listens` enables the notifications of `outbox-runtime`.
    Live { events: u32, pause_millis: u64, is_remote: bool, listens: bool },
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Outcome {
    /// The measurement, in the unit of the workload.
    pub value: f64,
    /// Number of events in the database, including those of the warm-up.
    pub events: u32,
}
