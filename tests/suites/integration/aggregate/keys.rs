//! Conversion of primary keys to aggregate IDs.

use chrono::DateTime;
use outbox_runtime::{
    aggregate,
    aggregate::{Generated as _, SaveError},
    testing::loaded,
};
use outbox_test_support::{
    Kind, TestDb,
    fixtures::{
        self,
        account::Account,
        cart::Cart,
        customer::{self, Customer, Tier},
        order::{Order, OrderRaised},
        payload::{Empty, Parcel},
        seat::{Seat, SeatTaken},
        shelf::{
            by_kind::{Kind as ShelfKind, KindShelf},
            by_number::NumberShelf,
        },
        tally::Tally,
    },
};
use sea_orm::prelude::Decimal;
use uuid::Uuid;

fn parcel(id: &str) -> Parcel {
    let mut parcel = Parcel::with_id(id);
    parcel.emit(Empty {});
    parcel
}

#[databases(sqlite, postgres, mariadb)]
async fn every_key_type_converts_to_aggregate_id(db: TestDb) {
    fixtures::create_tables(&db).await;
    let id = Uuid::now_v7();
    assert_eq!(Order::place_as(id, 1).save(&db.conn).await.unwrap().aggregate_id, id.to_string());
    for id in [0, -7, i64::MIN, i64::MAX] {
        assert_eq!(Tally::open(id, 1).save(&db.conn).await.unwrap().aggregate_id, id.to_string());
    }
    assert_eq!(Customer::register("a").save(&db.conn).await.unwrap().aggregate_id, "1");
    assert_eq!(Customer::register("b").save(&db.conn).await.unwrap().aggregate_id, "2");
    assert_eq!(NumberShelf::fill(-3, 1).save(&db.conn).await.unwrap().aggregate_id, "-3");
    assert_eq!(KindShelf::fill(ShelfKind::Books, 1).save(&db.conn).await.unwrap().aggregate_id, "books");
    assert_eq!(KindShelf::fill(ShelfKind::Tools, 1).save(&db.conn).await.unwrap().aggregate_id, "tools/heavy");
    let mut cart = Cart::open("c/1", "ana");
    cart.add("pen");
    assert_eq!(cart.save(&db.conn).await.unwrap().aggregate_id, "c/1");
    let log = db.log().await;
    assert_eq!(log.len(), 11);
    assert!(log.iter().all(|event| event.sequence == 1));
}

#[databases(sqlite, postgres, mariadb)]
async fn text_keys_allow_up_to_255_characters(db: TestDb) {
    fixtures::create_tables(&db).await;
    let longest = "🦀".repeat(255);
    let too_long = "🦀".repeat(256);
    for id in ["", " ", "a/b", "~", "a~1b", "日本", "e\u{301}", "é", "'; --", "%_", "\"", "null", longest.as_str()] {
        let saved = parcel(id).save(&db.conn).await.unwrap_or_else(|error| panic!("{id:?}: {error:?}"));
        assert_eq!((saved.aggregate_id.as_str(), saved.events[0].aggregate_sequence), (id, 1));
        let mut reloaded = loaded(Parcel::new(saved.model)).unwrap();
        reloaded.emit(Empty {});
        assert_eq!(reloaded.save(&db.conn).await.unwrap().events[0].aggregate_sequence, 2, "{id:?}");
        reloaded.emit(Empty {});
        assert_eq!(reloaded.delete(&db.conn).await.unwrap().aggregate_id, id);
    }
    let result = parcel(&too_long).save(&db.conn).await;
    match db.kind {
        // The key column has the same length limit, so the insert fails first.
        Kind::MariaDb => assert!(matches!(result, Err(SaveError::Db { .. })), "{result:?}"),
        _ => assert!(
            matches!(&result, Err(SaveError::Key { aggregate: "parcel", problem, .. }) if problem.contains("256")),
            "{result:?}"
        ),
    }
    let result = loaded(parcel(&too_long)).unwrap().delete(&db.conn).await;
    assert!(matches!(result, Err(SaveError::Key { .. })));
    let result = parcel("a\0b").save(&db.conn).await;
    match db.kind {
        Kind::Sqlite | Kind::MariaDb => assert!(matches!(result, Err(SaveError::Key { .. })), "{result:?}"),
        Kind::Postgres => assert!(matches!(result, Err(SaveError::Db { .. })), "{result:?}"),
    }
    assert_eq!(db.stored("parcels").await, [0, 39, 39, 13]);
}

#[databases(sqlite, postgres, mariadb)]
async fn aggregate_ids_are_compared_exactly(db: TestDb) {
    fixtures::create_tables(&db).await;
    for (id, sequence) in [("AbC", 1), ("aBc", 1), ("abc", 1), ("abc ", 1), ("ａｂｃ", 1)] {
        assert_eq!(parcel(id).save(&db.conn).await.unwrap().events[0].aggregate_sequence, sequence, "{id:?}");
    }
    assert_eq!(db.rows("outbox_sequences").await, 5);
    // Aggregates of different types have separate sequences even if their IDs are equal.
    Tally::open(5, 0).save(&db.conn).await.unwrap();
    let mut account = Account::open(5);
    account.credit(1);
    assert_eq!(account.save(&db.conn).await.unwrap().events[0].aggregate_sequence, 1);
}

#[databases(sqlite, postgres, mariadb)]
async fn composite_key_encoding_is_unambiguous(db: TestDb) {
    fixtures::create_tables(&db).await;
    for (show, number, id) in [
        ("a", 1, "a/1"),
        ("a/1", 1, "a~11/1"),
        ("a~1", 1, "a~01/1"),
        ("a~01", 1, "a~001/1"),
        ("", -1, "/-1"),
        ("/", 0, "~1/0"),
        ("~", 0, "~0/0"),
    ] {
        let mut seat = Seat::take(show, number, "x");
        let saved = seat.save(&db.conn).await.unwrap();
        assert_eq!((saved.aggregate_id.as_str(), saved.events[0].aggregate_sequence), (id, 1));
        // Deletes use the same encoding.
        seat.emit(SeatTaken { by: "nobody".into() });
        assert_eq!(seat.delete(&db.conn).await.unwrap().aggregate_id, id);
    }
    // The limit applies to the encoded key, in which each `/` takes two characters.
    assert!(matches!(Seat::take(&"/".repeat(127), 1, "x").save(&db.conn).await, Err(SaveError::Key { .. })));
    Seat::take(&"/".repeat(126), 1, "x").save(&db.conn).await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn delete_rejects_unsaved_root(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut order = Order::place(1);
    order.emit(OrderRaised { by_cents: 0 });
    assert!(matches!(order.delete(&db.conn).await, Err(SaveError::NotFound { .. })), "the row does not exist");
    assert_eq!(db.stored("orders").await, [0; 4]);
}

mod reading {
    use sea_orm::entity::prelude::*;

    #[sea_orm::model]
    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "readings")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false, column_type = "Binary(3)")]
        pub sensor: Vec<u8>,
        #[sea_orm(primary_key, auto_increment = false)]
        pub taken_at: DateTimeUtc,
    }

    impl ActiveModelBehavior for ActiveModel {}
}

#[aggregate(name = "reading", events(Empty))]
#[derive(Clone, Debug)]
struct Reading {
    row: reading::Model,
}

#[databases(sqlite, postgres, mariadb)]
async fn binary_and_timestamp_keys_convert_to_aggregate_id(db: TestDb) {
    db.create_table(reading::Entity).await;
    let taken_at = DateTime::parse_from_rfc3339("2026-03-01T12:00:00Z").unwrap().to_utc();
    let mut root = Reading::new(reading::Model { sensor: vec![0, 0x2f, 0xff], taken_at });
    let id = "002fff/2026-03-01T12:00:00.000000Z";
    for sequence in [1, 2] {
        let saved = root.emit(Empty {}).save(&db.conn).await.unwrap();
        assert_eq!((saved.aggregate_id.as_str(), saved.events[0].aggregate_sequence), (id, sequence));
    }
    let deleted = root.emit(Empty {}).delete(&db.conn).await.unwrap();
    assert_eq!((deleted.aggregate_id.as_str(), deleted.events[0].aggregate_sequence), (id, 3));
}

#[databases(sqlite, postgres, mariadb)]
async fn zero_auto_increment_key_is_refused(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut customer = Customer::new(customer::Model { id: 0, name: "Ana".into(), tier: Tier::Basic });
    customer.promote();
    let error = customer.save(&db.conn).await.unwrap_err();
    assert!(matches!(&error, SaveError::Key { problem, .. } if problem.contains("generated()")), "{error}");
    assert_eq!(db.stored("customers").await, [0; 4]);
}

#[databases(sqlite, postgres, mariadb)]
async fn only_a_new_root_can_change_its_key(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut stored = Seat::take("a", 1, "x");
    let mut copy = Seat::new(stored.save(&db.conn).await.unwrap().model);
    copy.number = 2;
    assert_eq!(copy.save(&db.conn).await.unwrap().aggregate_id, "a/2");
    for number in [2, 3] {
        stored.number = number;
        stored.taken_by = "y".into();
        assert!(matches!(stored.save(&db.conn).await, Err(SaveError::Key { .. })));
        assert!(matches!(stored.delete(&db.conn).await, Err(SaveError::Key { .. })));
    }
    assert_eq!(db.texts("SELECT taken_by FROM seats").await, ["x", "x"]);
}

mod meter {
    use sea_orm::entity::prelude::*;

    #[sea_orm::model]
    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "meters")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false, column_type = "Decimal(Some((20, 0)))")]
        pub id: Decimal,
        pub site: String,
    }

    impl ActiveModelBehavior for ActiveModel {}
}

#[aggregate(name = "decimal_meter", events(Empty))]
#[derive(Clone, Debug)]
struct Meter {
    row: meter::Model,
}

fn new_meter(id: Decimal) -> Meter {
    Meter::new(meter::Model { id, site: String::new() })
}

#[databases(sqlite, postgres, mariadb)]
async fn decimal_key_has_one_aggregate_id_with_any_scale(db: TestDb) {
    let key = db.by_kind("real", "numeric(20, 0)", "numeric(20, 0)");
    db.run(&format!("CREATE TABLE meters (id {key} PRIMARY KEY, site text)")).await;
    let mut root = new_meter(Decimal::new(4_200, 2));
    for sequence in [1, 2] {
        let saved = root.emit(Empty {}).save(&db.conn).await.unwrap();
        assert_eq!((saved.aggregate_id.as_str(), saved.events[0].aggregate_sequence), ("42", sequence));
    }
    assert_eq!(root.emit(Empty {}).delete(&db.conn).await.unwrap().aggregate_id, "42");
}

#[databases(postgres)]
async fn decimal_key_is_generated(db: TestDb) {
    db.run("CREATE TABLE meters (id numeric(20, 0) PRIMARY KEY DEFAULT 42, site text)").await;
    let mut root = new_meter(Decimal::generated());
    assert!(loaded(root.clone()).unwrap().id > Decimal::ZERO);
    assert_eq!(root.emit(Empty {}).save(&db.conn).await.unwrap().aggregate_id, "42");
}
