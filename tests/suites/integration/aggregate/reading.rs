//! `read`, `read_one` and `read_all` never lock.

use std::sync::atomic::{AtomicUsize, Ordering};

use outbox_runtime::{
    aggregate::{LoadError, OutboxConnection, SaveError},
    prelude::*,
};
use outbox_test_support::{
    TestDb,
    fixtures::{
        self,
        cart::{self, Cart, CartId},
        tally::{self, Tally},
    },
    wait::within,
};
use sea_orm::{AccessMode, ConnectionTrait as _, EntityTrait as _, IsolationLevel};
use tokio::{runtime::Handle, task::block_in_place};

use super::in_tx;
use crate::aggregate::fixtures::quote::{self, Quote};

const ADD_LINE: &str = "INSERT INTO cart_lines (cart_id, sku) VALUES ('c', 'pen')";

fn id() -> CartId {
    CartId("c".into())
}

/// Stores a cart with one line.
async fn open_cart(db: &TestDb) {
    fixtures::create_tables(db).await;
    Cart::open("c", "ana").save(&db.conn).await.unwrap();
    db.run(ADD_LINE).await;
}

/// Returns the number of lines according to each of the three methods.
async fn count_lines(db: &impl OutboxConnection) -> [usize; 3] {
    [
        Cart::read(db, id()).await.unwrap().lines.len(),
        Cart::read_one(db, cart::Entity::find()).await.unwrap().unwrap().lines.len(),
        Cart::read_all(db, cart::Entity::find()).await.unwrap()[0].lines.len(),
    ]
}

#[databases(sqlite, postgres, mariadb)]
async fn read_on_the_pool_is_allowed_inside_a_transaction_that_holds_the_lock(db: TestDb) {
    open_cart(&db).await;
    let work = in_tx(&db, async |tx: &Tx| {
        Cart::modify(tx, id(), |cart| cart.add("ink")).await?;
        Ok([count_lines(&db.conn).await, count_lines(tx).await])
    });
    assert_eq!(within(work).await.unwrap(), [[1; 3], [2; 3]]);
}

#[databases(sqlite, postgres, mariadb)]
async fn read_needs_no_write_access(db: TestDb) {
    open_cart(&db).await;
    let policy = TxPolicy::default().access(AccessMode::ReadOnly);
    let work = transact_with(&db.conn, policy, async |tx: &Tx| anyhow::Ok(count_lines(tx).await));
    assert_eq!(work.await.unwrap(), [1; 3]);

    let replica = db.connect_with(1).await;
    let read_only = db.by_kind(
        "PRAGMA query_only = ON",
        "SET default_transaction_read_only = on",
        "SET SESSION TRANSACTION READ ONLY",
    );
    replica.execute_unprepared(read_only).await.unwrap();
    assert_eq!(count_lines(&replica).await, [1; 3]);
    replica.execute_unprepared(ADD_LINE).await.unwrap_err();
}

#[databases(postgres, extended(mariadb))]
async fn load_in_a_read_only_transaction_suggests_read(db: TestDb) {
    open_cart(&db).await;
    let policy = TxPolicy::default().access(AccessMode::ReadOnly);
    let error = transact_with(&db.conn, policy, async |tx: &Tx| Cart::load(tx, id()).await).await.unwrap_err();
    assert!(error.to_string().contains("use `read`"), "{error:?}");
}

#[databases(sqlite, postgres, mariadb)]
async fn row_and_children_come_from_one_snapshot(db: TestDb) {
    open_cart(&db).await;
    let writer = db.conn.clone();
    let mut pool = db.connect_with(1).await;
    // Commits another line between the query for the row and the query for its children.
    pool.set_metric_callback(move |info| {
        if info.statement.sql.contains("owner") {
            block_in_place(|| Handle::current().block_on(writer.execute_unprepared(ADD_LINE))).unwrap();
        }
    });
    assert_eq!(count_lines(&pool).await, [1, 2, 3]);
    // The read-only mode of the snapshot does not remain on the connection.
    Tally::open(1, 0).save(&pool).await.unwrap();
}

#[databases(postgres, mariadb)]
async fn read_in_a_transaction_has_its_isolation(db: TestDb) {
    open_cart(&db).await;
    for (level, added) in [(IsolationLevel::ReadCommitted, 1), (IsolationLevel::RepeatableRead, 0)] {
        let work = transact_with(&db.conn, TxPolicy::default().isolation(level), async |tx: &Tx| {
            let before = count_lines(tx).await;
            db.run("SELECT id FROM carts FOR UPDATE NOWAIT").await;
            db.run(ADD_LINE).await;
            assert_eq!(count_lines(tx).await, before.map(|lines| lines + added), "{level:?}");
            anyhow::Ok(())
        });
        work.await.unwrap();
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn missing_root_is_an_error_only_by_key(db: TestDb) {
    db.create_table(tally::Entity).await;
    assert!(matches!(Tally::read(&db.conn, 1).await, Err(LoadError::NotFound { aggregate: "tally", .. })));
    assert!(Tally::read_one(&db.conn, tally::Entity::find()).await.unwrap().is_none());
}

#[databases(sqlite, postgres, mariadb)]
async fn save_fails_if_the_row_or_a_child_has_changed(db: TestDb) {
    open_cart(&db).await;
    for sql in
        ["UPDATE carts SET owner = 'bo'", ADD_LINE, "UPDATE cart_lines SET sku = 'ink'", "DELETE FROM cart_lines"]
    {
        let mut cart = Cart::read(&db.conn, id()).await.unwrap();
        db.run(sql).await;
        cart.add("glue");
        let result = cart.save(&db.conn).await;
        assert!(matches!(result, Err(SaveError::Conflict { .. })), "{sql}: {result:?}");
    }
    assert_eq!(db.rows("outbox_events").await, 0);
}

#[databases(sqlite, postgres, mariadb)]
async fn unchanged_version_does_not_hide_a_changed_child(db: TestDb) {
    quote::create_tables(&db).await;
    let id = Quote::open(&["pen"]).save(&db.conn).await.unwrap().id;
    let mut quote = Quote::read(&db.conn, id).await.unwrap();
    db.run("UPDATE quote_items SET sku = 'ink'").await;
    quote.add("glue");
    assert!(matches!(quote.save(&db.conn).await, Err(SaveError::Conflict { .. })));
    assert!(matches!(quote.delete(&db.conn).await, Err(SaveError::Conflict { .. })));
}

#[databases(postgres, mariadb)]
async fn conflicts_are_retried_while_each_attempt_reads_a_newer_copy(db: TestDb) {
    open_cart(&db).await;
    let attempts = AtomicUsize::new(0);
    let work = in_tx(&db, async |tx: &Tx| {
        let mut cart = Cart::read(tx, id()).await?;
        if attempts.fetch_add(1, Ordering::Relaxed) < 3 {
            db.run(ADD_LINE).await;
        }
        cart.add("ink");
        cart.save(tx).await?;
        Ok(cart.lines.len())
    });
    assert_eq!(work.await.unwrap(), 5);
    assert_eq!((attempts.into_inner(), db.rows("outbox_events").await), (4, 1));
}

#[databases(sqlite, postgres, mariadb)]
async fn optional_read_returns_none_for_a_missing_row_and_takes_no_lock(db: TestDb) {
    open_cart(&db).await;
    let work = in_tx(&db, async |tx: &Tx| {
        Cart::modify(tx, id(), |cart| cart.add("ink")).await?;
        assert_eq!(Cart::read_optional(&db.conn, id()).await?.unwrap().lines.len(), 1);
        assert!(Cart::read_optional(&db.conn, CartId("other".into())).await?.is_none());
        Ok(())
    });
    within(work).await.unwrap();
}
