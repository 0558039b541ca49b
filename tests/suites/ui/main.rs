//! Tests for the generated code. `tests/scripts/diagnostics` checks the errors for the files in `fail`.

mod foreign_entity;
mod properties;
mod random_payload;
mod upcast;

use std::{fs, path::Path};

use outbox_runtime::{
    Envelope, EventSet,
    aggregate::{Aggregate, SaveError},
    event::{DecodeError, EventDescriptor},
    testing,
};
use outbox_ui_tests::{
    children::{self, Cart, LineAdded, line},
    event_set::CustomerEvent,
    formerly::Member,
    nested_children::{Board, board},
    new_format_above::Order,
    reads::{self, Bill, BillEvent, BillPrinted, BillSettled},
    struct_fields::Conditional,
};
use sea_orm::prelude::Uuid;
use serde_json::{Value, json};

#[test]
fn event_enum_is_emitted_unless_its_variant_is_only_read() {
    let settled = BillEvent::from(BillSettled {});
    let printed = BillEvent::from(BillPrinted {});
    let mut bill = Bill::new(reads::Model { id: 1 });
    bill.emit(settled.clone()).emit(printed.clone());
    assert_ne!(settled, printed);
    let queued: Vec<_> =
        bill.pending().iter().map(|event| (event.event_type(), event.payload_error().is_some())).collect();
    assert_eq!(queued, [("bill.settled", false), ("bill.printed", true)]);
    bill.discard();
}

#[test]
fn derives_ignore_unsaved_events() -> serde_json::Result<()> {
    let mut board = Board::new(board::Model { id: 1, views: 2 });
    board.emit(LineAdded { sku: "4711".into() });
    let json = serde_json::to_value(&board)?;
    assert_eq!(json, json!({"id": 1, "views": 2, "lists": []}));
    assert_eq!(serde_json::from_value::<Board>(json)?, board);
    board.discard();
    Ok(())
}

#[test]
fn children_after_a_disabled_field_are_kept() -> Result<(), SaveError> {
    let cart_id = Uuid::from_u128(1);
    let line = line::Model { id: 1, cart_id, sku: "4711".into() };
    let mut cart = Conditional::new(children::Model { id: cart_id, owner: "Ada".into(), revision: 1 });
    cart.lines.push(line.clone());
    assert_eq!(testing::loaded(cart)?.lines, [line]);
    Ok(())
}

/// A file in `pass/` is only compiled if `lib.rs` declares it as a module.
#[test]
fn every_passing_file_is_compiled() -> std::io::Result<()> {
    let manifest_dir = Path::new(env!("CARGO_MANIFEST_DIR"));
    let library = fs::read_to_string(manifest_dir.join("lib.rs"))?;
    for entry in fs::read_dir(manifest_dir.join("pass"))? {
        let name = entry?.file_name();
        let line = format!("#[path = \"pass/{}\"]", name.display());
        assert!(library.contains(&line), "{} is not in lib.rs", name.display());
    }
    Ok(())
}

fn raw(ty: &str, payload: Value) -> Envelope {
    Envelope::new(ty, 1, payload)
}

#[test]
fn event_set_decodes_its_members() -> Result<(), DecodeError> {
    let moved = CustomerEvent::decode(&raw("customer.moved", json!({"address": "Rue 1"})))?;
    assert!(matches!(&moved[..], [CustomerEvent::Moved(moved)] if moved.address == "Rue 1"));
    let sent = BillEvent::decode(&raw("bill.sent", json!({})))?;
    assert!(matches!(&sent[..], [BillEvent::BillSent(_)]));
    let printed = BillEvent::decode(&raw("bill.printed", json!({})))?;
    assert!(matches!(&printed[..], [BillEvent::BillPrinted(_)]));
    Ok(())
}

#[test]
fn event_set_rejects_unknown_type_and_invalid_payload() {
    let unknown = CustomerEvent::decode(&raw("bill.sent", json!({})));
    assert!(matches!(unknown, Err(DecodeError::UnknownType { event_type, .. }) if event_type == "bill.sent"));
    let broken = CustomerEvent::decode(&raw("customer.moved", json!({"address": 5})));
    assert!(matches!(broken, Err(DecodeError::Payload { path, .. }) if path == "address"));
}

#[test]
fn split_returns_events_or_upcast_error() -> Result<(), DecodeError> {
    let details = |name| raw("customer.details_changed", json!({"name": name, "address": "Rue 1"}));
    let both = CustomerEvent::decode(&details("Ada"))?;
    assert!(matches!(&both[..], [CustomerEvent::Renamed(_), CustomerEvent::Moved(_)]));
    let failed = CustomerEvent::decode(&details(""));
    assert!(matches!(failed, Err(DecodeError::Upcast { event_type: "customer.details_changed", from: 1, .. })));
    let closed = BillEvent::decode(&raw("bill.closed", json!({"was_sent": true})))?;
    assert!(matches!(&closed[..], [BillEvent::BillSettled(_)]));
    Ok(())
}

#[test]
fn aggregates_expose_name_and_sequence_name() {
    assert_eq!((Order::NAME, Order::SEQUENCE_NAME), ("order", "order"));
    assert_eq!((Member::NAME, Member::SEQUENCE_NAME), ("member", "user"));
    assert_eq!(Cart::NAME, "cart");
}

#[test]
fn event_descriptors_are_registered() {
    let find = |ty| EventDescriptor::all().find(|event| event.event_type == ty);
    let weighed = find("parcel.weighed-v1.kg_2");
    assert!(weighed.is_some_and(|event| event.retired
        && (event.oldest_version, event.latest_version) == (1, 1)
        && event.rust_path == "outbox_ui_tests::events::ParcelWeighed"
        && event.schemas().count() == 1));
    assert!(find("parcel.sent").is_some_and(|event| !event.retired));
}

#[test]
fn overlapping_event_names_are_detected() {
    use outbox_runtime::__private::{names_overlap, same_name};
    assert!(same_name("a.b", "a.b"));
    for (a, b) in [("a", "b"), ("a.b", "a.c"), ("a", "ab"), ("ab", "a"), ("", "a"), ("a", ""), ("", "")] {
        assert!(!same_name(a, b), "{a} {b}");
    }
    assert!(names_overlap("a", &["x"], "a", &[]));
    assert!(names_overlap("a", &["x", "b"], "b", &[]));
    assert!(names_overlap("a", &[], "b", &["a"]));
    assert!(names_overlap("a", &["x", "y"], "b", &["z", "y"]));
    assert!(!names_overlap("a", &["x", "y"], "b", &["z"]));
}
