//! Runs the producer, the projection and the consumers in one process, connected by the database transport.

use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::future::try_join_all;
use indicatif::ProgressBar;
use outbox_runtime::{
    admin::{self, WaitError},
    consumer::ConsumerStatus,
    prelude::*,
    transport::StartFrom,
};
use sea_orm::DatabaseConnection;
use tokio::{sync::watch, time::timeout, try_join};

use super::{counter::PurchaseCounter, journal, shop};
use crate::{
    domain::{self, loyalty, revenue, tiers},
    input::Purchase,
};

/// Kept short, because a resumed run must wait for the crashed process's leases to expire.
const LEASE: Duration = Duration::from_secs(5);
/// How long to wait for progress before giving up. The final check then reports the missing events.
const STALL_TIMEOUT: Duration = Duration::from_mins(1);

/// The number of events that each consumer has yet to apply.
#[derive(Clone, Copy, Debug)]
pub struct MissingEvents {
    pub revenue: usize,
    pub loyalty: usize,
    pub tiers: usize,
}

impl MissingEvents {
    pub fn sum(&self) -> usize {
        self.revenue + self.loyalty + self.tiers
    }
}

/// Saves the remaining purchases and waits for all consumers to catch up.
pub async fn run(
    db: &DatabaseConnection,
    remaining: &[Purchase],
    missing: MissingEvents,
    batch_size: usize,
    counter: &PurchaseCounter,
    bar: &ProgressBar,
) -> Result<()> {
    let transport = DatabaseTransport::new(db.clone()).lease(LEASE);
    let configure =
        |consumer| journal::attach(consumer).start_from(StartFrom::Beginning).lease(LEASE).batch_size(batch_size);
    let configure_projection = |projection| journal::attach_to_revenue(projection).lease(LEASE);
    let service = domain::service(db, transport, configure_projection, configure).start().await?;
    let status = service.status();
    let consumer = |name: &str| status.consumer(name).context("unknown consumer");
    let waits = [
        wait_for_consumer(consumer(revenue::NAME)?, missing.revenue, bar),
        wait_for_consumer(consumer(loyalty::NAME)?, missing.loyalty, bar),
        wait_for_consumer(consumer(tiers::NAME)?, missing.tiers, bar),
    ];
    let done = async {
        try_join!(shop::run(db, remaining, counter), try_join_all(waits))?;
        drain(db).await
    };
    service.run_until(done).await?
}

/// Waits until no event is pending or unread, so that the check also covers redelivered and unexpected events.
async fn drain(db: &DatabaseConnection) -> Result<()> {
    // `tiers` comes last, because it reads the events of `loyalty`.
    for name in [revenue::NAME, loyalty::NAME, tiers::NAME] {
        // Ignore a timeout: the final check reports any missing events.
        if let Err(WaitError::Store(error)) = admin::wait_until_caught_up(db, name, STALL_TIMEOUT).await {
            return Err(error.into());
        }
    }
    Ok(())
}

/// Advances the progress bar until the consumer has applied `missing` events or stalls.
async fn wait_for_consumer(
    mut status: watch::Receiver<ConsumerStatus>,
    missing: usize,
    bar: &ProgressBar,
) -> Result<()> {
    let missing = u64::try_from(missing)?;
    let mut reported = 0;
    loop {
        let applied = status.borrow_and_update().applied;
        bar.inc(applied - reported);
        reported = applied;
        if applied >= missing {
            return Ok(());
        }
        match timeout(STALL_TIMEOUT, status.changed()).await {
            Ok(changed) => changed?,
            Err(_) => return Ok(()),
        }
    }
}
