//! A quiet service notices that its server has changed, or has lost its rows.

use std::{net::SocketAddr, time::Duration};

use outbox_runtime::retention::Retention;
use outbox_test_support::{
    Kind, TestDb,
    database_server::DatabaseServer,
    database_transport::{open, until_applied, until_read},
    network::Link,
};
use tokio::time::timeout;

use super::{QUIET_INSTANCES, billing, create_all_tables, save_remotely, soon, until_quiet};

async fn connect_at(db: &TestDb, address: SocketAddr) -> TestDb {
    let mut other = db.share();
    other.url = db.url_at(address);
    other.conn = other.connect().await;
    other
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn lost_rows_are_written_again(db: TestDb) {
    create_all_tables(&db).await;
    let _service = billing(&db.conn).retention(Retention::Forever).start().await.unwrap();
    until_quiet(&db, 1).await;
    for table in ["outbox_consumer_instances", "outbox_subscribers", "outbox_retentions"] {
        db.run(&format!("DELETE FROM {table}")).await;
        soon(table, db.until(&format!("SELECT count(*) FROM {table}"), 1)).await;
    }
    until_quiet(&db, 1).await;
}

#[databases(extended(postgres))]
async fn service_leaves_a_read_only_primary_for_a_standby_that_lacks_the_end_of_the_feed(kind: Kind) {
    let primary = DatabaseServer::start(kind).await;
    let old = TestDb::empty_on(kind, primary.url()).await;
    old.migrate().await;
    create_all_tables(&old).await;
    let standby = primary.start_copy().await;
    let link = Link::to(primary.address().to_string()).await;
    let new = connect_at(&old, standby.address()).await;
    let service = billing(&connect_at(&old, link.address).await.conn).start().await.unwrap();
    let _ = open(&old, 1, 1).await;
    until_applied(&new, "billing", 1).await;
    until_read(&new).await;

    // Everything that the old primary commits from here on is lost. Tally 3 takes the position of tally 2.
    new.run("SELECT pg_promote()").await;
    let _ = open(&old, 2, 1).await;
    until_applied(&old, "billing", 2).await;
    old.until(QUIET_INSTANCES, 0).await;
    until_quiet(&old, 1).await;
    save_remotely(&new, 3).await;
    link.redirect(standby.address().to_string());
    old.run("ALTER SYSTEM SET default_transaction_read_only = on").await;
    old.run("SELECT pg_reload_conf()").await;
    timeout(Duration::from_secs(15), until_applied(&new, "billing", 2)).await.unwrap();
    until_quiet(&new, 1).await;

    service.stop().await.unwrap();
    primary.kill().await;
    standby.kill().await;
}
