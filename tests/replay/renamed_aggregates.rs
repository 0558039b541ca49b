//! Replays of aggregates that were renamed: counted under the former name, their later events stand under the new one.

use outbox_runtime::replay::{Replay, ReplayError, Selection};
use uuid::Uuid;

use crate::{
    fixtures,
    relay::orders,
    support::{TestDb, each_database, publisher::Recorder},
};

/// From this number on the events of the aggregate bear a name that comes before the former one in the log.
async fn rename(db: &TestDb, aggregate: Uuid, from: i64) {
    db.run(&format!(
        "UPDATE outbox_events SET aggregate_type = 'basket' WHERE aggregate_id = '{aggregate}' AND aggregate_sequence >= {from}"
    ))
    .await;
}

async fn published(db: &TestDb, events: i64) -> Vec<Uuid> {
    fixtures::create_tables(db).await;
    let ids = orders(db, 3, events).await;
    db.run("DELETE FROM outbox_pending").await;
    ids
}

each_database! {
    async fn the_former_name_goes_first(db: TestDb) {
        let ids = published(&db, 6).await;
        // In the middle of its life, and before its first event.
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
    async fn a_missing_beginning_is_noticed_under_the_new_name(db: TestDb) {
        let ids = published(&db, 4).await;
        rename(&db, ids[0], 1).await;
        rename(&db, ids[1], 3).await;
        let recorder = Recorder::new();
        let replay = || Replay::to_publisher(db.conn.clone(), Selection::of("basket"), recorder.clone());
        // The others' beginnings stand under the former name.
        assert_eq!(replay().run().await.unwrap().sent, 6);
        db.run(&format!("DELETE FROM outbox_events WHERE aggregate_id = '{}' AND aggregate_sequence = 1", ids[0])).await;
        let gap = replay().run().await;
        assert!(matches!(&gap, Err(ReplayError::HistoryGap { expected: 1, found: Some(2), .. })), "{gap:?}");
        // So is one that is looked for from the former name.
        let gap = Replay::to_publisher(db.conn.clone(), Selection::all(), recorder.clone()).run().await;
        assert!(matches!(&gap, Err(ReplayError::HistoryGap { expected: 1, found: Some(2), .. })), "{gap:?}");
    }
}
