//! Changes to the Rust types of fields.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    net::{Ipv4Addr, Ipv6Addr},
};

use chrono::{DateTime, FixedOffset, Utc};
use uuid::Uuid;

use crate::list;

pair! {
    nothing_changed: Harmless,
    both {
        event { id: Uuid, at: DateTime<Utc>, ratio: f64, hosts: BTreeMap<Ipv4Addr, u64> }
        meaning |e| format!("{} {} {} {:?}", e.id, e.at, e.ratio, e.hosts);
    }
    before {}
    after {}
    values [Event {
        id: Uuid::from_u128(7),
        at: DateTime::from_timestamp(1_700_000_000, 5).unwrap(),
        ratio: 0.1,
        hosts: BTreeMap::from([(Ipv4Addr::LOCALHOST, u64::MAX)]),
    }]
}

pair! {
    doc_comments_added: Harmless,
    both { meaning |e| matches!(e.size, Size::Large); }
    before { enum Size { Small, Large } event { size: Size } }
    after {
        /// The size of a parcel.
        enum Size {
            /// Fits into a letterbox.
            Small,
            Large,
        }
        /// A parcel was packed.
        event {
            /// Determines the price.
            size: Size,
        }
    }
    values [Event { size: Size::Small }, Event { size: Size::Large }]
}

pair! {
    rust_type_renamed: Harmless,
    both { meaning |e| e.price.cents; }
    before { struct Money { cents: i64 } event { price: Money } }
    after { struct Amount { cents: i64 } event { price: Amount } }
    values [Event { price: Money { cents: 4_200 } }]
}

pair! {
    recursive_type_renamed: Harmless,
    both { meaning |e| describe(&e.root); }
    before {
        struct Tree { id: u32, children: Vec<Tree> }
        fn describe(tree: &Tree) -> String { format!("{} {}", tree.id, list(&tree.children, describe)) }
        event { root: Tree }
    }
    after {
        struct Node { children: Vec<Node>, id: u32 }
        fn describe(node: &Node) -> String { format!("{} {}", node.id, list(&node.children, describe)) }
        event { root: Node }
    }
    values [Event { root: Tree { id: 1, children: vec![Tree { id: 2, children: Vec::new() }] } }]
}

pair! {
    field_boxed: Harmless,
    both { struct Money { cents: i64 } meaning |e| e.price.cents; }
    before { event { price: Money } }
    after { event { price: Box<Money> } }
    values [Event { price: Money { cents: 4_200 } }]
}

pair! {
    newtype_introduced_in_vec: Harmless,
    before { event { ids: Vec<u32> } meaning |e| list(&e.ids, |id| *id); }
    after { struct Id(u32); event { ids: Vec<Id> } meaning |e| list(&e.ids, |id| id.0); }
    values [Event { ids: vec![2, 1, 2] }]
}

pair! {
    hash_map_becomes_btree_map: Harmless,
    both { meaning |e| format!("{:?}", e.stock.iter().collect::<BTreeMap<_, _>>()); }
    before { event { stock: HashMap<String, u32> } }
    after { event { stock: BTreeMap<String, u32> } }
    values [Event { stock: HashMap::from([("b".into(), 1), ("a".into(), 2)]) }]
}

pair! {
    btree_map_becomes_hash_map: Harmless,
    both { meaning |e| format!("{:?}", e.stock.iter().collect::<BTreeMap<_, _>>()); }
    before { event { stock: BTreeMap<u32, u32> } }
    after { event { stock: HashMap<u32, u32> } }
    values [Event { stock: BTreeMap::from([(10, 1), (9, 2)]) }]
}

pair! {
    vec_becomes_deque: Harmless,
    both { meaning |e| list(&e.ids, |id| *id); }
    before { event { ids: Vec<u32> } }
    after { event { ids: VecDeque<u32> } }
    values [Event { ids: vec![2, 1, 2] }]
}

pair! {
    vec_becomes_set: Changes,
    both { meaning |e| list(&e.ids, |id| *id); }
    before { event { ids: Vec<u32> } }
    after { event { ids: BTreeSet<u32> } }
    values [Event { ids: vec![2, 1, 2] }]
}

pair! {
    set_becomes_vec: NeedsVersion,
    both { event { batch: Batch } meaning |e| list(&e.batch.ids, |id| *id); }
    before { struct Batch { ids: BTreeSet<u32> } }
    after { struct Batch { ids: Vec<u32> } }
    values [Event { batch: Batch { ids: BTreeSet::from([2, 1]) } }]
}

pair! {
    map_keys_change_from_ipv4_to_ipv6: Changes,
    both { meaning |e| format!("{:?}", e.hosts); }
    before { event { hosts: BTreeMap<Ipv4Addr, u32> } }
    after { event { hosts: BTreeMap<Ipv6Addr, u32> } }
    values [Event { hosts: BTreeMap::from([(Ipv4Addr::LOCALHOST, 1)]) }]
}

pair! {
    map_keys_change_from_string_to_uuid: Changes,
    both { meaning |e| format!("{:?}", e.stock); }
    before { event { stock: BTreeMap<String, u32> } }
    after { event { stock: BTreeMap<Uuid, u32> } }
    values [Event { stock: BTreeMap::from([("A1".into(), 1)]) }]
}

pair! {
    integer_map_keys_narrowed: Changes,
    both { meaning |e| format!("{:?}", e.shelves); }
    before { event { shelves: BTreeMap<u32, bool> } }
    after { event { shelves: BTreeMap<u8, bool> } }
    values [Event { shelves: BTreeMap::from([(1, true), (300, false)]) }]
}

pair! {
    integer_narrowed: Changes,
    both { meaning |e| e.bytes; }
    before { event { bytes: u64 } }
    after { event { bytes: u32 } }
    values [Event { bytes: 1 }, Event { bytes: 5_000_000_000 }]
}

pair! {
    integer_widened: NeedsVersion,
    both { event { line: Line } meaning |e| e.line.pieces; }
    before { struct Line { pieces: u8 } }
    after { struct Line { pieces: u16 } }
    values [Event { line: Line { pieces: 0 } }, Event { line: Line { pieces: u8::MAX } }]
}

pair! {
    integer_becomes_float: Changes,
    both { meaning |e| e.id; }
    before { event { id: u64 } }
    after { event { id: f64 } }
    values [Event { id: 1 }, Event { id: 9_007_199_254_740_993 }]
}

pair! {
    float_loses_precision: Changes,
    both { meaning |e| e.latitude; }
    before { event { latitude: f64 } }
    after { event { latitude: f32 } }
    values [Event { latitude: 0.5 }, Event { latitude: 18.520_430_312_345 }]
}

pair! {
    string_becomes_uuid: Changes,
    both { meaning |e| e.id; }
    before { event { id: String } }
    after { event { id: Uuid } }
    values [Event { id: "order-7".into() }]
}

pair! {
    uuid_becomes_string: NeedsVersion,
    both { event { order: Order } meaning |e| e.order.id; }
    before { struct Order { id: Uuid } }
    after { struct Order { id: String } }
    values [Event { order: Order { id: Uuid::from_u128(0xABCD) } }]
}

pair! {
    timestamp_loses_offset: Changes,
    both { meaning |e| e.at.naive_local(); }
    before { event { at: DateTime<FixedOffset> } }
    after { event { at: DateTime<Utc> } }
    values [Event { at: DateTime::parse_from_rfc3339("2026-01-01T09:00:00+05:30").unwrap() }]
}

pair! {
    optional_field_becomes_required: Changes,
    before { event { floor: Option<u8> } meaning |e| format!("{:?}", e.floor); }
    after { event { floor: u8 } meaning |e| format!("Some({})", e.floor); }
    values [Event { floor: Some(3) }, Event { floor: None }]
}

pair! {
    nested_field_becomes_optional: NeedsVersion,
    both { event { address: Address } }
    before { struct Address { floor: u8 } meaning |e| format!("Some({})", e.address.floor); }
    after { struct Address { floor: Option<u8> } meaning |e| format!("{:?}", e.address.floor); }
    values [Event { address: Address { floor: 3 } }]
}

pair! {
    nested_optional_field_added: NeedsVersion,
    both { event { address: Address } meaning |e| e.address.city; }
    before { struct Address { city: String } }
    after { struct Address { city: String, floor: Option<u8> } }
    values [Event { address: Address { city: "Pune".into() } }]
}

pair! {
    nested_required_field_added: Changes,
    both { event { address: Address } meaning |e| e.address.city; }
    before { struct Address { city: String } }
    after { struct Address { city: String, floor: u8 } }
    values [Event { address: Address { city: "Pune".into() } }]
}

pair! {
    nested_field_removed: Changes,
    both { event { address: Address } }
    before {
        struct Address { city: String, floor: u8 }
        meaning |e| format!("{} {}", e.address.city, e.address.floor);
    }
    after { struct Address { city: String } meaning |e| e.address.city; }
    values [Event { address: Address { city: "Pune".into(), floor: 3 } }]
}

pair! {
    tuple_elements_of_different_types_swapped: Changes,
    before { event { line: (String, u32) } meaning |e| format!("{} {}", e.line.0, e.line.1); }
    after { event { line: (u32, String) } meaning |e| format!("{} {}", e.line.1, e.line.0); }
    values [Event { line: ("A1".into(), 2) }]
}

pair! {
    tuple_elements_swap_meaning: Changes,
    both {
        #[derive(Clone)] #[serde(from = "(i32, i32)", into = "(i32, i32)")] struct Point { x: i32, y: i32 }
        event { at: Point }
        meaning |e| format!("x {} y {}", e.at.x, e.at.y);
    }
    before {
        impl From<(i32, i32)> for Point { fn from((x, y): (i32, i32)) -> Self { Self { x, y } } }
        impl From<Point> for (i32, i32) { fn from(point: Point) -> Self { (point.x, point.y) } }
    }
    after {
        impl From<(i32, i32)> for Point { fn from((y, x): (i32, i32)) -> Self { Self { x, y } } }
        impl From<Point> for (i32, i32) { fn from(point: Point) -> Self { (point.y, point.x) } }
    }
    values [Event { at: Point { x: 1, y: 2 } }]
}

pair! {
    tuple_becomes_tuple_struct: Harmless,
    both { meaning |e| format!("{} {}", e.at.0, e.at.1); }
    before { event { at: (i32, i32) } }
    after { struct Point(i32, i32); event { at: Point } }
    values [Event { at: (1, 2) }]
}
