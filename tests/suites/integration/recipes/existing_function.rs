//! Calling an existing function that takes a second connection while it holds the first.

#[path = "../../../../examples/axum-service/src/roots/confirmations.rs"]
mod confirmations;

use std::time::Duration;

use outbox_runtime::prelude::*;
use outbox_test_support::{TestDb, wait::within};
use sea_orm::{ConnectOptions, ConnectionTrait as _, Database, DatabaseConnection, DbErr, TransactionTrait as _};
use tokio::sync::mpsc;

use self::confirmations::confirmations;
use super::order::{self, Order, OrderPlaced};

#[derive(Clone)]
pub(crate) struct Shop {
    db: DatabaseConnection,
    results: mpsc::UnboundedSender<Result<i64, DbErr>>,
}

impl Shop {
    async fn confirm_order(&self, id: i64) -> Result<(), DbErr> {
        let confirm = async {
            let transaction = self.db.begin().await?;
            tokio::time::sleep(Duration::from_millis(100)).await;
            self.db.execute_unprepared("SELECT 1").await?;
            transaction.commit().await
        };
        let result = confirm.await;
        let _ = self.results.send(result.clone().map(|()| id));
        result
    }
}

#[databases(postgres, extended(mariadb))]
async fn backlog_does_not_exhaust_a_default_pool(db: TestDb) {
    db.create_table(order::Entity).await;
    for id in 1..=40 {
        Order::place(id, 1).save(&db.conn).await.unwrap();
    }
    let mut options = ConnectOptions::new(db.url.clone());
    options.acquire_timeout(Duration::from_secs(10));
    let pool = Database::connect(options).await.unwrap();
    let (results, mut received) = mpsc::unbounded_channel();
    let shop = Shop { db: pool.clone(), results };
    let service = Service::builder(pool)
        .consumer("confirmations", |consumer| confirmations(consumer, shop).start_from(StartFrom::Beginning));
    let service = service.start().await.unwrap();

    let mut confirmed = Vec::new();
    while confirmed.len() < 40 {
        confirmed.push(within(received.recv()).await.unwrap().unwrap());
    }
    confirmed.sort_unstable();
    assert_eq!(confirmed, (1..=40).collect::<Vec<_>>());
    service.stop().await.unwrap();
}
