//! The rebuild check refuses a projection that reads an aggregate's tables.

use futures_util::TryStreamExt as _;
use outbox_runtime::{prelude::*, testing::TestService};
use outbox_test_support::{
    TestDb,
    fixtures::cart::{self, Cart, CartId, LineAdded, line},
};
use sea_orm::{ConnectionTrait as _, EntityTrait as _};

use super::fixture::check_after;

/// The SKU selects how the handler reads.
async fn count_lines(added: LineAdded, _: Delivery, tx: &Tx) -> anyhow::Result<()> {
    let count = match added.sku.as_str() {
        "root" => Cart::read(tx, CartId("a".into())).await?.lines.len().to_string(),
        "stream" => line::Entity::find().stream(tx).await?.try_collect::<Vec<_>>().await?.len().to_string(),
        table => format!("count(*) FROM {table}"),
    };
    tx.execute_unprepared(&format!("INSERT INTO sizes (size) SELECT {count}")).await?;
    Ok(())
}

async fn start(db: &TestDb) -> TestService {
    let service = Service::builder(db.conn.clone())
        .projection("sizes", |projection| projection.table("sizes").table("accounts").on(count_lines));
    TestService::new(service).await.unwrap()
}

async fn add_lines(db: &TestDb, sku: &str) {
    db.create_table(cart::Entity).await;
    db.create_table(line::Entity).await;
    db.run("CREATE TABLE sizes (size BIGINT NOT NULL)").await;
    // An aggregate of another service has a table with this name.
    db.run("CREATE TABLE accounts (id BIGINT NOT NULL)").await;
    let app = start(db).await;
    let mut cart = Cart::open("a", "Ada");
    cart.add(sku);
    cart.add(sku);
    cart.save(&db.conn).await.unwrap();
    app.settle().await.unwrap();
}

#[track_caller]
fn assert_refused(result: Result<(), String>, table: &str) {
    let failure = result.unwrap_err();
    assert!(failure.starts_with(&format!("projection `sizes` reads the aggregate table `{table}`")), "{failure}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn reading_a_root_fails_until_its_tables_are_excluded(db: TestDb) {
    assert_refused(check_after(&["cart_lines"], add_lines(&db, "root")).await, "carts");
    assert_refused(check_after(&["carts"], start(&db)).await, "cart_lines");
    check_after(&["carts", "cart_lines"], start(&db)).await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn streaming_children_fails(db: TestDb) {
    assert_refused(check_after(&[], add_lines(&db, "stream")).await, "cart_lines");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn reading_a_declared_table_passes(db: TestDb) {
    check_after(&[], add_lines(&db, "accounts")).await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn mismatch_takes_precedence(db: TestDb) {
    assert_refused(check_after(&[], add_lines(&db, "cart_lines")).await, "cart_lines");
    db.run("DELETE FROM cart_lines").await;
    let failure = check_after(&[], start(&db)).await.unwrap_err();
    assert!(failure.starts_with("a rebuild has changed the columns"), "{failure}");
}
