//! The handle of a running relay.

use std::{sync::Arc, time::Duration};

use tokio::{sync::watch, task::JoinHandle};

use super::{CleanupStatus, RelayError, wake::within};
use crate::{db::StoreError, telemetry::Health};

/// How long a server may take to take leave of a connection.
const GOODBYE: Duration = Duration::from_secs(5);

/// What a relay is doing, as of its last step.
///
/// ```
/// # use outbox_runtime::Relay;
/// async fn wait_for_100(relay: &Relay) {
///     let mut status = relay.status();
///     let _ = status.wait_for(|status| status.published >= 100).await;
/// }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[allow(clippy::struct_excessive_bools, reason = "each is a fact of its own")]
pub struct RelayStatus {
    /// The relay's task lives. Once false, nothing is published any more by this relay.
    pub running: bool,
    /// Lanes held.
    pub lanes: usize,
    /// Live relays on the same tables, this one included.
    pub live_relays: u64,
    /// Events acknowledged by the broker whose pending rows are deleted, since the start.
    pub published: u64,
    /// Events in memory: waiting, in flight, or acknowledged and not marked.
    pub in_memory: usize,
    /// The last try to renew its leases has failed: the database does not answer, or refuses. Its lanes go to others when the
    /// leases end.
    pub cut_off: bool,
    /// A moment ago the database has refused to give the queue, or to take what became of an event. It is tried again.
    pub failing: bool,
    /// Ways out that the publisher has: one, or those of a [`Router`](crate::Router).
    pub routes: usize,
    /// Of these, those that are paused because the broker was unavailable.
    pub paused_routes: usize,
    /// Attempts that the publisher rejected, since the start. An event that is rejected three times counts three times.
    pub rejected: u64,
    /// Events quarantined since the start.
    pub quarantined: u64,
    /// Whether commits in other programs wake it.
    pub notifications: Notifications,
    /// Lanes lost to another relay since the start.
    pub lost_lanes: u64,
    /// What it does about old events.
    pub cleanup: CleanupStatus,
    /// The last read found nothing more to publish.
    pub caught_up: bool,
    /// It was asked to stop and sends nothing new.
    pub stopping: bool,
    /// The last failure of the database or of the publisher. It is kept when things work again.
    pub last_error: Option<Arc<str>>,
}

impl RelayStatus {
    /// What to tell a probe. A relay is not ready while the database does not answer or refuses a statement, while events wait and none of the brokers
    /// takes them, or once it was asked to stop.
    ///
    /// ```
    /// # use outbox_runtime::Relay;
    /// fn probe(relay: &Relay) -> impl Fn() -> bool + use<> {
    ///     let status = relay.status(); // outlives the borrow: goes into the web server's state
    ///     move || status.borrow().health().live
    /// }
    /// ```
    pub fn health(&self) -> Health {
        let error = self.last_error.as_deref();
        if !self.running {
            Health::ended("the relay has ended", if self.stopping { None } else { error })
        } else if self.stopping {
            Health::waiting("the relay was asked to stop", None)
        } else if self.cut_off {
            Health::waiting("the database does not answer", error)
        } else if self.failing {
            Health::waiting("the database refuses what the relay asks", error)
        } else if self.paused_routes > 0 && self.paused_routes == self.routes && self.in_memory > 0 {
            Health::waiting("the broker is unavailable", error)
        } else {
            Health::good()
        }
    }
}

/// Whether a relay hears of commits in other programs ([`RelayBuilder::listen`](crate::RelayBuilder)). Polling goes on in
/// any case.
///
/// ```
/// use outbox_runtime::{Notifications, RelayStatus};
///
/// fn alarm(status: &RelayStatus) -> Option<String> {
///     match &status.notifications {
///         Notifications::NotArriving(reason) => Some(reason.to_string()),
///         _ => None,
///     }
/// }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Notifications {
    /// It was not asked to listen.
    #[default]
    Off,
    /// It connects, and tries whether it hears itself.
    Starting,
    /// It has heard the notification that it sent itself, and its connection answers.
    Working,
    /// Why they do not arrive. It tries again: soon after a lost connection, after five minutes behind a pooler that
    /// swallows them.
    NotArriving(Arc<str>),
}

/// A running relay: moves events from the outbox to a publisher until it is stopped.
///
/// Dropping it ends it at once: events in flight are published again by whoever claims its lanes, which
/// happens when their leases end. [`Relay::stop`] loses no time. On `MariaDB` always end it so, for the reason
/// given at [`OutboxConnection`](crate::OutboxConnection).
///
/// ```
/// use outbox_runtime::{LocalBus, Relay};
///
/// # async fn run(db: sea_orm::DatabaseConnection) -> Result<(), Box<dyn std::error::Error>> {
/// let bus = LocalBus::new(["billing"])?;
/// let relay = Relay::builder(db, bus).start().await?;
/// // …
/// relay.stop().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "dropping a relay ends it: keep the handle and call `stop().await`"]
pub struct Relay {
    id: String,
    stop: watch::Sender<bool>,
    status: watch::Receiver<RelayStatus>,
    task: Option<JoinHandle<Result<(), StoreError>>>,
    cleaner: Option<Cleaning>,
    /// Closes the connections when both are done.
    closing: Option<JoinHandle<()>>,
}

/// The task that cleans, and how long to wait for it at the end.
#[derive(Debug)]
pub(super) struct Cleaning {
    pub(super) task: JoinHandle<()>,
    pub(super) patience: Duration,
}

impl Relay {
    pub(super) fn new(
        relay_id: String,
        stop: watch::Sender<bool>,
        status: watch::Receiver<RelayStatus>,
        task: JoinHandle<Result<(), StoreError>>,
        cleaner: Option<Cleaning>,
        closing: Option<JoinHandle<()>>,
    ) -> Self {
        Self { id: relay_id, stop, status, task: Some(task), cleaner, closing }
    }

    /// The name under which it holds lanes.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Follows what it does.
    pub fn status(&self) -> watch::Receiver<RelayStatus> {
        self.status.clone()
    }

    /// What to tell a probe: see [`RelayStatus::health`].
    pub fn health(&self) -> Health {
        self.status.borrow().health()
    }

    /// Ends it well: sends nothing new, waits for what is in flight, marks it, gives the lanes back.
    ///
    /// It takes at most the publish time-out and 5 s for closing its connections, and up to three leases more if the
    /// database does not answer; lanes that could not be given back then are free when their leases end.
    ///
    /// # Errors
    /// [`RelayError::Closed`] if the connection pool was closed under it; [`RelayError::Ended`] if its task was
    /// cancelled, because the async runtime is shutting down, or has panicked.
    pub async fn stop(mut self) -> Result<(), RelayError> {
        self.stop.send_replace(true);
        let ended = match self.task.take() {
            Some(task) => task.await.map_err(RelayError::Ended)?.map_err(RelayError::Closed),
            None => Ok(()),
        };
        if let Some(Cleaning { mut task, patience }) = self.cleaner.take()
            && within(patience, &mut task).await.is_none()
        {
            // The duty is free when its lease ends.
            task.abort();
        }
        if let Some(closing) = self.closing.take() {
            // Whatever comes of it, the server sees in the end that they are gone.
            let _ = within(GOODBYE, closing).await;
        }
        ended
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}
