use outbox_runtime::DomainEvent;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "invitation.misspelled", version = 1, secret(ulr))]
struct Misspelled {
    url: String,
}

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "invitation.twice", version = 1, secret(url, url))]
struct Twice {
    url: String,
}

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "invitation.empty", version = 1, secret())]
struct Empty {
    url: String,
}

#[derive(Serialize, Deserialize, JsonSchema)]
struct Link {
    url: String,
}

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "invitation.flattened", version = 1, secret(link))]
struct Flattened {
    #[serde(flatten)]
    link: Link,
}

fn main() {}
