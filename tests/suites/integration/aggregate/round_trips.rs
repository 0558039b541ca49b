//! Statement counts of saves. PostgreSQL only, because the proxy decodes its wire protocol.

use outbox_runtime::{Tx, aggregate::NotCancelSafe, prelude::*};
use outbox_test_support::{
    Failed, Kind, TestDb,
    fixtures::{
        self,
        account::Account,
        order::{Order, OrderRaised},
    },
    proxy::Wiretap,
};
use sea_orm::TransactionTrait as _;

/// Summarizes each statement as its operation and, for row changes, its table.
fn kinds(statements: &[String]) -> Vec<String> {
    let kind = |sql: &String| {
        let sql = sql.split_whitespace().collect::<Vec<_>>();
        match sql.as_slice() {
            ["WITH", "RECURSIVE", ..] => "catalogue".to_owned(),
            ["WITH", ..] => "append".to_owned(),
            ["INSERT", "INTO", table, ..] => format!("insert {}", table.trim_matches('"')),
            ["UPDATE", table, ..] => format!("update {}", table.trim_matches('"')),
            ["DELETE", "FROM", table, ..] => format!("delete {}", table.trim_matches('"')),
            ["SELECT", ..] if sql.contains(&"UPDATE") => "lock".to_owned(),
            [verb @ ("DECLARE" | "CLOSE"), ..] => (*verb).to_owned(),
            words => words.join(" "),
        }
    };
    statements.iter().map(kind).collect()
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn standalone_save_reads_only_a_stored_unversioned_root() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let (tap, pool) = Wiretap::on(&db).await;
    let mut order = Order::place(1);
    order.raise(2);
    order.save(&pool).await.unwrap();
    assert_eq!(kinds(&tap.take()), ["BEGIN", "insert orders", "append", "COMMIT"]);
    order.raise(2);
    order.save(&pool).await.unwrap();
    assert_eq!(kinds(&tap.take()), ["BEGIN", "lock", "update orders", "append", "COMMIT"]);
    order.emit(OrderRaised { by_cents: 0 });
    order.delete(&pool).await.unwrap();
    let expected =
        ["BEGIN", "lock", "delete orders", "append", "insert outbox_sequences", "delete outbox_timers", "COMMIT"];
    assert_eq!(kinds(&tap.take()), expected);
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn versioned_and_locked_roots_are_not_read_again() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let (tap, pool) = Wiretap::on(&db).await;
    let mut account = Account::open(1);
    account.save(&db.conn).await.unwrap();
    account.credit(1);
    account.save(&pool).await.unwrap();
    assert_eq!(kinds(&tap.take()), ["BEGIN", "update accounts", "append", "COMMIT"]);
    transact(&pool, async |tx: &Tx| -> Result<(), Failed> {
        let mut order = Order::place(1);
        order.save(tx).await?;
        order.raise(1);
        order.save(tx).await?;
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(kinds(&tap.take()), ["BEGIN", "insert orders", "append", "update orders", "append", "COMMIT"]);
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn save_without_events_skips_append() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let (tap, pool) = Wiretap::on(&db).await;
    let mut order = Order::place(1);
    order.retract(order.pending()[0].event_id());
    order.save(&pool).await.unwrap();
    assert_eq!(kinds(&tap.take()), ["BEGIN", "insert orders", "COMMIT"]);
    order.delete(&pool).await.unwrap();
    let expected = ["BEGIN", "lock", "delete orders", "insert outbox_sequences", "delete outbox_timers", "COMMIT"];
    assert_eq!(kinds(&tap.take()), expected);
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn save_in_transaction_needs_no_savepoint() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let (tap, pool) = Wiretap::on(&db).await;
    let tx = pool.begin().await.unwrap();
    tap.take();
    let saved = Order::place(1).save(&NotCancelSafe(&tx)).await.unwrap();
    // The cursor makes the commit fail if the save is cancelled.
    assert_eq!(kinds(&tap.take()), ["DECLARE", "insert orders", "append", "CLOSE"]);
    tx.commit().await.unwrap();
    tap.take();
    transact(&pool, async move |tx: &Tx| -> Result<(), Failed> {
        let mut order = Order::load(tx, saved.id).await?;
        order.raise(1);
        order.save(tx).await?;
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(kinds(&tap.take()), ["BEGIN", "lock", "update orders", "append", "COMMIT"]);
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn save_all_appends_in_one_statement() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let (tap, pool) = Wiretap::on(&db).await;
    let mut orders: Vec<_> = (0..100).map(Order::place).collect();
    for order in &mut orders {
        order.raise(1);
        order.raise(2);
    }
    let placed: Vec<_> = orders.iter().map(|order| order.pending()[0].event_id()).collect();
    let saved = save_all(&mut orders, &pool).await.unwrap();
    let kinds = kinds(&tap.take());
    assert_eq!(kinds.iter().filter(|kind| *kind == "append").count(), 1);
    assert_eq!(kinds.iter().filter(|kind| *kind == "insert orders").count(), 2);
    // The others begin and commit, query the catalogue, and create and release a savepoint.
    assert_eq!(kinds.len(), 8);
    // Results are in the same order as the roots, and each contains only that root's events.
    for ((nth, saved), placed) in (0..).zip(saved).zip(placed) {
        assert_eq!(saved.total_cents, nth + 3);
        assert_eq!(saved.events.iter().map(|event| event.aggregate_sequence).collect::<Vec<_>>(), [1, 2, 3]);
        assert_eq!(saved.events[0].event_id, placed);
    }
    assert_eq!(db.stored("orders").await, [100, 300, 300, 100]);
}

#[databases(postgres)]
async fn read_without_children_is_one_statement(db: TestDb) {
    fixtures::create_tables(&db).await;
    Account::open(1).save(&db.conn).await.unwrap();
    let (tap, pool) = Wiretap::on(&db).await;
    Account::read(&pool, 1).await.unwrap().discard();
    let kinds = kinds(&tap.take());
    assert!(matches!(&kinds[..], [only] if only.starts_with("SELECT")), "{kinds:?}");
}
