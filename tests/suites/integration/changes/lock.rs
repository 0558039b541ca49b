//! The schema lock of the listed columns.

use std::fs;

use outbox_runtime::{prelude::*, schema::SchemaLock, testing::Contracts};
use sea_orm::DatabaseConnection;

use super::fixture::entity;

entity!(lamp, "lamps", { pub id: i64, pub watts: Option<i32>, pub room: String, pub code: String });

#[aggregate(name = "light", formerly = "lamp", changes(watts, room, mask(code)))]
struct Lamp {
    row: lamp::Model,
}

#[test]
fn removed_renamed_retyped_or_unmasked_column_fails_until_it_is_accepted() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("changes.txt");
    let lock = SchemaLock::new(directory.path()).within(module_path!());
    let error = lock.check().unwrap_err().to_string();
    assert!(error.contains("`lamp lamps.room String` of `changes` is not locked yet"), "{error}");
    lock.clone().add_missing(true).check().unwrap();
    lock.check().unwrap();
    let current = fs::read_to_string(&path).unwrap();
    let lines: Vec<_> = current.lines().skip(1).collect();
    assert_eq!(lines, ["lamp lamps.code masked", "lamp lamps.room String", "lamp lamps.watts Integer nullable"]);

    for (former, column) in [
        (format!("{current}lamp lamps.shade String\n"), "lamps.shade String"),
        (current.replace("room", "hall"), "lamps.hall String"),
        (current.replace("Integer", "Double"), "lamps.watts Double nullable"),
        (current.replace("room String", "room masked"), "lamps.room masked"),
    ] {
        fs::write(&path, &former).unwrap();
        for refusing in [lock.clone(), lock.clone().add_missing(true), lock.clone().accept("changes:tag")] {
            let error = refusing.check().unwrap_err().to_string();
            assert!(
                error.contains(&format!("no longer lists `{column}`")) && error.contains("changes:lamp"),
                "{error}"
            );
            assert_eq!(fs::read_to_string(&path).unwrap(), former);
        }
        lock.clone().accept("changes:lamp").check().unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), current);
    }
}

#[test]
fn earlier_event_keeps_the_former_name_of_its_column() {
    let payload = serde_json::json!({"kind": "created", "table": "lamps", "columns": ["hall"], "new": {"hall": "A"}});
    let change = Changed::load(&Envelope::new(Changed::TYPE, 1, payload)).unwrap();
    assert_eq!(serde_json::json!(change.columns()), serde_json::json!({"hall": {"new": "A"}}));
    assert_eq!(change.get::<String>(lamp::Column::Room), Ok(outbox_runtime::aggregate::ColumnChange::Unlisted));
}

#[test]
fn handler_needs_no_producer_in_a_contract_check() {
    let audit = |consumer: ConsumerBuilder| consumer.on(async |_: Changed, _: Delivery, _: &Tx| Ok(()));
    Contracts::new(&Service::builder(DatabaseConnection::default()).consumer("audit", audit)).check().unwrap();
}
