//! The same events at different times; each module is a program of its time.
#![allow(dead_code)]

use outbox_runtime::prelude::*;

/// Declares an event with what a usual one derives.
macro_rules! event {
    ($(#[$attribute:meta])* $name:ident { $($(#[$of_field:meta])* $field:ident: $ty:ty),* $(,)? }) => {
        #[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema, DomainEvent)]
        $(#[$attribute])*
        pub struct $name { $($(#[$of_field])* pub $field: $ty),* }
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

/// Only what people read is different, and the names of types.
pub mod reworded {
    use super::*;
    event!(
        /// It was packed.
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

    /// How large it is.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
    pub enum Format {
        Large,
        /// It fits into a letterbox.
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

pub mod not_raised {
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

    /// It has one more than before, and reads what was written before.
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

/// An enum within has gained a variant, and the older payloads hold the wider one.
pub mod widened {
    use super::{second::MoreSizes, *};
    event!(
        #[event(type = "locked.packed", version = 2)]
        #[changed(in = 2, retyped(size: MoreSizes))]
        Packed { weight: u32, coupon: Option<String>, size: MoreSizes }
    );
}

pub mod lying {
    use super::*;
    event!(
        #[event(type = "locked.packed", version = 2)]
        #[changed(in = 2, removed(coupon: String))]
        Packed { weight: u32, size: Size }
    );
}

pub mod silent {
    use super::*;
    event!(
        #[event(type = "locked.packed", version = 2)]
        #[changed(in = 2, added(city = String::new()))]
        Packed { weight: u32, size: Size, city: String }
    );
}

/// A house that was moved, with all that it had, and what was paid for it.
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

/// The lines forget the only field, and a type within has lost the fields of a flattened enum.
pub mod forgotten {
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

/// It has tags only sometimes.
pub mod tagged {
    use super::*;
    event!(#[event(type = "locked.labelled", version = 1)]
        Labelled { #[serde(default, skip_serializing_if = "Vec::is_empty")] tags: Vec<String> });
}

pub mod bare {
    use super::*;
    event!(
        #[event(type = "locked.labelled", version = 1)]
        Labelled {}
    );
}

/// With the line that the lock has for `bare`.
pub mod untagged {
    use super::*;
    event!(
        #[event(type = "locked.labelled", version = 2)]
        #[changed(in = 2, removed(#[serde(default)] tags: Vec<String>))]
        Labelled {}
    );
}

/// As `tagged`, with a name for the wire.
pub mod tagged_by_name {
    use super::*;
    event!(#[event(type = "locked.labelled", version = 1)]
        Labelled { #[serde(rename = "allTags", default, skip_serializing_if = "Vec::is_empty")] all_tags: Vec<String> });
}

pub mod always_tagged {
    use super::*;
    event!(#[event(type = "locked.labelled", version = 1)]
        Labelled { #[serde(rename = "allTags", default)] all_tags: Vec<String> });
}

/// With the line that the lock has for `always_tagged`.
pub mod tagged_since {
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

pub mod twice {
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

pub mod one_file {
    use super::*;
    event!(
        #[event(type = "locked.packed", version = 1)]
        Lower { weight: u32 }
    );
    event!(
        #[event(type = "locked.Packed", version = 1)]
        Upper { weight: u32 }
    );
}

/// The macro refuses this of an event that is still emitted.
pub mod sometimes {
    use super::*;
    event!(#[event(type = "locked.sent", version = 1, retired)]
        Sent { #[serde(skip_serializing_if = "Vec::is_empty")] parts: Vec<String> });
}

/// The default of the whole struct fills in what was not written, and is not there in older versions.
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

/// The schema does not say that each key is a UUID.
pub mod keyed {
    use std::collections::BTreeMap;

    use super::*;
    event!(#[event(type = "locked.counted", version = 1)] Counted { pieces: BTreeMap<uuid::Uuid, u32> });
}

/// A field that may be left out now, and was always there.
pub mod loosened {
    use super::*;
    event!(
        #[event(type = "locked.noted", version = 2)]
        #[changed(in = 2, retyped(note: String))]
        Noted { #[serde(default, skip_serializing_if = "Option::is_none")] note: Option<String> }
    );
}

/// A name that has a space, as long as nobody has only one.
pub mod fussy {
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
        let (first, last) = old.name.split_once(' ').ok_or("no space in the name")?;
        Ok(Named { first: first.into(), last: last.into() })
    }
}

pub mod given {
    use super::*;
    event!(
        #[event(type = "locked.dated", version = 2)]
        #[schemars(example = Dated { day: Day("Monday".into()), hour: 7 })]
        #[changed(in = 2, added(hour = 0))]
        Dated { day: Day, hour: u8 }
    );

    /// Its schema says less than it asks for.
    #[derive(Clone, Debug, PartialEq, Serialize, JsonSchema)]
    pub struct Day(pub String);

    impl<'de> Deserialize<'de> for Day {
        fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            let day = String::deserialize(deserializer)?;
            if day.ends_with("day") { Ok(Self(day)) } else { Err(serde::de::Error::custom("no day")) }
        }
    }
}
