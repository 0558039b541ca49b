//! Concurrent writes to one aggregate.

use std::time::Duration;

use futures_util::future::join_all;
use outbox_runtime::{aggregate::SaveError, prelude::*, testing::loaded};
use outbox_test_support::{
    Failed, TestDb,
    fixtures::{
        self,
        account::{self, Account},
        cart::{Cart, LineAdded},
        order::{Order, OrderEvent},
        tally::Tally,
    },
};
use sea_orm::{ConnectionTrait as _, EntityTrait as _};
use uuid::Uuid;

const WRITERS: usize = 32;

fn many_retries() -> TxPolicy {
    TxPolicy::default().max_attempts(500).backoff(Duration::from_millis(1), Duration::from_millis(10))
}

#[databases(sqlite, postgres, mariadb)]
async fn row_lock_prevents_double_payment(db: TestDb) {
    fixtures::create_tables(&db).await;
    let id = Order::place(100).save(&db.conn).await.unwrap().id;
    let payments = (0..WRITERS).map(|_| {
        let conn = db.conn.clone();
        tokio::spawn(async move {
            transact(&conn, async move |tx| -> Result<bool, Failed> {
                let mut order = Order::load(tx, id).await?;
                let paid = order.pay(Uuid::now_v7()).is_ok();
                order.save(tx).await?;
                Ok(paid)
            })
            .await
        })
    });
    let paid = join_all(payments).await.into_iter().filter(|paid| *paid.as_ref().unwrap().as_ref().unwrap()).count();
    assert_eq!(paid, 1);
    let log = db.log().await;
    assert_eq!(log.len(), 2);
    assert!(matches!(log[1].decode::<OrderEvent>()[..], [OrderEvent::OrderPaid(_)]));
}

#[databases(sqlite, postgres, mariadb)]
async fn optimistic_retries_lose_no_updates(db: TestDb) {
    fixtures::create_tables(&db).await;
    Account::open(7).save(&db.conn).await.unwrap();
    let credits = (0..WRITERS).map(|_| {
        let conn = db.conn.clone();
        tokio::spawn(async move {
            transact_with(&conn, many_retries(), async move |tx| -> Result<(), Failed> {
                let mut account = Account::read(tx, 7).await?;
                account.credit(3);
                account.save(tx).await?;
                Ok(())
            })
            .await
        })
    });
    for credit in join_all(credits).await {
        credit.unwrap().unwrap();
    }
    let account = account::Entity::find_by_id(7).one(&db.conn).await.unwrap().unwrap();
    assert_eq!((account.balance_cents, account.revision), (96, 33));
    assert_eq!(db.log().await.iter().map(|event| event.sequence).collect::<Vec<_>>(), (1..=32).collect::<Vec<_>>());
}

#[databases(sqlite, postgres, mariadb)]
async fn stale_root_returns_conflict_and_writes_nothing(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut first = Account::open(7);
    first.save(&db.conn).await.unwrap();
    let mut second = first.clone();
    first.credit(1);
    first.save(&db.conn).await.unwrap();
    second.credit(10);
    assert!(matches!(second.save(&db.conn).await, Err(SaveError::Conflict { aggregate: "account", .. })));
    assert!(matches!(second.delete(&db.conn).await, Err(SaveError::Conflict { .. })));
    assert_eq!(db.stored("accounts").await, [1, 1, 1, 1]);
    // The first root is still usable because its version was incremented along with the row's.
    first.credit(1);
    first.save(&db.conn).await.unwrap();
    first.delete(&db.conn).await.unwrap();
    assert_eq!(db.stored("accounts").await, [0, 2, 2, 1]);
}

#[databases(sqlite, postgres, mariadb)]
async fn concurrent_saves_get_distinct_sequence_numbers(db: TestDb) {
    fixtures::create_tables(&db).await;
    Tally::open(1, 0).save(&db.conn).await.unwrap();
    // These roots were read without a lock. They change no column, so none of them becomes stale.
    let row = fixtures::tally::Entity::find_by_id(1).one(&db.conn).await.unwrap().unwrap();
    let emitters = (0..WRITERS).map(|_| {
        let conn = db.conn.clone();
        let row = row.clone();
        tokio::spawn(async move {
            let mut tally = loaded(Tally::new(row)).unwrap();
            tally.close();
            tally.close();
            tally.save(&conn).await.unwrap().events.iter().map(|event| event.aggregate_sequence).collect::<Vec<_>>()
        })
    });
    let mut sequences = Vec::new();
    for emitter in join_all(emitters).await {
        let pair = emitter.unwrap();
        assert_eq!(pair[0] + 1, pair[1], "events of one save must be consecutive");
        sequences.extend(pair);
    }
    sequences.sort_unstable();
    assert_eq!(sequences, (2..=65).collect::<Vec<_>>());
    let duplicate = "INSERT INTO outbox_events (producer_id, sequence_name, sequence_id, \
        event_id, aggregate_type, aggregate_id, aggregate_sequence, \
        event_type, schema_version, payload, occurred_at) SELECT producer_id, sequence_name, sequence_id, \
        '0193d7f0-0000-7000-8000-000000000000', \
        aggregate_type, aggregate_id, aggregate_sequence, event_type, schema_version, payload, occurred_at \
        FROM outbox_events WHERE aggregate_sequence = 5";
    use sea_orm::ConnectionTrait as _;
    assert!(db.conn.execute_unprepared(duplicate).await.is_err(), "the table must reject a duplicate sequence");
}

/// On MariaDB, a non-locking read would return the stale row from the transaction's snapshot.
/// SQLite allows only one writer at a time.
#[databases(postgres, mariadb)]
async fn save_without_changes_returns_current_row(db: TestDb) {
    fixtures::create_tables(&db).await;
    for id in [1, 2] {
        Tally::open(id, 100).save(&db.conn).await.unwrap();
    }
    let other = db.connect().await;
    transact_with(&db.conn, db.server_isolation(), async |tx: &Tx| -> Result<(), Failed> {
        let mut first = Tally::load(tx, 1).await?;
        first.raise(1);
        first.save(tx).await?;
        other.execute_unprepared("UPDATE tallies SET total = 200 WHERE id = 2").await?;
        let mut second = Tally::load(tx, 2).await?;
        second.close();
        assert_eq!(second.save(tx).await?.total, 200);
        second.raise(50);
        assert_eq!(second.save(tx).await?.total, 250);
        Ok(())
    })
    .await
    .unwrap();
}

/// No column of the root changed, so SeaORM alone would not detect that the row is missing.
#[databases(sqlite, postgres, mariadb)]
async fn deleted_root_with_children_cannot_store_events(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut cart = Cart::open("c1", "ana");
    cart.add("pen");
    cart.save(&db.conn).await.unwrap();
    db.run("DELETE FROM cart_lines").await;
    db.run("DELETE FROM carts").await;
    cart.emit(LineAdded { sku: "ink".into() });
    let outcome = cart.save(&db.conn).await;
    assert!(matches!(outcome, Err(SaveError::NotFound { aggregate: "cart", .. })), "{outcome:?}");
    assert_eq!(db.rows("outbox_events").await, 1);
}
