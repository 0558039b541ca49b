//! `deliver_pending` runs consumers without a relay.

use std::time::Duration;

use chrono::{TimeDelta, Utc};
use outbox_runtime::{
    prelude::*,
    testing::{TestError, advance_clock, deliver_pending},
};
use sea_orm::Set;

use crate::{
    fixtures,
    fixtures::{
        account::{Account, Credited},
        cart::{self, Cart, CartId, LineAdded, line},
        tally::{Opened, Paid, Tally},
    },
    support::{Kind, TestDb},
};

async fn open_account(event: Opened, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    let id: i64 = delivery.aggregate_key()?;
    let mut account = Account::open(id);
    account.credit(event.total);
    account.save(tx).await?;
    Ok(())
}

async fn pay_tally(_: Credited, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    let id: i64 = delivery.aggregate_key()?;
    let mut tally = Tally::load(tx, id).await?;
    tally.pay();
    tally.save(tx).await?;
    Ok(())
}

fn accounts(db: &TestDb) -> ConsumerBuilder {
    Consumer::builder(db.conn.clone(), "accounts").on(open_account)
}

fn payments(db: &TestDb) -> ConsumerBuilder {
    Consumer::builder(db.conn.clone(), "payments").on(pay_tally)
}

#[databases(sqlite, postgres, mariadb)]
async fn events_emitted_by_handlers_are_delivered_too(db: TestDb) {
    fixtures::create_tables(&db).await;
    for id in [1, 2] {
        Tally::open(id, 5).save(&db.conn).await.unwrap();
        // `Opened`, `Credited` and `Paid`.
        assert_eq!(deliver_pending(&db.conn, [payments(&db), accounts(&db)]).await.unwrap(), 3);
        assert_eq!(db.count("SELECT count(*) FROM tallies WHERE paid").await, id);
        assert_eq!(db.rows("outbox_pending").await, 0);
    }
    assert_eq!(deliver_pending(&db.conn, [payments(&db), accounts(&db)]).await.unwrap(), 0);
}

#[databases(sqlite, postgres, mariadb)]
async fn timer_is_delivered_when_due_and_delays_no_event(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut tally = Tally::open(1, 5);
    tally.schedule_timer("payment", Utc::now() + TimeDelta::hours(1), Paid { total: 5 });
    tally.raise(1);
    tally.save(&db.conn).await.unwrap();
    let mut overdue = Tally::open(2, 5);
    overdue.schedule_timer("payment", Utc::now() - TimeDelta::hours(1), Paid { total: 5 });
    overdue.save(&db.conn).await.unwrap();
    assert_eq!(deliver_pending(&db.conn, [payments(&db)]).await.unwrap(), 4);
    assert_eq!((db.rows("outbox_pending").await, db.rows("outbox_timers").await), (0, 1));
    advance_clock(&db.conn, Duration::from_hours(2)).await.unwrap();
    assert_eq!(deliver_pending(&db.conn, [payments(&db)]).await.unwrap(), 1);
    assert_eq!((db.rows("outbox_pending").await, db.rows("consumer_parked").await), (0, 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn failure_is_returned_and_the_event_stays_pending(db: TestDb) {
    fixtures::create_tables(&db).await;
    Tally::open(1, 5).save(&db.conn).await.unwrap();
    // The second consumer inserts the same account.
    let twin = Consumer::builder(db.conn.clone(), "twin").on(open_account);
    let error = deliver_pending(&db.conn, [accounts(&db), twin]).await.unwrap_err();
    let TestError::Event { consumer, event_type, source, .. } = &error else { panic!("{error:?}") };
    assert_eq!((consumer.as_str(), event_type.as_str()), ("twin", "tally.opened"));
    assert!(source.to_string().contains("failed to save aggregate `account`"), "{source}");
    assert_eq!((db.rows("outbox_pending").await, db.rows("consumer_parked").await), (2, 0));

    assert_eq!(deliver_pending(&db.conn, [accounts(&db)]).await.unwrap(), 2);
    assert_eq!(db.rows("accounts").await, 1);
}

#[tokio::test]
async fn event_that_would_be_parked_is_reported_by_every_call() {
    let db = TestDb::new(Kind::Sqlite).await;
    fixtures::create_tables(&db).await;
    let mut tally = Tally::open(1, 5);
    tally.save(&db.conn).await.unwrap();
    let strict = payments(&db).park_unknown_types(true);
    assert!(matches!(deliver_pending(&db.conn, [strict]).await, Err(TestError::Event { .. })));

    // `accounts` misses the first event.
    assert_eq!(deliver_pending(&db.conn, [payments(&db)]).await.unwrap(), 1);
    tally.raise(1);
    tally.save(&db.conn).await.unwrap();
    for _ in 0..2 {
        let error = deliver_pending(&db.conn, [accounts(&db)]).await.unwrap_err();
        assert!(format!("{error:?}").contains("`gap`"), "{error:?}");
    }
}

/// The second consumer would discard every event as a duplicate.
#[tokio::test]
async fn repeated_consumer_name_is_rejected() {
    let db = TestDb::new(Kind::Sqlite).await;
    fixtures::create_tables(&db).await;
    Tally::open(1, 5).save(&db.conn).await.unwrap();
    let namesake = Consumer::builder(db.conn.clone(), "payments").on(open_account);
    let result = deliver_pending(&db.conn, [payments(&db), namesake]).await;
    assert!(matches!(result, Err(TestError::Consumer(_))), "{result:?}");
    assert_eq!(db.rows("outbox_pending").await, 1);
}

async fn fill_cart(tx: &Tx, sku: &'static str) -> Result<(), HandlerError> {
    let id = CartId("c".into());
    let lines = vec![line::Model { id: i32::GENERATED, cart_id: id.clone(), sku: "pen".into() }];
    let mut cart = Cart::new_draft(cart::ActiveModel { id: Set(id), owner: Set("ana".into()) }, lines);
    cart.emit(LineAdded { sku: "pen".into() });
    cart.schedule_timer("reminder", Utc::now() + TimeDelta::hours(1), LineAdded { sku: "reminder".into() });
    // This payload is checked only after the child has been written.
    cart.emit_with(move |_| LineAdded { sku: sku.into() });
    cart.save(tx).await?;
    Ok(())
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn refused_payload_rolls_back_children_and_timers(db: TestDb) {
    fixtures::create_tables(&db).await;
    Tally::open(1, 5).save(&db.conn).await.unwrap();
    let carts = |sku: &'static str| {
        Consumer::builder(db.conn.clone(), "carts")
            .on(async move |_: Opened, _: Delivery, tx: &Tx| Box::pin(fill_cart(tx, sku)).await)
    };
    let error = deliver_pending(&db.conn, [carts("\0")]).await.unwrap_err();
    let TestError::Event { source, .. } = &error else { panic!("{error:?}") };
    assert!(source.to_string().contains("invalid payload"), "{source}");
    assert_eq!((db.rows("cart_lines").await, db.rows("outbox_pending").await), (0, 1));
    assert_eq!(db.rows("outbox_timers").await, 0);

    assert_eq!(deliver_pending(&db.conn, [carts("ink")]).await.unwrap(), 3);
    assert_eq!(db.rows("outbox_timers").await, 1);
    advance_clock(&db.conn, Duration::from_hours(2)).await.unwrap();
    assert_eq!(deliver_pending(&db.conn, [carts("ink")]).await.unwrap(), 1);
    assert_eq!((db.rows("cart_lines").await, db.rows("outbox_pending").await), (1, 0));
}
