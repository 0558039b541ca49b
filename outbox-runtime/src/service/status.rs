//! The health of a running service.

use std::sync::Arc;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::{
    consumer::{ConsumerControl, ConsumerStatus},
    relay::RelayStatus,
    telemetry::Health,
};

/// Reports the combined health of a [`Service`](super::Service) and the status of its components. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ServiceStatus {
    pub(super) relays: Arc<[watch::Receiver<RelayStatus>]>,
    pub(super) consumers: Arc<[ConsumerControl]>,
    pub(super) shutdown: CancellationToken,
    pub(super) ended: CancellationToken,
}

impl ServiceStatus {
    /// Subscribes to the status of the service's relay, or else of the first added one. Returns `None` without a relay.
    ///
    /// Requires the `relay` feature.
    #[cfg(feature = "relay")]
    pub fn relay(&self) -> Option<watch::Receiver<RelayStatus>> {
        self.relays.first().cloned()
    }

    /// Subscribes to the status of the consumer or projection named `name`. Returns `None` if there is none.
    pub fn consumer(&self, name: &str) -> Option<watch::Receiver<ConsumerStatus>> {
        self.consumers.iter().find(|control| control.name() == name).map(ConsumerControl::status)
    }

    /// Returns the current health, without I/O.
    ///
    /// The service is live until it has ended, and ready for traffic until its shutdown starts. The reason names each
    /// component that cannot process events, even while the service is ready: such a problem usually affects every
    /// replica, so it needs an alert instead of a failed probe.
    pub fn health(&self) -> Health {
        let relays = self.relays.iter().map(|status| ("relay".to_owned(), status.borrow().health()));
        let consumers =
            self.consumers.iter().map(|control| (format!("consumer `{}`", control.name()), control.health()));
        let mut reasons = Vec::new();
        for (component, health) in relays.chain(consumers) {
            reasons.extend(health.reason.map(|reason| format!("{component}: {reason}")));
        }
        let live = !self.ended.is_cancelled();
        let ready = live && !self.shutdown.is_cancelled();
        if reasons.is_empty() && !ready {
            reasons.push("the service is shutting down".to_owned());
        }
        Health { live, ready, reason: (!reasons.is_empty()).then(|| reasons.join("; ")) }
    }
}
