//! Relays with several routes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use outbox_runtime::{
    Envelope, PublishError, Publisher as _, Router, SKIPPED_EVENT,
    admin::repair::{self, Audit, Change, Target},
    save_all,
};
use serde_json::json;

use super::{long_lease_relay, outage::Outage, pending, save_orders};
use crate::{
    fixtures,
    fixtures::order::Order,
    support::{
        TestDb, each_database,
        publisher::{Failing, Recorder},
    },
};

const AUDIT: Audit<'static> = Audit::new("ada", "not wanted");

async fn with_timeout<F: Future>(step: &str, future: F) -> F::Output {
    tokio::time::timeout(Duration::from_secs(25), future)
        .await
        .unwrap_or_else(|_| panic!("{step}: timed out after 25 s"))
}

each_database! {
    /// Consumers on that route are waiting for the skipped sequence.
    async fn skip_marker_uses_route_of_original_event(db: TestDb) {
        fixtures::create_tables(&db).await;
        let id = save_orders(&db, 1, 3).await[0].to_string();
        let decide = |event: &Envelope| {
            if event.payload["by_cents"] == 1 { Err(PublishError::rejected("no")) } else { Ok(()) }
        };
        let (others, raises) = (Recorder::new(), Failing { recorder: Recorder::new(), decide });
        let router = Router::new(others.clone()).split_unordered(|event| event.event_type == "order.raised", raises.clone());
        let relay = long_lease_relay(&db.conn, router).start().await.unwrap();
        relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
        let event_id = repair::list(&db.conn, Target::Outbox, None, 1).await.unwrap()[0].event_id;
        repair::apply(&db.conn, Target::Outbox, event_id, None, Change::Skip, AUDIT).await.unwrap();
        with_timeout("skip marker", raises.recorder.wait_for(2)).await;
        assert_eq!((others.sequences(&id), raises.recorder.sequences(&id)), (vec![1], vec![2, 3]));
        assert_eq!(raises.recorder.log()[0].event_type, SKIPPED_EVENT);
        relay.stop().await.unwrap();
        assert_eq!(pending(&db).await, 0);
    }
}

each_database! {
    /// The original payload is buffered for an unavailable route when it is replaced.
    async fn replaced_event_is_rerouted_immediately(db: TestDb) {
        fixtures::create_tables(&db).await;
        save_orders(&db, 1, 2).await;
        let is_unavailable = Arc::new(AtomicBool::new(false));
        let unavailable = Arc::clone(&is_unavailable);
        let decide = move |_: &Envelope| {
            Err(if unavailable.load(Ordering::SeqCst) {
                PublishError::unavailable("down")
            } else {
                PublishError::rejected("no")
            })
        };
        let (up, down) = (Recorder::new(), Failing { recorder: Recorder::new(), decide });
        let router = Router::new(up.clone()).split_unordered(|event| event.payload["by_cents"] == 1, down);
        // Prevent retries for the duration of the test.
        let never = Duration::from_hours(1);
        let relay = long_lease_relay(&db.conn, router).backoff(never, never).start().await.unwrap();
        let mut status = relay.status();
        status.wait_for(|status| status.quarantined == 1 && status.published == 1).await.unwrap();
        let event_id = repair::list(&db.conn, Target::Outbox, None, 1).await.unwrap()[0].event_id;
        is_unavailable.store(true, Ordering::SeqCst);
        repair::apply(&db.conn, Target::Outbox, event_id, None, Change::Retry, crate::support::RETRY).await.unwrap();
        status.wait_for(|status| status.paused_routes == 1 && status.in_memory == 1).await.unwrap();
        repair::apply(&db.conn, Target::Outbox, event_id, None, crate::support::replace_json("order.raised", 1, &json!({ "by_cents": 2 })), AUDIT).await.unwrap();
        with_timeout("replacement", up.wait_for(2)).await;
        relay.stop().await.unwrap();
        assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
    }
}

each_database! {
    /// The combined backlog of the unavailable routes exceeds the buffer.
    async fn many_unavailable_routes_do_not_block_healthy_route(db: TestDb) {
        const UNAVAILABLE_ROUTES: i64 = 12;
        fixtures::create_tables(&db).await;
        let mut waiting: Vec<Order> = (0..UNAVAILABLE_ROUTES * 10).map(|nth| Order::place(nth / 10 + 1)).collect();
        save_all(&mut waiting, &db.conn).await.unwrap();
        let (up, down) = (Recorder::new(), Outage::new());
        let mut router = Router::new(up.clone());
        for route in 1..=UNAVAILABLE_ROUTES {
            router = router.split_unordered(move |event| event.payload["total_cents"] == route, down.clone());
        }
        let relay = long_lease_relay(&db.conn, router).batch(20).start().await.unwrap();
        with_timeout("paused routes", relay.status().wait_for(|status| status.paused_routes == 12)).await.unwrap();
        for nth in 1..=5 {
            Order::place(0).save(&db.conn).await.unwrap();
            with_timeout("new order", up.wait_for(nth)).await;
        }
        down.is_down.store(false, Ordering::SeqCst);
        down.recorder.wait_for(waiting.len()).await;
        relay.stop().await.unwrap();
        assert_eq!(pending(&db).await, 0);
    }
}

fn event_of(aggregate_type: &str, event_type: &str) -> Envelope {
    let mut event = Envelope::new(event_type, 1, json!({}));
    event.context.aggregate_type = aggregate_type.into();
    event
}

#[test]
fn sequence_keeps_its_route_across_event_types_and_renames() {
    let router = Router::new(Recorder::new()).when(|key| key.name == "item", Recorder::new());
    let mut renamed = event_of("article", "item.paid");
    renamed.context.sequence_name = Some("item".into());
    let events = [event_of("item", "item.placed"), event_of("item", "audit.viewed"), renamed, event_of("user", "a")];
    assert_eq!(events.map(|event| router.route(&event)), [1, 1, 1, 0]);
}

/// The relay forms batches and detects outages per route.
#[test]
fn nested_routers_have_distinct_routes() {
    let inner = Router::new(Recorder::new()).when(|key| key.name == "b", Recorder::new());
    let router = Router::new(inner).when(|key| key.name == "c", Recorder::new());
    assert_eq!(router.routes(), 3);
    assert_eq!(["a", "b", "c"].map(|name| router.route(&event_of(name, "any"))), [0, 1, 2]);
}
