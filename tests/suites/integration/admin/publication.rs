//! Waiting until an event is published.

use std::time::Duration;

use outbox_runtime::{
    Envelope,
    admin::{
        Publication::{Pending, Published, Unknown},
        repair::{self, Audit, Change, Target},
        wait_for_publication,
    },
    aggregate::NotCancelSafe,
    transport::PublishError,
};
use sea_orm::{ConnectionTrait as _, TransactionTrait as _};
use uuid::Uuid;

use crate::{
    fixtures,
    fixtures::order::Order,
    relay::fast_relay,
    support::{
        TestDb,
        publisher::{Failing, Gated, Recorder},
    },
};

const TIMEOUT: Duration = Duration::from_mins(1);

async fn place_order(db: &TestDb) -> Uuid {
    Order::place(1).save(&db.conn).await.unwrap().events[0].event_id
}

#[databases(sqlite, postgres, mariadb)]
async fn waits_for_broker_acknowledgement(db: TestDb) {
    fixtures::create_tables(&db).await;
    let publisher = Gated::new();
    let relay = fast_relay(&db.conn, publisher.clone()).start().await.unwrap();
    let event_id = place_order(&db).await;
    publisher.wait_for_arrivals(1).await;
    assert_eq!(wait_for_publication(&db.conn, event_id, Duration::from_millis(50)).await.unwrap(), Pending);

    let waiting = tokio::spawn({
        let db = db.conn.clone();
        async move { wait_for_publication(&db, event_id, Duration::MAX).await }
    });
    publisher.let_through(1);
    assert_eq!(waiting.await.unwrap().unwrap(), Published);
    assert_eq!(wait_for_publication(&db.conn, event_id, Duration::ZERO).await.unwrap(), Published);
    relay.stop().await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn event_stays_pending_without_a_relay(db: TestDb) {
    fixtures::create_tables(&db).await;
    let event_id = place_order(&db).await;
    assert_eq!(wait_for_publication(&db.conn, event_id, Duration::ZERO).await.unwrap(), Pending);
    assert_eq!(wait_for_publication(&db.conn, event_id, Duration::from_millis(100)).await.unwrap(), Pending);
    // Simulate a relay in another process.
    let waiting = tokio::spawn({
        let db = db.conn.clone();
        async move { wait_for_publication(&db, event_id, TIMEOUT).await }
    });
    db.conn.execute_unprepared("DELETE FROM outbox_pending").await.unwrap();
    assert_eq!(waiting.await.unwrap().unwrap(), Published);
}

#[databases(sqlite, postgres, mariadb)]
async fn uncommitted_event_is_unknown(db: TestDb) {
    fixtures::create_tables(&db).await;
    assert_eq!(wait_for_publication(&db.conn, Uuid::now_v7(), TIMEOUT).await.unwrap(), Unknown);
    let tx = db.conn.begin().await.unwrap();
    let event_id = Order::place(1).save(&NotCancelSafe(&tx)).await.unwrap().events[0].event_id;
    tx.rollback().await.unwrap();
    assert_eq!(wait_for_publication(&db.conn, event_id, TIMEOUT).await.unwrap(), Unknown);
}

#[databases(sqlite, postgres, mariadb)]
async fn quarantined_event_is_pending_until_repaired(db: TestDb) {
    fixtures::create_tables(&db).await;
    let decide = |event: &Envelope| match event.event_type.as_str() {
        outbox_runtime::event::SKIPPED_EVENT => Ok(()),
        _ => Err(PublishError::rejected("too large")),
    };
    let relay = fast_relay(&db.conn, Failing { recorder: Recorder::new(), decide }).start().await.unwrap();
    let event_id = place_order(&db).await;
    relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
    assert_eq!(wait_for_publication(&db.conn, event_id, Duration::from_millis(50)).await.unwrap(), Pending);
    let audit = Audit::new("test", "too large");
    repair::apply(&db.conn, Target::Outbox, event_id, None, Change::Skip, audit).await.unwrap();
    assert_eq!(wait_for_publication(&db.conn, event_id, TIMEOUT).await.unwrap(), Published);
    relay.stop().await.unwrap();
}
