//! Replays of renamed aggregates. The sequence counter keeps the old name, while later events use the new one.

use outbox_runtime::replay::{Replay, ReplayError, Selection};
use outbox_test_support::{TestDb, fixtures, publisher::Recorder, relay::save_orders};
use uuid::Uuid;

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

#[databases(sqlite, postgres, mariadb)]
async fn replay_keeps_order_across_rename(db: TestDb) {
    let ids = published_orders(&db, 6).await;
    // Rename one aggregate midway and another before its first event.
    rename(&db, ids[0], 4).await;
    rename(&db, ids[1], 1).await;
    let recorder = Recorder::new();
    let outcome = Replay::publish(db.conn.clone(), Selection::all(), recorder.clone()).run().await.unwrap();
    assert_eq!((outcome.sent, outcome.held.len()), (18, 0));
    for id in ids {
        assert_eq!(recorder.sequences(&id.to_string()), [1, 2, 3, 4, 5, 6]);
    }
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn missing_first_event_is_detected_after_rename(db: TestDb) {
    let ids = published_orders(&db, 4).await;
    rename(&db, ids[0], 1).await;
    rename(&db, ids[1], 3).await;
    let recorder = Recorder::new();
    let replay = || Replay::publish(db.conn.clone(), Selection::of("basket"), recorder.clone());
    assert_eq!(replay().run().await.unwrap().sent, 12);
    db.run(&format!("DELETE FROM outbox_events WHERE aggregate_id = '{}' AND aggregate_sequence = 1", ids[0])).await;
    let gap = replay().run().await;
    assert!(matches!(&gap, Err(ReplayError::HistoryGap { expected: 1, found: Some(2), .. })), "{gap:?}");
    // The gap is also detected when the selection includes the old name.
    let gap = Replay::publish(db.conn.clone(), Selection::all(), recorder.clone()).run().await;
    assert!(matches!(&gap, Err(ReplayError::HistoryGap { expected: 1, found: Some(2), .. })), "{gap:?}");
}

/// Returns three orders. The first was saved during a rolling deploy: only its events 4 and 6 have the new name.
async fn orders_after_rolling_deploy(db: &TestDb) -> Vec<Uuid> {
    let ids = published_orders(db, 6).await;
    rename(db, ids[0], 4).await;
    db.run("UPDATE outbox_events SET aggregate_type = 'order' WHERE aggregate_sequence = 5").await;
    ids
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn either_name_replays_whole_sequences_after_rolling_deploy(db: TestDb) {
    let ids = orders_after_rolling_deploy(&db).await;
    let cases = [
        (Selection::all(), &ids[..]),
        (Selection::of("order"), &ids[..]),
        (Selection::of("basket"), &ids[..]),
        (Selection::all().aggregate(ids[0].to_string()), &ids[..1]),
        (Selection::of("order").aggregate(ids[0].to_string()), &ids[..1]),
        (Selection::of("basket").aggregate(ids[0].to_string()), &ids[..1]),
        (Selection::of("basket").aggregate(ids[2].to_string()), &ids[2..]),
    ];
    for (selection, selected) in cases {
        let recorder = Recorder::new();
        let replay = Replay::publish(db.conn.clone(), selection.clone(), recorder.clone());
        assert_eq!(replay.run().await.unwrap().sent, selection.count(&db.conn).await.unwrap());
        assert_eq!(recorder.log().len(), selected.len() * 6, "{selection:?}");
        assert!(recorder.log().iter().all(|event| event.context.ordering_key().name == "order"));
        for id in selected {
            assert_eq!(recorder.sequences(&id.to_string()), [1, 2, 3, 4, 5, 6], "{selection:?}");
        }
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn deleted_sequence_is_detected_under_new_name_before_sending(db: TestDb) {
    let ids = orders_after_rolling_deploy(&db).await;
    db.run(&format!("DELETE FROM outbox_events WHERE aggregate_id = '{}'", ids[2])).await;
    for selection in [Selection::of("basket"), Selection::of("basket").aggregate(ids[2].to_string())] {
        let recorder = Recorder::new();
        let gap = Replay::publish(db.conn.clone(), selection, recorder.clone()).run().await;
        assert!(matches!(&gap, Err(ReplayError::HistoryGap { expected: 1, found: None, .. })), "{gap:?}");
        assert_eq!(recorder.log().len(), 0);
    }
}
