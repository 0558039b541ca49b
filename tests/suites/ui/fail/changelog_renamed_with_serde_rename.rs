use outbox_runtime::prelude::*;

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "a.b", version = 2)]
#[changed(in = 2, renamed(type_ => kind))]
struct E {
    #[serde(rename = "type")]
    kind: Option<String>,
}

fn main() {}
