//! Recording a failed login although its transaction rolls back.

use futures_util::future::join_all;
use outbox_runtime::prelude::*;
use outbox_test_support::TestDb;
use sea_orm::{ConnectionTrait as _, Database, DatabaseConnection};

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "recipe_login.failed", version = 1)]
pub struct LoginFailed {}

#[aggregate(name = "recipe_login", key = i64, events(LoginFailed))]
pub struct Login;

#[derive(Debug, thiserror::Error)]
#[error("wrong password")]
struct WrongPassword;

/// Writes before it checks the password, so that the test can observe the rollback.
async fn open_session(tx: &Tx, user_id: i64, password: &str) -> anyhow::Result<()> {
    tx.execute_unprepared(&format!("INSERT INTO logins VALUES ({user_id})")).await?;
    if password == "correct" { Ok(()) } else { Err(WrongPassword.into()) }
}

// ANCHOR: log_in
async fn log_in(db: &DatabaseConnection, user_id: i64, password: &str) -> anyhow::Result<()> {
    let result = transact(db, async |tx| open_session(tx, user_id, password).await).await;
    if result.as_ref().is_err_and(anyhow::Error::is::<WrongPassword>) {
        // The first transaction has rolled back and released its connection.
        transact(db, async |tx| Login::append(tx, user_id, LoginFailed {}).await).await?;
    }
    result
}
// ANCHOR_END: log_in

#[databases(sqlite, postgres, mariadb)]
async fn ten_concurrent_failures_are_recorded_on_a_default_pool(db: TestDb) {
    db.run("CREATE TABLE logins (user_id bigint)").await;
    // Has ten connections, or one on SQLite.
    let pool = Database::connect(db.url.clone()).await.unwrap();

    let attempts: Vec<_> = (0..10).map(|_| Box::pin(log_in(&pool, 7, "guess"))).collect();
    for result in join_all(attempts).await {
        let error = result.unwrap_err();
        assert!(error.is::<WrongPassword>(), "{error:?}");
    }
    assert_eq!((db.rows("outbox_events").await, db.rows("logins").await), (10, 0));

    log_in(&pool, 7, "correct").await.unwrap();
    assert_eq!((db.rows("outbox_events").await, db.rows("logins").await), (10, 1));
    pool.close().await.unwrap();
}
