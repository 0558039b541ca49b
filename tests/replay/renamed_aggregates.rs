//! Replays of renamed aggregates. The sequence counter keeps the old name, while later events use the new one.

use outbox_runtime::replay::{Replay, ReplayError, Selection};
use uuid::Uuid;

use crate::{
    fixtures,
    relay::save_orders,
    support::{TestDb, each_database, publisher::Recorder},
};

/// Renames the aggregate from sequence `from` onwards. The new name sorts before the old one.
async fn rename(db: &TestDb, aggregate: Uuid, from: i64) {
    db.run(&format!(
        "UPDATE outbox_events SET aggregate_type = 'basket' \
         WHERE aggregate_id = '{aggregate}' AND aggregate_sequence >= {from}"
    ))
    .await;
}

async fn published_orders(db: &TestDb, events: i64) -> Vec<Uuid> {
    fixtures::create_tables(db).await;
    let ids = save_orders(db, 3, events).await;
    db.run("DELETE FROM outbox_pending").await;
    ids
}

each_database! {
    async fn replay_keeps_order_across_rename(db: TestDb) {
        let ids = published_orders(&db, 6).await;
        // Rename one aggregate midway and another before its first event.
        rename(&db, ids[0], 4).await;
        rename(&db, ids[1], 1).await;
        let recorder = Recorder::new();
        let outcome = Replay::to_publisher(db.conn.clone(), Selection::all(), recorder.clone()).run().await.unwrap();
        assert_eq!((outcome.sent, outcome.held.len()), (18, 0));
        for id in ids {
            assert_eq!(recorder.sequences(&id.to_string()), [1, 2, 3, 4, 5, 6]);
        }
    }
}

each_database! {
    async fn missing_first_event_is_detected_after_rename(db: TestDb) {
        let ids = published_orders(&db, 4).await;
        rename(&db, ids[0], 1).await;
        rename(&db, ids[1], 3).await;
        let recorder = Recorder::new();
        let replay = || Replay::to_publisher(db.conn.clone(), Selection::of("basket"), recorder.clone());
        // Earlier events stored under the old name are not a gap.
        assert_eq!(replay().run().await.unwrap().sent, 6);
        db.run(&format!("DELETE FROM outbox_events WHERE aggregate_id = '{}' AND aggregate_sequence = 1", ids[0]))
            .await;
        let gap = replay().run().await;
        assert!(matches!(&gap, Err(ReplayError::HistoryGap { expected: 1, found: Some(2), .. })), "{gap:?}");
        // The gap is also detected when the selection includes the old name.
        let gap = Replay::to_publisher(db.conn.clone(), Selection::all(), recorder.clone()).run().await;
        assert!(matches!(&gap, Err(ReplayError::HistoryGap { expected: 1, found: Some(2), .. })), "{gap:?}");
    }
}
