//! Runs bursts of concurrent calls, and counts their transactions.

use std::{cell::Cell, sync::mpsc::Receiver};

use outbox_runtime::group_writes;
use outbox_test_support::{Kind, TestDb, wait::within};
use sea_orm::{DatabaseConnection, Statement};

use crate::aggregate::fixtures::gauge::{self, Gauge, HOOK_CALLS, checked_levels};

/// The calls in a burst. The pool has three connections, so all but the first few join a group.
pub const CALLS: usize = 32;
pub const MIDDLE: usize = CALLS / 2;

/// A marked pool on a database that has the tables of [`Gauge`].
pub struct Bursts<'a> {
    pub pool: DatabaseConnection,
    db: &'a TestDb,
    statements: Receiver<Statement>,
    counted: Cell<usize>,
}

impl<'a> Bursts<'a> {
    pub async fn new(db: &'a TestDb) -> Self {
        let (pool, statements) = db.connect_recording().await;
        group_writes(&pool).await;
        Self { pool, db, statements, counted: Cell::new(0) }
    }

    /// Empties the outbox, and stores one gauge for each call.
    pub async fn reset(&self) -> Vec<Gauge> {
        let gauges = gauge::reset(self.db, CALLS).await;
        self.counted.set(0);
        self.transactions().await;
        gauges
    }

    /// Repeats `burst` on new gauges until it returns `true`, because a group can time out on a loaded host. Checks
    /// INV-1 and INV-2 after each.
    pub async fn repeat(&self, burst: impl AsyncFn(Vec<Gauge>) -> bool) {
        within(Box::pin(async {
            loop {
                let is_done = burst(self.reset().await).await;
                checked_levels(self.db).await;
                if is_done {
                    break;
                }
            }
        }))
        .await;
    }

    /// Counts the transactions that have appended events since the previous count.
    pub async fn transactions(&self) -> usize {
        let appends = self.statements.try_iter().filter(|sent| sent.sql.contains("INTO outbox_events")).count();
        if self.db.kind != Kind::Postgres {
            return appends;
        }
        let total = self.db.count("SELECT count(DISTINCT CAST(xmin AS text)) FROM outbox_events").await;
        let total = usize::try_from(total).unwrap();
        total - self.counted.replace(total)
    }

    /// Returns whether the `calls` successful calls since the previous count have shared a transaction.
    pub async fn have_shared(&self, calls: usize) -> bool {
        let transactions = self.transactions().await;
        assert!(transactions > 0);
        transactions < calls
    }

    /// Returns whether a burst in which one call may fail has formed a group, which has committed or been repeated.
    pub async fn have_grouped(&self) -> bool {
        self.have_shared(CALLS - 1).await || HOOK_CALLS.get() > CALLS
    }
}

/// Raises a gauge from level 0 with `save` or `modify`, depending on its key.
pub async fn raise(pool: &DatabaseConnection, mut gauge: Gauge) {
    let id = gauge.id;
    let saved = if id % 2 == 0 {
        gauge.raise();
        let saved = gauge.save(pool).await.unwrap();
        (saved.id, saved.level, saved.events[0].aggregate_sequence)
    } else {
        let saved = Gauge::modify(pool, id, Gauge::raise).await.unwrap();
        (saved.id, saved.level, saved.events[0].aggregate_sequence)
    };
    assert_eq!(saved, (id, 1, 2));
}
