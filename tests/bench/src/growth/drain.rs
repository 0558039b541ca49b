//! Helpers that drain a queue into a publisher that acknowledges immediately.

use std::{
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};
use futures_util::future::select_all;
use outbox_runtime::{
    Envelope, Relay,
    relay::RelayStatus,
    transport::{Destination, PublishError, Publisher},
};
use sea_orm::DatabaseConnection;
use tokio::sync::watch;

use crate::{cost::measure_cost, report::Measurement};

/// Acknowledges immediately and records the time of the first publish.
#[derive(Clone, Debug, Default)]
pub(super) struct TimestampPublisher {
    first_publish: Arc<OnceLock<Instant>>,
}

impl TimestampPublisher {
    /// Returns events per second between the first publish and `ended`.
    pub(super) fn rate(&self, events: u32, ended: Instant) -> Result<f64> {
        let first_publish = self.first_publish.get().context("nothing was published")?;
        Ok(f64::from(events) / (ended - *first_publish).as_secs_f64())
    }
}

impl Publisher for TimestampPublisher {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        self.first_publish.get_or_init(Instant::now);
        std::hint::black_box(event);
        Ok(())
    }

    fn destination(&self) -> Destination {
        Destination::unchecked()
    }
}

/// Drains the queue with one relay. Returns events per second from the first publish to the last completion.
pub(crate) async fn measure(db: &DatabaseConnection, events: u32) -> Result<Measurement> {
    measure_cost(db, async || {
        let publisher = TimestampPublisher::default();
        let relay = Relay::builder(db.clone(), publisher.clone()).start().await?;
        wait_for_published(&mut [relay.status()], u64::from(events)).await?;
        let ended = Instant::now();
        relay.stop().await?;
        Ok((publisher.rate(events, ended)?, u64::from(events)))
    })
    .await
}

/// Waits until the relays have completed `events` events in total.
pub(super) async fn wait_for_published(relays: &mut [watch::Receiver<RelayStatus>], events: u64) -> Result<()> {
    loop {
        let published: u64 = relays.iter_mut().map(|relay| relay.borrow_and_update().published).sum();
        if published >= events {
            return Ok(());
        }
        let changes = relays.iter_mut().map(|relay| Box::pin(relay.changed()));
        let timeout = Duration::from_mins(10);
        tokio::time::timeout(timeout, select_all(changes)).await.context("relays made no progress")?.0?;
    }
}
