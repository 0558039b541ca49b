//! Tests for upcasting old payloads to the latest version.

#![allow(clippy::panic, clippy::indexing_slicing)]

use outbox_runtime::{
    Envelope, EventSet, Payload,
    event::{DecodeError, EventDescriptor},
};
use outbox_ui_tests::changelog::{
    BadgePrinted, BadgeSize, CoinMinted, CrateSent, Currency, FlatLaid, GuestRegistered, History, InvoiceSent,
    InvoiceSentV2, Money, PurchasePlaced, SeatTaken, Shape, TimerStarted, WireFormed,
};
use serde_json::{Value, json};

fn load<P: Payload>(version: u16, payload: Value) -> Result<P, DecodeError> {
    P::load(&Envelope::new(P::TYPE, version, payload))
}

#[test]
fn every_version_upcasts_to_latest() -> Result<(), DecodeError> {
    let latest = PurchasePlaced { order_id: 7, total: Money { minor: 500 }, currency: Currency::Inr };
    let stored = [
        json!({ "order_id": 7, "amount": 500, "coupon": null }),
        json!({ "order_id": 7, "amount": 500, "coupon": "X", "currency": "Inr" }),
        json!({ "order_id": 7, "total": 500, "coupon": null, "currency": "Inr" }),
        json!({ "order_id": 7, "total": 500, "currency": "Inr" }),
        json!({ "order_id": 7, "total": { "minor": 500 }, "currency": "Inr" }),
    ];
    for (version, payload) in (1..).zip(stored) {
        assert_eq!(load::<PurchasePlaced>(version, payload)?, latest, "version {version}");
    }
    let old = json!({ "order_id": 7, "amount": 500, "coupon": null, "currency": "Eur" });
    assert_eq!(load::<PurchasePlaced>(2, old)?.currency, Currency::Eur);
    Ok(())
}

#[test]
fn custom_upcasters_are_applied() -> Result<(), DecodeError> {
    let ada = load::<GuestRegistered>(1, json!({ "name": "Ada Lovelace", "age": "36", "visits": 2 }))?;
    assert_eq!((&*ada.first, &*ada.last, ada.age, ada.visits), ("Ada", "Lovelace", 36, 2));
    let sent = load::<InvoiceSent>(1, json!({ "lines": "a;b" }))?;
    assert_eq!(sent, InvoiceSent { lines: vec!["a".into(), "b".into()], vat: 0 });
    assert_eq!(load::<InvoiceSent>(3, json!({ "rows": ["c"], "vat": 7 }))?.lines, ["c"]);
    assert_eq!(load::<InvoiceSentV2>(1, json!({ "lines": "a" }))?.vat, 0);
    assert_eq!(load::<SeatTaken>(1, json!({ "row_and_number": "C12" }))?, SeatTaken { row: 'C', number: 12 });
    Ok(())
}

#[test]
fn versions_without_struct_upcast_as_json() -> Result<(), DecodeError> {
    let parcels = [
        (1, json!({ "kilograms": 2 })),
        (2, json!({ "grams": 2_000 })),
        (3, json!({ "weight": { "grams": 2_000 } })),
        (4, json!({ "weight": { "grams": 2_000 }, "fragile": false })),
    ];
    for (version, payload) in parcels {
        let parcel = load::<CrateSent>(version, payload)?;
        assert_eq!((parcel.weight.grams, parcel.fragile), (2_000, false), "version {version}");
    }
    let missing_field = load::<CrateSent>(1, json!({ "pounds": 4 }));
    let Err(DecodeError::Upcast { event_type: "crate.sent", from: 1, source, .. }) = missing_field else {
        panic!("{missing_field:?}")
    };
    assert_eq!(source.to_string(), "no weight");
    // If the upcaster's output cannot be deserialized, the error includes the field path.
    let wrong_type = load::<CrateSent>(2, json!({ "grams": "two" }));
    let Err(DecodeError::Upcast { from: 2, source, .. }) = wrong_type else { panic!("{wrong_type:?}") };
    assert!(source.to_string().contains("weight.grams"), "{source}");
    Ok(())
}

#[test]
fn renamed_event_decodes_under_former_names() -> Result<(), DecodeError> {
    for name in ["crate.sent", "package.sent", "box.sent"] {
        for (version, payload) in [(1, json!({ "kilograms": 1 })), (3, json!({ "weight": { "grams": 1_000 } }))] {
            let raw = Envelope::new(name, version, payload);
            let events = History::decode(&raw)?;
            assert!(matches!(&events[..], [History::Crate(parcel)] if parcel.weight.grams == 1_000), "{events:?}");
        }
        assert!(EventDescriptor::find(name).is_some_and(|known| known.event_type == "crate.sent"));
    }
    let other = Envelope::new("bag.sent", 1, json!({}));
    assert!(
        matches!(History::decode(&other), Err(DecodeError::UnknownType { event_type, .. }) if event_type == "bag.sent")
    );
    Ok(())
}

#[test]
fn decode_errors_report_version_and_path() {
    let newer = load::<PurchasePlaced>(6, json!({}));
    assert!(matches!(newer, Err(DecodeError::NewerVersion { found: 6, known: 5, .. })), "{newer:?}");
    let version_zero = load::<PurchasePlaced>(0, json!({}));
    assert!(matches!(version_zero, Err(DecodeError::BadVersion { found: 0, .. })), "{version_zero:?}");
    let wrong_type =
        load::<PurchasePlaced>(2, json!({ "order_id": 7, "amount": "much", "coupon": null, "currency": "Inr" }));
    assert!(
        matches!(&wrong_type, Err(DecodeError::Payload { version: 2, path, .. }) if path == "amount"),
        "{wrong_type:?}"
    );
    let failed = load::<GuestRegistered>(1, json!({ "name": "Ada", "age": "36", "visits": 1 }));
    assert!(matches!(failed, Err(DecodeError::Upcast { event_type: "guest.registered", from: 1, .. })), "{failed:?}");
    let failed = load::<GuestRegistered>(2, json!({ "first": "A", "last": "L", "age": "old", "visits": 1 }));
    assert!(matches!(failed, Err(DecodeError::Upcast { from: 2, .. })), "{failed:?}");
    let newer = load::<CrateSent>(5, json!({}));
    assert!(matches!(newer, Err(DecodeError::NewerVersion { found: 5, known: 4, .. })), "{newer:?}");
}

#[test]
fn serde_attributes_apply_to_older_versions() -> Result<(), DecodeError> {
    let old = json!({
        "innerName": "a", "old-name": "b", "shape": { "kind": "Square", "side": 2 },
        "tree": { "branches": [{ "branches": [] }] }
    });
    let formed = load::<WireFormed>(1, old.clone())?;
    assert_eq!((&*formed.outer_name, formed.with_default, formed.perhaps), ("a", 7, None));
    assert_eq!((formed.shape, formed.tree.branches.len()), (Shape::Square { side: 2 }, 1));
    let mut unknown_field = old;
    unknown_field["stray"] = json!(1);
    let unknown_field = load::<WireFormed>(1, unknown_field);
    assert!(matches!(unknown_field, Err(DecodeError::Payload { version: 1, .. })), "{unknown_field:?}");
    for (version, length) in [(1, 5), (2, 5_000)] {
        let timer = load::<TimerStarted>(version, json!({ "length": length }))?;
        assert_eq!(timer, TimerStarted { length: std::time::Duration::from_secs(5) });
    }
    let badge = BadgePrinted { kind: "guest".into(), copies: 2, size: BadgeSize { width: 3, height: 3 } };
    assert_eq!(load::<BadgePrinted>(1, json!({ "type_": "guest", "copies": 2, "width": 3 }))?, badge);
    let latest = json!({ "type": "guest", "width": 3, "height": 3 });
    assert_eq!(load::<BadgePrinted>(2, latest)?, BadgePrinted { copies: 0, ..badge });
    for (version, payload) in [(1, json!({ "weight": { "grams": 5 }, "mint": "P" })), (2, json!({ "grams": 5 }))] {
        assert_eq!(load::<CoinMinted>(version, payload)?.weight.grams, 5);
    }
    let flat = load::<FlatLaid>(1, json!({ "length": 1, "width": 2 }))?;
    assert_eq!((flat.base.width, flat.height), (2, 3));
    Ok(())
}

#[test]
fn descriptors_list_versions_with_structs() {
    let versions = |ty| {
        let descriptors = EventDescriptor::all().filter(|known| known.event_type == ty);
        let mut all: Vec<(u16, u16, usize)> =
            descriptors.map(|known| (known.oldest_version, known.latest_version, known.schemas().count())).collect();
        all.sort_unstable();
        all
    };
    assert_eq!(versions("purchase.placed"), [(1, 5, 5)]);
    assert_eq!(versions("invoice.sent"), [(1, 2, 2), (3, 4, 2)]);
    assert_eq!(versions("crate.sent"), [(3, 4, 2)]);
    assert!(EventDescriptor::find("invoice.sent").is_some_and(|known| known.latest_version == 4 && !known.retired));
}

/// Covers every event defined in `pass/`.
#[test]
fn schemas_are_locked() {
    outbox_runtime::assert_schemas_locked!();
}
