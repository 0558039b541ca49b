//! An event with five versions.

use outbox_runtime::prelude::*;
use serde_json::{Value, json};

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "bench.shipped", version = 5)]
#[changed(in = 2, renamed(sender => consignor))]
#[changed(in = 3, retyped(grams: u32))]
#[changed(in = 4, renamed(receiver => consignee), removed(note: String), added(express = false))]
#[changed(in = 5, retyped(price: i64, with = Money::from_minor))]
pub(crate) struct Shipped {
    pub(crate) id: u64,
    pub(crate) consignor: String,
    pub(crate) consignee: String,
    pub(crate) depot: String,
    pub(crate) grams: u64,
    pub(crate) price: Money,
    pub(crate) express: bool,
    pub(crate) parts: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
pub(crate) struct Money {
    pub(crate) minor: i64,
}

impl Money {
    fn from_minor(minor: i64) -> Self {
        Self { minor }
    }
}

const PARTS: [&str; 3] = ["bolt", "nut", "washer"];

pub(super) fn version_1() -> Value {
    json!({
        "id": 7, "sender": "Ada Lovelace", "receiver": "Charles Babbage", "depot": "London", "grams": 1_250,
        "price": 4_200, "note": "ring twice", "parts": PARTS,
    })
}

pub(super) fn version_5() -> Value {
    json!({
        "id": 7, "consignor": "Ada Lovelace", "consignee": "Charles Babbage", "depot": "London", "grams": 1_250,
        "price": 4_200, "express": false, "parts": PARTS,
    })
}
