//! Decides when an instance reads its consumer's row again.
//!
//! A change often follows another, so the delays start short. Once they have reached a second, the watch compares the
//! row with the last one that was read.

use std::time::Duration;

use sea_orm::DatabaseConnection;
use tokio::time::{sleep, timeout};

use super::step::MIN_POLL_INTERVAL;
use crate::{
    backoff::Backoff,
    consumer::instance::shared::Instance,
    db::{Dialect, WatchProbe, tick},
    store::inbox::{
        idle::{self, Confirmed},
        registry::Entry,
        tables::Table,
    },
};

pub(super) struct RecordPoll<'a> {
    instance: &'a Instance,
    /// The declared tables, if this poll precedes the progress of a read model.
    tables: Option<&'a [Table]>,
    delays: Backoff,
    probe: WatchProbe,
}

impl<'a> RecordPoll<'a> {
    pub(super) fn new(instance: &'a Instance, tables: Option<&'a [Table]>) -> Self {
        let delays = Backoff::new(MIN_POLL_INTERVAL, tick::PERIOD.min(instance.config.lease / 3));
        Self { instance, tables, delays, probe: WatchProbe::new(&instance.db, tick::PERIOD) }
    }

    /// See [`WatchProbe::db`].
    pub(super) fn db(&self) -> &DatabaseConnection {
        self.probe.db()
    }

    /// Waits for the next poll, but at most for `limit`. Returns `None` if the caller must read the row.
    pub(super) async fn wait(&mut self, last: Option<Entry>, limit: Duration) -> Option<Confirmed> {
        let Instance { db, config, status, .. } = self.instance;
        let delay = self.delays.next();
        let is_longest = delay >= tick::PERIOD / 2 && config.lease / 3 >= tick::PERIOD && limit > tick::PERIOD;
        let Some((last, dialect)) = last.filter(|_| is_longest).zip(Dialect::of(db).ok()) else {
            self.probe.clear();
            sleep(delay.min(limit)).await;
            return None;
        };
        self.probe.set(idle::watch(dialect, &last, status.started_at(), self.tables));
        Confirmed::new(last, timeout(limit, self.probe.next()).await.ok()??)
    }

    /// Stops the comparisons while the instance has a role that makes its own.
    pub(super) fn suspend(&mut self) {
        self.probe.clear();
    }
}
