//! Saving a payload that cannot be stored returns a typed error and leaves the root usable.

use std::collections::BTreeMap;

use outbox_runtime::{
    aggregate::{NotCancelSafe, SaveError},
    event::{MAX_PAYLOAD_DEPTH, PayloadError},
    prelude::*,
};
use outbox_test_support::{
    Kind, TestDb,
    fixtures::{
        self,
        payload::{Everything, Keyed, Parcel},
    },
    proxy::Wiretap,
};
use serde_json::json;

use super::round_trip::nest;
use crate::event::invalid::{self, Found, Inner, Odd, Unserializable};

/// Returns invalid values, each with the expected error kind and path.
fn invalid_values() -> Vec<(Inner, &'static str, &'static str)> {
    let map = |key: &str, value| BTreeMap::from([(key.to_owned(), value)]);
    let mut all = vec![
        (Inner::Wide(u128::from(u64::MAX) + 1), "Serialize", "what"),
        (Inner::Narrow(i128::from(i64::MIN) - 1), "Serialize", "what"),
        (Inner::Unserializable(vec![Unserializable {}]), "Serialize", "what"),
        (Inner::Pairs(vec![((1, 1), BTreeMap::from([(Some(1), 1), (None, 1)]))]), "Serialize", "what"),
        (Inner::Letters(vec!['a', '\0']), "Nul", "what.Letters[1]"),
        (Inner::Keys(BTreeMap::from([('\0', 1)])), "Nul", "what.Keys"),
        (Inner::Texts(map("a\0b", None)), "Nul", "what.Texts"),
        (Inner::Texts(map("key", Some("\0".into()))), "Nul", "what.Texts.key"),
        (Inner::Texts(map("key", Some("tail\0".into()))), "Nul", "what.Texts.key"),
        (Inner::Within(Box::new(Inner::Texts(map("key", Some("\0".into()))))), "Nul", "what.Within.Texts.key"),
    ];
    for bad in [f64::NAN, -f64::NAN, f64::INFINITY, f64::NEG_INFINITY] {
        #[allow(clippy::cast_possible_truncation, reason = "NaN and infinity are preserved in `f32`")]
        let single = bad as f32;
        all.extend([
            (Inner::Floats(Some(vec![None, Some(1.0), Some(bad)])), "NotFinite", "what"),
            (Inner::Singles { map: BTreeMap::from([("key".into(), single)]) }, "NotFinite", "what"),
            (Inner::Pair(bad, 1.0), "NotFinite", "what"),
            (Inner::Pair(1.0, single), "NotFinite", "what"),
            (Inner::Within(Box::new(Inner::Pair(1.0, single))), "NotFinite", "what"),
        ]);
    }
    all
}

fn kind_and_path(error: &PayloadError) -> (&'static str, String) {
    match error {
        PayloadError::NotFinite { path, .. } => ("NotFinite", path.clone()),
        PayloadError::Nul { path, .. } => ("Nul", path.clone()),
        PayloadError::TooDeep { path, .. } => ("TooDeep", path.clone()),
        PayloadError::Serialize { path, .. } => ("Serialize", path.clone()),
        other => panic!("{other:?}"),
    }
}

#[test]
fn payload_error_reports_kind_and_path() {
    for (what, kind, path) in invalid_values() {
        let mut root = Odd::with_id(1);
        root.emit(Found { what: what.clone() });
        let error = root.pending()[0].payload_error().unwrap_or_else(|| panic!("{what:?} was accepted"));
        let (actual_kind, actual_path) = kind_and_path(error);
        assert_eq!(actual_kind, kind, "{what:?}: {error}");
        assert!(actual_path == path || (kind != "Nul" && actual_path.starts_with(path)), "{what:?}: {actual_path}");
        assert!(root.pending()[0].payload().is_none());
        root.discard();
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn invalid_payload_is_rejected_and_root_stays_usable(db: TestDb) {
    fixtures::create_tables(&db).await;
    db.create_table(invalid::Entity).await;
    for (id, (what, kind, _)) in (0..).zip(invalid_values()) {
        let mut root = Odd::with_id(id);
        root.emit(Found { what: Inner::Pair(1.0, 1.0) });
        root.emit(Found { what });
        let bad = root.pending()[1].event_id();
        let tx = db.begin().await;
        for error in [
            root.save(&db.connect_with(1).await).await.unwrap_err(),
            root.save(&tx).await.unwrap_err(),
            root.delete(&tx).await.unwrap_err(),
        ] {
            match error {
                SaveError::Payload { event_type: "odd.found", event_id, source, .. } => {
                    assert_eq!((event_id, kind_and_path(&source).0), (bad, kind));
                }
                other => panic!("{other:?}"),
            }
        }
        // The transaction is still usable, and so is the root once the invalid event is retracted.
        assert!(root.retract(bad));
        root.save(&NotCancelSafe(&tx)).await.unwrap();
        tx.commit().await.unwrap();
        assert_eq!(db.stored("oddities").await, [id + 1; 4]);
    }
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn invalid_payload_sends_no_statement() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    db.create_table(invalid::Entity).await;
    let (tap, pool) = Wiretap::on(&db).await;
    for (what, ..) in invalid_values() {
        let mut root = Odd::with_id(1);
        root.emit(Found { what });
        assert!(matches!(root.save(&pool).await, Err(SaveError::Payload { .. })));
        assert!(matches!(save_all(&mut [root.clone()], &pool).await, Err(SaveError::Payload { .. })));
    }
    let mut parcel = Parcel::of(Keyed { map: BTreeMap::from([((1, 2), String::new())]) });
    assert!(matches!(parcel.save(&pool).await, Err(SaveError::Payload { source: PayloadError::Serialize { .. }, .. })));
    assert_eq!(tap.take(), Vec::<String>::new());
    Parcel::of(Everything::default()).save(&pool).await.unwrap();
    assert_eq!(tap.take().len(), 4);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn nesting_beyond_limit_is_rejected(db: TestDb) {
    fixtures::create_tables(&db).await;
    for deep in [nest(MAX_PAYLOAD_DEPTH), nest(MAX_PAYLOAD_DEPTH + 1), json!([nest(MAX_PAYLOAD_DEPTH + 20), 1])] {
        let mut parcel = Parcel::of(Everything { json: Some(deep), ..Default::default() });
        let result = parcel.save(&db.conn).await;
        assert!(matches!(result, Err(SaveError::Payload { source: PayloadError::TooDeep { .. }, .. })), "{result:?}");
    }
    assert_eq!(db.stored("parcels").await, [0; 4]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn emit_with_payload_is_validated(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut parcel = Parcel::with_id("p");
    parcel.emit_with(|row| Everything { text: format!("{}\0", row.id), ..Default::default() });
    let bad = parcel.pending()[0].event_id();
    let result = parcel.save(&db.conn).await;
    assert!(matches!(
        &result,
        Err(SaveError::Payload { source: PayloadError::Nul { path, .. }, event_id, .. })
            if path == "text" && *event_id == bad
    ));
    assert_eq!(db.stored("parcels").await, [0; 4]);
    parcel.retract(bad);
    parcel.emit_with(|row| Everything { text: row.id.clone(), ..Default::default() });
    parcel.save(&db.conn).await.unwrap();
    assert_eq!(db.log().await[0].payload["text"], "p");
}

#[test]
#[should_panic(expected = "cannot be saved")]
fn assert_emitted_panics_on_invalid_payload() {
    let event = || Found { what: Inner::Pair(f64::NAN, 1.0) };
    let mut root = Odd::with_id(1);
    root.emit(event());
    outbox_runtime::assert_emitted!(root, [event()]);
}
