//! Waiting until an event is published.

use std::time::Duration;

use outbox_runtime::{
    Envelope, PublishError,
    admin::{
        Publication::{Pending, Published, Unknown},
        repair::{self, Audit, Target},
        wait_for_publication,
    },
};
use sea_orm::{ConnectionTrait as _, TransactionTrait as _};
use uuid::Uuid;

use crate::{
    fixtures,
    fixtures::order::Order,
    relay::quick,
    support::{
        TestDb, each_database,
        publisher::{Failing, Gated, Recorder},
    },
};

const LONG: Duration = Duration::from_mins(1);

async fn placed(db: &TestDb) -> Uuid {
    Order::place(1).save(&db.conn).await.unwrap().events[0].event_id
}

each_database! {
    async fn it_waits_for_the_acknowledgement(db: TestDb) {
        fixtures::create_tables(&db).await;
        let publisher = Gated::new();
        let relay = quick(&db.conn, publisher.clone()).start().await.unwrap();
        let event_id = placed(&db).await;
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
}

each_database! {
    async fn without_a_relay_it_is_not_yet_and_never_failed(db: TestDb) {
        fixtures::create_tables(&db).await;
        let event_id = placed(&db).await;
        assert_eq!(wait_for_publication(&db.conn, event_id, Duration::ZERO).await.unwrap(), Pending);
        assert_eq!(wait_for_publication(&db.conn, event_id, Duration::from_millis(100)).await.unwrap(), Pending);
        // A relay of another program says nothing to this one.
        let waiting = tokio::spawn({
            let db = db.conn.clone();
            async move { wait_for_publication(&db, event_id, LONG).await }
        });
        db.conn.execute_unprepared("DELETE FROM outbox_pending").await.unwrap();
        assert_eq!(waiting.await.unwrap().unwrap(), Published);
    }
}

each_database! {
    async fn what_was_never_committed_is_unknown(db: TestDb) {
        fixtures::create_tables(&db).await;
        assert_eq!(wait_for_publication(&db.conn, Uuid::now_v7(), LONG).await.unwrap(), Unknown);
        let tx = db.conn.begin().await.unwrap();
        let event_id = Order::place(1).save(&tx).await.unwrap().events[0].event_id;
        tx.rollback().await.unwrap();
        assert_eq!(wait_for_publication(&db.conn, event_id, LONG).await.unwrap(), Unknown);
    }
}

each_database! {
    async fn a_quarantined_event_is_not_yet_published_until_it_is_repaired(db: TestDb) {
        fixtures::create_tables(&db).await;
        let judge = |event: &Envelope| match event.event_type.as_str() {
            outbox_runtime::SKIPPED_EVENT => Ok(()),
            _ => Err(PublishError::rejected("too large")),
        };
        let (quarantined, mut seen) = tokio::sync::mpsc::unbounded_channel();
        let relay = quick(&db.conn, Failing { recorder: Recorder::new(), judge })
            .on_quarantine(move |event| quarantined.send(event.event_id).unwrap())
            .start()
            .await
            .unwrap();
        let event_id = placed(&db).await;
        assert_eq!(seen.recv().await, Some(event_id));
        assert_eq!(wait_for_publication(&db.conn, event_id, Duration::from_millis(50)).await.unwrap(), Pending);
        let audit = Audit { actor: "test", reason: "too large" };
        repair::skip(&db.conn, Target::Outbox, event_id, audit).await.unwrap();
        assert_eq!(wait_for_publication(&db.conn, event_id, LONG).await.unwrap(), Published);
        relay.stop().await.unwrap();
    }
}
