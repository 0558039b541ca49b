//! The rebuild check refuses a projection that reads an aggregate's tables.

use futures_util::TryStreamExt as _;
use outbox_runtime::{
    prelude::*,
    testing::{TestError, TestService},
};
use outbox_test_support::{
    TestDb,
    fixtures::cart::{self, Cart, CartId, LineAdded, line},
};
use sea_orm::{ConnectionTrait as _, EntityTrait as _};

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

async fn settled(db: &TestDb, sku: &str) -> TestService {
    db.create_table(cart::Entity).await;
    db.create_table(line::Entity).await;
    db.run("CREATE TABLE sizes (size BIGINT NOT NULL)").await;
    // An aggregate of another service has a table with this name.
    db.run("CREATE TABLE accounts (id BIGINT NOT NULL)").await;
    let service = Service::builder(db.conn.clone())
        .projection("sizes", |projection| projection.table("sizes").table("accounts").on(count_lines));
    let app = TestService::new(service).await.unwrap();
    let mut cart = Cart::open("a", "Ada");
    cart.add(sku);
    cart.add(sku);
    cart.save(&db.conn).await.unwrap();
    app.settle().await.unwrap();
    app
}

async fn refused_table(app: &TestService, excluded: &[&str]) -> String {
    match app.check_rebuilds(excluded).await {
        Err(TestError::AggregateRead { name, table, .. }) if name == "sizes" => table,
        other => panic!("{other:?}"),
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn reading_a_root_fails_until_its_tables_are_excluded(db: TestDb) {
    let app = settled(&db, "root").await;
    assert_eq!(refused_table(&app, &["cart_lines"]).await, "carts");
    assert_eq!(refused_table(&app, &["carts"]).await, "cart_lines");
    app.check_rebuilds(&["carts", "cart_lines"]).await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn streaming_children_fails(db: TestDb) {
    let app = settled(&db, "stream").await;
    assert_eq!(refused_table(&app, &[]).await, "cart_lines");
}

#[databases(sqlite, postgres, mariadb)]
async fn reading_a_declared_table_passes(db: TestDb) {
    settled(&db, "accounts").await.check_rebuilds(&[]).await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn mismatch_takes_precedence(db: TestDb) {
    let app = settled(&db, "cart_lines").await;
    assert_eq!(refused_table(&app, &[]).await, "cart_lines");
    db.run("DELETE FROM cart_lines").await;
    let error = app.check_rebuilds(&[]).await.unwrap_err();
    assert!(matches!(error, TestError::Mismatch { .. }), "{error:?}");
}
