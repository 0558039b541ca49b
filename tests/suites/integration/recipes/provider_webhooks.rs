//! Receiving webhooks that a provider repeats and reorders.

use std::{
    iter::repeat_n,
    sync::atomic::{AtomicI64, Ordering},
};

use futures_util::future::join_all;
use outbox_runtime::{
    aggregate::IdempotencyKey,
    prelude::*,
    testing::{TestError, TestService, explore, should_fail},
    transact_once,
};
use outbox_test_support::{Kind, TestDb, test_service::service};
use sea_orm::entity::prelude::*;

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "recipe_account.topped_up", version = 1)]
pub struct ToppedUp {
    pub cents: i64,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "recipe_account.plan_changed", version = 1)]
pub struct PlanChanged {
    pub plan: String,
}

#[aggregate(root = Account, name = "recipe_account", events(ToppedUp, PlanChanged))]
#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
#[sea_orm(table_name = "recipe_accounts")]
pub struct Model {
    #[sea_orm(primary_key, auto_increment = false)]
    pub id: i64,
    pub credit_cents: i64,
    pub plan: String,
    pub plan_changed_at: i64,
}

impl ActiveModelBehavior for ActiveModel {}

// ANCHOR: receive
#[derive(Clone)]
struct Webhook {
    id: String,
    account_id: i64,
    /// When the change happened, by the provider's clock.
    occurred_at: i64,
    change: Change,
}

#[derive(Clone)]
enum Change {
    Checkout,
    TopUp(i64),
    Plan(String),
}

async fn receive(db: &DatabaseConnection, webhook: Webhook) -> anyhow::Result<()> {
    let key = IdempotencyKey::new(format!("billing-provider/{}", webhook.id), "");
    transact_once(db, key, async move |tx| apply(tx, webhook).await).await
}

async fn apply(tx: &Tx, webhook: Webhook) -> anyhow::Result<()> {
    let id = webhook.account_id;
    let mut account = match webhook.change {
        Change::Checkout => Account::new(Model { id, credit_cents: 0, plan: "free".to_owned(), plan_changed_at: 0 }),
        // Fails if the checkout has not arrived yet. Other webhooks wait for this lock.
        _ => Account::load(tx, id).await?,
    };
    match webhook.change {
        Change::Checkout => {}
        Change::TopUp(cents) => {
            account.credit_cents += cents;
            account.emit(ToppedUp { cents });
        }
        Change::Plan(_) if webhook.occurred_at < account.plan_changed_at => return Ok(()),
        Change::Plan(plan) => {
            account.plan.clone_from(&plan);
            account.plan_changed_at = webhook.occurred_at;
            account.emit(PlanChanged { plan });
        }
    }
    account.save(tx).await?;
    Ok(())
}
// ANCHOR_END: receive

// ANCHOR: fake
/// Delivers the webhooks as the provider might, and retries those that fail.
async fn deliver(mut webhooks: Vec<Webhook>, route: impl AsyncFn(Webhook) -> anyhow::Result<()>) -> anyhow::Result<()> {
    if should_fail("webhook order") {
        webhooks.reverse();
    }
    let copies = if should_fail("webhook response") { 2 } else { 1 };
    let mut failed = Vec::new();
    for webhook in webhooks.into_iter().flat_map(|webhook| repeat_n(webhook, copies)) {
        if route(webhook.clone()).await.is_err() {
            failed.push(webhook);
        }
    }
    for webhook in failed {
        route(webhook).await?;
    }
    Ok(())
}
// ANCHOR_END: fake

fn customer_history() -> Vec<Webhook> {
    let webhook = |occurred_at: i64, change: Change| {
        let id = format!("evt_{occurred_at}");
        Webhook { id, account_id: 7, occurred_at, change }
    };
    vec![
        webhook(0, Change::Checkout),
        webhook(1, Change::Plan("basic".to_owned())),
        webhook(2, Change::TopUp(500)),
        webhook(3, Change::Plan("pro".to_owned())),
    ]
}

async fn ignore(_: PlanChanged, _: Delivery, _: &Tx) -> anyhow::Result<()> {
    Ok(())
}

async fn explore_receiver(
    receive: impl AsyncFn(&DatabaseConnection, Webhook) -> anyhow::Result<()>,
) -> Result<(), TestError> {
    explore(async || {
        let test_db = TestDb::new(Kind::Sqlite).await;
        test_db.create_table(Entity).await;
        let app = TestService::new(service(&test_db).consumer("plans", |consumer| consumer.on(ignore))).await?;
        let db = test_db.conn.clone();
        // ANCHOR: test
        deliver(customer_history(), async |webhook| receive(&db, webhook).await).await?;
        app.settle().await?;
        let account = Account::read(&db, 7).await?;
        assert_eq!(account.credit_cents, 500, "wrong credit");
        assert_eq!(account.plan, "pro", "wrong plan");
        // ANCHOR_END: test
        Ok(test_db)
    })
    .await
}

#[tokio::test]
async fn repeated_and_reordered_webhooks_give_the_same_account() {
    explore_receiver(receive).await.unwrap();
}

#[tokio::test]
async fn receiver_without_a_key_fails_the_exploration() {
    async fn receive_without_key(db: &DatabaseConnection, webhook: Webhook) -> anyhow::Result<()> {
        match webhook.change {
            Change::Checkout => receive(db, webhook).await,
            _ => transact(db, async move |tx| apply(tx, webhook).await).await,
        }
    }
    let error = explore_receiver(receive_without_key).await.unwrap_err();
    assert!(error.to_string().contains("wrong credit"), "{error}");
}

#[tokio::test]
async fn receiver_that_uses_the_time_of_arrival_fails_the_exploration() {
    static CLOCK: AtomicI64 = AtomicI64::new(1);
    async fn receive_by_arrival(db: &DatabaseConnection, mut webhook: Webhook) -> anyhow::Result<()> {
        webhook.occurred_at = CLOCK.fetch_add(1, Ordering::Relaxed);
        receive(db, webhook).await
    }
    let error = explore_receiver(receive_by_arrival).await.unwrap_err();
    assert!(error.to_string().contains("wrong plan"), "{error}");
}

#[tokio::test]
async fn receiver_that_drops_a_webhook_before_its_checkout_fails_the_exploration() {
    async fn receive_if_known(db: &DatabaseConnection, webhook: Webhook) -> anyhow::Result<()> {
        let is_known = Entity::find_by_id(webhook.account_id).one(db).await?.is_some();
        if is_known || matches!(webhook.change, Change::Checkout) { receive(db, webhook).await } else { Ok(()) }
    }
    let error = explore_receiver(receive_if_known).await.unwrap_err();
    assert!(error.to_string().contains("wrong credit"), "{error}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn concurrent_webhooks_give_the_same_account(db: TestDb) {
    db.create_table(Entity).await;
    receive(&db.conn, customer_history().remove(0)).await.unwrap();
    let webhooks = customer_history().into_iter().chain(customer_history());
    let requests: Vec<_> = webhooks.map(|webhook| Box::pin(receive(&db.conn, webhook))).collect();
    for result in join_all(requests).await {
        result.unwrap();
    }
    let account = Account::read(&db.conn, 7).await.unwrap();
    assert_eq!((account.credit_cents, account.plan.as_str()), (500, "pro"));
}
