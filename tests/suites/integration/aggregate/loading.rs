//! Loading roots by query, and `load_or_create`.

use std::sync::atomic::{AtomicUsize, Ordering};

use outbox_runtime::{
    TxError,
    aggregate::{LoadError, SaveError},
    prelude::*,
};
use outbox_test_support::{
    Failed, Kind, TestDb, assert_error,
    fixtures::{
        self,
        account::{self, Account},
        cart::{self, Cart},
        customer::{self, Customer},
        ledger::{self, Wallet},
    },
};
use sea_orm::{
    ColumnTrait as _, ConnectionTrait as _, DbErr, EntityTrait as _, IsolationLevel, JoinType, QueryFilter as _,
    QueryOrder as _, QuerySelect as _, Related, Select, SqlErr, TransactionSession as _, TransactionTrait as _,
};
use tokio::{runtime::Handle, task::block_in_place};

use crate::aggregate::fixtures::quote::{self, Quote};

/// Saves carts in an order that differs from that of their keys.
async fn create_carts(db: &TestDb) {
    fixtures::create_tables(db).await;
    for (id, owner, skus) in [("c", "ada", ""), ("b", "bob", "jam"), ("a", "ada", "tea milk")] {
        let mut cart = Cart::open(id, owner);
        skus.split_whitespace().for_each(|sku| cart.add(sku));
        cart.save(&db.conn).await.unwrap();
    }
}

fn describe(carts: impl IntoIterator<Item = Cart>) -> Vec<String> {
    let skus = |cart: &Cart| cart.lines.iter().map(|line| line.sku.as_str()).collect::<Vec<_>>().join(" ");
    carts.into_iter().map(|cart| format!("{}:{}", cart.id.0, skus(&cart))).collect()
}

fn owned_by(owner: &str) -> Select<cart::Entity> {
    cart::Entity::find().filter(cart::Column::Owner.eq(owner))
}

async fn create_unique_customers(db: &TestDb) {
    db.create_table(customer::Entity).await;
    db.run("CREATE UNIQUE INDEX customers_name ON customers (name)").await;
}

fn named(name: &str) -> Select<customer::Entity> {
    customer::Entity::find().filter(customer::Column::Name.eq(name))
}

#[databases(sqlite, postgres, mariadb)]
async fn queries_return_each_root_once_with_all_its_children(db: TestDb) {
    create_carts(&db).await;
    let work = async |tx: &Tx| -> Result<(), Failed> {
        assert_eq!(describe(Cart::load_all(tx, owned_by("ada")).await?), ["a:tea milk", "c:"]);
        assert_eq!(describe(Cart::load_one(tx, owned_by("ada")).await?), ["a:tea milk"]);
        assert!(Cart::load_one(tx, owned_by("eve")).await?.is_none());
        let relation = <cart::line::Entity as Related<cart::Entity>>::to();
        let joined = cart::Entity::find().join_rev(JoinType::LeftJoin, relation);
        let by_owner = joined.clone().order_by_desc(cart::Column::Owner);
        assert_eq!(describe(Cart::load_all(tx, by_owner).await?), ["b:jam", "a:tea milk", "c:"]);
        let with_milk = joined.filter(cart::line::Column::Sku.eq("milk"));
        assert_eq!(describe(Cart::load_all(tx, with_milk).await?), ["a:tea milk"]);
        Ok(())
    };
    transact(&db.conn, work).await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn read_all_takes_one_query_per_table(db: TestDb) {
    quote::create_tables(&db).await;
    let skus = ["tea", "jam", "milk", "rice"];
    for sku in skus {
        Quote::open(&[sku]).save(&db.conn).await.unwrap();
    }
    db.run("INSERT INTO quote_remarks (item_id, body) SELECT id, sku FROM quote_items").await;
    let (pool, statements) = db.connect_recording().await;
    let task = tokio::spawn(async move { Quote::read_all(&pool, quote::Entity::find()).await });
    let quotes = task.await.unwrap().unwrap();
    assert_eq!(quotes.iter().map(|quote| quote.items[0].remarks[0].body.as_str()).collect::<Vec<_>>(), skus);
    assert_eq!(statements.try_iter().filter(|statement| statement.sql.contains("quote")).count(), 3);
}

#[databases(postgres, mariadb)]
async fn find_all_locks_every_root(db: TestDb) {
    create_carts(&db).await;
    let work = async |tx: &Tx| -> Result<(), Failed> {
        let lock = "SELECT id FROM carts WHERE id = 'c' FOR UPDATE NOWAIT";
        db.run(lock).await;
        let mut carts = Cart::load_all(tx, owned_by("ada")).await?;
        db.conn.execute_unprepared(lock).await.unwrap_err();
        carts[1].add("rice");
        save_all(&mut carts, tx).await?;
        Ok(())
    };
    transact(&db.conn, work).await.unwrap();
    assert_eq!(db.rows("cart_lines").await, 4);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn query_without_matches_locks_the_shared_sequence_unless_a_savepoint_is_open(db: TestDb) {
    db.create_table(ledger::Entity).await;
    let mut wallet = Wallet::open(1);
    wallet.save(&db.conn).await.unwrap();
    wallet.delete(&db.conn).await.unwrap();
    let work = async |tx: &Tx| -> Result<(), Failed> {
        let savepoint = tx.begin().await?;
        let error = Wallet::load_all(tx, ledger::Entity::find()).await.unwrap_err();
        assert_error!(error, LoadError::Refused, "open savepoint");
        savepoint.rollback().await?;
        assert!(Wallet::load_all(tx, ledger::Entity::find()).await?.is_empty());
        if db.kind != Kind::Sqlite {
            db.conn.execute_unprepared("SELECT 1 FROM outbox_sequences FOR UPDATE NOWAIT").await.unwrap_err();
        }
        Ok(())
    };
    transact(&db.conn, work).await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn concurrent_find_or_create_calls_share_one_row(db: TestDb) {
    db.create_table(account::Entity).await;
    for id in 1..=5_i64 {
        let tasks = [db.conn.clone(), db.conn.clone(), db.conn.clone()].map(|pool| {
            tokio::spawn(async move {
                let work = async move |tx: &Tx| -> Result<(), SaveError> {
                    let query = account::Entity::find_by_id(id);
                    let mut account = Account::load_or_create(tx, query, || Account::open(id)).await?;
                    account.credit(1);
                    account.save(tx).await.map(drop)
                };
                transact(&pool, work).await
            })
        });
        for task in tasks {
            task.await.unwrap().unwrap();
        }
        assert_eq!(Account::read(&db.conn, id).await.unwrap().balance_cents, 3);
    }
    assert_eq!(db.stored("accounts").await, [5, 15, 15, 5]);
}

#[databases(postgres, mariadb)]
async fn find_or_create_returns_the_row_that_won_the_race(db: TestDb) {
    create_unique_customers(&db).await;
    let mut cases = vec![("ada", IsolationLevel::ReadCommitted, 1)];
    // At this level on MySQL, the first query's gap lock would block the rival.
    cases.extend((db.kind == Kind::Postgres).then_some(("bob", IsolationLevel::RepeatableRead, 2)));
    for (name, level, expected_attempts) in cases {
        let attempts = AtomicUsize::new(0);
        let pool = &db.conn;
        let work = async |tx: &Tx| -> Result<(), SaveError> {
            attempts.fetch_add(1, Ordering::Relaxed);
            let create = || {
                let rival = format!("INSERT INTO customers (name, tier) VALUES ('{name}', 'basic')");
                block_in_place(|| Handle::current().block_on(pool.execute_unprepared(&rival))).unwrap();
                Customer::register(name)
            };
            let mut customer = Customer::load_or_create(tx, named(name), create).await?;
            customer.promote();
            customer.save(tx).await.map(drop)
        };
        transact_with(pool, TxPolicy::default().isolation(level), work).await.unwrap();
        assert_eq!(attempts.into_inner(), expected_attempts);
        assert_eq!(named(name).one(pool).await.unwrap().unwrap().tier, customer::Tier::Gold);
    }
    let log = db.log().await;
    assert!(!log.is_empty() && log.iter().all(|event| event.event_type == "customer.promoted"));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn find_or_create_returns_an_unrelated_violation_after_one_retry(db: TestDb) {
    create_unique_customers(&db).await;
    Customer::register("ada").save(&db.conn).await.unwrap();
    let attempts = AtomicUsize::new(0);
    let work = async |tx: &Tx| {
        attempts.fetch_add(1, Ordering::Relaxed);
        Customer::load_or_create(tx, named("bob"), || Customer::register("ada")).await
    };
    let error = DbErr::from(transact(&db.conn, work).await.unwrap_err());
    assert!(matches!(error.sql_err(), Some(SqlErr::UniqueConstraintViolation(_))), "{error:?}");
    assert_eq!(attempts.into_inner(), 2);
    assert_eq!(db.stored("customers").await, [1; 4]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn created_row_that_does_not_match_the_query_cannot_commit(db: TestDb) {
    create_unique_customers(&db).await;
    let work = async |tx: &Tx| -> Result<(), SaveError> {
        let error = Customer::load_or_create(tx, named("bob"), || Customer::register("ada")).await.unwrap_err();
        assert!(matches!(error, SaveError::Key { .. }), "{error:?}");
        Ok(())
    };
    let error = transact(&db.conn, work).await.unwrap_err();
    assert!(matches!(error, SaveError::Tx(TxError::Aborted)), "{error:?}");
    assert_eq!(db.stored("customers").await, [0; 4]);
}
