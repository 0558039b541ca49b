//! Relays with several routes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use outbox_runtime::{
    Envelope,
    admin::repair::{self, Audit, Change, Target},
    aggregate::save_all,
    event::SKIPPED_EVENT,
    transport::{PublishError, Publisher, Router},
};
use serde_json::json;

use super::{long_lease_relay, outage::Outage, pending, save_orders};
use crate::{
    fixtures,
    fixtures::order::Order,
    support::{
        TestDb,
        publisher::{Failing, Recorder},
    },
};

const AUDIT: Audit<'static> = Audit::new("ada", "not wanted");

async fn with_timeout<F: Future>(step: &str, future: F) -> F::Output {
    tokio::time::timeout(Duration::from_secs(25), future)
        .await
        .unwrap_or_else(|_| panic!("{step}: timed out after 25 s"))
}

/// Consumers on that route are waiting for the skipped sequence.
#[databases(sqlite, postgres, mariadb)]
async fn skip_marker_uses_route_of_original_event(db: TestDb) {
    fixtures::create_tables(&db).await;
    let id = save_orders(&db, 1, 3).await[0].to_string();
    let decide = |event: &Envelope| {
        if event.payload["by_cents"] == 1 { Err(PublishError::rejected("no")) } else { Ok(()) }
    };
    let (others, raises) = (Recorder::new(), Failing { recorder: Recorder::new(), decide });
    let router =
        Router::new(others.clone()).split_unordered(|event| event.event_type == "order.raised", raises.clone());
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

/// The original payload is buffered for an unavailable route when it is replaced.
#[databases(sqlite, postgres, mariadb)]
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
    repair::apply(
        &db.conn,
        Target::Outbox,
        event_id,
        None,
        crate::support::replace_json("order.raised", 1, &json!({ "by_cents": 2 })),
        AUDIT,
    )
    .await
    .unwrap();
    with_timeout("replacement", up.wait_for(2)).await;
    relay.stop().await.unwrap();
    assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
}

/// The combined backlog of the unavailable routes exceeds the buffer.
#[databases(sqlite, extended(postgres, mariadb))]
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
    let relay = long_lease_relay(&db.conn, router).fetch_size(20).start().await.unwrap();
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

/// A wrapper that forwards batches, but not `routes`.
struct Wrapper(Router);

impl Publisher for Wrapper {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        self.0.publish(event).await
    }
    async fn publish_batch(&self, events: &[Envelope]) -> (usize, Result<(), PublishError>) {
        self.0.publish_batch(events).await
    }
    fn max_batch_size(&self) -> usize {
        8
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn wrapper_that_hides_routes_does_not_misroute(db: TestDb) {
    fixtures::create_tables(&db).await;
    let id = save_orders(&db, 1, 20).await[0].to_string();
    let (odd, even) = (Recorder::new(), Recorder::new());
    let router =
        Router::new(odd.clone()).split_unordered(|event| event.context.aggregate_sequence % 2 == 0, even.clone());
    let relay = long_lease_relay(&db.conn, Wrapper(router)).start().await.unwrap();
    with_timeout("all events", relay.status().wait_for(|status| status.published == 20)).await.unwrap();
    relay.stop().await.unwrap();
    assert_eq!(odd.sequences(&id), (1..=19).step_by(2).collect::<Vec<i64>>());
    assert_eq!(even.sequences(&id), (2..=20).step_by(2).collect::<Vec<i64>>());
}

#[tokio::test]
async fn batch_with_several_routes_stops_at_the_first_failure() {
    let decide =
        |event: &Envelope| if event.event_type == "b.bad" { Err(PublishError::rejected("no")) } else { Ok(()) };
    let (first, second) = (Recorder::new(), Failing { recorder: Recorder::new(), decide });
    let router = Router::new(first.clone()).split_unordered(|event| event.event_type.starts_with('b'), second.clone());
    let events = ["a.one", "a.two", "b.good", "b.bad", "a.late"].map(|name| Envelope::new(name, 1, json!({})));
    let (acknowledged, result) = router.publish_batch(&events).await;
    assert!(result.is_err());
    assert_eq!((acknowledged, first.log().len(), second.recorder.log().len()), (3, 2, 1));
}
