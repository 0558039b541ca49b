//! Events that may not be published before their time.

use std::time::Duration;

use chrono::Utc;
use outbox_runtime::{
    Envelope, PublishError,
    admin::repair::{self, Target},
    save_all,
    testing::advance_clock,
};

use super::{orders, patient, pending};
use crate::{
    fixtures,
    fixtures::order::{Order, OrderRaised},
    support::{
        TestDb, each_database,
        publisher::{Failing, Recorder},
    },
};

each_database! {
    async fn a_scheduled_event_and_what_follows_it_wait_for_its_time(db: TestDb) {
        fixtures::create_tables(&db).await;
        let at = Utc::now() + Duration::from_millis(700);
        let mut late = Order::place(0);
        late.raise(1);
        late.emit_at(at, OrderRaised { by_cents: 2 });
        late.raise(3);
        let saved = save_all(std::slice::from_mut(&mut late), &db.conn).await.unwrap();
        let id = saved[0].id.to_string();
        let recorder = Recorder::new();
        let relay = patient(&db.conn, recorder.clone()).start().await.unwrap();
        orders(&db, 20, 2).await;
        recorder.wait_for(42).await;
        // All 44, if its time has come by now.
        relay.status().wait_for(|status| status.published >= 42 && status.caught_up).await.unwrap();
        let states =
            db.texts("SELECT state FROM outbox_status WHERE state <> 'published' ORDER BY aggregate_sequence").await;
        let seen = recorder.sequences(&id);
        if Utc::now() < at {
            assert_eq!(seen, [1, 2]);
            assert_eq!(states, ["scheduled", "waiting"]);
        }
        recorder.wait_for(44).await;
        assert!(Utc::now() >= at, "not before its time");
        assert_eq!(recorder.sequences(&id), [1, 2, 3, 4]);
        relay.stop().await.unwrap();
        assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
    }
}

each_database! {
    async fn many_scheduled_events_are_not_read_again_and_again(db: TestDb) {
        fixtures::create_tables(&db).await;
        let far = Utc::now() + Duration::from_hours(1);
        let mut late: Vec<Order> = (0..300).map(|_| Order::place(0)).collect();
        for order in &mut late {
            order.emit_at(far, OrderRaised { by_cents: 2 });
            order.raise(3);
        }
        save_all(&mut late, &db.conn).await.unwrap();
        let recorder = Recorder::new();
        let relay = patient(&db.conn, recorder.clone()).batch(20).start().await.unwrap();
        orders(&db, 100, 2).await;
        recorder.wait_for(500).await;
        relay.status().wait_for(|status| status.published == 500 && status.caught_up).await.unwrap();
        relay.stop().await.unwrap();
        assert_eq!(db.count("SELECT count(*) FROM outbox_pending WHERE NOT held").await, 0);
        assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (600, 300));
    }
}

each_database! {
    /// It may have been scheduled long ago.
    async fn a_scheduled_event_that_is_refused_waits_since_its_time(db: TestDb) {
        fixtures::create_tables(&db).await;
        let hour = Duration::from_hours(1);
        let at = Utc::now() + hour;
        let mut late = Order::place(0);
        late.emit_at(at, OrderRaised { by_cents: 13 });
        late.save(&db.conn).await.unwrap();
        let judge = |event: &Envelope| match event.context.aggregate_sequence {
            2 => Err(PublishError::rejected("unlucky")),
            _ => Ok(()),
        };
        let relay = patient(&db.conn, Failing { recorder: Recorder::new(), judge }).start().await.unwrap();
        db.until("SELECT count(*) FROM outbox_holds WHERE state = 'scheduled'", 1).await;
        advance_clock(&db.conn, hour).await.unwrap();
        relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
        let held = repair::list(&db.conn, Target::Outbox, None, 1).await.unwrap();
        assert_eq!(held[0].since.timestamp_millis(), (at - hour).timestamp_millis());
        relay.stop().await.unwrap();
    }
}

#[test]
fn the_far_end_of_time_is_the_year_9999() {
    let mut order = Order::place(0);
    order.emit_at(chrono::DateTime::<Utc>::MAX_UTC, OrderRaised { by_cents: 2 });
    let at = order.pending()[1].available_at().unwrap();
    assert_eq!(at.to_string(), "9999-12-31 23:59:59 UTC");
    order.discard();
}
