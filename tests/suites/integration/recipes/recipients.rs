//! Making one call for each item of a list that can change before a retry.

use std::sync::Mutex;

use outbox_runtime::{consumer::effects::CallError, prelude::*, testing::ProblemKind};
use outbox_test_support::{
    TestDb,
    test_service::{HOUR, assert_problem, deploy},
};
use uuid::Uuid;

use super::order::{self, Order, OrderPlaced};

#[derive(Clone)]
struct User {
    id: i64,
    address: &'static str,
}

static USERS: Mutex<Vec<User>> = Mutex::new(Vec::new());
static CALLS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Fails the second call.
async fn send(_: Uuid, address: &str) -> Result<(), CallError> {
    tokio::task::yield_now().await;
    let mut calls = CALLS.lock().unwrap();
    calls.push(address.to_owned());
    if calls.len() == 2 { Err(CallError::rejected("busy")) } else { Ok(()) }
}

// ANCHOR: notify
async fn notify(effects: &Effects, users: &[User]) -> anyhow::Result<()> {
    for user in users {
        effects.idempotent(&format!("mail-{}", user.id), async |key| send(key, user.address).await).await?;
    }
    Ok(())
}
// ANCHOR_END: notify

async fn notify_current_users(_: OrderPlaced, _: Delivery, effects: Effects) -> anyhow::Result<()> {
    let users = USERS.lock().unwrap().clone();
    notify(&effects, &users).await
}

#[databases(sqlite)]
async fn retry_skips_no_recipient_after_the_list_has_changed(db: TestDb) {
    db.create_table(order::Entity).await;
    USERS.lock().unwrap().extend((1..).zip(["ada", "bob", "cy"]).map(|(id, address)| User { id, address }));
    let app = deploy(&db, [Consumer::builder(db.conn.clone(), "mail").effects(notify_current_users)]).await.unwrap();
    Order::place(1, 1).save(&db.conn).await.unwrap();
    assert_problem(app.settle().await, "mail", ProblemKind::Failing, "busy");
    USERS.lock().unwrap().remove(0);
    app.advance(HOUR).await.unwrap();
    assert_eq!(*CALLS.lock().unwrap(), ["ada", "bob", "bob", "cy"]);
}
