//! The periodic verification of a service's consumers.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use sea_orm::DatabaseConnection;
use tokio_util::sync::CancellationToken;

use super::{
    error::AdminError,
    verify::{Verdict, Verify},
};
use crate::{
    db::StoreError,
    store::{
        inbox::registry::{Entry, Registry},
        outbox::producer,
    },
    telemetry::{chain, without_logging},
};

/// Polling lets a process that restarts more often than the interval find that a verification is due.
const MAX_POLL_INTERVAL: Duration = Duration::from_mins(1);

/// A consumer, its database and the outboxes that it reads.
pub(crate) struct VerifyTarget {
    pub(crate) db: DatabaseConnection,
    pub(crate) consumer: String,
    pub(crate) logs: Vec<DatabaseConnection>,
}

impl VerifyTarget {
    /// Returns whether a verification is due, in which case no other replica starts one within `interval`.
    async fn claim(&self, interval: Duration) -> Result<bool, StoreError> {
        let is_due = |entry: &Entry| {
            let claimed_at = entry.record.verification.claimed_at();
            claimed_at.is_none_or(|at| (entry.now - at).to_std().unwrap_or_default() >= interval)
        };
        let registry = Registry::of(&self.db, &self.consumer)?;
        let current = registry.load(&self.db).await?;
        if !is_due(&current) {
            return Ok(false);
        }
        let is_claimed = AtomicBool::new(false);
        let claim = |entry: &mut Entry| {
            if is_due(entry) {
                entry.record.verification.claim(entry.now);
                is_claimed.store(true, Ordering::Relaxed);
            }
        };
        registry.update(&self.db, &claim).await?;
        Ok(is_claimed.load(Ordering::Relaxed))
    }

    async fn verify_if_due(&self, interval: Duration) -> Result<Option<Verdict>, AdminError> {
        if !self.claim(interval).await? {
            return Ok(None);
        }
        let mut verify = Verify::new(self.db.clone(), &self.consumer);
        let mut producers = BTreeSet::new();
        for log in &self.logs {
            // The log of the database transport may also have been added explicitly.
            if producers.insert(producer::id(log).await?) {
                verify = verify.outbox(log.clone());
            }
        }
        let report = verify.run().await?;
        Ok(Some(report.verdict()))
    }
}

/// Verifies each target once per `interval`, until `shutdown` is cancelled.
pub(crate) async fn run(targets: Vec<VerifyTarget>, interval: Duration, shutdown: CancellationToken) {
    let repeat = async {
        loop {
            tokio::time::sleep(interval.min(MAX_POLL_INTERVAL)).await;
            for target in &targets {
                let consumer = target.consumer.as_str();
                match without_logging(target.verify_if_due(interval)).await {
                    Ok(Some(Verdict::Lost)) => tracing::error!(consumer, "verification found lost events"),
                    Ok(_) => {}
                    Err(error) => tracing::error!(consumer, error = chain(&error), "verification failed"),
                }
            }
        }
    };
    tokio::select! {
        () = shutdown.cancelled() => {}
        () = repeat => {}
    }
}
