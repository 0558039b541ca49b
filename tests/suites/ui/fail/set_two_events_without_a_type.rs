use outbox_runtime::{DomainEvent, EventSet};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(version = 1)]
struct CustomerMoved {}

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(version = 1)]
struct CustomerRenamed {}

/// Must not cause another error: two missing event types are not duplicates.
#[derive(EventSet)]
enum CustomerEvent {
    Moved(CustomerMoved),
    Renamed(CustomerRenamed),
}

fn main() {}
