//! The statistics that `admin::unstable::backlog` provides for alerting.

use std::time::Duration;

use outbox_runtime::{Envelope, admin, transport::PublishError};
use outbox_test_support::{
    Kind, TestDb, fixtures,
    load::{FillSpec, fill, scale},
    publisher::{Failing, Recorder},
    relay::{fast_relay, hold_for_an_hour, save_orders},
};

#[databases(sqlite, postgres, mariadb)]
async fn backlog_reports_counts_and_ages_by_state(db: TestDb) {
    fixtures::create_tables(&db).await;
    let empty = admin::unstable::backlog(&db.conn).await.unwrap();
    assert_eq!((empty.pending, empty.is_estimated, empty.oldest, empty.parked), (0, false, None, 0));

    // Nine orders and ten tallies. The oldest events belong to the order that is quarantined below.
    let ids = save_orders(&db, 9, 3).await;
    fill(&db, FillSpec::new(1, 10, 1)).await;
    let hour_ago =
        db.by_kind("recorded_at - 3600000000", "recorded_at - interval '1 hour'", "recorded_at - INTERVAL 1 HOUR");
    let poison_id = ids[0].to_string();
    db.run(&format!("UPDATE outbox_events SET recorded_at = {hour_ago} WHERE aggregate_id = '{poison_id}'")).await;
    let is_hour_old = |age: Option<Duration>| age.is_some_and(|age| (3_600..3_700).contains(&age.as_secs()));
    let before = admin::unstable::backlog(&db.conn).await.unwrap();
    assert_eq!((before.pending, before.parked, before.quarantined, before.retrying()), (37, 0, 0, 0));
    assert!(is_hour_old(before.oldest) && !before.is_estimated, "{before:?}");

    hold_for_an_hour(&db, "aggregate_type = 'tally'").await;
    let decide = move |event: &Envelope| {
        if event.context.aggregate_id == poison_id { Err(PublishError::rejected("poison")) } else { Ok(()) }
    };
    let publisher = Failing { recorder: Recorder::new(), decide };
    let relay = fast_relay(&db.conn, publisher.clone()).start().await.unwrap();
    publisher.recorder.wait_for(24).await;
    relay.status().wait_for(|status| status.quarantined == 1 && status.caught_up).await.unwrap();
    relay.stop().await.unwrap();
    let after = admin::unstable::backlog(&db.conn).await.unwrap();
    assert_eq!((after.pending, after.parked, after.quarantined, after.retrying()), (13, 11, 1, 10));
    assert!(is_hour_old(after.oldest) && after.oldest_ready.is_none(), "{after:?}");
    // Holds that are being released do not count towards the age.
    db.run("UPDATE outbox_holds SET state = 'releasing'").await;
    assert_eq!(admin::unstable::backlog(&db.conn).await.unwrap().oldest, None);
}

/// The `sample` benchmark measures how long this takes.
#[databases(drills(sqlite, postgres, mariadb))]
async fn estimate_follows_a_growing_backlog(db: TestDb) {
    let (events, tolerance) = match db.kind {
        Kind::Sqlite => (scale(100_000, 1_000_000), 1.0),
        Kind::Postgres => (scale(200_000, 1_000_000), 1.05),
        Kind::MariaDb => (scale(100_000, 1_000_000), 2.5),
    };
    // Request an estimate early, so that a server which caches it fails the test.
    fill(&db, FillSpec::new(1, 10_000, 3)).await;
    admin::unstable::backlog(&db.conn).await.unwrap();
    fill(&db, FillSpec::new(20_000, 10_000, events / 10_000 - 3)).await;
    let backlog = admin::unstable::backlog(&db.conn).await.unwrap();
    #[allow(clippy::cast_precision_loss, reason = "a ratio")]
    let ratio = backlog.pending as f64 / events as f64;
    assert!((1.0 / tolerance..=tolerance).contains(&ratio), "{backlog:?}");
    assert!(backlog.oldest.is_some());
}
