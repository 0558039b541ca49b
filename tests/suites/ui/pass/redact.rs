//! Redacted fields across versions and renames.

use outbox_runtime::{BoxError, EventContext, prelude::*};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Holder {
    pub name: String,
    pub born: String,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "passport.shown", version = 4, redact(document_number, r#type, stamp))]
#[serde(rename_all = "camelCase")]
#[changed(in = 2, removed(stamp: String))]
#[changed(in = 3, renamed(number => document_number))]
#[changed(in = 4, retyped(r#type: u8, with = kind))]
pub struct PassportShown {
    #[serde(alias = "document-number")]
    pub document_number: String,
    #[serde(rename(serialize = "kind", deserialize = "sort"), alias = "kind")]
    pub r#type: String,
    pub country: String,
}

fn kind(code: u8) -> String {
    code.to_string()
}

/// Redacts a flattened field.
#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "passport.lost", version = 2, redact(holder))]
#[changed(in = 2, from = PassportLostV1, with = with_holder)]
pub struct PassportLost {
    #[serde(flatten)]
    pub holder: Holder,
    #[serde(rename = "lostIn")]
    pub city: String,
}

/// Has no `redact` list. Only the newer version marks the name as sensitive.
#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "passport.lost", version = 1, retired)]
pub struct PassportLostV1 {
    pub name: String,
}

fn with_holder(old: PassportLostV1, _: &EventContext) -> Result<PassportLost, BoxError> {
    let holder = Holder { name: old.name, born: String::new() };
    Ok(PassportLost { holder, city: String::new() })
}

/// Redacts the only field of a transparent struct.
#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "passport.found", version = 1, redact(holder))]
#[serde(transparent)]
pub struct PassportFound {
    pub holder: Holder,
}
