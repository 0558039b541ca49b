//! Measures a source's lag while it is being read, and derives up to when the broker has been drained.
//!
//! Lag is measured before the first read, because reading past dropped messages destroys the evidence.

use std::{collections::BTreeMap, future::ready, ops::Range, time::Duration};

use chrono::{DateTime, Utc};
use futures_util::{
    FutureExt as _,
    future::{BoxFuture, OptionFuture},
};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::reader::Reader;
use crate::{
    consumer::base::status::StatusReporter,
    db::tick,
    telemetry::chain,
    transport::{Incoming, LagFuture, SourceError},
};

const INTERVAL: Duration = Duration::from_secs(10);
/// The interval of a projection that derives its progress from the measurements.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// How long a message that has left the broker's queue gets to reach the consumer.
const TRANSIT_TIME: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(5);

/// A measurement without partitions. It counts as passed when the instance has processed that many events and is idle.
#[derive(Clone, Copy)]
struct Estimate {
    started_at: DateTime<Utc>,
    /// The count of received events that includes the lag.
    target: u64,
    arrived_at: Instant,
}

pub(crate) struct LagMonitor {
    status: StatusReporter,
    /// A measurement, or the delay before the next one.
    step: BoxFuture<'static, Option<Measurement>>,
    drain: Drain,
    is_measuring: bool,
    interval: Duration,
    /// Whether the source has ever offered a measurement.
    can_measure: bool,
    estimate: Option<Estimate>,
    /// Reading waits for one measurement, because it destroys the evidence of dropped messages.
    has_measured: bool,
}

impl LagMonitor {
    pub(crate) fn new(status: StatusReporter, tracks_progress: bool) -> Self {
        let interval = if tracks_progress { PROGRESS_INTERVAL } else { INTERVAL };
        Self {
            status,
            interval,
            drain: Drain::default(),
            step: Box::pin(ready(None)),
            is_measuring: false,
            can_measure: false,
            estimate: None,
            has_measured: false,
        }
    }

    /// Measures again before the next read.
    pub(crate) fn restart(&mut self) {
        *self =
            Self { interval: self.interval, can_measure: self.can_measure, ..Self::new(self.status.clone(), false) };
    }

    fn received(&self) -> u64 {
        let status = self.status.current();
        status.processed() + status.parked
    }

    /// Keeps the estimate that will be passed first.
    fn update_estimate(&mut self, measured: &Measurement) {
        let target = self.received().saturating_add(measured.events);
        if measured.partitions.is_empty() && self.estimate.is_none_or(|earlier| target < earlier.target) {
            self.estimate =
                Some(Estimate { started_at: measured.started_at, target, arrived_at: Instant::now() + TRANSIT_TIME });
        }
    }

    /// Connects, measures the lag, and returns the result of [`Reader::next`] if `can_read` is set. Cancel safe.
    ///
    /// `is_idle` tells whether every delivery so far has been processed.
    pub(crate) async fn receive(
        &mut self,
        reader: &mut Reader<'_>,
        can_read: bool,
        is_idle: bool,
    ) -> Result<Option<Incoming>, SourceError> {
        reader.connect().await?;
        loop {
            let is_reading = can_read && self.has_measured;
            let reached = self.estimate.filter(|estimate| is_idle && is_reading && estimate.target <= self.received());
            tokio::select! {
                biased;
                measured = &mut self.step => if let Some(measured) = measured {
                    self.update_estimate(&measured);
                    self.status.set_drained_at(self.drain.update(measured));
                },
                received = reader.next(), if is_reading => return received,
                Some(()) = OptionFuture::from(reached.map(|estimate| sleep_until(estimate.arrived_at))) => {
                    self.status.set_idle_at(self.estimate.take().map(|estimate| estimate.started_at));
                    continue;
                }
            }
            self.has_measured |= self.is_measuring;
            self.is_measuring = !self.is_measuring;
            if self.is_measuring {
                let started_at = self.status.clock();
                self.step = if let Some(request) = reader.lag() {
                    self.can_measure = true;
                    Box::pin(measure(request, started_at, self.status.clone()))
                } else {
                    self.status.set_lag(None);
                    // For a source that never measures, an idle consumer is the only evidence.
                    Box::pin(ready((!self.can_measure).then(|| Measurement { started_at, ..Measurement::default() })))
                };
            } else {
                self.step = Box::pin(sleep(tick::align(self.interval)).map(|()| None));
            }
        }
    }
}

async fn measure(request: LagFuture, started_at: DateTime<Utc>, status: StatusReporter) -> Option<Measurement> {
    let result = timeout(TIMEOUT, request).await.unwrap_or_else(|elapsed| Err(SourceError::unavailable(elapsed)));
    if let Err(error) = &result {
        // Reading reports an outage.
        tracing::debug!(consumer = status.consumer(), error = chain(error), "failed to measure the lag");
    }
    status.set_lag(result.as_ref().ok());
    result.ok().map(|lag| Measurement { started_at, events: lag.events, partitions: lag.partitions })
}

#[derive(Default)]
struct Measurement {
    /// The partitions' ends cover every message that was stored before this time on the database clock.
    started_at: DateTime<Utc>,
    events: u64,
    partitions: BTreeMap<String, Range<u128>>,
}

/// Keeps one measurement until its ends are acknowledged, because the lag of a busy consumer never reaches zero.
#[derive(Default)]
struct Drain {
    target: Measurement,
    drained_at: DateTime<Utc>,
}

impl Drain {
    /// Returns the start of the last measurement that the group has passed, or the Unix epoch. Returns `None` if the
    /// source reports no partitions.
    fn update(&mut self, latest: Measurement) -> Option<DateTime<Utc>> {
        if latest.partitions.is_empty() {
            return None;
        }
        let pairs = || self.target.partitions.values().zip(latest.partitions.values());
        let is_comparable =
            self.target.partitions.keys().eq(latest.partitions.keys()) && pairs().all(|(old, new)| old.end <= new.end);
        let has_passed = pairs().all(|(old, new)| old.is_empty() || new.start >= old.end);
        if latest.partitions.values().all(Range::is_empty) {
            self.drained_at = latest.started_at;
        } else if is_comparable && has_passed {
            self.drained_at = self.target.started_at;
        }
        if has_passed || !is_comparable {
            self.target = latest;
        }
        Some(self.drained_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn update(drain: &mut Drain, second: i64, ranges: &[Range<u128>]) -> Option<i64> {
        let partitions = ranges.iter().enumerate().map(|(index, range)| (index.to_string(), range.clone())).collect();
        let started_at = DateTime::from_timestamp(second, 0)?;
        drain.update(Measurement { events: 0, started_at, partitions }).map(|time| time.timestamp())
    }

    #[test]
    fn measurement_passes_when_all_its_ends_are_acknowledged() {
        let drain = &mut Drain::default();
        assert_eq!(update(drain, 1, &[0..10, 0..5]), Some(0));
        assert_eq!(update(drain, 2, &[15..20, 4..8]), Some(0));
        assert_eq!(update(drain, 3, &[15..30, 5..9]), Some(1));
        assert_eq!(update(drain, 4, &[30..40, 20..20]), Some(3));
        // The acknowledged position of an idle NATS partition is below the stream's earlier end.
        assert_eq!(update(drain, 5, &[40..50, 9..21]), Some(4));
        assert_eq!(update(drain, 6, &[50..50, 21..21]), Some(6));
        assert_eq!(update(drain, 7, &[]), None);
    }

    #[test]
    fn changed_partitions_replace_the_measurement() {
        let drain = &mut Drain::default();
        update(drain, 1, &[0..10, 0..10]);
        assert_eq!(update(drain, 2, &[10..20, 10..20, 0..5]), Some(0), "added partition");
        assert_eq!(update(drain, 3, &[0..2, 20..30, 5..6]), Some(0), "truncated partition");
        assert_eq!(update(drain, 4, &[2..3, 30..31, 6..7]), Some(3));
    }
}
