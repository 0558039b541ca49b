//! Repairs that are made while the event is on its way: what was promised is published.

use std::{sync::Arc, time::Duration};

use outbox_runtime::{
    Envelope, PoisonPolicy, PublishError, Publisher, RetryPolicy,
    admin::repair::{self, Audit, RepairError, Target},
    testing::fault::{Fault, FaultPoint, arm},
};
use serde_json::{Value, json};
use tokio::sync::{Mutex, mpsc, watch};
use uuid::Uuid;

use super::{patient, pending, quick};
use crate::{
    fixtures,
    fixtures::order::Order,
    support::{TestDb, each_database, publisher::Recorder},
};

const AUDIT: Audit<'static> = Audit { actor: "ada", reason: "the amount was wrong" };

type Answer = Result<(), PublishError>;

/// Raises by 13 cents wait for an answer of the test; all else is taken.
#[derive(Clone)]
struct Asking {
    recorder: Recorder,
    asked: watch::Sender<usize>,
    answers: Arc<Mutex<mpsc::UnboundedReceiver<Answer>>>,
}

impl Asking {
    fn new() -> (Self, mpsc::UnboundedSender<Answer>) {
        let (answer, answers) = mpsc::unbounded_channel();
        let answers = Arc::new(Mutex::new(answers));
        (Self { recorder: Recorder::new(), asked: watch::Sender::new(0), answers }, answer)
    }

    async fn is_asked(&self, times: usize) {
        self.asked.subscribe().wait_for(|asked| *asked >= times).await.unwrap();
    }

    fn payloads(&self) -> Vec<(i64, Value)> {
        let log = self.recorder.log();
        log.into_iter().map(|event| (event.context.aggregate_sequence, event.payload)).collect()
    }
}

impl Publisher for Asking {
    async fn publish(&self, event: &Envelope) -> Answer {
        if event.payload["by_cents"] == 13 {
            self.asked.send_modify(|asked| *asked += 1);
            // Without a test that answers, it is away.
            let answer = self.answers.lock().await.recv().await;
            answer.unwrap_or_else(|| Err(PublishError::unavailable("down")))?;
        }
        self.recorder.record(event);
        Ok(())
    }
}

/// An order of which the second event is in question; that event.
async fn unlucky(db: &TestDb) -> Uuid {
    fixtures::create_tables(db).await;
    let mut order = Order::place(0);
    order.raise(13);
    order.raise(1);
    let event_id = order.pending()[1].event_id();
    order.save(&db.conn).await.unwrap();
    event_id
}

fn rejected() -> Answer {
    Err(PublishError::rejected("unlucky"))
}

each_database! {
    async fn a_replacement_goes_after_the_old_payload_was_taken(db: TestDb) {
        let event_id = unlucky(&db).await;
        let (publisher, answer) = Asking::new();
        let relay = patient(&db.conn, publisher.clone()).start().await.unwrap();
        answer.send(rejected()).unwrap();
        relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
        repair::retry(&db.conn, Target::Outbox, event_id).await.unwrap();
        publisher.is_asked(2).await;
        repair::replace_json(&db.conn, Target::Outbox, event_id, json!({ "by_cents": 14 }), AUDIT).await.unwrap();
        answer.send(Ok(())).unwrap();
        publisher.recorder.wait_for(4).await;
        let raised = |by: i64| json!({ "by_cents": by });
        assert_eq!(publisher.payloads()[1..], [(2, raised(13)), (2, raised(14)), (3, raised(1))]);
        relay.stop().await.unwrap();
        assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
    }
}

each_database! {
    async fn a_replacement_is_tried_after_the_old_payload_was_refused(db: TestDb) {
        let event_id = unlucky(&db).await;
        let (publisher, answer) = Asking::new();
        let relay = patient(&db.conn, publisher.clone()).start().await.unwrap();
        answer.send(rejected()).unwrap();
        relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
        repair::retry(&db.conn, Target::Outbox, event_id).await.unwrap();
        publisher.is_asked(2).await;
        repair::replace_json(&db.conn, Target::Outbox, event_id, json!({ "by_cents": 14 }), AUDIT).await.unwrap();
        answer.send(rejected()).unwrap();
        publisher.recorder.wait_for(3).await;
        assert_eq!(publisher.payloads()[1..], [(2, json!({ "by_cents": 14 })), (3, json!({ "by_cents": 1 }))]);
        assert_eq!(relay.status().borrow().quarantined, 1);
        relay.stop().await.unwrap();
        assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
    }
}

each_database! {
    async fn the_relay_skips_nothing_that_was_replaced_meanwhile(db: TestDb) {
        let event_id = unlucky(&db).await;
        let (publisher, answer) = Asking::new();
        let retries = RetryPolicy::default().max_attempts(2).delays(Duration::from_millis(5), Duration::from_millis(5));
        let relay = patient(&db.conn, publisher.clone()).poison(PoisonPolicy::Skip).retries(retries).start().await.unwrap();
        answer.send(Err(PublishError::rejected_retryable("later"))).unwrap();
        publisher.is_asked(2).await;
        repair::replace_json(&db.conn, Target::Outbox, event_id, json!({ "by_cents": 14 }), AUDIT).await.unwrap();
        answer.send(rejected()).unwrap();
        publisher.recorder.wait_for(3).await;
        assert_eq!(publisher.payloads()[1..], [(2, json!({ "by_cents": 14 })), (3, json!({ "by_cents": 1 }))]);
        relay.stop().await.unwrap();
        assert_eq!(db.texts("SELECT actor FROM outbox_repairs WHERE kind = 'replace'").await, ["ada"]);
    }
}

each_database! {
    async fn a_replacement_made_during_an_outage_goes_when_it_ends(db: TestDb) {
        let event_id = unlucky(&db).await;
        let (publisher, answer) = Asking::new();
        let relay = patient(&db.conn, publisher.clone()).start().await.unwrap();
        answer.send(rejected()).unwrap();
        relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
        repair::retry(&db.conn, Target::Outbox, event_id).await.unwrap();
        publisher.is_asked(2).await;
        answer.send(Err(PublishError::unavailable("down"))).unwrap();
        relay.status().wait_for(|status| status.paused_routes == 1).await.unwrap();
        repair::replace_json(&db.conn, Target::Outbox, event_id, json!({ "by_cents": 14 }), AUDIT).await.unwrap();
        // It may be on its way again, more than once.
        drop(answer);
        publisher.recorder.wait_for(3).await;
        assert_eq!(publisher.payloads()[1..], [(2, json!({ "by_cents": 14 })), (3, json!({ "by_cents": 1 }))]);
        relay.stop().await.unwrap();
        assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
    }
}

each_database! {
    async fn whoever_reads_an_event_reads_it_repaired(db: TestDb) {
        fixtures::create_tables(&db).await;
        let mut order = Order::place(0);
        (1..40).for_each(|by| order.raise(by));
        order.save(&db.conn).await.unwrap();
        let insert =
            "INSERT INTO outbox_repairs (event_id, kind, payload, schema_version, actor, reason) SELECT event_id,";
        for sequence in [2, 33] {
            let sql = format!("{insert} 'replace', '{{\"by_cents\": 0}}', 1, 'ada', 'x' FROM outbox_events WHERE aggregate_sequence = {sequence}");
            db.run(&sql).await;
        }
        db.run(&format!("{insert} 'skip', '{{}}', 1, 'ada', 'x' FROM outbox_events WHERE aggregate_sequence = 40")).await;
        let recorder = Recorder::new();
        // Lines of five events: most of them are fetched by number.
        let relay = quick(&db.conn, recorder.clone()).batch(20).start().await.unwrap();
        recorder.wait_for(40).await;
        relay.stop().await.unwrap();
        let log = recorder.log();
        assert_eq!([1, 32].map(|nth| log[nth].payload["by_cents"].clone()), [0, 0]);
        assert_eq!((log[2].payload["by_cents"].clone(), &*log[39].event_type), (json!(2), outbox_runtime::SKIPPED_EVENT));
    }
}

each_database! {
    async fn what_was_published_cannot_be_replaced_any_more(db: TestDb) {
        let event_id = unlucky(&db).await;
        let (publisher, answer) = Asking::new();
        let relay = patient(&db.conn, publisher.clone()).start().await.unwrap();
        answer.send(rejected()).unwrap();
        relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
        relay.stop().await.unwrap();
        db.run(&format!("DELETE FROM outbox_pending WHERE event_id = '{event_id}'")).await;
        let replaced = repair::replace_json(&db.conn, Target::Outbox, event_id, json!({ "by_cents": 14 }), AUDIT).await;
        assert!(matches!(replaced, Err(RepairError::NotHeld(_))), "{replaced:?}");
        let skipped = repair::skip(&db.conn, Target::Outbox, event_id, AUDIT).await;
        assert!(matches!(skipped, Err(RepairError::NotHeld(_))), "{skipped:?}");
        assert_eq!(db.rows("outbox_repairs").await, 0);
        // What waits behind it can be let go all the same.
        repair::retry(&db.conn, Target::Outbox, event_id).await.unwrap();
        let relay = patient(&db.conn, publisher.clone()).start().await.unwrap();
        publisher.recorder.wait_for(2).await;
        relay.stop().await.unwrap();
        assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
    }
}

each_database! {
    ignore = "arms a process-wide fault; requires nextest";
    /// The answer to a hold is lost, so the relay writes it once more.
    async fn a_hold_that_is_written_twice_takes_back_no_repair(db: TestDb) {
        let event_id = unlucky(&db).await;
        let (publisher, answers) = Asking::new();
        // For longer than the relay waits.
        let mut lost = arm(FaultPoint::AfterHold, Fault::Delay(Duration::from_secs(5)), 1);
        let relay = quick(&db.conn, publisher.clone()).start().await.unwrap();
        answers.send(Err(PublishError::rejected("no"))).unwrap();
        lost.reached().await;
        repair::retry(&db.conn, Target::Outbox, event_id).await.unwrap();
        tokio::time::timeout(Duration::from_secs(30), publisher.is_asked(2)).await.expect("it is tried again");
        answers.send(Ok(())).unwrap();
        publisher.recorder.wait_for(3).await;
        relay.stop().await.unwrap();
    }
}
