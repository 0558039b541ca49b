//! Keeps a relay from publishing to another broker than the one recorded for its outbox.

use std::{
    error::Error as _,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use sea_orm::DatabaseConnection;
use tokio::{
    sync::Mutex as AsyncMutex,
    time::{Instant, timeout},
};

use super::error::SERVICE_REMEDY;
use crate::{
    store::outbox::owner::Profile,
    telemetry::{chain, quiet},
    transport::{Destination, PublishError},
};

/// The time after which a broker that keeps accepting events is asked for its identity again.
const CHECK_INTERVAL: Duration = Duration::from_mins(1);

pub(super) struct IdentityCheck {
    db: DatabaseConnection,
    destination: Destination,
    /// Includes the identity once it has passed its check.
    profile: Mutex<Profile>,
    /// The end and the result of the last check.
    checked: AsyncMutex<Option<(Instant, Result<(), String>)>>,
}

impl IdentityCheck {
    pub(super) fn new(db: DatabaseConnection, outbox_name: Option<String>, destination: Destination) -> Self {
        let profile = Mutex::new(Profile { outbox_name, destination: destination.label.clone(), identity: None });
        Self { db, destination, profile, checked: AsyncMutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, Profile> {
        self.profile.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn profile(&self) -> Profile {
        self.lock().clone()
    }

    /// Runs the first check, so that an idle relay records its broker before a later relay can.
    pub(super) async fn check_at_startup(self: Arc<Self>, limit: Duration) {
        if let Err(error) = self.check(limit).await {
            tracing::warn!(error = chain(&error), "failed to confirm the identity of a broker");
        }
    }

    /// Fails unless the broker has the recorded identity. Concurrent calls share one check.
    pub(super) async fn check(&self, limit: Duration) -> Result<(), PublishError> {
        let Destination { label: Some(label), identify: Some(identify), .. } = &self.destination else { return Ok(()) };
        let requested_at = Instant::now();
        let mut checked = self.checked.lock().await;
        match &*checked {
            Some((at, Ok(()))) if at.elapsed() < CHECK_INTERVAL => return Ok(()),
            Some((at, Err(error))) if *at > requested_at => return Err(PublishError::unavailable(error.clone())),
            _ => {}
        }
        let cause = |error: PublishError| chain(error.source().unwrap_or(&error));
        let check = async { self.compare(identify().await.map_err(cause)?).await };
        let result = timeout(limit, Box::pin(check)).await;
        let result = result.unwrap_or_else(|_| Err(format!("checking the identity of {label} timed out")));
        *checked = Some((Instant::now(), result.clone()));
        result.map_err(PublishError::unavailable)
    }

    /// Requires another check after a failed publish, because the broker may have restarted without its data.
    pub(super) fn invalidate(&self) {
        if let Ok(mut checked) = self.checked.try_lock() {
            *checked = None;
        }
    }

    async fn compare(&self, identity: Option<String>) -> Result<(), String> {
        let profile = Profile { identity, ..self.profile() };
        // An unchanged identity is not recorded again, so that an old relay cannot undo `reset-owner`.
        if profile.identity.is_none() || profile == *self.lock() {
            return Ok(());
        }
        self.lock().identity = None;
        if let Some(problem) = quiet(profile.claim_outbox(&self.db)).await.map_err(|error| chain(&error))? {
            return Err(format!("{problem}; {SERVICE_REMEDY}"));
        }
        *self.lock() = profile;
        Ok(())
    }
}
