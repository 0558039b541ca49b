//! Limits the number of running jobs. A job that has to wait can release its permit, so that other aggregates proceed.

use std::{
    mem,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use crate::consumer::base::types::Abort;

pub(crate) struct Permits {
    semaphore: Arc<Semaphore>,
    released: Notify,
    /// Each suspended job holds a clone.
    suspended: Arc<()>,
    abandoned: Mutex<CancellationToken>,
}

impl Permits {
    pub(crate) fn new(concurrency: usize) -> Self {
        Self {
            semaphore: Semaphore::new(concurrency).into(),
            released: Notify::new(),
            suspended: Arc::default(),
            abandoned: Mutex::default(),
        }
    }

    /// Returns a permit for a new job. The semaphore is fair, so resuming jobs take precedence.
    pub(crate) fn try_acquire(self: &Arc<Self>) -> Option<Permit> {
        let held = Arc::clone(&self.semaphore).try_acquire_owned().ok()?;
        Some(Permit { permits: Arc::clone(self), held: Some(held), abandoned: self.abandoned().clone() })
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        self.semaphore.available_permits() == 0
    }

    /// Waits until a job releases its permit in [`Permit::suspend`].
    pub(crate) async fn released(&self) {
        self.released.notified().await;
    }

    /// Returns the number of jobs in [`Permit::suspend`].
    pub(crate) fn suspended(&self) -> usize {
        Arc::strong_count(&self.suspended) - 1
    }

    /// Makes [`Permit::suspend`] fail for all existing jobs, which could otherwise keep their events indefinitely.
    pub(crate) fn abandon_waits(&self) {
        mem::take(&mut *self.abandoned()).cancel();
    }

    fn abandoned(&self) -> MutexGuard<'_, CancellationToken> {
        self.abandoned.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A job's permit, which is released on drop.
pub(crate) struct Permit {
    permits: Arc<Permits>,
    held: Option<OwnedSemaphorePermit>,
    abandoned: CancellationToken,
}

impl Permit {
    /// Releases the permit, waits for `delay` and acquires a permit again.
    pub(crate) async fn suspend(&mut self, delay: impl Future<Output = Result<(), Abort>>) -> Result<(), Abort> {
        let _suspended = Arc::clone(&self.permits.suspended);
        self.held = None;
        self.permits.released.notify_one();
        let resuming = async {
            delay.await?;
            Ok(Arc::clone(&self.permits.semaphore).acquire_owned().await.ok())
        };
        self.held = self.abandoned.run_until_cancelled(resuming).await.unwrap_or(Err(Abort::Abandoned))?;
        Ok(())
    }
}
