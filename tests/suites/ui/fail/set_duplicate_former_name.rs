use outbox_runtime::{DomainEvent, EventSet};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "customer.moved", version = 1, formerly = "customer.left")]
struct CustomerMoved {}

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "customer.left", version = 1)]
struct CustomerLeft {}

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "customer.gone", version = 1, formerly = "customer.lost", formerly = "customer.left")]
struct CustomerGone {}

#[derive(EventSet)]
enum CustomerEvent {
    Moved(CustomerMoved),
    Left(CustomerLeft),
    Gone(CustomerGone),
}

fn main() {}
