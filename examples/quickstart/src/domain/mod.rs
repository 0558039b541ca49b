//! The application: an aggregate, a projection, two consumers and the service that connects them.

pub mod customer;
pub mod loyalty;
pub mod revenue;
pub mod tiers;

use outbox_runtime::{ServiceBuilder, prelude::*};
use sea_orm::DatabaseConnection;

/// Returns the service. The two functions add the options of the harness to the projection and to each consumer.
pub fn service(
    db: &DatabaseConnection,
    transport: DatabaseTransport,
    configure_projection: impl Fn(ProjectionBuilder) -> ProjectionBuilder,
    configure: impl Fn(ConsumerBuilder) -> ConsumerBuilder,
) -> ServiceBuilder {
    Service::builder(db.clone())
        .transport(transport)
        .projection(revenue::NAME, |projection| configure_projection(revenue::projection(projection)))
        .consumer(loyalty::NAME, |consumer| configure(consumer.on(loyalty::handle)))
        .consumer(tiers::NAME, |consumer| configure(consumer.on(tiers::handle)))
}
