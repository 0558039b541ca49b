//! Relays with several ways out.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use outbox_runtime::{
    Envelope, PublishError, Router, SKIPPED_EVENT,
    admin::repair::{self, Audit, Target},
    save_all,
};
use serde_json::json;

use super::{orders, outage::Outage, patient, pending};
use crate::{
    fixtures,
    fixtures::order::Order,
    support::{
        TestDb, each_database,
        publisher::{Failing, Recorder},
    },
};

const AUDIT: Audit<'static> = Audit { actor: "ada", reason: "not wanted" };

async fn soon<F: Future>(what: &str, future: F) -> F::Output {
    tokio::time::timeout(Duration::from_secs(25), future).await.unwrap_or_else(|_| panic!("{what}: not within 25 s"))
}

each_database! {
    /// The consumers there wait for its number.
    async fn the_marker_of_a_skipped_event_goes_the_way_of_the_event(db: TestDb) {
        fixtures::create_tables(&db).await;
        let id = orders(&db, 1, 3).await[0].to_string();
        let judge = |event: &Envelope| {
            if event.payload["by_cents"] == 1 { Err(PublishError::rejected("no")) } else { Ok(()) }
        };
        let (others, raises) = (Recorder::new(), Failing { recorder: Recorder::new(), judge });
        let router = Router::new(others.clone()).when(|event| event.event_type == "order.raised", raises.clone());
        let relay = patient(&db.conn, router).start().await.unwrap();
        relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
        let event_id = repair::list(&db.conn, Target::Outbox, None, 1).await.unwrap()[0].event_id;
        repair::skip(&db.conn, Target::Outbox, event_id, AUDIT).await.unwrap();
        soon("the marker", raises.recorder.wait_for(2)).await;
        assert_eq!((others.sequences(&id), raises.recorder.sequences(&id)), (vec![1], vec![2, 3]));
        assert_eq!(raises.recorder.log()[0].event_type, SKIPPED_EVENT);
        relay.stop().await.unwrap();
        assert_eq!(pending(&db).await, 0);
    }
}

each_database! {
    /// It waited in memory for a way that is closed.
    async fn a_replaced_event_takes_its_new_way_at_once(db: TestDb) {
        fixtures::create_tables(&db).await;
        orders(&db, 1, 2).await;
        let is_away = Arc::new(AtomicBool::new(false));
        let away = Arc::clone(&is_away);
        let judge = move |_: &Envelope| {
            Err(if away.load(Ordering::SeqCst) { PublishError::unavailable("away") } else { PublishError::rejected("no") })
        };
        let (up, down) = (Recorder::new(), Failing { recorder: Recorder::new(), judge });
        let router = Router::new(up.clone()).when(|event| event.payload["by_cents"] == 1, down);
        // Nobody tries it again while this test runs.
        let never = Duration::from_hours(1);
        let relay = patient(&db.conn, router).backoff(never, never).start().await.unwrap();
        let mut status = relay.status();
        status.wait_for(|status| status.quarantined == 1 && status.published == 1).await.unwrap();
        let event_id = repair::list(&db.conn, Target::Outbox, None, 1).await.unwrap()[0].event_id;
        is_away.store(true, Ordering::SeqCst);
        repair::retry(&db.conn, Target::Outbox, event_id).await.unwrap();
        status.wait_for(|status| status.paused_routes == 1 && status.in_memory == 1).await.unwrap();
        repair::replace_json(&db.conn, Target::Outbox, event_id, json!({ "by_cents": 2 }), AUDIT).await.unwrap();
        soon("the replacement", up.wait_for(2)).await;
        relay.stop().await.unwrap();
        assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
    }
}

each_database! {
    /// What waited for them filled the memory together.
    async fn many_closed_ways_stop_no_open_one(db: TestDb) {
        const CLOSED: i64 = 12;
        fixtures::create_tables(&db).await;
        let mut waiting: Vec<Order> = (0..CLOSED * 10).map(|nth| Order::place(nth / 10 + 1)).collect();
        save_all(&mut waiting, &db.conn).await.unwrap();
        let (up, down) = (Recorder::new(), Outage::new());
        let mut router = Router::new(up.clone());
        for way in 1..=CLOSED {
            router = router.when(move |event| event.payload["total_cents"] == way, down.clone());
        }
        let relay = patient(&db.conn, router).batch(20).start().await.unwrap();
        soon("all pauses", relay.status().wait_for(|status| status.paused_routes == 12)).await.unwrap();
        for nth in 1..=5 {
            Order::place(0).save(&db.conn).await.unwrap();
            soon("an order", up.wait_for(nth)).await;
        }
        down.is_down.store(false, Ordering::SeqCst);
        down.recorder.wait_for(waiting.len()).await;
        relay.stop().await.unwrap();
        assert_eq!(pending(&db).await, 0);
    }
}
