//! The in-process commit signal, with polling as the fallback.

use std::time::{Duration, Instant};

use outbox_runtime::{BoxError, aggregate::NotCancelSafe, transact};
use outbox_test_support::{
    Kind, TestDb,
    fixtures::{self, order::Order},
    publisher::Recorder,
    relay::fast_relay,
};
use sea_orm::TransactionTrait as _;

const NEVER: Duration = Duration::from_hours(1);

#[databases(sqlite, postgres, mariadb)]
async fn commit_in_same_process_wakes_relay(db: TestDb) {
    fixtures::create_tables(&db).await;
    let recorder = Recorder::new();
    let relay = fast_relay(&db.conn, recorder.clone()).lease(NEVER).poll_interval(NEVER, NEVER).start().await.unwrap();
    relay.status().wait_for(|status| status.caught_up).await.unwrap();
    let started = Instant::now();
    for round in 1..=10 {
        Order::place(1).save(&db.conn).await.unwrap();
        recorder.wait_for(2 * round - 1).await;
        transact(&db.conn, async |tx| {
            Order::place(1).save(tx).await?;
            Ok::<_, BoxError>(())
        })
        .await
        .unwrap();
        recorder.wait_for(2 * round).await;
    }
    assert!(started.elapsed() < Duration::from_secs(20));
    relay.stop().await.unwrap();
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn save_in_caller_transaction_triggers_fast_polling(db: TestDb) {
    fixtures::create_tables(&db).await;
    let recorder = Recorder::new();
    let relay = fast_relay(&db.conn, recorder.clone())
        .lease(NEVER)
        .poll_interval(Duration::from_millis(5), NEVER)
        .start()
        .await
        .unwrap();
    relay.status().wait_for(|status| status.caught_up).await.unwrap();
    for round in 1..=5 {
        let tx = db.conn.begin().await.unwrap();
        Order::place(1).save(&NotCancelSafe(&tx)).await.unwrap();
        tx.commit().await.unwrap();
        recorder.wait_for(round).await;
    }
    relay.stop().await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn polling_finds_commit_without_signal(kind: Kind) {
    let db = TestDb::new(kind).await;
    let recorder = Recorder::new();
    let relay = fast_relay(&db.conn, recorder.clone()).start().await.unwrap();
    relay.status().wait_for(|status| status.caught_up).await.unwrap();
    // Plain SQL bypasses the in-process signal.
    let id = "00000000-0000-7000-8000-0000000000aa";
    let json = "'{\"by_cents\": 1}'";
    let now = if kind == Kind::Sqlite { "0" } else { "now()" };
    db.run(&format!(
        "INSERT INTO outbox_events (producer_id, sequence_name, sequence_id, \
           event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, \
         schema_version, payload, occurred_at)
         VALUES ((SELECT producer_id FROM outbox_meta), 'order', 'x', \
           '{id}', 'order', 'x', 1, 'order.raised', 1, {json}, {now})"
    ))
    .await;
    db.run(&format!("INSERT INTO outbox_pending (lane, event_id) VALUES (3, '{id}')")).await;
    recorder.wait_for(1).await;
    relay.stop().await.unwrap();
}
