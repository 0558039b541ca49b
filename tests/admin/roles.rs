//! Who may do what in the database: each program does its work with the rights that the book gives to its role, every one of them
//! is needed, and what the book says that a role cannot do is refused.

mod consumer;
mod fixture;
mod grants;
mod least_privilege;
mod operator;
mod producer;
mod relay;

use fixture::{Login, Stage, on_both};
use least_privilege::{assert_denied, unneeded};
use outbox_runtime::{Consumer, Delivery, Relay, Tx};

use crate::{
    consumer::fixture::{Broker, add, event, within},
    fixtures::order::{Order, OrderEvent},
    support::publisher::Recorder,
};

/// The role is enough for the work, and each of its rights is needed on one of the two databases at least.
async fn assert_exact(role: &str, work: impl AsyncFn(&Stage, &Login), denied: &[&str]) {
    let [postgres, mariadb] = on_both(true, async |stage| {
        let program = stage.login(&[role]).await;
        work(stage, &program).await;
        assert_denied(&program, denied).await;
        unneeded(stage, role, &program).await
    })
    .await;
    let spare: Vec<_> = postgres.intersection(&mariadb).collect();
    assert!(spare.is_empty(), "{role} does without {spare:#?}");
}

/// The role is enough for the work without the rights that the book marks with `Only`.
async fn assert_enough(role: &str, work: impl AsyncFn(&Stage, &Login), denied: &[&str]) {
    on_both(false, async |stage| {
        let program = stage.login(&[role]).await;
        work(stage, &program).await;
        assert_denied(&program, denied).await;
    })
    .await;
}

/// What handlers emit, the program of the example may save.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn one_login_may_have_several_roles() {
    on_both(false, async |stage| {
        let shop = stage.shop().await;
        let consumer = Consumer::builder(shop.db.clone(), "shop").on(async |_: OrderEvent, _: Delivery, tx: &Tx| {
            Order::place(1).save(tx).await?;
            Ok(())
        });
        let mut raised = event("a", 1);
        raised.event_type = "order.raised".into();
        raised.payload = serde_json::json!({ "by_cents": 1 });
        let (mut broker, source) = Broker::new();
        let running = tokio::spawn(consumer.run(source));
        broker.settle(&raised).await;
        drop(broker);
        within(running).await.unwrap().unwrap();
        assert_eq!(stage.db.stored("orders").await, [1; 4]);
    })
    .await;
}

fn chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join("\n")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn an_error_says_that_a_right_is_missing() {
    on_both(false, async |stage| {
        let nobody = stage.login(&[]).await.db;
        let saved = Order::place(1).save(&nobody).await.map(drop).unwrap_err();
        let started = Relay::builder(nobody.clone(), Recorder::new()).start().await.map(drop).unwrap_err();
        let (_broker, source) = Broker::new();
        let consumer = Consumer::builder(nobody.clone(), "billing").on(add::<1>);
        let consumed = within(consumer.run(source)).await.unwrap_err();
        for text in [chain(&saved), chain(&started), chain(&consumed)] {
            assert!(text.contains(" right on them") || text.contains("lacks a right"), "{text}");
        }
    })
    .await;
}
