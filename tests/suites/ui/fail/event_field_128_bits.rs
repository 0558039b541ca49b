use outbox_runtime::prelude::*;

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "tokens.sent", version = 1)]
pub struct TokensSent {
    pub amount: u128,
    pub fees: Option<Vec<i128>>,
}

fn main() {}
