//! Changes to enum variants and their serde attributes.

use std::collections::BTreeMap;

use crate::{inverted, is_default, list};

pair! {
    variant_renamed: Changes,
    both { event { size: Size } meaning |e| matches!(e.size, Size::Large); }
    before { enum Size { Small, Large } }
    after { enum Size { Small, #[serde(rename = "Big")] Large } }
    values [Event { size: Size::Small }, Event { size: Size::Large }]
}

pair! {
    rust_variant_renamed_with_wire_name_kept: Harmless,
    both { event { size: Size } }
    before { enum Size { Small, Large } meaning |e| matches!(e.size, Size::Large); }
    after { enum Size { Small, #[serde(rename = "Large")] Big } meaning |e| matches!(e.size, Size::Big); }
    values [Event { size: Size::Small }, Event { size: Size::Large }]
}

pair! {
    variant_renames_swapped: Changes,
    both { event { side: Side } meaning |e| match e.side { Side::Buy => "buy", Side::Sell => "sell" }; }
    before { enum Side { #[serde(rename = "a")] Buy, #[serde(rename = "b")] Sell } }
    after { enum Side { #[serde(rename = "b")] Buy, #[serde(rename = "a")] Sell } }
    values [Event { side: Side::Buy }, Event { side: Side::Sell }]
}

pair! {
    tagged_variant_renames_swapped_in_vec: Changes,
    both {
        event { entries: Vec<Entry> }
        meaning |e| list(&e.entries, |entry| match entry {
            Entry::Credit { cents } => format!("+{cents}"),
            Entry::Debit { cents } => format!("-{cents}"),
        });
    }
    before { #[serde(tag = "kind")] enum Entry { Credit { cents: u32 }, Debit { cents: u32 } } }
    after {
        #[serde(tag = "kind")]
        enum Entry {
            #[serde(rename = "Debit")] Credit { cents: u32 },
            #[serde(rename = "Credit")] Debit { cents: u32 },
        }
    }
    values [Event { entries: vec![Entry::Credit { cents: 1 }, Entry::Debit { cents: 2 }] }]
}

pair! {
    unit_variants_reordered: Harmless,
    both { event { side: Side } meaning |e| match e.side { Side::Buy => "buy", Side::Sell => "sell" }; }
    before { enum Side { Buy, Sell } }
    after { enum Side { Sell, Buy } }
    values [Event { side: Side::Buy }, Event { side: Side::Sell }]
}

pair! {
    variant_added_first: NeedsVersion,
    both { event { size: Size } }
    before { enum Size { Small, Large } meaning |e| match e.size { Size::Small => "S", Size::Large => "L" }; }
    after {
        enum Size { Tiny, Small, Large }
        meaning |e| match e.size { Size::Tiny => "XS", Size::Small => "S", Size::Large => "L" };
    }
    values [Event { size: Size::Small }, Event { size: Size::Large }]
}

pair! {
    variant_removed_from_map_key: Changes,
    both { event { stock: BTreeMap<Size, u32> } meaning |e| list(e.stock.values(), |pieces| *pieces); }
    before { #[derive(PartialEq, Eq, PartialOrd, Ord)] enum Size { Small, Large, Huge } }
    after { #[derive(PartialEq, Eq, PartialOrd, Ord)] enum Size { Small, Large } }
    values [Event { stock: BTreeMap::from([(Size::Small, 1), (Size::Huge, 2)]) }]
}

pair! {
    variant_alias_added: Harmless,
    both { event { size: Size } meaning |e| matches!(e.size, Size::Large); }
    before { enum Size { Small, Large } }
    after { enum Size { Small, #[serde(alias = "Big")] Large } }
    values [Event { size: Size::Small }, Event { size: Size::Large }]
}

pair! {
    variant_merged_into_another_by_alias: Changes,
    both { event { tier: Tier } meaning |e| matches!(e.tier, Tier::Silver); }
    before { enum Tier { Basic, Silver, Gold } }
    after { enum Tier { Basic, #[serde(alias = "Gold")] Silver } }
    values [Event { tier: Tier::Silver }, Event { tier: Tier::Gold }]
}

pair! {
    variant_rename_all_added: Changes,
    both {
        event { method: Method }
        meaning |e| match &e.method { Method::Card { last_digits } => format!("{last_digits:?}") };
    }
    before { enum Method { Card { last_digits: Option<u16> } } }
    after { enum Method { #[serde(rename_all = "camelCase")] Card { last_digits: Option<u16> } } }
    values [Event { method: Method::Card { last_digits: Some(4_242) } }]
}

pair! {
    other_added_to_existing_variant: Harmless,
    both { event { method: Method } meaning |e| matches!(e.method, Method::Unknown); }
    before { #[serde(tag = "kind")] enum Method { Cash, Unknown } }
    after { #[serde(tag = "kind")] enum Method { Cash, #[serde(other)] Unknown } }
    values [Event { method: Method::Cash }, Event { method: Method::Unknown }]
}

pair! {
    other_absorbs_removed_variant: Changes,
    both { event { method: Method } meaning |e| matches!(e.method, Method::Unknown); }
    before { #[serde(tag = "kind")] enum Method { Cash, Cheque, #[serde(other)] Unknown } }
    after { #[serde(tag = "kind")] enum Method { Cash, #[serde(other)] Unknown } }
    values [Event { method: Method::Cash }, Event { method: Method::Cheque }]
}

pair! {
    untagged_variant_absorbs_removed_variant: Changes,
    both { event { color: Color } }
    before { enum Color { Red, Green } meaning |e| match e.color { Color::Red => "red", Color::Green => "green" }; }
    after {
        enum Color { Red, #[serde(untagged)] Custom(String) }
        meaning |e| match &e.color { Color::Red => "red".to_owned(), Color::Custom(name) => format!("custom {name}") };
    }
    values [Event { color: Color::Red }, Event { color: Color::Green }]
}

pair! {
    untagged_variant_added: NeedsVersion,
    both { event { color: Color } }
    before { enum Color { Red, Green } meaning |e| match e.color { Color::Red => "red", Color::Green => "green" }; }
    after {
        enum Color { Red, Green, #[serde(untagged)] Rgb(u32) }
        meaning |e| match e.color { Color::Red => "red", Color::Green => "green", Color::Rgb(_) => "rgb" };
    }
    values [Event { color: Color::Red }, Event { color: Color::Green }]
}

pair! {
    variant_no_longer_deserialized: Changes,
    both { event { method: Method } meaning |e| matches!(e.method, Method::Cheque); }
    before { enum Method { Cash, Cheque } }
    after { enum Method { Cash, #[serde(skip_deserializing)] Cheque } }
    values [Event { method: Method::Cash }, Event { method: Method::Cheque }]
}

pair! {
    skipped_variant_added: Harmless,
    both { event { method: Method } }
    before { enum Method { Cash, Card } meaning |e| match e.method { Method::Cash => "cash", Method::Card => "card" }; }
    after {
        enum Method { Cash, Card, #[serde(skip)] Draft }
        meaning |e| match e.method { Method::Cash => "cash", Method::Card => "card", Method::Draft => "draft" };
    }
    values [Event { method: Method::Cash }, Event { method: Method::Card }]
}

pair! {
    variant_with_added: Changes,
    both { event { setting: Setting } meaning |e| match e.setting { Setting::Muted(is_muted) => is_muted }; }
    before { enum Setting { Muted(bool) } }
    after { enum Setting { #[serde(with = "inverted")] #[schemars(with = "bool")] Muted(bool) } }
    values [Event { setting: Setting::Muted(true) }]
}

pair! {
    variant_with_moved_to_its_field: Harmless,
    both { event { setting: Setting } meaning |e| match e.setting { Setting::Muted(is_muted) => is_muted }; }
    before { enum Setting { #[serde(with = "inverted")] #[schemars(with = "bool")] Muted(bool) } }
    after { enum Setting { Muted(#[serde(with = "inverted")] #[schemars(with = "bool")] bool) } }
    values [Event { setting: Setting::Muted(true) }, Event { setting: Setting::Muted(false) }]
}

pair! {
    default_variant_changed: Changes,
    both {
        event { #[serde(default, skip_serializing_if = "is_default")] speed: Speed }
        meaning |e| matches!(e.speed, Speed::Express);
    }
    before { #[derive(Default, PartialEq)] enum Speed { #[default] Standard, Express } }
    after { #[derive(Default, PartialEq)] enum Speed { Standard, #[default] Express } }
    values [Event { speed: Speed::Express }, Event { speed: Speed::Standard }]
}

pair! {
    default_variant_of_always_written_field_changed: Harmless,
    both { event { #[serde(default)] speed: Speed } meaning |e| matches!(e.speed, Speed::Express); }
    before { #[derive(Default)] enum Speed { #[default] Standard, Express } }
    after { #[derive(Default)] enum Speed { Standard, #[default] Express } }
    values [Event { speed: Speed::Express }, Event { speed: Speed::Standard }]
}
