//! Lanes are part of the stored format.

use outbox_runtime::{aggregate::SaveError, prelude::*, relay::lane_of};
use outbox_test_support::{
    Failed, TestDb,
    cli::outbox_ok,
    fixtures::{
        self,
        order::Order,
        payload::{Empty, Parcel},
        seat::Seat,
        tally::Tally,
    },
};

/// Computed with Python's `hashlib`: `int(sha256(type + b"\0" + id).hexdigest()[:6], 16)`, modulo the lanes.
/// Changing the hash would split an aggregate across two lanes.
#[test]
fn lane_hash_is_stable() {
    for (aggregate_type, aggregate_id, lanes, lane) in [
        ("order", "42", 64, 28),
        ("order", "42", 1, 0),
        ("order", "0193d7f0-0000-7000-8000-000000000000", 64, 51),
        ("seat", "a~1b~0/7", 16, 14),
        ("parcel", "", 64, 31),
        ("customer", "1", 1024, 622),
        ("köche", "日本/é", 7, 2),
        ("a", &"b".repeat(255), 1000, 444),
    ] {
        assert_eq!(lane_of(aggregate_type, aggregate_id, lanes), Some(lane), "{aggregate_type} {aggregate_id}");
    }
    assert_eq!(lane_of("order", "42", 0), None);
}

#[databases(sqlite, postgres, mariadb)]
async fn stored_lane_matches_lane_of(db: TestDb) {
    fixtures::create_tables(&db).await;
    Order::place(1).save(&db.conn).await.unwrap();
    Seat::take("a/b~", 7, "x").save(&db.conn).await.unwrap();
    for id in ["", "42", "日本", "a/b", &"k".repeat(255)] {
        let mut parcel = Parcel::with_id(id);
        parcel.emit(Empty {});
        parcel.save(&db.conn).await.unwrap();
    }
    let mut tallies: Vec<_> = (0..100).map(|id| Tally::open(id, 0)).collect();
    save_all(&mut tallies, &db.conn).await.unwrap();
    let log = db.log().await;
    assert_eq!(log.len(), 107);
    for event in &log {
        assert_eq!(event.lane, lane_of(&event.aggregate_type, &event.aggregate_id, 64).map(i32::from), "{event:?}");
    }
    let used: std::collections::BTreeSet<_> = log.iter().map(|event| event.lane).collect();
    assert!(used.len() > 40, "the aggregates use only {} lanes", used.len());
}

#[databases(sqlite, postgres, mariadb)]
async fn save_without_lane_count_fails_and_can_be_retried(db: TestDb) {
    fixtures::create_tables(&db).await;
    db.run("DELETE FROM outbox_meta").await;
    let mut tally = Tally::open(1, 0);
    assert!(matches!(tally.save(&db.conn).await, Err(SaveError::Db { .. })));
    let outcome = transact(&db.conn, async |tx| -> Result<(), Failed> {
        let _ = tally.clone().save(tx).await;
        Ok(())
    })
    .await;
    assert!(outcome.is_err());
    assert_eq!(db.stored("tallies").await, [0; 4]);
    let columns = "lanes, producer_id, revision, compatible_revision";
    db.run(&format!("INSERT INTO outbox_meta ({columns}) VALUES (64, 'shop', 1, 1)")).await;
    tally.save(&db.conn).await.unwrap();
    assert_eq!(db.stored("tallies").await, [1; 4]);
}

mod renamed {
    //! The same table before and after its aggregate was renamed.
    pub mod before {
        use outbox_runtime::prelude::*;
        use sea_orm::entity::prelude::*;

        #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, DomainEvent)]
        #[event(type = "bill.sent", version = 1)]
        pub struct BillSent {}

        #[aggregate(root = Bill, name = "bill", events(BillSent))]
        #[sea_orm::model]
        #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
        #[sea_orm(table_name = "bills")]
        pub struct Model {
            #[sea_orm(primary_key, auto_increment = false)]
            pub id: i64,
        }
        impl ActiveModelBehavior for ActiveModel {}
    }
    pub mod after {
        use outbox_runtime::prelude::*;
        use sea_orm::entity::prelude::*;

        #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, DomainEvent)]
        #[event(type = "invoice.sent", version = 1)]
        pub struct InvoiceSent {}

        /// A consumer's own copy of an event. No aggregate emits it, so it must not prevent a relay from starting.
        #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
        #[event(type = "bill.sent", version = 1)]
        pub struct BillSentCopy {}

        #[aggregate(root = Invoice, name = "invoice", formerly = "bill", events(InvoiceSent))]
        #[sea_orm::model]
        #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
        #[sea_orm(table_name = "bills")]
        pub struct Model {
            #[sea_orm(primary_key, auto_increment = false)]
            pub id: i64,
        }
        impl ActiveModelBehavior for ActiveModel {}
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn renamed_aggregate_keeps_lane_and_sequence(db: TestDb) {
    use renamed::{
        after::{self, Invoice, InvoiceSent},
        before::{self, Bill, BillSent},
    };
    db.create_table(before::Entity).await;
    let mut bill = Bill::new(before::Model { id: 42 });
    bill.emit(BillSent {});
    bill.emit(BillSent {});
    bill.save(&db.conn).await.unwrap();
    let mut invoice = outbox_runtime::testing::loaded(Invoice::new(after::Model { id: 42 })).unwrap();
    invoice.emit(InvoiceSent {});
    assert_eq!(invoice.save(&db.conn).await.unwrap().events[0].aggregate_sequence, 3);
    let log = db.log().await;
    assert_eq!(log.iter().map(|event| event.aggregate_type.as_str()).collect::<Vec<_>>(), ["bill", "bill", "invoice"]);
    assert!(log.iter().all(|event| event.lane == lane_of("bill", "42", 64).map(i32::from)));
}

#[databases(sqlite, postgres, mariadb)]
async fn renamed_aggregate_is_found_under_either_name(db: TestDb) {
    use renamed::{
        after::{self, Invoice, InvoiceSent},
        before::{self, Bill, BillSent},
    };
    db.create_table(before::Entity).await;
    for id in [1, 2] {
        let mut bill = Bill::new(before::Model { id });
        bill.emit(BillSent {});
        bill.save(&db.conn).await.unwrap();
    }
    let mut invoice = outbox_runtime::testing::loaded(Invoice::new(after::Model { id: 1 })).unwrap();
    invoice.emit(InvoiceSent {});
    invoice.emit(InvoiceSent {});
    invoice.save(&db.conn).await.unwrap();
    assert_eq!(db.texts("SELECT DISTINCT sequence_name FROM outbox_events").await, ["bill"]);
    for name in ["--aggregate-type bill", "--aggregate-type invoice", ""] {
        for (id, count) in [("", 4), ("--aggregate-id 1", 3), ("--aggregate-id 2", 1), ("--aggregate-id 3", 0)] {
            let command = format!("events list --json {name} {id}");
            let args: Vec<_> = command.split_whitespace().collect();
            let events = outbox_ok(&db, &args).await.json();
            assert_eq!(events.as_array().unwrap().len(), count, "{command}");
        }
    }
}
