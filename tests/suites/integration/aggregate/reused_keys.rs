//! A new root never gets the generated key of a deleted one, whose events it would inherit.

use outbox_runtime::{aggregate::SaveError, prelude::*};
use outbox_test_support::{Kind, TestDb, fixtures::tally::Tally};

use self::camper::{Arrived, Camper};

mod camper {
    use outbox_runtime::prelude::*;
    use sea_orm::entity::prelude::*;

    #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
    #[event(type = "camper.arrived", version = 1)]
    pub struct Arrived {}

    #[aggregate(root = Camper, name = "camper", events(Arrived))]
    #[sea_orm::model]
    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "campers")]
    pub struct Model {
        #[sea_orm(primary_key)]
        pub id: i64,
        pub total_cents: i64,
    }

    impl ActiveModelBehavior for ActiveModel {}
}

const REUSING_TABLE: &str = "CREATE TABLE campers (id integer PRIMARY KEY, total_cents bigint)";

async fn arrive(db: &TestDb) -> Camper {
    let mut root = Camper::new(camper::Model { id: Generated::generated(), total_cents: 0 });
    root.emit(Arrived {});
    root.save(&db.conn).await.unwrap();
    root
}

#[databases(sqlite, postgres, mariadb)]
async fn table_of_the_schema_builder_does_not_reuse_a_key(db: TestDb) {
    db.create_table(camper::Entity).await;
    arrive(&db).await.delete(&db.conn).await.unwrap();
    assert_eq!(arrive(&db).await.id, 2);
}

#[tokio::test]
async fn delete_is_refused_only_for_a_rowid_without_autoincrement() {
    let db = TestDb::new(Kind::Sqlite).await;
    for (definition, is_refused) in [
        ("(id integer PRIMARY KEY, total_cents bigint)", true),
        ("(id INTEGER NOT NULL, total_cents bigint /* AUTOINCREMENT */, PRIMARY KEY (id))", true),
        ("(id integer PRIMARY KEY AUTOINCREMENT, total_cents bigint)", false),
        ("(id bigint PRIMARY KEY DEFAULT (random()), total_cents bigint)", false),
        ("(id integer PRIMARY KEY DEFAULT (random()), total_cents bigint) WITHOUT ROWID", false),
    ] {
        db.run(&format!("CREATE TABLE Campers {definition}")).await;
        db.run("INSERT INTO campers VALUES (1, 0)").await;
        let result = Camper::read(&db.conn, 1_i64).await.unwrap().delete(&db.conn).await;
        let names_keyword = matches!(&result, Err(SaveError::Refused(text)) if text.contains("`AUTOINCREMENT`"));
        assert_eq!((names_keyword, result.is_err()), (is_refused, is_refused), "{definition}: {result:?}");
        assert_eq!(db.rows("campers").await == 1, is_refused, "{definition}");
        db.run("DROP TABLE campers").await;
    }
}

#[tokio::test]
async fn key_that_the_application_assigns_needs_no_autoincrement() {
    let db = TestDb::new(Kind::Sqlite).await;
    db.run("CREATE TABLE tallies (id integer PRIMARY KEY, total bigint, paid boolean)").await;
    let mut tally = Tally::open(1, 5);
    tally.save(&db.conn).await.unwrap();
    tally.delete(&db.conn).await.unwrap();
    assert_eq!(db.rows("tallies").await, 0);
}

#[tokio::test]
async fn script_in_the_guide_starts_the_counter_above_deleted_keys() {
    let db = TestDb::new(Kind::Sqlite).await;
    db.run(REUSING_TABLE).await;
    let mut first = arrive(&db).await;
    drop(arrive(&db).await);
    db.run("DELETE FROM campers WHERE id = 2").await;

    let script = include_str!("../../../../examples/operations/add-autoincrement.sql");
    db.run(script.replace("order", "camper").trim()).await;
    first.delete(&db.conn).await.unwrap();
    assert_eq!(arrive(&db).await.id, 3);
}
