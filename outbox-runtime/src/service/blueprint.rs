//! Describes a service to the test kit.

use sea_orm::DatabaseConnection;

use super::live::AddedLive;
use crate::{consumer::ConsumerBuilder, recurring::Declaration};

/// The work of a service on an outbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Duty {
    /// Includes firing the timers.
    Relay,
    /// Stores the setting that allows a relay beside the feed.
    Fanout,
    Feed,
    Timers,
    /// Expects Debezium to publish the events, unless the outbox uses the feed.
    Debezium,
}

/// The components of a service without their transports, for a test that runs them itself.
pub(crate) struct Blueprint {
    /// The service's own database, which may have no outbox.
    pub(crate) db: Option<DatabaseConnection>,
    pub(crate) duties: Vec<(DatabaseConnection, Duty)>,
    pub(crate) recurring: Vec<Declaration>,
    pub(crate) live: Vec<AddedLive>,
    /// Each consumer, and the database whose feed it reads.
    pub(crate) consumers: Vec<(ConsumerBuilder, Option<DatabaseConnection>)>,
}
