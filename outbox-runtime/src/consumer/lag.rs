//! Measures a source's lag while it is being read.

use std::{future::ready, time::Duration};

use futures_util::future::BoxFuture;
use tokio::time::{sleep, timeout};

use super::{reader::Reader, status::StatusReporter};
use crate::{
    telemetry::chain,
    transport::{Incoming, LagFuture, Source, SourceError},
};

const INTERVAL: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct LagMonitor {
    status: StatusReporter,
    /// A measurement, or the delay before the next one.
    step: BoxFuture<'static, ()>,
    is_measuring: bool,
    interval: Duration,
    /// Reading waits for one measurement, because it destroys the evidence of dropped messages.
    has_measured: bool,
}

impl LagMonitor {
    /// A projection measures more often at first, to notice when it has caught up.
    pub(super) fn new(status: StatusReporter, is_projection: bool) -> Self {
        status.set_measured_lag(None);
        let interval = if is_projection { INTERVAL / 64 } else { INTERVAL };
        Self { status, interval, step: Box::pin(ready(())), is_measuring: false, has_measured: false }
    }

    /// Measures again before the next read.
    pub(super) fn restart(&mut self) {
        *self = Self::new(self.status.clone(), false);
    }

    /// Connects, measures the lag, and returns the result of [`Reader::next`] if `can_read` is set. Cancel safe.
    pub(super) async fn receive<S: Source>(
        &mut self,
        reader: &mut Reader<S>,
        can_read: bool,
    ) -> Result<Option<Incoming>, SourceError> {
        reader.connect().await?;
        loop {
            let is_reading = can_read && self.has_measured;
            tokio::select! {
                biased;
                () = &mut self.step => {}
                received = reader.next(), if is_reading => return received,
            }
            self.has_measured |= self.is_measuring;
            self.is_measuring = !self.is_measuring;
            if self.is_measuring {
                self.step = Box::pin(measure(reader.lag(), self.status.clone()));
            } else {
                self.step = Box::pin(sleep(self.interval));
                self.interval = INTERVAL.min(self.interval * 3 / 2);
            }
        }
    }
}

async fn measure(request: Option<LagFuture>, status: StatusReporter) {
    let Some(request) = request else {
        status.set_measured_lag(Some(0));
        return status.set_lag(None);
    };
    let result = timeout(TIMEOUT, request).await.unwrap_or_else(|elapsed| Err(SourceError::unavailable(elapsed)));
    if let Err(error) = &result {
        // Reading reports an outage.
        tracing::debug!(consumer = status.consumer(), error = chain(error), "failed to measure the lag");
    }
    status.set_measured_lag(result.as_ref().ok().map(|lag| lag.events));
    status.set_lag(result.ok());
}
