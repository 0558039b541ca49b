//! The application: an aggregate, three consumers and the service that connects them.

pub mod customer;
pub mod loyalty;
pub mod revenue;
pub mod tiers;

use outbox_runtime::{ServiceBuilder, prelude::*};
use sea_orm::DatabaseConnection;

/// Returns a service with the three consumers. `configure` sets the options that all consumers share.
pub fn service(
    db: &DatabaseConnection,
    bus: DatabaseBus,
    configure: impl Fn(ConsumerBuilder) -> ConsumerBuilder,
) -> ServiceBuilder {
    Service::builder(db.clone())
        .transport(bus)
        .consumer(revenue::NAME, |consumer| configure(consumer.on(revenue::handle)))
        .consumer(loyalty::NAME, |consumer| configure(consumer.on(loyalty::handle)))
        .consumer(tiers::NAME, |consumer| configure(consumer.on(tiers::handle)))
}
