//! A handler that changes a root commits the change once and completely, or fails.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use outbox_runtime::{consumer::permanent, prelude::*};
use outbox_test_support::{
    ConsumerBuilderExt as _, TestDb,
    consumer::{Added, Broker, event, fast_retries, last_errors, parked, until},
    fixtures::account::{self, Account, Credited},
    projection::{catch_up, rebuild},
};
use sea_orm::DatabaseConnection;

/// Stores account 1 with 100 cents and no events, and returns a consumer without handlers.
async fn prepare(db: &TestDb) -> ConsumerBuilder {
    db.create_table(account::Entity).await;
    db.run("INSERT INTO accounts (id, balance_cents, revision) VALUES (1, 100, 1)").await;
    Consumer::builder(db.conn.clone(), "points").retries(fast_retries())
}

async fn balance_and_events(db: &TestDb) -> (i64, i64) {
    (db.count("SELECT balance_cents FROM accounts").await, db.rows("outbox_events").await)
}

fn credit(account: &mut Account) {
    account.credit(10);
}

#[databases(sqlite, postgres, mariadb)]
async fn modify_is_rolled_back_with_a_failed_attempt(db: TestDb) {
    let consumer = prepare(&db).await.on(async |_: Added, delivery: Delivery, tx: &Tx| {
        Account::modify(tx, delivery.aggregate_key()?, credit).await?;
        anyhow::ensure!(delivery.attempt() > 1, "first attempt");
        Ok(())
    });
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("1", 1)).await;
    until(&mut status, |status| status.applied == 1).await;
    assert_eq!(balance_and_events(&db).await, (110, 1));
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn concurrent_handlers_wait_for_a_versioned_root_instead_of_retrying(db: TestDb) {
    let calls = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&calls);
    let consumer = prepare(&db).await.concurrency(8).on(async move |_: Added, _: Delivery, tx: &Tx| {
        counter.fetch_add(1, Ordering::Relaxed);
        let mut account = Account::load(tx, 1).await?;
        account.credit(1);
        account.save(tx).await?;
        Ok(())
    });
    let mut status = consumer.status();
    let (broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    for id in 0..200 {
        broker.deliver(&event(&id.to_string(), 1)).await;
    }
    until(&mut status, |status| status.applied == 200).await;
    assert_eq!(calls.load(Ordering::Relaxed), 200);
    assert_eq!(balance_and_events(&db).await, (300, 200));
}

#[databases(sqlite)]
async fn permanent_rejection_of_a_method_is_not_retried(db: TestDb) {
    let consumer = prepare(&db).await.on(async |_: Added, _: Delivery, tx: &Tx| {
        Account::modify(tx, 1, |_| Err::<(), _>(permanent("account closed"))).await?;
        Ok(())
    });
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    assert_eq!(parked(&db.conn, "a").await, ["1 quarantined 1"]);
    assert_eq!(last_errors(&db.conn, "a").await[0].matches("account closed").count(), 1);
}

#[derive(Clone, Copy)]
enum Mistake {
    WriteOnPool,
    ForgottenSave,
}

impl Mistake {
    async fn make(self, pool: &DatabaseConnection, tx: &Tx) -> anyhow::Result<()> {
        match self {
            Self::WriteOnPool => drop(Account::modify(pool, 1, credit).await?),
            Self::ForgottenSave => credit(&mut Account::load(tx, 1).await?),
        }
        Ok(())
    }

    #[track_caller]
    fn assert_reported(self, error: &str) {
        let is_reported = match self {
            Self::WriteOnPool => error.contains(&outbox_runtime::TxError::Nested.to_string()),
            Self::ForgottenSave => error.contains("unsaved") && error.contains("account"),
        };
        assert!(is_reported, "{error}");
    }

    /// Makes the mistake unless the aggregate is `correct`. For `parked`, the first attempt fails before it.
    async fn handle(self, delivery: &Delivery, pool: &DatabaseConnection, tx: &Tx) -> anyhow::Result<()> {
        anyhow::ensure!(delivery.aggregate_id() != "parked" || delivery.attempt() > 1, "first attempt");
        Account::read(pool, 1).await?.discard();
        // This change has no event, because saving one would itself fail a batch of `on_batch`.
        Account::modify(tx, 1, |account| account.balance_cents += 10).await?;
        if delivery.aggregate_id() == "correct" { Ok(()) } else { self.make(pool, tx).await }
    }

    /// Delivers events to a consumer that calls [`Self::handle`], and asserts that only the correct one is applied.
    async fn assert_quarantined(self, db: &TestDb, consumer: ConsumerBuilder) {
        let (mut broker, source) = Broker::new();
        // Events that are queued before the start form one batch.
        broker.deliver(&event("batch", 1)).await;
        broker.deliver(&event("correct", 1)).await;
        tokio::spawn(consumer.concurrency(1).batch_size(8).run(source));
        broker.acknowledged().await;
        broker.acknowledged().await;
        broker.settle(&event("single", 1)).await;
        broker.settle(&event("parked", 1)).await;
        db.until("SELECT count(*) FROM outbox_consumer_parked WHERE reason = 'quarantined'", 3).await;
        for aggregate in ["batch", "single", "parked"] {
            self.assert_reported(&last_errors(&db.conn, aggregate).await[0]);
        }
        assert_eq!(balance_and_events(db).await, (110, 0));
    }
}

async fn assert_handler_fails(db: &TestDb, mistake: Mistake) {
    let pool = db.conn.clone();
    let consumer = prepare(db)
        .await
        .on(async move |_: Added, delivery: Delivery, tx: &Tx| mistake.handle(&delivery, &pool, tx).await);
    mistake.assert_quarantined(db, consumer).await;
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn write_on_the_pool_fails_its_event(db: TestDb) {
    assert_handler_fails(&db, Mistake::WriteOnPool).await;
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn forgotten_save_fails_its_event(db: TestDb) {
    assert_handler_fails(&db, Mistake::ForgottenSave).await;
}

async fn assert_batch_handler_fails(db: &TestDb, mistake: Mistake) {
    let pool = db.conn.clone();
    let consumer = prepare(db).await.on_batch(async move |events: Vec<(Added, Delivery)>, tx: &Tx| {
        for (_, delivery) in events {
            mistake.handle(&delivery, &pool, tx).await?;
        }
        Ok(())
    });
    mistake.assert_quarantined(db, consumer).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn write_on_the_pool_fails_its_event_in_a_batch_handler(db: TestDb) {
    assert_batch_handler_fails(&db, Mistake::WriteOnPool).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn forgotten_save_fails_its_event_in_a_batch_handler(db: TestDb) {
    assert_batch_handler_fails(&db, Mistake::ForgottenSave).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn either_mistake_fails_a_reset(db: TestDb) {
    drop(prepare(&db).await);
    Account::modify(&db.conn, 1, credit).await.unwrap();
    for (name, mistake) in [("pool", Mistake::WriteOnPool), ("forgotten", Mistake::ForgottenSave)] {
        let projection = || {
            Projection::builder(db.conn.clone(), name)
                .unmanaged_tables()
                .on(async |_: Credited, _: Delivery, _: &Tx| Ok(()))
        };
        let pool = db.conn.clone();
        let reset = async move |tx: &Tx| mistake.make(&pool, tx).await;
        catch_up(&db, projection()).await;
        let error = rebuild(&db, projection().reset(reset)).await.unwrap_err();
        mistake.assert_reported(&format!("{:#}", anyhow::Error::from(error)));
    }
    assert_eq!(balance_and_events(&db).await, (110, 1));
}
