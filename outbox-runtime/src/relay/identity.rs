//! Keeps a relay from publishing to another broker than the one recorded for its outbox.
//!
//! A relay with the wrong URL would publish events where no consumer reads them, and then delete them from the queue.
//! The outbox therefore records the identity of its broker, and only an operator can clear it. NATS, RabbitMQ and Redis
//! expose no stable ID to their clients, so the first relay stores a random one in the broker.
//!
//! A broker that has lost its data has also lost that ID, and the service must still be able to save events. A relay
//! that finds another identity therefore stands by instead of failing to start. A replay checks no identity, because
//! its purpose may be to fill another broker.

use std::{
    error::Error as _,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use sea_orm::DatabaseConnection;
use tokio::{
    sync::{Mutex as AsyncMutex, oneshot, watch},
    time::{Instant, sleep, timeout},
};
use tokio_util::task::AbortOnDropHandle;

use super::error::SERVICE_REMEDY;
use crate::{
    store::outbox::owner::{self, Profile},
    telemetry::{chain, without_logging},
    transport::{Destination, PublishError},
};

/// The time after which a broker that keeps accepting events is asked for its identity again.
const CHECK_INTERVAL: Duration = Duration::from_mins(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The longest time by which an unreachable broker delays the start of a relay.
const STARTUP_WAIT: Duration = Duration::from_secs(2);

pub(super) struct IdentityCheck {
    db: DatabaseConnection,
    destination: Destination,
    /// Includes the identity once it has passed its check.
    profile: Mutex<Profile>,
    /// The end and the result of the last check.
    checked: AsyncMutex<Option<(Instant, Result<(), String>)>>,
    /// Why the broker was refused when it last answered.
    conflict: watch::Sender<Option<Arc<str>>>,
}

impl IdentityCheck {
    pub(super) fn new(db: DatabaseConnection, outbox_name: Option<String>, destination: Destination) -> Self {
        let profile = Mutex::new(Profile { outbox_name, destination: destination.label.clone(), identity: None });
        Self { db, destination, profile, checked: AsyncMutex::default(), conflict: watch::channel(None).0 }
    }

    fn lock(&self) -> MutexGuard<'_, Profile> {
        self.profile.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn profile(&self) -> Profile {
        self.lock().clone()
    }

    pub(super) fn conflicts(&self) -> watch::Receiver<Option<Arc<str>>> {
        self.conflict.subscribe()
    }

    /// Starts checking in the background, and waits briefly for the first result.
    ///
    /// A relay with the wrong broker therefore claims no lanes, and an idle relay records its broker before a later
    /// relay can.
    pub(super) async fn start(self: Arc<Self>, limit: Duration) -> Option<AbortOnDropHandle<()>> {
        self.destination.identify.as_ref()?;
        let (sender, first_result) = oneshot::channel();
        let task = AbortOnDropHandle::new(crate::task::spawn(self.monitor(limit, sender)));
        let _ = timeout(STARTUP_WAIT, first_result).await;
        Some(task)
    }

    /// Repeats the check until it passes, and again after a conflict. A relay without lanes has no publish to do so.
    async fn monitor(self: Arc<Self>, limit: Duration, first_result: oneshot::Sender<()>) {
        let mut conflicts = self.conflicts();
        let mut result = self.check(limit).await;
        if let Err(error) = &result {
            tracing::warn!(error = chain(error), "failed to confirm the identity of a broker");
        }
        let _ = first_result.send(());
        while result.is_err() || conflicts.wait_for(Option::is_some).await.is_ok() {
            sleep(RETRY_INTERVAL).await;
            result = self.check(limit).await;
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
        let check = async {
            let expected = self.expected_identity().await?;
            let found = identify(expected).await.map_err(cause)?;
            let conflict = self.find_conflict(found).await?;
            self.conflict.send_replace(conflict.as_deref().map(Arc::from));
            conflict.map_or(Ok(()), Err::<(), String>)
        };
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

    async fn expected_identity(&self) -> Result<Option<String>, String> {
        if let Some(identity) = self.profile().identity {
            return Ok(Some(identity));
        }
        without_logging(owner::identity(&self.db)).await.map_err(|error| chain(&error))
    }

    /// Records `identity`, or describes its conflict with the recorded one.
    async fn find_conflict(&self, identity: Option<String>) -> Result<Option<String>, String> {
        let profile = Profile { identity, ..self.profile() };
        // An unchanged identity is not recorded again, so that an old relay cannot undo `reset-owner`.
        if profile.identity.is_none() || profile == *self.lock() {
            return Ok(None);
        }
        self.lock().identity = None;
        if let Some(problem) = without_logging(profile.claim_outbox(&self.db)).await.map_err(|error| chain(&error))? {
            return Ok(Some(format!("{problem}; {SERVICE_REMEDY}")));
        }
        *self.lock() = profile;
        Ok(None)
    }
}
