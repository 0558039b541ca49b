//! Reads a source, with backoff while it is unavailable.

use std::time::Duration;

use futures_util::FutureExt as _;
use sea_orm::DatabaseConnection;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use crate::{
    backoff::Backoff,
    consumer::{
        base::status::StatusReporter,
        instance::retry::{SOURCE_TIMEOUT, UNRESPONSIVE_AFTER, outage_backoff},
    },
    telemetry::chain,
    transport::{BoxSource, ConsumerInfo, Incoming, LagFuture, SourceError, Subscription},
};

/// An idle broker does not signal its recovery, so it counts as available after this long without an error. Must exceed
/// the 30 seconds after which librdkafka repeats an error.
const RECOVERED_AFTER: Duration = Duration::from_secs(35);

/// The database transport fails every read during an outage, without I/O, so one read shows whether it has recovered.
const MAX_FEED_RETRY_DELAY: Duration = Duration::from_secs(1);

pub(crate) struct Reader<'s> {
    source: BoxSource<'s>,
    consumer: ConsumerInfo,
    status: StatusReporter,
    /// The consumer's pool, which the database transport may share.
    db: DatabaseConnection,
    is_connected: bool,
    /// Whether the source may hold an assignment, even if connecting has not succeeded.
    has_joined: bool,
    /// `None` while it has to be determined.
    had_backlog: Option<bool>,
    /// A permanent error from connecting, for the next call to return.
    fatal: Option<SourceError>,
    /// The server that had the inbox when the source connected.
    server: i64,
    delays: Backoff,
    retry_at: Option<Instant>,
    /// When to report the source as available, unless it fails again.
    recovered_at: Option<Instant>,
}

impl<'s> Reader<'s> {
    pub(crate) fn new(source: BoxSource<'s>, status: StatusReporter, db: DatabaseConnection) -> Self {
        Self {
            source,
            consumer: ConsumerInfo::new(status.consumer()),
            status,
            db,
            is_connected: false,
            has_joined: false,
            had_backlog: Some(false),
            fatal: None,
            server: 0,
            delays: outage_backoff(),
            retry_at: None,
            recovered_at: None,
        }
    }

    /// Sets the consumer and starts connecting, so that a source without a broker is ready at once. With
    /// `checks_backlog`, connecting also determines [`had_backlog`](Self::had_backlog).
    pub(crate) async fn prepare(&mut self, consumer: ConsumerInfo, checks_backlog: bool) {
        if self.consumer.allows_reordering && !consumer.allows_reordering && self.subscription().is_none() {
            let _ = timeout(UNRESPONSIVE_AFTER, self.disconnect()).await;
        }
        if !self.is_connected {
            (self.consumer, self.had_backlog) = (consumer, (!checks_backlog).then_some(false));
            self.fatal = self.connect().now_or_never().and_then(Result::err);
        }
    }

    /// Returns `None` unless the source has connected to the database transport.
    pub(crate) fn subscription(&self) -> Option<Subscription> {
        self.consumer.subscription.get().cloned()
    }

    /// Records the inbox's server. Returns whether the database transport may have buffered events from another one.
    pub(crate) fn follow_server(&mut self, server: i64) -> bool {
        std::mem::replace(&mut self.server, server) != server && self.subscription().is_some()
    }

    pub(crate) fn log(&self) -> Option<DatabaseConnection> {
        self.subscription().map(|subscription| subscription.log)
    }

    /// Returns whether a broker had events for the consumer before it was reported as connected.
    pub(crate) fn had_backlog(&self) -> bool {
        self.had_backlog == Some(true)
    }

    async fn try_connect(&mut self) -> Result<(), SourceError> {
        self.has_joined = true;
        timeout(SOURCE_TIMEOUT, self.source.connect(&self.consumer)).await.map_err(SourceError::unavailable)??;
        if self.had_backlog.is_none()
            && self.subscription().is_none()
            && let Some(request) = self.source.lag()
        {
            let lag = timeout(UNRESPONSIVE_AFTER, request).await.map_err(SourceError::unavailable).flatten();
            let explain = |error| format!("cannot look for older events; set `start_from`: {}", chain(&error));
            self.had_backlog = Some(lag.map_err(|error| SourceError::unavailable(explain(error)))?.events > 0);
        }
        Ok(())
    }

    pub(crate) fn lag(&self) -> Option<LagFuture> {
        self.source.lag()
    }

    /// Retries until the source has connected or failed permanently. Cancel safe.
    pub(crate) async fn connect(&mut self) -> Result<(), SourceError> {
        if let Some(error) = self.fatal.take() {
            return Err(error);
        }
        while !self.is_connected {
            if let Some(retry_at) = self.retry_at {
                sleep_until(retry_at).await;
                self.retry_at = None;
            }
            let result = self.try_connect().await;
            match result {
                Ok(()) => {
                    self.is_connected = true;
                    self.delays = outage_backoff();
                    self.status.set_source_connected();
                }
                Err(SourceError::Unavailable { source }) => {
                    self.status.record_retry(&self.db, &*source, "source cannot connect; retrying");
                    self.retry_at = Some(Instant::now() + self.delays.next());
                    self.status.set_source_unavailable(true);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    pub(crate) async fn disconnect(&mut self) {
        if std::mem::take(&mut self.has_joined) {
            self.is_connected = false;
            self.status.set_source_unavailable(false);
            self.source.disconnect().await;
        }
    }

    /// Returns the next delivery, `None` if the source is closed, or a permanent error. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        self.connect().await?;
        let (recovered_after, max_delay) = match self.consumer.subscription.get() {
            Some(_) => (Duration::ZERO, MAX_FEED_RETRY_DELAY),
            None => (RECOVERED_AFTER, Duration::MAX),
        };
        loop {
            if let Some(retry_at) = self.retry_at {
                sleep_until(retry_at).await;
                self.retry_at = None;
                self.recovered_at = Some(Instant::now() + recovered_after);
            }
            let mut next = self.source.next();
            let early = match self.recovered_at {
                Some(deadline) => timeout_at(deadline, &mut next).await.ok(),
                None => None,
            };
            let result = if let Some(result) = early {
                result
            } else {
                if self.recovered_at.take().is_some() {
                    self.status.set_source_unavailable(false);
                }
                next.await
            };
            match result {
                Err(SourceError::Unavailable { source }) => {
                    self.status.record_retry(&self.db, &*source, "source is unavailable; retrying");
                    self.retry_at = Some(Instant::now() + self.delays.next().min(max_delay));
                    self.status.set_source_unavailable(true);
                }
                result => {
                    if self.recovered_at.take().is_some() {
                        self.status.set_source_unavailable(false);
                    }
                    self.delays = outage_backoff();
                    return result;
                }
            }
        }
    }
}
