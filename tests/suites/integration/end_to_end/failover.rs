//! A failover in which the old primary stays up as a read-only server.

use std::time::Duration;

use outbox_runtime::{
    Consumer, Delivery, Envelope, Relay, Tx, aggregate::NotCancelSafe, testing::LocalTransport, transact,
    transport::Publisher as _,
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    consumer::register,
    database_server::DatabaseServer,
    fixtures::{
        self,
        order::{Order, OrderEvent},
    },
    network::Link,
};
use sea_orm::{ConnectionTrait as _, Database, DatabaseConnection, DbErr, TransactionTrait as _};
use serde_json::json;
use tokio::time::{sleep, timeout};

const RECOVERY_LIMIT: Duration = Duration::from_secs(30);

/// Returns a pool whose connections are all open.
async fn full_pool(url: &str) -> DatabaseConnection {
    let mut options = sea_orm::ConnectOptions::new(url);
    options.min_connections(10).max_connections(10);
    Database::connect(options).await.unwrap()
}

async fn save_in_plain_transaction(db: &DatabaseConnection) -> Result<(), DbErr> {
    let tx = db.begin().await?;
    Order::place(4).save(&NotCancelSafe(&tx)).await?;
    tx.commit().await
}

async fn resumes_on_new_primary(kind: Kind) {
    let old_server = DatabaseServer::start(kind).await;
    let old = TestDb::empty_on(kind, old_server.url()).await;
    old.migrate().await;
    fixtures::create_tables(&old).await;
    if kind == Kind::MariaDb {
        // `read_only` does not apply to root.
        old.run("CREATE USER app; GRANT SELECT, INSERT, UPDATE, DELETE ON *.* TO app").await;
    }
    // The copy of a MariaDB server is not a replica, so the consumer's record must precede it.
    let transport = LocalTransport::new(["billing"]).unwrap();
    register(&old, "billing", transport.source("billing").unwrap()).await;
    let new_server = old_server.start_copy().await;
    let new = Database::connect(old.url_at(new_server.address())).await.unwrap();
    let link = Link::to(old_server.address().to_string()).await;
    let url = old.url_at(link.address).replace("root@", "app@");

    let consumer =
        Consumer::builder(full_pool(&url).await, "billing").on(async |_: OrderEvent, _: Delivery, _: &Tx| Ok(()));
    let mut consumed = consumer.status();
    let consumer = tokio::spawn(consumer.run(transport.source("billing").unwrap()));
    let shared = full_pool(&url).await;
    let relay = Relay::builder(shared.clone(), transport.clone()).start().await.unwrap();
    let saving = full_pool(&url).await;
    let transacting = full_pool(&url).await;
    consumed.wait_for(|status| status.health().ready).await.unwrap();

    if kind == Kind::Postgres {
        old.run("ALTER SYSTEM SET default_transaction_read_only = on").await;
        old.run("SELECT pg_reload_conf()").await;
    } else {
        old.run("SET GLOBAL read_only = ON").await;
    }
    let health = relay.status().wait_for(|status| !status.health().ready).await.unwrap().health();
    assert!(health.reason.as_ref().unwrap().contains("read-only"), "{health:?}");
    let mut waiting = Envelope::new("order.placed", 1, json!({ "total_cents": 1 }));
    waiting.context.aggregate_sequence = 1;
    let delivery = tokio::spawn(async move { transport.publish(&waiting).await });
    let health = consumed.wait_for(|status| !status.health().ready).await.unwrap().health();
    assert!(health.reason.as_ref().unwrap().contains("read-only"), "{health:?}");

    if kind == Kind::Postgres {
        new.execute_unprepared("SELECT pg_promote()").await.unwrap();
    }
    link.redirect(new_server.address().to_string());
    let recovery = async {
        let save = async |tx: &Tx| Order::place(3).save(tx).await;
        for _ in 0..10 {
            while Order::place(2).save(&saving).await.is_err() {
                sleep(Duration::from_millis(50)).await;
            }
            while save_in_plain_transaction(&shared).await.is_err() {
                sleep(Duration::from_millis(50)).await;
            }
            while transact(&transacting, save).await.is_err() {
                sleep(Duration::from_millis(50)).await;
            }
        }
        consumed.wait_for(|status| status.applied == 31 && status.health().ready).await.unwrap();
        relay.status().wait_for(|status| status.published >= 30 && status.health().ready).await.unwrap();
    };
    timeout(RECOVERY_LIMIT, recovery).await.expect("work did not resume on the new primary");
    assert_eq!(consumed.borrow().failures, 0);
    assert_eq!(old.rows("outbox_events").await, 0);

    delivery.abort();
    consumer.abort();
    relay.stop().await.unwrap();
    old_server.kill().await;
    new_server.kill().await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn work_resumes_on_promoted_postgres_standby() {
    resumes_on_new_primary(Kind::Postgres).await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn work_resumes_on_new_mariadb_primary() {
    resumes_on_new_primary(Kind::MariaDb).await;
}
