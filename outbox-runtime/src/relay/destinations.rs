//! Keeps a relay from publishing to other brokers than those recorded for its outbox.

use std::{
    error::Error as _,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures_util::future::join_all;
use sea_orm::DatabaseConnection;
use tokio::{
    sync::Mutex as AsyncMutex,
    time::{Instant, timeout},
};

use super::error::SERVICE_REMEDY;
use crate::{
    store::outbox::owner::Profile,
    telemetry::{chain, quiet},
    transport::{Destination, PublishError, Routes},
};

/// The time after which a broker that keeps accepting events is asked for its identity again.
const CHECK_INTERVAL: Duration = Duration::from_mins(1);

/// The end and the result of a route's last check.
type Checked = AsyncMutex<Option<(Instant, Result<(), String>)>>;

pub(super) struct Destinations {
    db: DatabaseConnection,
    /// Includes the identities that have passed their check.
    profile: Mutex<Profile>,
    routes: Vec<(Option<Destination>, Checked)>,
}

impl Destinations {
    pub(super) fn new(db: DatabaseConnection, outbox_name: Option<String>, routes: &Routes) -> Self {
        let destinations = routes.destinations();
        let profile = Profile {
            outbox_name,
            destinations: destinations.iter().flatten().map(|destination| (destination.label.clone(), None)).collect(),
            has_unknown_route: destinations.iter().any(Option::is_none),
        };
        let routes = destinations.into_iter().map(|destination| (destination, Checked::default())).collect();
        Self { db, profile: Mutex::new(profile), routes }
    }

    fn lock(&self) -> MutexGuard<'_, Profile> {
        self.profile.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn profile(&self) -> Profile {
        self.lock().clone()
    }

    /// Checks every route at startup, so that an idle relay records its brokers before a later relay can.
    pub(super) async fn check_all(self: Arc<Self>, limit: Duration) {
        let results = join_all((0..self.routes.len()).map(|route| self.check(route, limit))).await;
        for error in results.into_iter().filter_map(Result::err) {
            tracing::warn!(error = chain(&error), "failed to confirm the identity of a broker");
        }
    }

    /// Fails unless the route's broker has the recorded identity. Concurrent calls share one check.
    pub(super) async fn check(&self, route: usize, limit: Duration) -> Result<(), PublishError> {
        let Some((Some(Destination { label, identify: Some(identify) }), checked)) = self.routes.get(route) else {
            return Ok(());
        };
        let requested_at = Instant::now();
        let mut checked = checked.lock().await;
        match &*checked {
            Some((at, Ok(()))) if at.elapsed() < CHECK_INTERVAL => return Ok(()),
            Some((at, Err(error))) if *at > requested_at => return Err(PublishError::unavailable(error.clone())),
            _ => {}
        }
        let cause = |error: PublishError| chain(error.source().unwrap_or(&error));
        let check = async { self.compare(label, identify().await.map_err(cause)?).await };
        let result = timeout(limit, Box::pin(check)).await;
        let result = result.unwrap_or_else(|_| Err(format!("checking the identity of {label} timed out")));
        *checked = Some((Instant::now(), result.clone()));
        result.map_err(PublishError::unavailable)
    }

    /// Requires another check after a failed publish, because the broker may have restarted without its data.
    pub(super) fn invalidate(&self, route: usize) {
        if let Some(mut checked) = self.routes.get(route).and_then(|(_, checked)| checked.try_lock().ok()) {
            *checked = None;
        }
    }

    async fn compare(&self, label: &str, identity: Option<String>) -> Result<(), String> {
        let mut profile = self.profile();
        // An unchanged identity is not recorded again, so that an old relay cannot undo `reset-owner`.
        if identity.is_none() || profile.destinations.get(label) == Some(&identity) {
            return Ok(());
        }
        self.lock().destinations.insert(label.to_owned(), None);
        profile.destinations.insert(label.to_owned(), identity.clone());
        if let Some(problem) = quiet(profile.claim_outbox(&self.db)).await.map_err(|error| chain(&error))? {
            return Err(format!("{problem}; {SERVICE_REMEDY}"));
        }
        self.lock().destinations.insert(label.to_owned(), identity);
        Ok(())
    }
}
