//! An exploration uses only the orders that production allows, and each seed repeats its steps.

use std::collections::BTreeSet;

use outbox_runtime::{
    RetryPolicy,
    prelude::*,
    testing::{TestError, explore},
};
use outbox_test_support::{
    Kind, TestDb,
    fixtures::{
        account::Account,
        ledger::{self, Booked, Wallet},
        order::{self, Order, OrderEvent},
        tally::{Opened, Tally, TallyEvent},
    },
    test_service::deploy,
};
use uuid::Uuid;

use super::fixture::*;

async fn note_batch(events: Vec<(TallyEvent, Delivery)>, tx: &Tx) -> anyhow::Result<()> {
    for (event, delivery) in events {
        note_sequence(event, delivery, tx).await?;
    }
    Ok(())
}

async fn note_sequence(_: TallyEvent, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
    write_note(tx, format!("{}.{}", delivery.aggregate_id(), delivery.aggregate_sequence())).await
}

/// Returns the number of different orders of six events, and asserts that each aggregate has kept its own.
async fn count_orders(kind: Kind, builder: fn(&TestDb) -> ConsumerBuilder) -> usize {
    let orders = Requests::default();
    explore(async || {
        let db = database(kind).await;
        let app = deploy(&db, [builder(&db)]).await?;
        let mut tallies = [3, 1, 2].map(|id| Tally::open(id, 5));
        for tally in &mut tallies {
            tally.save(&db.conn).await?;
        }
        for tally in &mut tallies {
            tally.raise(1);
            tally.save(&db.conn).await?;
        }
        assert_eq!(app.settle().await?.deliveries().len(), 6);
        let mut applied = notes(&db).await;
        orders.add_once(applied.join(" "));
        applied.sort_by_key(|note| note.chars().next());
        assert_eq!(applied.join(" "), "1.1 1.2 2.1 2.2 3.1 3.2");
        Ok(db)
    })
    .seeds(seeds(kind))
    .await
    .unwrap();
    assert_eq!(orders.all()[0], "3.1 1.1 2.1 3.2 1.2 2.2");
    orders.all().len()
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn consumer_keeps_only_the_order_of_each_aggregate(kind: Kind) {
    assert!(count_orders(kind, |db| consumer(db, "audit").on(note_sequence)).await > 1);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn batch_handler_keeps_only_the_order_of_each_aggregate(kind: Kind) {
    // This consumer would accept an event that has overtaken its predecessor.
    assert!(count_orders(kind, |db| consumer(db, "audit").join_mid_stream(true).on_batch(note_batch)).await > 1);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn default_projection_keeps_the_order_of_the_feed(kind: Kind) {
    assert_eq!(count_orders(kind, |db| report(db).on_batch(note_batch).into()).await, 1);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn shared_sequence_keeps_its_order(kind: Kind) {
    explore(async || {
        let db = database(kind).await;
        db.create_table(ledger::Entity).await;
        let app = deploy(&db, [consumer(&db, "audit").on(note_id::<Booked>)]).await?;
        for id in [3, 1, 2] {
            Wallet::open(id).book(5).save(&db.conn).await?;
        }
        assert!(!app.settle().await?.to_string().contains("parked"));
        assert_eq!(notes(&db).await, ["3", "1", "2"]);
        Ok(db)
    })
    .seeds(seeds(kind))
    .await
    .unwrap();
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn waiting_for_other_aggregates_never_exhausts_the_retries(kind: Kind) {
    async fn follow(event: Opened, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
        let id: i64 = delivery.aggregate_key()?;
        if id < 5 {
            drop(Account::load(tx, id + 1).await?);
        }
        open_account(event, delivery, tx).await
    }
    explore(async || {
        let db = database(kind).await;
        let chain = consumer(&db, "chain").retries(RetryPolicy::default().max_attempts(2)).on(follow);
        let app = deploy(&db, [chain]).await?;
        for id in 1..=5 {
            open(&db, id).await;
        }
        app.settle().await?;
        assert_eq!(db.rows("accounts").await, 5);
        Ok(db)
    })
    .seeds(seeds(kind))
    .await
    .unwrap();
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn random_seeds_differ_and_repeat_their_steps_despite_random_ids(kind: Kind) {
    let mut all = BTreeSet::new();
    for seed in [100, 101, u64::MAX] {
        let mut transcripts = Vec::new();
        for _ in 0..2 {
            explore(async || {
                let db = database(kind).await;
                db.create_table(order::Entity).await;
                let app = deploy(&db, ["a", "b"].map(|name| consumer(&db, name).on(note_id::<OrderEvent>))).await?;
                for _ in 0..3 {
                    let mut order = Order::place_as(Uuid::new_v4(), 5);
                    order.raise(1);
                    order.save(&db.conn).await?;
                }
                transcripts.push(app.settle().await?.to_string());
                Ok(db)
            })
            .seed(seed)
            .await
            .unwrap();
        }
        assert_eq!(transcripts[0], transcripts[1]);
        all.extend(transcripts);
    }
    assert_eq!(all.len(), 3);
}

#[stage(extended)]
#[tokio::test]
async fn projection_that_orders_by_aggregate_must_exclude_columns_that_depend_on_the_order() {
    async fn test() -> anyhow::Result<TestDb> {
        let db = database(Kind::Sqlite).await;
        let app = deploy(&db, [report(&db).order_by_aggregate().on(note_id::<Opened>)]).await?;
        open(&db, 1).await;
        open(&db, 2).await;
        app.settle().await?;
        Ok(db)
    }
    let error = explore(test).await.unwrap_err();
    assert!(matches!(&error, TestError::Seed { seed: 1, failure, .. } if failure.contains("\"place\"")), "{error:?}");
    explore(test).seeds(2).exclude("notes.place").await.unwrap();
}

#[tokio::test]
async fn exploration_without_a_service_is_refused() {
    assert!(matches!(explore(async || Ok(())).await, Err(TestError::Invalid(_))));
}
