//! An open application transaction does not block the relay, repairs or cleanup.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use outbox_runtime::{
    Envelope, RetryPolicy,
    admin::repair::{Audit, Change, EventRepair, Target},
    aggregate::NotCancelSafe,
    retention::{CleanupConfig, Retention},
    transport::PublishError,
};
use outbox_test_support::{
    RETRY, TestDb,
    fixtures::{self, order::Order},
    publisher::{Failing, Recorder},
    relay::{fast_relay, pending, save_orders},
    retention::age,
};
use sea_orm::{DatabaseTransaction, TransactionTrait as _};
use uuid::Uuid;

/// Well below MariaDB's lock wait timeout of 50 s.
const TIMEOUT: Duration = Duration::from_secs(30);

async fn with_timeout<F: Future>(step: &str, future: F) -> F::Output {
    tokio::time::timeout(TIMEOUT, future).await.unwrap_or_else(|_| panic!("{step}: blocked by an open transaction"))
}

/// Saves a new and an existing order and returns the open transaction.
async fn save_uncommitted(db: &TestDb, existing: Uuid) -> DatabaseTransaction {
    let tx = db.conn.begin().await.unwrap();
    let mut new = Order::place(1);
    new.raise(2);
    new.save(&NotCancelSafe(&tx)).await.unwrap();
    let mut order = Order::read(&tx, existing).await.unwrap();
    order.raise(77);
    order.save(&NotCancelSafe(&tx)).await.unwrap();
    tx
}

/// SQLite allows only one writer at a time.
#[databases(postgres, extended(mariadb))]
async fn open_transaction_does_not_block_holds_repairs_or_handover(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 6, 4).await;
    let failing = ids[1].to_string();
    let poison = ids[2].to_string();
    let skipped = ids[3].to_string();
    let is_bad = Arc::new(AtomicBool::new(true));
    let bad = Arc::clone(&is_bad);
    let recorder = Recorder::new();
    let decide = move |event: &Envelope| {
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
    // One transaction begins before the relay starts and one after the holds exist. Both write to held aggregates.
    let first = save_uncommitted(&db, ids[1]).await;
    let relay = fast_relay(&db.conn, Failing { recorder: recorder.clone(), decide })
        .rejection_threshold(1_000)
        .retries(
            RetryPolicy::default().max_attempts(1_000).backoff(Duration::from_millis(10), Duration::from_millis(50)),
        )
        .start();
    let relay = with_timeout("start", relay).await.unwrap();
    with_timeout("healthy aggregates", recorder.wait_for(12)).await;
    with_timeout("quarantine", relay.status().wait_for(|status| status.quarantined == 2)).await.unwrap();
    let mut events = Vec::new();
    for aggregate in [ids[2], ids[3]] {
        let head = format!("SELECT CAST(event_id AS text) FROM outbox_holds WHERE sequence_id = '{aggregate}'");
        events.push((aggregate, db.texts(&head).await[0].parse().unwrap()));
    }
    let second = save_uncommitted(&db, ids[2]).await;
    is_bad.store(false, Ordering::SeqCst);
    let audit = Audit::new("ada", "not wanted");
    for (aggregate, event) in events {
        if aggregate == ids[3] {
            with_timeout("skip", EventRepair::new(Target::Outbox, event, Change::Skip).apply(&db.conn, audit))
                .await
                .unwrap();
        } else {
            with_timeout("retry", EventRepair::new(Target::Outbox, event, Change::Retry).apply(&db.conn, RETRY))
                .await
                .unwrap();
        }
    }
    with_timeout("release", recorder.wait_for(24)).await;
    with_timeout("hold deletion", db.until("SELECT count(*) FROM outbox_holds", 0)).await;
    for id in &ids {
        assert_eq!(recorder.sequences(&id.to_string()), [1, 2, 3, 4]);
    }
    let other =
        with_timeout("start of second relay", fast_relay(&db.connect().await, recorder.clone()).start()).await.unwrap();
    with_timeout("handover", other.status().wait_for(|status| status.lanes > 0)).await.unwrap();
    with_timeout("stop", relay.stop()).await.unwrap();
    second.commit().await.unwrap();
    first.rollback().await.unwrap();
    with_timeout("late commit", recorder.wait_for(27)).await;
    assert_eq!(recorder.sequences(&ids[2].to_string()), [1, 2, 3, 4, 5]);
    with_timeout("completions", db.until("SELECT count(*) FROM outbox_pending", 0)).await;
    with_timeout("stop", other.stop()).await.unwrap();
    assert_eq!(pending(&db).await, 0);
}

#[databases(postgres, extended(mariadb))]
async fn open_transaction_does_not_block_cleanup(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 20, 5).await;
    db.run("DELETE FROM outbox_pending").await;
    age(&db, "outbox_events", "recorded_at", 2, "1 = 1").await;
    let open = save_uncommitted(&db, ids[7]).await;
    let relay = fast_relay(&db.conn, Recorder::new())
        .retention(Retention::For(Duration::from_hours(1)))
        .cleanup_config(CleanupConfig::default().delete_batch_size(7).interval(Duration::from_millis(50)))
        .start();
    let relay = with_timeout("start", relay).await.unwrap();
    with_timeout("cleanup", db.until("SELECT count(*) FROM outbox_events", 0)).await;
    open.commit().await.unwrap();
    with_timeout("late commit", db.until("SELECT count(*) FROM outbox_pending", 0)).await;
    with_timeout("stop", relay.stop()).await.unwrap();
    assert_eq!(db.count("SELECT count(*) FROM outbox_events").await, 3);
}
