//! The options of a bus, which [`DatabaseBus`](crate::transport::DatabaseBus) documents.

use std::time::Duration;

#[derive(Clone, Debug)]
pub(super) struct Options {
    pub(super) lease: Duration,
    pub(super) poll_interval: Duration,
    #[cfg(feature = "postgres")]
    pub(super) listen: Option<sea_orm::DatabaseConnection>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            lease: Duration::from_secs(10),
            poll_interval: Duration::from_millis(100),
            #[cfg(feature = "postgres")]
            listen: None,
        }
    }
}
