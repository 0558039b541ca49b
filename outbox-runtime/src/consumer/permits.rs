//! Limits the number of running jobs. A job that has to wait can release its permit, so that other aggregates proceed.

use std::{sync::Arc, time::Duration};

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use super::{instance::Instance, types::Halt};

pub(super) struct Permits {
    semaphore: Arc<Semaphore>,
    released: Notify,
    /// Each suspended job holds a clone.
    suspended: Arc<()>,
}

impl Permits {
    pub(super) fn new(concurrency: usize) -> Self {
        Self { semaphore: Semaphore::new(concurrency).into(), released: Notify::new(), suspended: Arc::default() }
    }

    /// Returns a permit for a new job. The semaphore is fair, so resuming jobs take precedence.
    pub(super) fn try_acquire(self: &Arc<Self>) -> Option<Permit> {
        let held = Arc::clone(&self.semaphore).try_acquire_owned().ok()?;
        Some(Permit { permits: Arc::clone(self), held: Some(held) })
    }

    /// Waits until a job releases its permit in [`Permit::suspend`].
    pub(super) async fn released(&self) {
        self.released.notified().await;
    }

    /// Returns the number of jobs in [`Permit::suspend`].
    pub(super) fn suspended(&self) -> usize {
        Arc::strong_count(&self.suspended) - 1
    }
}

/// A job's permit, which is released on drop.
pub(super) struct Permit {
    permits: Arc<Permits>,
    held: Option<OwnedSemaphorePermit>,
}

impl Permit {
    /// Releases the permit, waits for `delay` and acquires a permit again. Fails on shutdown.
    pub(super) async fn suspend(&mut self, instance: &Instance, delay: Duration) -> Result<(), Halt> {
        let _suspended = Arc::clone(&self.permits.suspended);
        self.held = None;
        self.permits.released.notify_one();
        instance.sleep(delay).await?;
        tokio::select! {
            permit = Arc::clone(&self.permits.semaphore).acquire_owned() => self.held = permit.ok(),
            () = instance.shutdown.cancelled() => return Err(Halt::Shutdown),
        }
        Ok(())
    }
}
