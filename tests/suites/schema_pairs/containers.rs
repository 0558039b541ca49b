//! Changes to serde's container attributes.

use std::collections::BTreeMap;

use crate::{is_default, list};

pair! {
    container_renamed: Harmless,
    both { event { price: Money } meaning |e| e.price.cents; }
    before { struct Money { cents: i64 } }
    after { #[serde(rename = "Amount")] struct Money { cents: i64 } }
    values [Event { price: Money { cents: 4_200 } }]
}

pair! {
    rename_all_added_to_event: Changes,
    both { meaning |e| e.order_id; }
    before { event { order_id: u32 } }
    after { #[serde(rename_all = "camelCase")] event { order_id: u32 } }
    values [Event { order_id: 7 }]
}

pair! {
    rename_all_drops_optional_field_in_vec: Changes,
    both { event { lines: Vec<Line> } meaning |e| list(&e.lines, |line| format!("{:?}", line.gift_note)); }
    before { struct Line { gift_note: Option<String> } }
    after { #[serde(rename_all = "camelCase")] struct Line { gift_note: Option<String> } }
    values [Event { lines: vec![Line { gift_note: Some("enjoy".into()) }] }]
}

pair! {
    rename_all_added_to_single_word_fields: Harmless,
    both { meaning |e| format!("{} {}", e.city, e.floor); }
    before { event { city: String, floor: u8 } }
    after { #[serde(rename_all = "camelCase")] event { city: String, floor: u8 } }
    values [Event { city: "Pune".into(), floor: 3 }]
}

pair! {
    rename_all_replaced_by_field_rename: Harmless,
    both { meaning |e| e.order_id; }
    before { #[serde(rename_all = "camelCase")] event { order_id: u32 } }
    after { event { #[serde(rename = "orderId")] order_id: u32 } }
    values [Event { order_id: 7 }]
}

pair! {
    rename_all_changed_on_enum_in_map: Changes,
    both {
        event { parcels: BTreeMap<String, State> }
        meaning |e| list(e.parcels.values(), |state| matches!(state, State::InTransit));
    }
    before { #[serde(rename_all = "snake_case")] enum State { Packed, InTransit } }
    after { #[serde(rename_all = "kebab-case")] enum State { Packed, InTransit } }
    values [Event { parcels: BTreeMap::from([("a".into(), State::Packed), ("b".into(), State::InTransit)]) }]
}

pair! {
    rename_all_fields_added: Changes,
    both {
        event { method: Method }
        meaning |e| match &e.method { Method::Card { last_digits } => format!("{last_digits:?}") };
    }
    before { enum Method { Card { last_digits: Option<u16> } } }
    after { #[serde(rename_all_fields = "camelCase")] enum Method { Card { last_digits: Option<u16> } } }
    values [Event { method: Method::Card { last_digits: Some(4_242) } }]
}

pair! {
    rename_all_fields_moved_to_variant: Harmless,
    both { event { method: Method } meaning |e| match e.method { Method::Card { last_digits } => last_digits }; }
    before { #[serde(rename_all_fields = "camelCase")] enum Method { Card { last_digits: u16 } } }
    after { enum Method { #[serde(rename_all = "camelCase")] Card { last_digits: u16 } } }
    values [Event { method: Method::Card { last_digits: 4_242 } }]
}

pair! {
    deny_unknown_fields_added_to_event: NeedsVersion,
    both { meaning |e| e.cents; }
    before { event { cents: i64 } }
    after { #[serde(deny_unknown_fields)] event { cents: i64 } }
    values [Event { cents: 4_200 }]
}

pair! {
    deny_unknown_fields_removed_in_option: NeedsVersion,
    both { event { tip: Option<Money> } meaning |e| list(&e.tip, |tip| tip.cents); }
    before { #[serde(deny_unknown_fields)] struct Money { cents: i64 } }
    after { struct Money { cents: i64 } }
    values [Event { tip: None }, Event { tip: Some(Money { cents: 50 }) }]
}

pair! {
    deny_unknown_fields_rejects_field_that_was_only_written: Changes,
    both { event { price: Money } meaning |e| e.price.cents; }
    before { struct Money { cents: i64, #[serde(skip_deserializing)] label: String } }
    after { #[serde(deny_unknown_fields)] struct Money { cents: i64, #[serde(skip_deserializing)] label: String } }
    values [Event { price: Money { cents: 4_200, label: String::new() } }]
}

pair! {
    tag_added: Changes,
    both { event { method: Method } meaning |e| match e.method { Method::Card { digits } => digits }; }
    before { enum Method { Card { digits: u16 } } }
    after { #[serde(tag = "kind")] enum Method { Card { digits: u16 } } }
    values [Event { method: Method::Card { digits: 4_242 } }]
}

pair! {
    tag_renamed_in_option: Changes,
    both { event { method: Option<Method> } meaning |e| list(&e.method, |method| matches!(method, Method::Cash)); }
    before { #[serde(tag = "kind")] enum Method { Card, Cash } }
    after { #[serde(tag = "type")] enum Method { Card, Cash } }
    values [Event { method: None }, Event { method: Some(Method::Cash) }]
}

pair! {
    tagged_variant_extracted_to_struct: Harmless,
    both { event { method: Method } }
    before {
        #[serde(tag = "kind")] enum Method { Card { digits: u16 }, Cash }
        meaning |e| match &e.method { Method::Card { digits } => format!("card {digits}"), Method::Cash => "-".into() };
    }
    after {
        struct Card { digits: u16 }
        #[serde(tag = "kind")] enum Method { Card(Card), Cash }
        meaning |e| match &e.method { Method::Card(c) => format!("card {}", c.digits), Method::Cash => "-".into() };
    }
    values [Event { method: Method::Card { digits: 4_242 } }, Event { method: Method::Cash }]
}

// A missing content field is read as `None`, so the payload still decodes.
pair! {
    content_renamed: Changes,
    both { event { reply: Reply } meaning |e| match &e.reply { Reply::Declined(reason) => format!("{reason:?}") }; }
    before { #[serde(tag = "kind", content = "data")] enum Reply { Declined(Option<String>) } }
    after { #[serde(tag = "kind", content = "value")] enum Reply { Declined(Option<String>) } }
    values [Event { reply: Reply::Declined(Some("too late".into())) }]
}

pair! {
    adjacently_tagged_variants_reordered: Harmless,
    both {
        event { entry: Entry }
        meaning |e| match e.entry { Entry::Credit(n) => format!("+{n}"), Entry::Debit(n) => format!("-{n}") };
    }
    before { #[serde(tag = "kind", content = "data")] enum Entry { Credit(u32), Debit(u32) } }
    after { #[serde(tag = "kind", content = "data")] enum Entry { Debit(u32), Credit(u32) } }
    values [Event { entry: Entry::Credit(1) }, Event { entry: Entry::Debit(2) }]
}

pair! {
    untagged_person_added_before_company: Changes,
    both { event { customer: Customer } }
    before {
        #[serde(untagged)] enum Customer { Company { name: String, vat: String } }
        meaning |e| match &e.customer { Customer::Company { name, vat } => format!("company {name} {vat}") };
    }
    after {
        #[serde(untagged)] enum Customer { Person { name: String }, Company { name: String, vat: String } }
        meaning |e| match &e.customer {
            Customer::Person { name } => format!("person {name}"),
            Customer::Company { name, vat } => format!("company {name} {vat}"),
        };
    }
    values [Event { customer: Customer::Company { name: "Acme".into(), vat: "DE1".into() } }]
}

pair! {
    untagged_person_added_after_company: NeedsVersion,
    both { event { customer: Customer } }
    before {
        #[serde(untagged)] enum Customer { Company { name: String, vat: String } }
        meaning |e| match &e.customer { Customer::Company { name, vat } => format!("company {name} {vat}") };
    }
    after {
        #[serde(untagged)] enum Customer { Company { name: String, vat: String }, Person { name: String } }
        meaning |e| match &e.customer {
            Customer::Person { name } => format!("person {name}"),
            Customer::Company { name, vat } => format!("company {name} {vat}"),
        };
    }
    values [Event { customer: Customer::Company { name: "Acme".into(), vat: "DE1".into() } }]
}

pair! {
    untagged_overlapping_variants_reordered_in_vec: Changes,
    both {
        event { points: Vec<Point> }
        meaning |e| list(&e.points, |point| match point {
            Point::Space { x, z } => format!("space {x} {z}"),
            Point::Line { x } => format!("line {x}"),
        });
    }
    before { #[serde(untagged)] enum Point { Space { x: i32, z: i32 }, Line { x: i32 } } }
    after { #[serde(untagged)] enum Point { Line { x: i32 }, Space { x: i32, z: i32 } } }
    values [Event { points: vec![Point::Line { x: 1 }, Point::Space { x: 2, z: 3 }] }]
}

pair! {
    untagged_float_moved_before_integer: Changes,
    both {
        event { amount: Amount }
        meaning |e| match e.amount { Amount::Pieces(n) => format!("{n} pcs"), Amount::Kilos(n) => format!("{n} kg") };
    }
    before { #[serde(untagged)] enum Amount { Pieces(u32), Kilos(f64) } }
    after { #[serde(untagged)] enum Amount { Kilos(f64), Pieces(u32) } }
    values [Event { amount: Amount::Kilos(1.5) }, Event { amount: Amount::Pieces(2) }]
}

pair! {
    untagged_disjoint_variants_reordered: NeedsVersion,
    both {
        event { key: Key }
        meaning |e| match &e.key { Key::Number(n) => format!("number {n}"), Key::Text(text) => format!("text {text}") };
    }
    before { #[serde(untagged)] enum Key { Number(u32), Text(String) } }
    after { #[serde(untagged)] enum Key { Text(String), Number(u32) } }
    values [Event { key: Key::Number(7) }, Event { key: Key::Text("7".into()) }]
}

pair! {
    untagged_added_to_enum: Changes,
    both {
        event { key: Key }
        meaning |e| match &e.key { Key::Number(n) => format!("number {n}"), Key::Text(text) => format!("text {text}") };
    }
    before { enum Key { Number(u32), Text(String) } }
    after { #[serde(untagged)] enum Key { Number(u32), Text(String) } }
    values [Event { key: Key::Number(7) }]
}

pair! {
    event_default_changed: Changes,
    both {
        #[derive(PartialEq)] struct Days(u32);
        #[derive(Default)] #[serde(default)] event { #[serde(skip_serializing_if = "is_default")] due: Days }
        meaning |e| e.due.0;
    }
    before { impl Default for Days { fn default() -> Self { Self(30) } } }
    after { impl Default for Days { fn default() -> Self { Self(14) } } }
    values [Event { due: Days(7) }, Event { due: Days(30) }]
}

pair! {
    default_added_to_event_with_always_written_fields: Harmless,
    both { meaning |e| e.pieces; }
    before { event { pieces: u32 } }
    after { #[derive(Default)] #[serde(default)] event { pieces: u32 } }
    values [Event { pieces: 0 }, Event { pieces: 3 }]
}

pair! {
    nested_default_path_changed: Changes,
    both {
        // Serde's code for a container's `default = "…"` only compiles if the derive has the same hygiene.
        verbatim {
            #[derive(Debug, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
            #[serde(default = "usual_terms")]
            struct Terms { #[serde(skip_serializing_if = "is_usual")] days: u32 }
        }
        fn is_usual(days: &u32) -> bool { *days == usual_terms().days }
        event { terms: Terms }
        meaning |e| e.terms.days;
    }
    before { fn usual_terms() -> Terms { Terms { days: 30 } } }
    after { fn usual_terms() -> Terms { Terms { days: 14 } } }
    values [Event { terms: Terms { days: 7 } }, Event { terms: Terms { days: 30 } }]
}

pair! {
    transparent_wrapper_introduced: Harmless,
    before { event { total: i64 } meaning |e| e.total; }
    after { #[serde(transparent)] struct Money { cents: i64 } event { total: Money } meaning |e| e.total.cents; }
    values [Event { total: -4_200 }]
}

pair! {
    transparent_removed: Changes,
    both { event { total: Money } meaning |e| e.total.cents; }
    before { #[serde(transparent)] struct Money { cents: i64 } }
    after { struct Money { cents: i64 } }
    values [Event { total: Money { cents: 4_200 } }]
}

pair! {
    nested_conversion_becomes_one_based: Changes,
    both {
        #[derive(Clone)] #[serde(from = "u8", into = "u8")] struct Month { index: u8 }
        impl From<u8> for Month { fn from(wire: u8) -> Self { Self { index: wire.wrapping_sub(FIRST) } } }
        impl From<Month> for u8 { fn from(month: Month) -> Self { month.index.wrapping_add(FIRST) } }
        event { month: Month }
        meaning |e| e.month.index;
    }
    before { const FIRST: u8 = 0; }
    after { const FIRST: u8 = 1; }
    values [Event { month: Month { index: 5 } }]
}

pair! {
    event_conversion_changes_sign: Changes,
    both {
        struct Wire { amount: i64 }
        #[derive(Clone, Default)] #[serde(from = "Wire", into = "Wire")] event { cents: i64 }
        per_version {
            impl From<Wire> for Event {
                fn from(wire: Wire) -> Self { Self { cents: wire.amount.wrapping_mul(SIGN), ..Self::default() } }
            }
            impl From<Event> for Wire {
                fn from(event: Event) -> Self { Self { amount: event.cents.wrapping_mul(SIGN) } }
            }
        }
        meaning |e| e.cents;
    }
    before { const SIGN: i64 = 1; }
    after { const SIGN: i64 = -1; }
    values [Event { cents: 4_200 }]
}

pair! {
    conversion_keeps_wire_format: Harmless,
    before { event { at: (i32, i32) } meaning |e| format!("x {} y {}", e.at.0, e.at.1); }
    after {
        #[derive(Clone)] #[serde(from = "(i32, i32)", into = "(i32, i32)")] struct Point { x: i32, y: i32 }
        impl From<(i32, i32)> for Point { fn from((x, y): (i32, i32)) -> Self { Self { x, y } } }
        impl From<Point> for (i32, i32) { fn from(point: Point) -> Self { (point.x, point.y) } }
        event { at: Point }
        meaning |e| format!("x {} y {}", e.at.x, e.at.y);
    }
    values [Event { at: (1, 2) }]
}

pair! {
    try_from_rejects_stored_values: Changes,
    both { event { discount: Percent } meaning |e| e.discount.0; }
    before { struct Percent(u8); }
    after {
        #[serde(try_from = "u8")] struct Percent(u8);
        impl TryFrom<u8> for Percent {
            type Error = &'static str;
            fn try_from(n: u8) -> Result<Self, Self::Error> { if n <= 100 { Ok(Self(n)) } else { Err("above 100") } }
        }
    }
    values [Event { discount: Percent(10) }, Event { discount: Percent(150) }]
}

pair! {
    try_from_validation_removed: Harmless,
    both { event { discount: Percent } meaning |e| e.discount.0; }
    before {
        #[serde(try_from = "u8")] struct Percent(u8);
        impl TryFrom<u8> for Percent {
            type Error = &'static str;
            fn try_from(n: u8) -> Result<Self, Self::Error> { if n <= 100 { Ok(Self(n)) } else { Err("above 100") } }
        }
    }
    after { struct Percent(u8); }
    values [Event { discount: Percent(0) }, Event { discount: Percent(100) }]
}
