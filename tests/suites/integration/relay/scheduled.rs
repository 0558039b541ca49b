//! Events scheduled with `emit_at`.

use std::time::Duration;

use chrono::Utc;
use outbox_runtime::{
    Envelope,
    admin::repair::{self, Target},
    aggregate::save_all,
    testing::advance_clock,
    transport::PublishError,
};

use super::{long_lease_relay, pending, save_orders};
use crate::{
    fixtures,
    fixtures::order::{Order, OrderRaised},
    support::{
        TestDb,
        publisher::{Failing, Recorder},
    },
};

#[databases(sqlite, postgres, mariadb)]
async fn scheduled_event_blocks_its_aggregate_until_due(db: TestDb) {
    fixtures::create_tables(&db).await;
    let at = Utc::now() + Duration::from_millis(700);
    let mut scheduled = Order::place(0);
    scheduled.raise(1);
    scheduled.emit_at(at, OrderRaised { by_cents: 2 });
    scheduled.raise(3);
    let saved = save_all(std::slice::from_mut(&mut scheduled), &db.conn).await.unwrap();
    let id = saved[0].id.to_string();
    let recorder = Recorder::new();
    let relay = long_lease_relay(&db.conn, recorder.clone()).start().await.unwrap();
    save_orders(&db, 20, 2).await;
    recorder.wait_for(42).await;
    // The count reaches 44 if the scheduled event is already due.
    relay.status().wait_for(|status| status.published >= 42 && status.caught_up).await.unwrap();
    let states =
        db.texts("SELECT state FROM outbox_status WHERE state <> 'published' ORDER BY aggregate_sequence").await;
    let seen = recorder.sequences(&id);
    if Utc::now() < at {
        assert_eq!(seen, [1, 2]);
        assert_eq!(states, ["scheduled", "waiting"]);
    }
    recorder.wait_for(44).await;
    assert!(Utc::now() >= at, "the event was published early");
    assert_eq!(recorder.sequences(&id), [1, 2, 3, 4]);
    relay.stop().await.unwrap();
    assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
}

#[databases(sqlite, postgres, mariadb)]
async fn scheduled_events_are_held_to_avoid_rescans(db: TestDb) {
    fixtures::create_tables(&db).await;
    let due_at = Utc::now() + Duration::from_hours(1);
    let mut scheduled: Vec<Order> = (0..300).map(|_| Order::place(0)).collect();
    for order in &mut scheduled {
        order.emit_at(due_at, OrderRaised { by_cents: 2 });
        order.raise(3);
    }
    save_all(&mut scheduled, &db.conn).await.unwrap();
    let recorder = Recorder::new();
    let relay = long_lease_relay(&db.conn, recorder.clone()).fetch_size(20).start().await.unwrap();
    save_orders(&db, 100, 2).await;
    recorder.wait_for(500).await;
    relay.status().wait_for(|status| status.published == 500 && status.caught_up).await.unwrap();
    relay.stop().await.unwrap();
    assert_eq!(db.count("SELECT count(*) FROM outbox_pending WHERE NOT held").await, 0);
    assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (600, 300));
}

/// The time that the event spent scheduled does not count as a delay.
#[databases(sqlite, extended(postgres, mariadb))]
async fn rejected_scheduled_event_is_held_since_its_due_time(db: TestDb) {
    fixtures::create_tables(&db).await;
    let hour = Duration::from_hours(1);
    let at = Utc::now() + hour;
    let mut scheduled = Order::place(0);
    scheduled.emit_at(at, OrderRaised { by_cents: 13 });
    scheduled.save(&db.conn).await.unwrap();
    let decide = |event: &Envelope| match event.context.aggregate_sequence {
        2 => Err(PublishError::rejected("poison")),
        _ => Ok(()),
    };
    let relay = long_lease_relay(&db.conn, Failing { recorder: Recorder::new(), decide }).start().await.unwrap();
    db.until("SELECT count(*) FROM outbox_holds WHERE state = 'scheduled'", 1).await;
    advance_clock(&db.conn, hour).await.unwrap();
    relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
    let held = repair::list(&db.conn, Target::Outbox, None, 1).await.unwrap();
    assert_eq!(held[0].since.timestamp_millis(), (at - hour).timestamp_millis());
    relay.stop().await.unwrap();
}

#[test]
fn schedule_is_clamped_to_year_9999() {
    let mut order = Order::place(0);
    order.emit_at(chrono::DateTime::<Utc>::MAX_UTC, OrderRaised { by_cents: 2 });
    let at = order.pending()[1].available_at().unwrap();
    assert_eq!(at.to_string(), "9999-12-31 23:59:59 UTC");
    order.discard();
}
