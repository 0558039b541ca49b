//! A transaction that somebody leaves open keeps nothing else waiting.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use outbox_runtime::{
    CleanupConfig, Envelope, PublishError, Retention, RetryPolicy,
    admin::repair::{self, Audit, Target},
};
use sea_orm::{DatabaseTransaction, TransactionTrait as _};
use tokio::sync::mpsc;
use uuid::Uuid;

use super::{age, orders, pending, quick};
use crate::{
    fixtures,
    fixtures::order::Order,
    support::{
        Kind, TestDb, each_database,
        publisher::{Failing, Recorder},
    },
};

/// Well below the time for which MariaDB waits for a lock (50 s).
const SOON: Duration = Duration::from_secs(30);

async fn soon<F: Future>(what: &str, future: F) -> F::Output {
    tokio::time::timeout(SOON, future).await.unwrap_or_else(|_| panic!("{what}: blocked by an open transaction"))
}

/// Saves a new order and one that is there, and commits nothing.
async fn left_open(db: &TestDb, known: Uuid) -> DatabaseTransaction {
    let tx = db.conn.begin().await.unwrap();
    let mut new = Order::place(1);
    new.raise(2);
    new.save(&tx).await.unwrap();
    let mut order = Order::load(&tx, known).await.unwrap();
    order.raise(77);
    order.save(&tx).await.unwrap();
    tx
}

each_database! {
    async fn holds_releases_repairs_and_sweeps_go_on(db: TestDb) {
        if db.kind == Kind::Sqlite {
            // One writer at a time, whoever it is.
            return;
        }
        fixtures::create_tables(&db).await;
        let ids = orders(&db, 6, 4).await;
        let (failing, poison, skipped) = (ids[1].to_string(), ids[2].to_string(), ids[3].to_string());
        let is_bad = Arc::new(AtomicBool::new(true));
        let bad = Arc::clone(&is_bad);
        let recorder = Recorder::new();
        let judge = move |event: &Envelope| {
            let id = &event.context.aggregate_id;
            if !bad.load(Ordering::SeqCst) {
                return Ok(());
            }
            match id {
                id if *id == failing => Err(PublishError::rejected_retryable("later")),
                id if *id == poison || *id == skipped => Err(PublishError::rejected("never")),
                _ => Ok(()),
            }
        };
        // One is open before the relay begins, one when holds stand; both have events of aggregates that are held.
        let first = left_open(&db, ids[1]).await;
        let (alarms, mut alarmed) = mpsc::unbounded_channel();
        let relay = quick(&db.conn, Failing { recorder: recorder.clone(), judge })
            .rejection_threshold(1_000)
            .retries(RetryPolicy::default().max_attempts(1_000).delays(Duration::from_millis(10), Duration::from_millis(50)))
            .on_quarantine(move |event| drop(alarms.send(event.clone())))
            .start();
        let relay = soon("start", relay).await.unwrap();
        soon("others", recorder.wait_for(12)).await;
        let mut events = Vec::new();
        for _ in 0..2 {
            let event = soon("quarantine", alarmed.recv()).await.unwrap();
            events.push((event.aggregate_id.clone(), event.event_id));
        }
        let second = left_open(&db, ids[2]).await;
        is_bad.store(false, Ordering::SeqCst);
        let audit = Audit { actor: "ada", reason: "not wanted" };
        for (aggregate, event) in events {
            if aggregate == ids[3].to_string() {
                soon("skip", repair::skip(&db.conn, Target::Outbox, event, audit)).await.unwrap();
            } else {
                soon("retry", repair::retry(&db.conn, Target::Outbox, event)).await.unwrap();
            }
        }
        soon("release", recorder.wait_for(24)).await;
        soon("ends of holds", db.until("SELECT count(*) FROM outbox_holds", 0)).await;
        for id in &ids {
            assert_eq!(recorder.sequences(&id.to_string()), [1, 2, 3, 4]);
        }
        // A second relay has its share of the lanes.
        let other = soon("a second relay", quick(&db.connect().await, recorder.clone()).start()).await.unwrap();
        soon("its lanes", other.status().wait_for(|status| status.lanes > 0)).await.unwrap();
        soon("stop", relay.stop()).await.unwrap();
        second.commit().await.unwrap();
        first.rollback().await.unwrap();
        soon("what was committed late", recorder.wait_for(27)).await;
        assert_eq!(recorder.sequences(&ids[2].to_string()), [1, 2, 3, 4, 5]);
        soon("marks", db.until("SELECT count(*) FROM outbox_pending", 0)).await;
        soon("stop", other.stop()).await.unwrap();
        assert_eq!(pending(&db).await, 0);
    }
}

each_database! {
    async fn cleanup_goes_on(db: TestDb) {
        if db.kind == Kind::Sqlite {
            return;
        }
        fixtures::create_tables(&db).await;
        let ids = orders(&db, 20, 5).await;
        db.run("DELETE FROM outbox_pending").await;
        age(&db, "outbox_events", "recorded_at", 2, "1 = 1").await;
        let open = left_open(&db, ids[7]).await;
        let relay = quick(&db.conn, Recorder::new())
            .retention(Retention::For(Duration::from_hours(1)))
            .cleanup_config(CleanupConfig::default().batch(7).interval(Duration::from_millis(50)))
            .start();
        let relay = soon("start", relay).await.unwrap();
        soon("cleanup", db.until("SELECT count(*) FROM outbox_events", 0)).await;
        open.commit().await.unwrap();
        soon("what was committed late", db.until("SELECT count(*) FROM outbox_pending", 0)).await;
        soon("stop", relay.stop()).await.unwrap();
        assert_eq!(db.count("SELECT count(*) FROM outbox_events").await, 3);
    }
}
