//! The record of the events that retention has deleted.

use outbox_runtime::admin::Cleanup;
use outbox_test_support::{
    TestDb,
    database_transport::{create_tables, open},
    retention::{HOUR, age},
};

#[databases(sqlite, postgres, mariadb)]
async fn cleanup_records_the_latest_deleted_event_of_each_type(db: TestDb) {
    create_tables(&db).await;
    let _ = open(&db, 1, 6).await;
    for sequence in 1..=6 {
        age(&db, "outbox_events", "recorded_at", 10 - sequence, &format!("aggregate_sequence = {sequence}")).await;
    }
    db.run("CREATE TABLE saved AS SELECT event_id, event_type, recorded_at, aggregate_sequence n FROM outbox_events")
        .await;
    // The first event has its own type. Deleting the second after the fourth must not move the time back.
    for (published, deleted, latest, types) in [("3, 4", 2, "4", 1), ("1, 2", 2, "1, 4", 2), ("5", 1, "1, 5", 2)] {
        let ids = format!("SELECT event_id FROM saved WHERE n IN ({published})");
        db.run(&format!("DELETE FROM outbox_pending WHERE event_id IN ({ids})")).await;
        assert_eq!(Cleanup::older_than(HOUR).run(&db.conn).await.unwrap().deleted, deleted);
        let matching = format!(
            "SELECT count(*) FROM outbox_expired x JOIN saved s ON s.event_type = x.event_type \
             WHERE s.recorded_at = x.expired_until AND s.n IN ({latest})"
        );
        assert_eq!((db.count(&matching).await, db.rows("outbox_expired").await), (types, types));
    }
}
