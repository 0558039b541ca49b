//! The record of the events that retention has deleted.

use outbox_runtime::{admin::Cleanup, retention::Retention};

use super::policy::{HOUR, age, fast_cleanup, wait_for_cleanup};
use crate::{
    bus::fixture::{create_tables, open, until_empty, within},
    relay::long_lease_relay,
    support::{TestDb, publisher::Recorder},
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

#[databases(sqlite, postgres, mariadb)]
async fn all_types_expire_while_a_relay_deletes_on_acknowledgement(db: TestDb) {
    create_tables(&db).await;
    let relay = long_lease_relay(&db.conn, Recorder::new()).retention(Retention::None).cleanup_config(fast_cleanup());
    let relay = relay.start().await.unwrap();
    within(wait_for_cleanup(&mut relay.status())).await;
    assert_eq!(db.rows("outbox_expired").await, 0);

    let _ = open(&db, 1, 2).await;
    until_empty(&db, "outbox_events").await;
    within(wait_for_cleanup(&mut relay.status())).await;
    relay.stop().await.unwrap();
    let far_future = db.by_kind("16725225600000000", "'2500-01-01'", "'2500-01-01'");
    let unbounded = format!("SELECT count(*) FROM outbox_expired WHERE expired_until > {far_future}");
    assert_eq!(db.count(&unbounded).await, 1);

    Cleanup::older_than(HOUR).run(&db.conn).await.unwrap();
    assert_eq!(db.count(&unbounded).await, 0);
    assert_eq!(db.texts("SELECT event_type FROM outbox_expired").await, ["*"]);
}
