//! Connects the streams of a `Live` to the database transport of a service.

use std::sync::Arc;

use sea_orm::DatabaseConnection;
use tokio_util::sync::CancellationToken;

use super::{
    checks::{check_feed, is_same_outbox},
    error::ServiceError,
    supervisor::Stop,
};
use crate::{
    database_transport::subscribe::prepare_tail,
    live::{Inlet, Live},
    transport::{BoxTransport, DatabaseTransport, Publisher as _},
};

/// A `Live` before its service starts.
pub(crate) struct AddedLive {
    /// Keeps the streams open.
    _live: Live,
    pub(crate) inlet: Arc<Inlet>,
    transport: DatabaseTransport,
    /// Whether the service may record that the outbox uses the feed. Otherwise another process decides that.
    pub(crate) may_claim_feed: bool,
}

impl AddedLive {
    pub(super) fn new(live: Live, transport: &BoxTransport, may_claim_feed: bool) -> Result<Self, ServiceError> {
        let refuse = |problem: &str| ServiceError::InvalidConfig(problem.into());
        let destination = transport.publisher().map_err(ServiceError::Transport)?.destination();
        let transport = DatabaseTransport::of(&destination).ok_or_else(|| {
            refuse("`live` needs the database transport; replace `transport(broker)` with `publish_to(broker)`")
        })?;
        let inlet = live.connect().ok_or_else(|| {
            refuse("this `Live` already belongs to a service; stop that service first, or create another `Live`")
        })?;
        Ok(Self { _live: live, inlet: Arc::new(inlet), transport, may_claim_feed })
    }

    pub(crate) fn db(&self) -> &DatabaseConnection {
        self.transport.db()
    }

    /// Waits until the streams have their first state. The service's consumers read the databases in `feeds`, and have
    /// subscribed once `feed_connected` is cancelled.
    pub(super) async fn start(
        self,
        feeds: &[DatabaseConnection],
        feed_connected: CancellationToken,
    ) -> Result<Stop, ServiceError> {
        check_feed(self.db()).await?;
        let mut has_consumers = false;
        for feed in feeds {
            // The outage of another database must not prevent the start.
            has_consumers = has_consumers || is_same_outbox(self.db(), feed).await.unwrap_or(false);
        }
        prepare_tail(self.db(), self.may_claim_feed && !has_consumers).await?;
        let peers_connected = if has_consumers { feed_connected } else { cancelled() };
        let detached = self.transport.add_tail(Arc::<Inlet>::downgrade(&self.inlet), peers_connected).await;
        Ok(Box::pin(async move {
            drop(self);
            detached.await;
            Ok(())
        }))
    }
}

fn cancelled() -> CancellationToken {
    let token = CancellationToken::new();
    token.cancel();
    token
}
