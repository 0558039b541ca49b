//! Custom upcasters and explicit structs, for changes that `#[changed]` cannot express on its own.

use outbox_runtime::{BoxError, EventContext, prelude::*};

/// The macro generates the struct for version 1, and `split_name` converts it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "guest.registered", version = 2)]
#[changed(in = 2, added(first, last), removed(name: String), with = split_name)]
pub struct GuestRegistered {
    pub first: String,
    pub last: String,
}

/// Upcasts version 1 to 2. Returning `GuestRegisteredV2` keeps this function valid when later versions are added.
#[allow(clippy::unnecessary_wraps, clippy::needless_pass_by_value, reason = "required upcaster signature")]
fn split_name(old: GuestRegisteredV1, _: &EventContext) -> Result<GuestRegisteredV2, BoxError> {
    // An upcaster must accept every stored event, including names without a space.
    let (first, last) = old.name.split_once(' ').unwrap_or((&old.name, ""));
    Ok(GuestRegisteredV2 { first: first.into(), last: last.into() })
}

/// An explicit struct for version 2, with its own change history.
#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "receipt.sent", version = 2, retired)]
#[changed(in = 2, added(vat = 0))]
pub struct ReceiptSentV2 {
    pub lines: String,
    pub vat: u8,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "receipt.sent", version = 4)]
#[changed(in = 3, from = ReceiptSentV2, with = parse_lines)]
#[changed(in = 4, renamed(rows => lines))]
pub struct ReceiptSent {
    pub lines: Vec<String>,
    pub vat: u8,
}

#[allow(clippy::unnecessary_wraps, clippy::needless_pass_by_value, reason = "required upcaster signature")]
fn parse_lines(old: ReceiptSentV2, _: &EventContext) -> Result<ReceiptSentV3, BoxError> {
    Ok(ReceiptSentV3 { rows: old.lines.split(';').map(str::to_owned).collect(), vat: old.vat })
}

#[derive(Debug, PartialEq, Eq, EventSet)]
pub enum DeskEvent {
    Registered(GuestRegistered),
    Sent(ReceiptSent),
}
