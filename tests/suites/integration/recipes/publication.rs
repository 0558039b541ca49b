//! Confirming that an event is published before responding to a request.

// ANCHOR: imports
use std::time::Duration;

use sea_orm::{DbBackend, Statement, entity::prelude::*};

// ANCHOR_END: imports
use outbox_test_support::{
    TestDb,
    database_transport::{publish_to_feed, run_relay, subscribe},
};

use super::order::{self, Order};

// ANCHOR: confirm
async fn confirm_publication(db: &DatabaseConnection, event_id: Uuid, timeout: Duration) -> bool {
    let backend = db.get_database_backend();
    let parameter = if backend == DbBackend::Postgres { "$1::uuid" } else { "?" };
    // An event that only the database transport has received is `published` too, so check that a relay has sent it.
    let sql = format!(
        "SELECT 1 FROM outbox_status
         WHERE event_id = {parameter} AND state = 'published'
           AND COALESCE((SELECT relay_since IS NULL OR relay_since < recorded_at FROM outbox_fanout),
                        NOT EXISTS (SELECT 1 FROM outbox_subscriptions))"
    );
    let query = Statement::from_sql_and_values(backend, sql, [event_id.to_string().into()]);
    let poll = async {
        loop {
            match db.query_one_raw(query.clone()).await {
                Ok(Some(_)) => return true,
                Ok(None) => tokio::time::sleep(Duration::from_millis(20)).await,
                Err(error) => {
                    tracing::warn!(%event_id, %error, "failed to confirm publication");
                    return false;
                }
            }
        }
    };
    tokio::time::timeout(timeout, poll).await.unwrap_or(false)
}
// ANCHOR_END: confirm

#[databases(sqlite, postgres, mariadb)]
async fn only_a_published_event_is_confirmed(db: TestDb) {
    use outbox_runtime::{prelude::*, testing::RecordingPublisher};

    db.create_table(order::Entity).await;
    let event_id = Order::place(7, 100).save(&db.conn).await.unwrap().events[0].event_id;
    assert!(!confirm_publication(&db.conn, event_id, Duration::from_millis(100)).await);

    let publisher = RecordingPublisher::new();
    let relay = Relay::builder(db.conn.clone(), publisher.clone()).start().await.unwrap();
    assert!(confirm_publication(&db.conn, event_id, Duration::from_mins(1)).await);
    assert!(publisher.ids().contains(&event_id));
    relay.stop().await.unwrap();

    assert!(!confirm_publication(&db.conn, Uuid::now_v7(), Duration::from_millis(100)).await);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn event_that_only_reached_the_feed_is_not_confirmed(db: TestDb) {
    use outbox_runtime::__private::test_hooks::advance_clock;

    db.create_table(order::Entity).await;
    subscribe(&db, "billing").await.unwrap();
    let early = Order::place(7, 100).save(&db.conn).await.unwrap().events[0].event_id;
    publish_to_feed(&db).await;
    assert!(!confirm_publication(&db.conn, early, Duration::from_millis(100)).await);

    assert!(run_relay(&db).await.is_empty());
    advance_clock(&db.conn, Duration::from_secs(1)).await.unwrap();
    let late = Order::place(8, 100).save(&db.conn).await.unwrap().events[0].event_id;
    publish_to_feed(&db).await;
    assert!(!confirm_publication(&db.conn, late, Duration::from_millis(100)).await);

    assert_eq!(run_relay(&db).await.len(), 1);
    assert!(confirm_publication(&db.conn, late, Duration::from_mins(1)).await);
    assert!(!confirm_publication(&db.conn, early, Duration::from_millis(100)).await);
}
