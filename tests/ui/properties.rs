//! What holds for any payload.

#![allow(clippy::panic, clippy::unwrap_used, clippy::indexing_slicing)]

use std::{fs, path::Path};

use outbox_runtime::{
    DomainEvent, EventDescriptor, Payload, RawEvent,
    schema::{SchemaLock, random_payload},
};
use outbox_ui_tests::{
    changelog::{CrateSent, CrateWeight, Currency, FlatBase, FlatLaid, Money, PurchasePlaced, Shape, Tree, WireFormed},
    long_chain::SagaTold,
};
use proptest::prelude::*;
use serde_json::{Value, json};

fn schemas() -> std::path::PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("schemas")
}

/// Their conversions refuse some payloads on purpose.
const REFUSE: [&str; 3] = ["guest.registered", "chair.taken", "customer.details_changed"];

#[test]
fn any_payload_of_any_locked_version_is_read_today() {
    let directory = tempfile(&schemas(), |event_type| !REFUSE.contains(&event_type));
    let events = EventDescriptor::all().filter(|event| !REFUSE.contains(&event.event_type));
    SchemaLock::new(&directory).random_payloads(200).check_events(events).unwrap_or_else(|error| panic!("{error}"));
    fs::remove_dir_all(directory).unwrap();
}

fn tempfile(from: &Path, wanted: impl Fn(&str) -> bool) -> std::path::PathBuf {
    let to = std::env::temp_dir().join(format!("outbox-schemas-{}", std::process::id()));
    fs::create_dir_all(&to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        if path.file_stem().is_some_and(|name| wanted(&name.to_string_lossy())) {
            fs::copy(&path, to.join(path.file_name().unwrap())).unwrap();
        }
    }
    to
}

/// The payloads that are tried are those that the schemas allow, says somebody else's validator.
#[test]
fn payloads_that_are_tried_are_allowed_by_their_schemas() {
    let mut tried = 0;
    for entry in fs::read_dir(schemas()).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_none_or(|extension| extension != "json") {
            continue;
        }
        let file: Value = serde_json::from_str(&fs::read_to_string(&path).unwrap()).unwrap();
        for (version, schema) in file.as_object().unwrap() {
            let validator = jsonschema::validator_for(schema).unwrap();
            for seed in 0..200 {
                let payload = random_payload(schema, seed).unwrap();
                if let Err(error) = validator.validate(&payload) {
                    panic!("{} version {version}, seed {seed}: {error}\n{payload}", path.display());
                }
                tried += 1;
            }
            let given = schema["examples"].as_array().into_iter().flatten().chain(schema.get("x-generated-example"));
            for payload in given {
                assert!(validator.is_valid(payload), "{} version {version}: {payload}", path.display());
            }
        }
    }
    assert!(tried > 5_000, "{tried}");
}

#[test]
fn every_version_of_a_long_chain_is_read() {
    let first = json!({ "a": 1, "gone": null, "old": true });
    let told = SagaTold::load(&RawEvent::new("saga.told", 1, first)).unwrap();
    assert_eq!(told, SagaTold { first: 1, second: 2, newest: true, text: "told".into() });
    let file: Value = serde_json::from_str(&fs::read_to_string(schemas().join("saga.told.json")).unwrap()).unwrap();
    for version in 1..=20_u16 {
        let payload = random_payload(&file[version.to_string()], version.into()).unwrap();
        SagaTold::load(&RawEvent::new("saga.told", version, payload)).unwrap();
    }
}

/// As it is stored, and read again.
fn comes_back<E: DomainEvent + PartialEq + std::fmt::Debug>(event: &E) -> Result<(), TestCaseError> {
    let stored = RawEvent::new(E::TYPE, E::VERSION, serde_json::to_value(event).unwrap());
    prop_assert_eq!(&E::load(&stored).unwrap(), event);
    Ok(())
}

fn tree() -> impl Strategy<Value = Tree> {
    let leaf = Just(()).prop_map(|()| Tree { branches: Vec::new() });
    leaf.prop_recursive(4, 16, 3, |inner| proptest::collection::vec(inner, 0..3).prop_map(|branches| Tree { branches }))
}

proptest! {
    #[test]
    fn what_is_emitted_is_what_is_read(
        (id, minor, is_euro, text) in (any::<u64>(), any::<i64>(), any::<bool>(), any::<String>()),
        (perhaps, side, tree) in (any::<Option<String>>(), any::<Option<u32>>(), tree()),
    ) {
        let currency = if is_euro { Currency::Eur } else { Currency::Inr };
        comes_back(&PurchasePlaced { order_id: id, total: Money { minor }, currency })?;
        comes_back(&CrateSent { weight: CrateWeight { grams: id }, fragile: is_euro })?;
        let shape = side.map_or(Shape::Point, |side| Shape::Square { side });
        comes_back(&WireFormed { outer_name: text, with_default: minor.to_le_bytes()[0], perhaps, shape, tree })?;
        let length = side.unwrap_or(3);
        comes_back(&FlatLaid { base: FlatBase { length, width: 2 }, height: length })?;
    }

    #[test]
    fn an_old_payload_becomes_the_same_each_time(
        (id, amount, coupon) in (any::<u64>(), any::<i64>(), any::<Option<String>>()),
    ) {
        let stored = json!({ "order_id": id, "amount": amount, "coupon": coupon });
        let load = || PurchasePlaced::load(&RawEvent::new("purchase.placed", 1, stored.clone())).unwrap();
        prop_assert_eq!(load(), load());
        prop_assert_eq!(load(), PurchasePlaced { order_id: id, total: Money { minor: amount }, currency: Currency::Inr });
    }
}
