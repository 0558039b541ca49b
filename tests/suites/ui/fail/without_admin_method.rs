use std::time::Duration;

use outbox_runtime::ServiceBuilder;

fn verify(service: ServiceBuilder) -> ServiceBuilder {
    service.verify_every(Duration::from_secs(3_600))
}

fn main() {}
