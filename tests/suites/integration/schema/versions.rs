//! Event definitions for the schema lock tests. Each module represents one revision of an application.
#![allow(dead_code)]

use outbox_runtime::prelude::*;

/// Declares an event struct with the usual derives.
macro_rules! event {
    ($(#[$attribute:meta])* $name:ident { $($(#[$field_attribute:meta])* $field:ident: $ty:ty),* $(,)? }) => {
        #[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema, DomainEvent)]
        $(#[$attribute])*
        pub struct $name { $($(#[$field_attribute])* pub $field: $ty),* }
    };
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Money {
    pub minor: i64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub enum Size {
    Small,
    Large,
}

pub mod first {
    use super::*;
    event!(#[event(type = "locked.packed", version = 1)] Packed { weight: u32, coupon: Option<String>, size: Size });
    event!(
        #[event(type = "locked.paid", version = 1)]
        Paid { price: Money }
    );
    event!(
        #[event(type = "locked.grown", version = 1)]
        Grown { tree: Tree }
    );

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
    pub struct Tree {
        pub branches: Vec<Tree>,
    }
}

/// The schemas of `first` with different docs, type names and declaration order.
pub mod reworded {
    use super::*;
    event!(
        /// A parcel was packed.
        #[event(type = "locked.packed", version = 1)]
        PackedIt {
            size: Format,
            /// In grams.
            weight: u32,
            #[serde(default)]
            coupon: Option<String>,
        }
    );
    event!(
        #[event(type = "locked.paid", version = 1)]
        Paid { price: Amount }
    );
    event!(
        #[event(type = "locked.grown", version = 1)]
        Grown { tree: Plant }
    );

    /// The size of a parcel.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
    pub enum Format {
        Large,
        /// Fits into a letterbox.
        Small,
    }
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
    pub struct Amount {
        pub minor: i64,
    }
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
    pub struct Plant {
        pub branches: Vec<Plant>,
    }
}

pub mod unversioned_change {
    use super::*;
    event!(#[event(type = "locked.packed", version = 1)]
        Packed { weight: u32, coupon: Option<String>, size: Size, city: String });
    event!(
        #[event(type = "locked.paid", version = 1)]
        Paid { price: Price }
    );
    event!(
        #[event(type = "locked.grown", version = 1)]
        Grown { tree: super::first::Tree }
    );

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
    pub struct Price {
        pub minor: i64,
        pub currency: String,
    }
}

pub mod second {
    use super::*;
    event!(
        #[event(type = "locked.packed", version = 2)]
        #[changed(in = 2, added(city = String::new()), removed(coupon: Option<String>), retyped(size: Size))]
        Packed { weight: u32, size: MoreSizes, city: String }
    );

    /// `Size` with an additional variant.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
    pub enum MoreSizes {
        Small,
        Large,
        Huge,
    }
    impl From<Size> for MoreSizes {
        fn from(size: Size) -> Self {
            match size {
                Size::Small => Self::Small,
                Size::Large => Self::Large,
            }
        }
    }
}

/// A nested enum gains a variant, and version 1 payloads are decoded with the new enum.
pub mod widened {
    use super::{second::MoreSizes, *};
    event!(
        #[event(type = "locked.packed", version = 2)]
        #[changed(in = 2, retyped(size: MoreSizes))]
        Packed { weight: u32, coupon: Option<String>, size: MoreSizes }
    );
}

pub mod wrong_changelog {
    use super::*;
    event!(
        #[event(type = "locked.packed", version = 2)]
        #[changed(in = 2, removed(coupon: String))]
        Packed { weight: u32, size: Size }
    );
}

pub mod incomplete_changelog {
    use super::*;
    event!(
        #[event(type = "locked.packed", version = 2)]
        #[changed(in = 2, added(city = String::new()))]
        Packed { weight: u32, size: Size, city: String }
    );
}

/// An event with a single field, and an event that contains a flattened enum.
pub mod moved {
    use super::*;
    event!(
        #[event(type = "locked.moved", version = 1)]
        Moved { city: String }
    );
    event!(
        #[event(type = "locked.settled", version = 1)]
        Settled { payment: Payment }
    );

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
    pub struct Payment {
        pub cents: i64,
        #[serde(flatten)]
        pub method: Method,
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
    #[serde(tag = "kind")]
    pub enum Method {
        Card { last_digits: String },
        Cash,
    }
}

/// Changes `moved` without declaring the removal of `city` or of the flattened enum's fields.
pub mod undeclared_removals {
    use super::{moved::Method, *};
    event!(
        #[event(type = "locked.moved", version = 2)]
        #[changed(in = 2, added(town = String::new()))]
        Moved { town: String }
    );
    event!(
        #[event(type = "locked.settled", version = 2)]
        #[changed(in = 2, retyped(payment: Payment))]
        Settled { payment: Payment }
    );

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
    pub struct Payment {
        pub cents: i64,
        pub method: Option<Method>,
    }
}

/// `tags` is serialized only when it is not empty.
pub mod tagged {
    use super::*;
    event!(#[event(type = "locked.labelled", version = 1)]
        Labelled { #[serde(default, skip_serializing_if = "Vec::is_empty")] tags: Vec<String> });
}

pub mod tags_removed {
    use super::*;
    event!(
        #[event(type = "locked.labelled", version = 1)]
        Labelled {}
    );
}

/// Applies the `#[changed]` attribute suggested for `tags_removed`.
pub mod tags_removed_v2 {
    use super::*;
    event!(
        #[event(type = "locked.labelled", version = 2)]
        #[changed(in = 2, removed(#[serde(default)] tags: Vec<String>))]
        Labelled {}
    );
}

/// Like `tagged`, with a different field name in JSON.
pub mod tagged_with_rename {
    use super::*;
    event!(#[event(type = "locked.labelled", version = 1)]
    Labelled {
        #[serde(rename = "allTags", default, skip_serializing_if = "Vec::is_empty")]
        all_tags: Vec<String>
    });
}

pub mod always_tagged {
    use super::*;
    event!(#[event(type = "locked.labelled", version = 1)]
        Labelled { #[serde(rename = "allTags", default)] all_tags: Vec<String> });
}

/// Applies the `#[changed]` attribute suggested for `always_tagged`.
pub mod always_tagged_v2 {
    use super::*;
    event!(
        #[event(type = "locked.labelled", version = 2)]
        #[changed(in = 2, retyped(#[serde(rename = "allTags", default)] all_tags: Vec<String>))]
        Labelled { #[serde(rename = "allTags", default)] all_tags: Vec<String> }
    );
}

pub mod renamed {
    use super::*;
    event!(
        #[event(type = "locked.wrapped", version = 2, formerly = "locked.packed")]
        #[changed(in = 2, removed(coupon: Option<String>))]
        Wrapped { weight: u32, size: Size }
    );
}

pub mod duplicate_type {
    use super::*;
    event!(
        #[event(type = "locked.packed", version = 1)]
        Packed { weight: u32 }
    );
    event!(
        #[event(type = "locked.packed", version = 1)]
        PackedToo { weight: u32 }
    );
}

/// A skipped field without a default. The derive macro allows this only on retired events.
pub mod skipped_field {
    use super::*;
    event!(#[event(type = "locked.sent", version = 1, retired)]
        Sent { #[serde(skip_serializing_if = "Vec::is_empty")] parts: Vec<String> });
}

/// The struct-level default supplies the skipped field, but does not apply to older versions.
pub mod defaulted {
    use super::*;
    #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema, DomainEvent)]
    #[event(type = "locked.tagged", version = 2)]
    #[serde(default)]
    #[changed(in = 2, added(pieces = 1))]
    pub struct Tagged {
        #[serde(skip_serializing_if = "Vec::is_empty")]
        pub tags: Vec<String>,
        pub pieces: u8,
    }
}

/// The schema does not express that the map keys are UUIDs.
pub mod keyed {
    use std::collections::BTreeMap;

    use super::*;
    event!(#[event(type = "locked.counted", version = 1)] Counted { pieces: BTreeMap<uuid::Uuid, u32> });
}

/// A required field becomes optional.
pub mod made_optional {
    use super::*;
    event!(
        #[event(type = "locked.noted", version = 2)]
        #[changed(in = 2, retyped(note: String))]
        Noted { #[serde(default, skip_serializing_if = "Option::is_none")] note: Option<String> }
    );
}

/// The upcast fails for names without a comma.
pub mod fallible_upcast {
    use outbox_runtime::BoxError;

    use super::*;
    event!(
        #[event(type = "locked.named", version = 1, retired)]
        NamedV1 { name: String }
    );
    event!(
        #[event(type = "locked.named", version = 2)]
        #[changed(in = 2, from = NamedV1, with = split)]
        Named { first: String, last: String }
    );

    fn split(old: NamedV1, _: &EventContext) -> Result<Named, BoxError> {
        let (last, first) = old.name.split_once(", ").ok_or("no comma in the name")?;
        Ok(Named { first: first.into(), last: last.into() })
    }
}

pub mod explicit_example {
    use super::*;
    event!(
        #[event(type = "locked.dated", version = 2)]
        #[schemars(example = Dated { day: Day("Monday".into()), hour: 7 })]
        #[changed(in = 2, added(hour = 0))]
        Dated { day: Day, hour: u8 }
    );

    /// The schema allows any string, but deserialization is stricter.
    #[derive(Clone, Debug, PartialEq, Serialize, JsonSchema)]
    pub struct Day(pub String);

    impl<'de> Deserialize<'de> for Day {
        fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            let day = String::deserialize(deserializer)?;
            if day.ends_with("day") { Ok(Self(day)) } else { Err(serde::de::Error::custom("no day")) }
        }
    }
}

pub mod claim_base {
    use super::*;
    event!(
        #[event(type = "locked.claimed", version = 1)]
        Claimed {
            grams: u32,
            size: Size,
            #[serde(skip_serializing_if = "Option::is_none")] note: Option<String>,
        }
    );
}

pub mod claim_added {
    use super::*;
    event!(
        #[event(type = "locked.claimed", version = 3)]
        #[changed(in = 2, added(till = None), compatible)]
        #[changed(in = 3, added(copies = 1), compatible)]
        Claimed {
            grams: u32,
            size: Size,
            #[serde(skip_serializing_if = "Option::is_none")] note: Option<String>,
            till: Option<u32>,
            copies: u32,
        }
    );
}

pub mod claim_variant {
    use super::*;
    event!(
        #[event(type = "locked.claimed", version = 2)]
        #[changed(in = 2, retyped(size: Size), compatible)]
        Claimed {
            grams: u32,
            size: Size,
            #[serde(skip_serializing_if = "Option::is_none")] note: Option<String>,
        }
    );

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
    pub enum Size {
        Small,
        Large,
        Huge,
    }
}

pub mod claim_removed {
    use super::*;
    event!(
        #[event(type = "locked.claimed", version = 2)]
        #[changed(in = 2, removed(#[serde(skip_serializing_if = "Option::is_none")] note: Option<String>), compatible)]
        Claimed { grams: u32, size: Size }
    );
}

pub mod claim_retyped {
    use super::*;
    event!(
        #[event(type = "locked.claimed", version = 3)]
        #[changed(in = 2, retyped(grams: u32), compatible)]
        #[changed(in = 3, added(till = None), compatible)]
        Claimed {
            grams: u64,
            size: Size,
            #[serde(skip_serializing_if = "Option::is_none")] note: Option<String>,
            till: Option<u32>,
        }
    );
}

pub mod claim_strict {
    use super::*;
    event!(
        #[event(type = "locked.claimed", version = 1)]
        #[serde(deny_unknown_fields)]
        Claimed { grams: u32 }
    );
}

pub mod claim_relaxed {
    use super::*;
    event!(
        #[event(type = "locked.claimed", version = 2)]
        #[changed(in = 2, added(till = None), compatible)]
        Claimed {
            grams: u32,
            till: Option<u32>,
        }
    );
}

pub mod undocumented {
    use super::*;
    event!(
        #[event(type = "locked.posted", version = 1)]
        Posted { author: String, extra: serde_json::Value }
    );
}

pub mod documented {
    use super::*;
    event!(
        /// A note was posted.
        #[event(type = "locked.posted", version = 1, redact(author))]
        Posted {
            author: String,
            /// Any JSON.
            extra: serde_json::Value,
        }
    );
}

pub mod documented_v2 {
    use super::*;
    event!(
        /// A note was pinned.
        #[event(type = "locked.pinned", version = 2, formerly = "locked.posted", redact(author, extra))]
        #[changed(in = 2, added(days = 1))]
        Pinned { author: String, extra: serde_json::Value, days: u32 }
    );
}

/// Uses the constructs that differ between JSON Schema drafts, or that normalization rearranges.
pub mod nested {
    use super::*;
    event!(
        #[event(type = "locked.drawn", version = 1)]
        Drawn {
            label: (String, bool),
            parts: Vec<Drawn>,
            tree: first::Tree,
            /// The paper.
            format: Option<reworded::Format>,
            shape: Shape,
        }
    );

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
    #[serde(tag = "kind")]
    pub enum Shape {
        /// A square.
        Square { size: u32 },
        /// A circle.
        Circle {
            /// The radius.
            size: u32,
        },
    }
}

pub mod sensitive {
    use super::*;
    event!(
        #[event(type = "locked.charged", version = 1, redact(card))]
        Charged { card: String, cents: u32 }
    );
    event!(
        #[event(type = "locked.rated", version = 1, redact(tiers))]
        Rated {
            cents: u32,
            #[serde(flatten)]
            tiers: std::collections::BTreeMap<String, String>,
        }
    );
    event!(
        #[event(type = "locked.tipped", version = 1)]
        Tipped { cents: u32 }
    );
}

pub mod name_reused {
    use super::*;
    event!(
        #[event(type = "locked.moved", version = 3)]
        #[changed(in = 2, renamed(city => origin), compatible)]
        #[changed(in = 3, added(city = String::new()), compatible)]
        Moved { origin: String, city: String }
    );
}

pub mod recent_only {
    use super::*;
    event!(
        #[event(type = "locked.claimed", version = 2, since = 2)]
        Claimed { grams: u32 }
    );
}
