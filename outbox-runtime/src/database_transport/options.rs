//! The options of a transport, which [`DatabaseTransport`](crate::transport::DatabaseTransport) documents.

use std::time::Duration;

use crate::store::outbox::cursors::DEFAULT_LEASE;

#[derive(Clone, Debug)]
pub(crate) struct Options {
    pub(crate) lease: Duration,
    pub(crate) poll_interval: Duration,
    #[cfg(feature = "postgres")]
    pub(crate) listen: Option<sea_orm::DatabaseConnection>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            lease: DEFAULT_LEASE,
            poll_interval: Duration::from_secs(1),
            #[cfg(feature = "postgres")]
            listen: None,
        }
    }
}
