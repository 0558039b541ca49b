//! A read model that counts each user's orders, and is wrong if an order precedes its user.

pub mod journal;

use std::{convert::identity, ops::RangeInclusive, time::Duration};

use futures_util::future::BoxFuture;
use outbox_runtime::{
    admin::{self, Cleanup, ConsumerProgress, Rebuild, RebuildError, RebuildReport},
    consumer::{ConsumerStatus, Handler},
    prelude::*,
};
use sea_orm::{ConnectionTrait as _, DatabaseConnection};

use crate::{
    Failed, TestDb,
    consumer::{AUDIT, Broker, shop::Gate, until},
    database_transport::new_transport,
    retention::{HOUR, published_long_ago},
    wait::within,
};

pub const LEASE: Duration = Duration::from_secs(1);

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "user.joined", version = 1)]
pub struct Joined {
    pub user: i64,
}

/// The read model has no handler for this event.
#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "user.visited", version = 1)]
pub struct Visited {
    pub user: i64,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "buy.ordered", version = 1)]
pub struct Ordered {
    pub user: i64,
}

#[aggregate(name = "user", key = i64, events(Joined, Visited))]
pub struct User;

/// Sorts before `user`, so that reading by name gives a wrong result.
#[aggregate(name = "buy", key = i64, events(Ordered))]
pub struct Buy;

#[derive(Debug, EventSet)]
pub enum Activity {
    Joined(Joined),
    Ordered(Ordered),
}

macro_rules! producer {
    ($name:ident, $aggregate:ident, $event:ident) => {
        /// Appends one event for each user.
        pub async fn $name(db: &TestDb, users: RangeInclusive<i64>) {
            let append = async |tx: &Tx| {
                $aggregate::append_all(tx, users.clone().map(|user| (user, $event { user }))).await?;
                Ok::<_, Failed>(())
            };
            transact(&db.conn, append).await.unwrap();
        }
    };
}

producer!(join, User, Joined);
producer!(visit, User, Visited);
producer!(order, Buy, Ordered);

/// The table has no key, so that a repeated event is visible.
pub async fn create_model(db: &TestDb) {
    db.run("CREATE TABLE totals (id bigint NOT NULL, orders bigint NOT NULL)").await;
    db.run("CREATE INDEX totals_id ON totals (id)").await;
}

/// Creates the model's table, and a log in which `count` users have joined and then ordered once each.
pub async fn seed(db: &TestDb, count: i64) {
    create_model(db).await;
    join(db, 1..=count).await;
    order(db, 1..=count).await;
    published_long_ago(db).await;
}

pub async fn apply(event: Activity, _: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    let sql = match event {
        Activity::Joined(Joined { user }) => format!("INSERT INTO totals VALUES ({user}, 0)"),
        Activity::Ordered(Ordered { user }) => format!("UPDATE totals SET orders = orders + 1 WHERE id = {user}"),
    };
    tx.execute_unprepared(&sql).await?;
    Ok(())
}

/// Fails until the user's row exists.
pub async fn require_user(event: Ordered, _: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    let sql = format!("SELECT id FROM totals WHERE id = {} AND orders > 0", event.user);
    let row = tx.query_one_raw(sea_orm::Statement::from_string(tx.get_database_backend(), sql)).await?;
    anyhow::ensure!(row.is_some(), "the user is missing");
    Ok(())
}

pub async fn reset(tx: &Tx) -> Result<(), HandlerError> {
    tx.execute_unprepared("DELETE FROM totals").await?;
    Ok(())
}

/// Returns the numbers of users and orders in the model.
pub async fn model(db: &TestDb) -> (i64, i64) {
    let cast = db.by_kind("integer", "bigint", "signed");
    (db.rows("totals").await, db.count(&format!("SELECT CAST(COALESCE(sum(orders), 0) AS {cast}) FROM totals")).await)
}

pub fn totals(db: &DatabaseConnection) -> ProjectionBuilder {
    Projection::builder(db.clone(), "totals").table("totals").on(apply)
}

/// Like [`totals`], but also calls `after` for the events of its set.
pub fn totals_then<E: EventSet + Send + 'static>(db: &TestDb, after: impl Handler<E>) -> ProjectionBuilder {
    let builder = Projection::builder(db.conn.clone(), "totals").table("totals");
    builder.on(async move |event: Activity, delivery: Delivery, tx: &Tx| {
        apply(event, delivery.clone(), tx).await?;
        let parts = E::decode(delivery.envelope()).unwrap_or_default();
        for part in parts {
            after.handle(part, delivery.clone(), tx).await?;
        }
        Ok(())
    })
}

/// Does not batch, so that the events before the gate are committed.
pub fn gated(db: &TestDb, gate: &Gate) -> ProjectionBuilder {
    let gate = gate.clone();
    totals_then(db, async move |_: Activity, delivery: Delivery, _: &Tx| {
        gate.pass(&delivery).await;
        Ok(())
    })
    .batch_size(1)
}

/// Starts an instance on the database transport.
pub async fn start<K: 'static>(db: &TestDb, builder: ConsumerBuilder<K>) -> Consumer {
    within(builder.start(new_transport(db).source())).await.unwrap()
}

pub async fn start_on_broker(builder: impl Into<ProjectionBuilder>) -> (Consumer, Broker) {
    let (broker, source) = Broker::new();
    (within(builder.into().order_by_aggregate().start(source)).await.unwrap(), broker)
}

pub async fn caught_up(instance: &Consumer) -> ConsumerStatus {
    until(&mut instance.status(), |status| status.caught_up).await
}

/// Runs an instance until it has caught up.
pub async fn catch_up<K: 'static>(db: &TestDb, builder: ConsumerBuilder<K>) -> ConsumerStatus {
    let instance = start(db, builder).await;
    let status = caught_up(&instance).await;
    within(instance.stop()).await.unwrap();
    status
}

/// Has the running instances rebuild a projection.
pub async fn rebuild_running(db: &TestDb, name: &str) -> Result<RebuildReport, RebuildError> {
    within(Rebuild::new(name).run(&db.conn, AUDIT)).await
}

/// Runs an instance on the database transport for one rebuild.
pub async fn rebuild(db: &TestDb, builder: impl Into<ProjectionBuilder>) -> Result<RebuildReport, RebuildError> {
    rebuild_on(&db.conn, builder, new_transport(db).source(), identity).await
}

/// Runs an instance on an idle broker for one rebuild.
pub async fn rebuild_on_broker(
    db: &DatabaseConnection,
    builder: impl Into<ProjectionBuilder>,
) -> Result<RebuildReport, RebuildError> {
    let (_broker, source) = Broker::new();
    rebuild_on(db, builder, source, identity).await
}

/// Runs an instance for one rebuild. `db` has its inbox. Any other running instance may serve the request instead.
pub async fn rebuild_on(
    db: &DatabaseConnection,
    builder: impl Into<ProjectionBuilder>,
    source: impl Source + 'static,
    options: fn(Rebuild) -> Rebuild,
) -> Result<RebuildReport, RebuildError> {
    let builder: ProjectionBuilder = builder.into();
    let request = options(Rebuild::new(builder.name()));
    let instance = within(builder.start(source)).await.unwrap();
    let result = within(request.run(db, AUDIT)).await;
    within(instance.stop()).await.unwrap();
    result
}

/// Tolerates any lag that a test can produce.
pub async fn is_caught_up(db: &TestDb) -> bool {
    Projection::is_caught_up(&db.conn, "totals", HOUR).await.unwrap()
}

/// Waits until the progress of a consumer satisfies `reached`.
pub async fn until_progress(db: &TestDb, reached: impl Fn(&ConsumerProgress) -> bool) -> ConsumerProgress {
    within(async {
        loop {
            let consumers = admin::consumer_health(&db.conn).await.unwrap();
            if let Some(progress) = consumers.into_iter().map(|health| health.progress).find(&reached) {
                return progress;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await
}

pub async fn assert_waits_for(db: &TestDb, expected: &str) {
    let progress = until_progress(db, |progress| matches!(progress, ConsumerProgress::Waiting { .. })).await;
    assert!(progress.to_string().contains(expected), "{progress}");
}

/// Deletes the events that were published long ago, even if a projection keeps the log, and returns their number.
pub fn expire(db: &TestDb) -> BoxFuture<'_, u64> {
    let allow =
        r#"UPDATE outbox_consumer_registry SET record = REPLACE(record, '"keeps_log":true', '"keeps_log":false')"#;
    Box::pin(within(async move {
        loop {
            db.run(allow).await;
            match Cleanup::older_than(HOUR).run(&db.conn).await {
                // A running instance has stored its setting again.
                Err(admin::CleanupError::KeptForProjection(_)) => {}
                result => return result.unwrap().deleted,
            }
        }
    }))
}
