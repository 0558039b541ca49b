//! A loop's part of the watch, whose readings can be lost or late.

use std::{future::pending, time::Duration};

use tokio::{sync::watch::Receiver, time::Instant};

use super::clock::{now, sleep_until};
use crate::store::quiet::Company;

/// How long a probe waits for a reading, and the age at which it discards one.
const MAX_WAIT: Duration = Duration::from_millis(1_750);

#[derive(Clone, Copy, Debug)]
pub(super) struct Reading {
    /// The view of the instances' rows.
    pub(super) company: Company,
    pub(super) has_quiet_cursor: bool,
    pub(super) sent_at: Instant,
}

/// Plays `db::WatchProbe`.
pub(super) struct SimulatedProbe {
    /// Holds `None` if the last read has failed.
    readings: Receiver<Option<Reading>>,
    set_at: Instant,
    waiting_since: Option<Instant>,
}

impl SimulatedProbe {
    pub(super) fn new(readings: Receiver<Option<Reading>>) -> Self {
        Self { readings, set_at: now(), waiting_since: None }
    }

    /// Starts to take the readings of statements that begin from now on, unless the probe is already set.
    pub(super) fn set(&mut self) {
        if self.waiting_since.is_none() {
            self.readings.mark_unchanged();
            (self.set_at, self.waiting_since) = (now(), Some(now()));
        }
    }

    pub(super) fn clear(&mut self) {
        self.waiting_since = None;
    }

    /// Returns `None` if the watch has failed or is late. Never returns while the probe is not set.
    pub(super) async fn next(&mut self) -> Option<Reading> {
        let Some(since) = self.waiting_since else { return pending().await };
        let reading = loop {
            tokio::select! {
                biased;
                _ = self.readings.changed() => {}
                () = sleep_until(since + MAX_WAIT) => break None,
            }
            let reading = *self.readings.borrow();
            if reading.is_none_or(|one| one.sent_at > self.set_at && now() - one.sent_at < MAX_WAIT) {
                break reading;
            }
        };
        self.waiting_since = Some(now());
        reading
    }
}
