//! Events with `#[changed]` attributes.

use std::time::Duration;

use outbox_runtime::{BoxError, EventContext, prelude::*};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Currency {
    Inr,
    Eur,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Money {
    pub minor: i64,
}

impl Money {
    pub fn from_minor(minor: i64) -> Self {
        Self { minor }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "purchase.placed", version = 5)]
#[changed(in = 2, added(currency = Currency::Inr))]
#[changed(in = 3, renamed(amount => total))]
#[changed(in = 4, removed(coupon: Option<String>))]
#[changed(in = 5, retyped(total: i64, with = Money::from_minor))]
pub struct PurchasePlaced {
    pub order_id: u64,
    pub total: Money,
    pub currency: Currency,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "guest.registered", version = 3)]
#[changed(in = 2, added(first, last), removed(name: String), with = split_name)]
#[changed(in = 3, retyped(age: String, try_with = parse_age), retyped(visits: u16))]
pub struct GuestRegistered {
    pub first: String,
    pub last: String,
    pub age: u8,
    pub visits: u32,
}

fn split_name(old: GuestRegisteredV1, _: &EventContext) -> Result<GuestRegisteredV2, BoxError> {
    let (first, last) = old.name.split_once(' ').ok_or("no space in the name")?;
    Ok(GuestRegisteredV2 { first: first.into(), last: last.into(), age: old.age, visits: old.visits })
}

fn parse_age(age: String) -> Result<u8, std::num::ParseIntError> {
    age.parse()
}

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "invoice.sent", version = 2, retired)]
#[changed(in = 2, added(vat = 0))]
pub struct InvoiceSentV2 {
    pub lines: String,
    pub vat: u8,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "invoice.sent", version = 4)]
#[changed(in = 3, from = InvoiceSentV2, with = parse_lines)]
#[changed(in = 4, renamed(rows => lines))]
pub struct InvoiceSent {
    pub lines: Vec<String>,
    pub vat: u8,
}

fn parse_lines(old: InvoiceSentV2, _: &EventContext) -> Result<InvoiceSentV3, BoxError> {
    Ok(InvoiceSentV3 { rows: old.lines.split(';').map(str::to_owned).collect(), vat: old.vat })
}

/// Versions 1 and 2 have no struct and are upcast as JSON.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "crate.sent", version = 4, formerly = "package.sent", formerly = "box.sent")]
#[changed(in = 2, json = gram)]
#[changed(in = 3, json = wrapped)]
#[changed(in = 4, added(fragile = false))]
pub struct CrateSent {
    pub weight: CrateWeight,
    pub fragile: bool,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CrateWeight {
    pub grams: u64,
}

fn gram(old: serde_json::Value, _: &EventContext) -> Result<serde_json::Value, BoxError> {
    let kilograms = old.get("kilograms").and_then(serde_json::Value::as_u64).ok_or("no weight")?;
    Ok(serde_json::json!({ "grams": kilograms * 1_000 }))
}

fn wrapped(old: serde_json::Value, _: &EventContext) -> Result<serde_json::Value, std::convert::Infallible> {
    Ok(serde_json::json!({ "weight": old }))
}

/// Both versions are handwritten structs.
#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "chair.taken", version = 1, retired)]
pub struct SeatTakenV1 {
    pub row_and_number: String,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "chair.taken", version = 2)]
#[changed(in = 2, from = SeatTakenV1)]
pub struct SeatTaken {
    pub row: char,
    pub number: u16,
}

impl outbox_runtime::event::UpcastFrom<SeatTakenV1> for SeatTaken {
    fn upcast_from(old: SeatTakenV1, _: &EventContext) -> Result<Self, BoxError> {
        let mut letters = old.row_and_number.chars();
        let row = letters.next().ok_or("no row")?;
        Ok(Self { row, number: letters.as_str().parse()? })
    }
}

/// The serde attributes also apply to the generated older versions.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "wire.formed", version = 3)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[changed(in = 2, added(with_default = 7))]
#[changed(in = 3, removed(#[serde(rename = "old-name", default)] old_name: String), renamed(inner_name => outer_name))]
pub struct WireFormed {
    pub outer_name: String,
    #[serde(default)]
    pub with_default: u8,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub perhaps: Option<String>,
    pub shape: Shape,
    pub tree: Tree,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind")]
pub enum Shape {
    Square { side: u32 },
    Point,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Tree {
    pub branches: Vec<Tree>,
}

/// The field keeps its Rust type but is serialized in a different unit.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "timer.started", version = 2)]
#[changed(in = 2, retyped(#[serde(with = "in_seconds")] #[schemars(with = "u64")] length: Duration))]
pub struct TimerStarted {
    #[serde(with = "in_milliseconds")]
    #[schemars(with = "u64")]
    pub length: Duration,
}

mod in_seconds {
    use super::{Deserialize, Duration};

    pub(super) fn deserialize<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        u64::deserialize(deserializer).map(Duration::from_secs)
    }
}

mod in_milliseconds {
    use super::{Deserialize, Duration, Serialize};

    pub(super) fn serialize<S: serde::Serializer>(length: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
        length.as_millis().serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        u64::deserialize(deserializer).map(Duration::from_millis)
    }
}

/// An event with a flattened field.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "flat.laid", version = 2)]
#[changed(in = 2, added(height = 3))]
pub struct FlatLaid {
    #[serde(flatten)]
    pub base: FlatBase,
    pub height: u32,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FlatBase {
    pub length: u32,
    pub width: u32,
}

/// Version 2 changes how each field is serialized: one is renamed, one is skipped and a flattened one is extended.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "badge.printed", version = 2)]
#[changed(
    in = 2,
    retyped(#[serde()] kind: String),
    renamed(type_ => kind),
    retyped(#[serde()] copies: u32),
    retyped(size: BadgeWidth, with = square)
)]
pub struct BadgePrinted {
    #[serde(rename = "type")]
    pub kind: String,
    #[serde(skip)]
    pub copies: u32,
    #[serde(flatten)]
    pub size: BadgeSize,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BadgeWidth {
    pub width: u32,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BadgeSize {
    pub width: u32,
    pub height: u32,
}

fn square(BadgeWidth { width }: BadgeWidth) -> BadgeSize {
    BadgeSize { width, height: width }
}

/// `transparent` must not apply to version 1, which has two fields.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "coin.minted", version = 2, redact(mint))]
#[serde(transparent)]
#[changed(in = 2, removed(mint: String))]
pub struct CoinMinted {
    pub weight: CrateWeight,
}

#[derive(Debug, EventSet)]
pub enum History {
    Purchase(PurchasePlaced),
    Crate(CrateSent),
}
