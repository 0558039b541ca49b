//! Repairs that race with a publish: a repair that succeeds always takes effect.

use std::{sync::Arc, time::Duration};

use outbox_runtime::{
    Envelope,
    admin::{
        AdminError,
        repair::{Audit, Change, EventRepair, Target},
    },
    testing::fault::{Fault, FaultPoint, arm},
    transport::{Destination, PublishError, Publisher},
};
use outbox_test_support::{
    RETRY, TestDb, assert_error,
    fixtures::{self, order::Order},
    publisher::Recorder,
    relay::{fast_relay, long_lease_relay, pending},
    replace_json,
};
use serde_json::{Value, json};
use tokio::sync::{Mutex, mpsc, watch};
use uuid::Uuid;

const AUDIT: Audit<'static> = Audit::new("ada", "the amount was wrong");

type Response = Result<(), PublishError>;

/// Lets the test supply the result for each event with `by_cents == 13`. Accepts all other events.
#[derive(Clone)]
struct ScriptedPublisher {
    recorder: Recorder,
    attempts: watch::Sender<usize>,
    responses: Arc<Mutex<mpsc::UnboundedReceiver<Response>>>,
}

impl ScriptedPublisher {
    fn new() -> (Self, mpsc::UnboundedSender<Response>) {
        let (responder, responses) = mpsc::unbounded_channel();
        let responses = Arc::new(Mutex::new(responses));
        (Self { recorder: Recorder::new(), attempts: watch::Sender::new(0), responses }, responder)
    }

    async fn wait_for_attempts(&self, count: usize) {
        self.attempts.subscribe().wait_for(|attempts| *attempts >= count).await.unwrap();
    }

    fn payloads(&self) -> Vec<(i64, Value)> {
        let log = self.recorder.log();
        log.into_iter().map(|event| (event.context.aggregate_sequence, event.payload)).collect()
    }
}

impl Publisher for ScriptedPublisher {
    async fn publish(&self, event: &Envelope) -> Response {
        if event.payload["by_cents"] == 13 {
            self.attempts.send_modify(|attempts| *attempts += 1);
            // Simulate an outage once the test has dropped the sender.
            let response = self.responses.lock().await.recv().await;
            response.unwrap_or_else(|| Err(PublishError::unavailable("down")))?;
        }
        self.recorder.record(event);
        Ok(())
    }

    fn destination(&self) -> Destination {
        Destination::unchecked()
    }
}

/// Saves an order with three events and returns the ID of the second, which `ScriptedPublisher` intercepts.
async fn save_poison_event(db: &TestDb) -> Uuid {
    fixtures::create_tables(db).await;
    let mut order = Order::place(0);
    order.raise(13);
    order.raise(1);
    let event_id = order.pending()[1].event_id();
    order.save(&db.conn).await.unwrap();
    event_id
}

fn rejected() -> Response {
    Err(PublishError::rejected("poison"))
}

#[databases(sqlite, postgres, mariadb)]
async fn replacement_is_published_after_original_is_acknowledged(db: TestDb) {
    let event_id = save_poison_event(&db).await;
    let (publisher, responder) = ScriptedPublisher::new();
    let relay = long_lease_relay(&db.conn, publisher.clone()).start().await.unwrap();
    responder.send(rejected()).unwrap();
    relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
    EventRepair::new(Target::Outbox, event_id, Change::Retry).apply(&db.conn, RETRY).await.unwrap();
    publisher.wait_for_attempts(2).await;
    EventRepair::new(Target::Outbox, event_id, replace_json("order.raised", 1, &json!({ "by_cents": 14 })))
        .apply(&db.conn, AUDIT)
        .await
        .unwrap();
    responder.send(Ok(())).unwrap();
    publisher.recorder.wait_for(4).await;
    let raised = |by: i64| json!({ "by_cents": by });
    assert_eq!(publisher.payloads()[1..], [(2, raised(13)), (2, raised(14)), (3, raised(1))]);
    relay.stop().await.unwrap();
    assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn replacement_is_published_after_original_is_rejected(db: TestDb) {
    let event_id = save_poison_event(&db).await;
    let (publisher, responder) = ScriptedPublisher::new();
    let relay = long_lease_relay(&db.conn, publisher.clone()).start().await.unwrap();
    responder.send(rejected()).unwrap();
    relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
    EventRepair::new(Target::Outbox, event_id, Change::Retry).apply(&db.conn, RETRY).await.unwrap();
    publisher.wait_for_attempts(2).await;
    EventRepair::new(Target::Outbox, event_id, replace_json("order.raised", 1, &json!({ "by_cents": 14 })))
        .apply(&db.conn, AUDIT)
        .await
        .unwrap();
    responder.send(rejected()).unwrap();
    publisher.recorder.wait_for(3).await;
    assert_eq!(publisher.payloads()[1..], [(2, json!({ "by_cents": 14 })), (3, json!({ "by_cents": 1 }))]);
    assert_eq!(relay.status().borrow().quarantined, 1);
    relay.stop().await.unwrap();
    assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn replacement_during_outage_is_published_after_recovery(db: TestDb) {
    let event_id = save_poison_event(&db).await;
    let (publisher, responder) = ScriptedPublisher::new();
    let relay = long_lease_relay(&db.conn, publisher.clone()).start().await.unwrap();
    responder.send(rejected()).unwrap();
    relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
    EventRepair::new(Target::Outbox, event_id, Change::Retry).apply(&db.conn, RETRY).await.unwrap();
    publisher.wait_for_attempts(2).await;
    responder.send(Err(PublishError::unavailable("down"))).unwrap();
    relay.status().wait_for(|status| status.broker_unavailable).await.unwrap();
    EventRepair::new(Target::Outbox, event_id, replace_json("order.raised", 1, &json!({ "by_cents": 14 })))
        .apply(&db.conn, AUDIT)
        .await
        .unwrap();
    // The relay may retry the original payload any number of times. Fail all of those attempts.
    drop(responder);
    publisher.recorder.wait_for(3).await;
    assert_eq!(publisher.payloads()[1..], [(2, json!({ "by_cents": 14 })), (3, json!({ "by_cents": 1 }))]);
    relay.stop().await.unwrap();
    assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn scan_and_prefetch_apply_repairs(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut order = Order::place(0);
    (1..40).for_each(|by| order.raise(by));
    order.save(&db.conn).await.unwrap();
    let insert = "INSERT INTO outbox_repairs (event_id, kind, payload, schema_version, actor, reason) SELECT event_id,";
    for sequence in [2, 33] {
        let sql = format!(
            "{insert} 'replace', '{{\"by_cents\": 0}}', 1, 'ada', 'x' FROM outbox_events \
             WHERE aggregate_sequence = {sequence}"
        );
        db.run(&sql).await;
    }
    db.run(&format!("{insert} 'skip', '{{}}', 1, 'ada', 'x' FROM outbox_events WHERE aggregate_sequence = 40")).await;
    let recorder = Recorder::new();
    // This batch size limits an aggregate queue to five events, so most events are prefetched by sequence.
    let relay = fast_relay(&db.conn, recorder.clone()).fetch_size(20).start().await.unwrap();
    recorder.wait_for(40).await;
    relay.stop().await.unwrap();
    let log = recorder.log();
    assert_eq!([1, 32].map(|nth| log[nth].payload["by_cents"].clone()), [0, 0]);
    assert_eq!(
        (log[2].payload["by_cents"].clone(), &*log[39].event_type),
        (json!(2), outbox_runtime::event::SKIPPED_EVENT)
    );
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn published_event_cannot_be_replaced_or_skipped(db: TestDb) {
    let event_id = save_poison_event(&db).await;
    let (publisher, responder) = ScriptedPublisher::new();
    let relay = long_lease_relay(&db.conn, publisher.clone()).start().await.unwrap();
    responder.send(rejected()).unwrap();
    relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
    relay.stop().await.unwrap();
    db.run(&format!("DELETE FROM outbox_pending WHERE event_id = '{event_id}'")).await;
    let replaced =
        EventRepair::new(Target::Outbox, event_id, replace_json("order.raised", 1, &json!({ "by_cents": 14 })))
            .apply(&db.conn, AUDIT)
            .await;
    assert_error!(replaced, Err(AdminError::NotFound), "not quarantined");
    let skipped = EventRepair::new(Target::Outbox, event_id, Change::Skip).apply(&db.conn, AUDIT).await;
    assert_error!(skipped, Err(AdminError::NotFound), "not quarantined");
    assert_eq!(db.rows("outbox_repairs").await, 0);
    // A retry still releases the blocked event.
    EventRepair::new(Target::Outbox, event_id, Change::Retry).apply(&db.conn, RETRY).await.unwrap();
    let relay = long_lease_relay(&db.conn, publisher.clone()).start().await.unwrap();
    publisher.recorder.wait_for(2).await;
    relay.stop().await.unwrap();
    assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
}

/// The hold commits but the operation times out, so the relay writes it again.
#[databases(extended(sqlite, postgres, mariadb))]
#[ignore = "arms a process-wide fault; requires nextest"]
async fn repeated_hold_write_does_not_undo_repair(db: TestDb) {
    let event_id = save_poison_event(&db).await;
    let (publisher, responder) = ScriptedPublisher::new();
    // The delay exceeds the relay's database timeout.
    let mut delay = arm(FaultPoint::AfterHold, Fault::Delay(Duration::from_secs(5)), 1);
    let relay = fast_relay(&db.conn, publisher.clone()).start().await.unwrap();
    responder.send(Err(PublishError::rejected("no"))).unwrap();
    delay.reached().await;
    EventRepair::new(Target::Outbox, event_id, Change::Retry).apply(&db.conn, RETRY).await.unwrap();
    tokio::time::timeout(Duration::from_secs(30), publisher.wait_for_attempts(2))
        .await
        .expect("the event was not retried");
    responder.send(Ok(())).unwrap();
    publisher.recorder.wait_for(3).await;
    relay.stop().await.unwrap();
}
