use outbox_runtime::prelude::*;

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "a.b", version = 2)]
#[changed(in = 2, retyped(length: u64))]
struct E {
    #[serde(with = "in_milliseconds")]
    #[schemars(with = "u64")]
    length: u64,
}

mod in_milliseconds {
    pub fn serialize<S: serde::Serializer>(length: &u64, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(*length)
    }

    pub fn deserialize<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
        serde::Deserialize::deserialize(deserializer)
    }
}

fn main() {}
