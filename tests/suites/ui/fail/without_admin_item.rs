// These need no feature.
pub use outbox_runtime::{
    admin::{Consumption, Reason, delete_expired_idempotency_keys, erasure::report, wait_for_consumer, wait_until_caught_up},
    migrate,
};

pub use outbox_runtime::admin::Rebuild;
pub use outbox_runtime::admin::repair::retry_all;

fn main() {}
