//! Connects relays to a service. Without the `relay` feature, `no_relay.rs` replaces this module.

use sea_orm::DatabaseConnection;
use tokio_util::sync::CancellationToken;

use super::{components::AddedRelay, error::ServiceError, supervisor::Stop};
use crate::{
    relay::{Relay, RelayBuilder},
    retention::LogRetention,
    transport::{BoxPublisher, DatabaseTransport},
};

/// The options of the service's own relay. The transport may still change, so it gets its publisher at the start.
#[derive(Default, derive_more::Debug)]
#[debug("{_0:?}")]
pub(super) struct RelayOptions(Option<Box<RelayBuilder>>);

impl RelayOptions {
    pub(super) fn is_set(&self) -> bool {
        self.0.is_some()
    }

    pub(super) fn set(&mut self, relay: RelayBuilder) {
        self.0 = Some(Box::new(relay));
    }

    /// Returns the options so far, or else the defaults with the service's `retention`.
    pub(super) fn take(&mut self, db: DatabaseConnection, retention: &LogRetention) -> RelayBuilder {
        if let Some(relay) = self.0.take() {
            return *relay;
        }
        let mut relay = Relay::builder(db.clone(), DatabaseTransport::new(db));
        relay.retention_mut().clone_from(retention);
        relay
    }

    pub(super) fn retention_mut(&mut self) -> Option<&mut LogRetention> {
        self.0.as_deref_mut().map(RelayBuilder::retention_mut)
    }

    #[expect(clippy::unnecessary_wraps, reason = "fails without the `relay` feature")]
    pub(super) fn build(
        &mut self,
        db: DatabaseConnection,
        retention: &LogRetention,
        broker: BoxPublisher,
        is_beside_feed: bool,
    ) -> Result<AddedRelay, ServiceError> {
        let relay = self.take(db, retention).with_broker(broker);
        Ok(if is_beside_feed { relay.beside_feed() } else { relay }.into())
    }
}

impl From<RelayBuilder> for AddedRelay {
    fn from(mut builder: RelayBuilder) -> Self {
        Self {
            db: builder.database().clone(),
            is_beside_feed: builder.is_beside_feed(),
            has_finite_retention: builder.retention_mut().is_finite(),
            #[cfg(feature = "testing")]
            validation: builder.validate(),
            start: Box::new(move |connected, shutdown| {
                Box::pin(async move {
                    let relay = builder.start_after(Some(connected)).await?;
                    Ok((relay.status(), supervise(relay, shutdown)))
                })
            }),
        }
    }
}

fn supervise(relay: Relay, shutdown: CancellationToken) -> Stop {
    let mut status = relay.status();
    Box::pin(async move {
        tokio::select! {
            () = shutdown.cancelled() => {}
            _ = status.wait_for(|status| !status.running) => {}
        }
        // A relay only ends by itself after an error, which `stop` may take several seconds to return.
        shutdown.cancel();
        relay.stop().await.map_err(ServiceError::Relay)
    })
}
