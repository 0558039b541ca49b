//! The promotion of a standby that lacks the latest transactions of the outbox, the feed and the inbox.

use std::time::Duration;

use outbox_runtime::{
    prelude::*,
    testing::fault::{Fault, FaultPoint, arm},
};
use outbox_test_support::{
    Failed, Kind, TestDb,
    database_server::DatabaseServer,
    database_transport::{new_transport, until_read, within},
    network::Link,
    projection::{User, Visited},
};
use sea_orm::{ConnectionTrait as _, DatabaseConnection};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

async fn connect_at(db: &TestDb, address: std::net::SocketAddr) -> TestDb {
    let mut other = db.share();
    other.url = db.url_at(address);
    other.conn = other.connect_with(20).await;
    other
}

/// Appends one event to each of four users per transaction, so that a sequence number identifies a round.
async fn produce(db: &DatabaseConnection, stop: &CancellationToken) {
    while !stop.is_cancelled() {
        let append = async |tx: &Tx| {
            User::append_all(tx, (1..=4_i64).map(|user| (user, Visited { user }))).await?;
            Ok::<_, Failed>(())
        };
        // Saves fail during the failover.
        let _ = transact(db, append).await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Starts a consumer and a projection whose handlers wait until `limit` has reached the round of their event.
async fn start(db: &TestDb, limit: watch::Receiver<i64>) -> Service {
    let handler = async move |_: Visited, delivery: Delivery, tx: &Tx| {
        let consumer = delivery.consumer();
        let id = delivery.event_id();
        let round = delivery.aggregate_sequence();
        limit.clone().wait_for(|limit| round <= *limit).await.map(drop)?;
        tx.execute_unprepared(&format!("INSERT INTO applied VALUES ('{consumer}', '{id}')")).await?;
        Ok::<_, HandlerError>(())
    };
    let service =
        Service::builder(db.conn.clone()).transport(new_transport(db)).consumer("billing", |c| c.on(handler.clone()));
    let service = service.projection("visits", |p| p.unmanaged_tables().lease(Duration::from_secs(3)).on(handler));
    let service = service.start().await.unwrap();
    db.until(r#"SELECT count(*) FROM outbox_consumer_registry WHERE record LIKE '%"stage":"live"%'"#, 2).await;
    service
}

async fn until_in_feed(db: &TestDb, round: i64) {
    db.until(&format!("SELECT least(max(next_position) / 4, {round}) FROM outbox_feed"), round).await;
}

#[databases(extended(postgres))]
async fn promoted_standby_continues_from_a_consistent_earlier_state(kind: Kind) {
    let primary = DatabaseServer::start(kind).await;
    let old = TestDb::empty_on(kind, primary.url()).await;
    old.migrate().await;
    old.run("CREATE TABLE applied (consumer text NOT NULL, event_id uuid NOT NULL)").await;
    let standby = primary.start_copy().await;
    let link = Link::to(primary.address().to_string()).await;
    let new = connect_at(&old, standby.address()).await;
    let linked = connect_at(&old, link.address).await;
    let limit = watch::Sender::new(0);
    let stop = CancellationToken::new();
    let service = start(&linked, limit.subscribe()).await;
    let apply_until = async |db: &TestDb, round: i64| {
        limit.send_replace(round);
        db.until("SELECT count(*) FROM applied", 2 * 4 * round).await;
    };

    let failover = async {
        apply_until(&new, 10).await;
        // Everything that the old primary commits from here on is lost.
        new.run("SELECT pg_promote()").await;
        let kept = new.count("SELECT max(aggregate_sequence) FROM outbox_events").await;
        apply_until(&old, kept + 10).await;
        until_in_feed(&old, kept + 60).await;
        // The reader neither stores the next acknowledgements, nor notices the failover before the handlers continue.
        let mut stalled = arm(FaultPoint::BeforeCursor, Fault::Delay(Duration::from_secs(5)), 1);
        within(stalled.reached()).await;
        apply_until(&old, kept + 15).await;
        link.redirect(standby.address().to_string());
        primary.kill().await;
        limit.send_replace(i64::MAX);
        until_in_feed(&new, kept + 100).await;
        stop.cancel();
    };
    tokio::join!(produce(&linked.conn, &stop), failover);

    until_read(&new).await;
    service.stop().await.unwrap();
    assert_eq!(new.rows("outbox_consumer_parked").await, 0);
    let logged = new.texts("SELECT event_id::text FROM outbox_events ORDER BY 1").await;
    for name in ["billing", "visits"] {
        let applied = format!("SELECT event_id::text FROM applied WHERE consumer = '{name}' ORDER BY 1");
        assert_eq!(new.texts(&applied).await, logged, "{name}");
    }
    standby.kill().await;
}
