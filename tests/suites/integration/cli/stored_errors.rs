//! The stored kind of an error decides whether it is shown, and is itself invisible.

use outbox_runtime::{
    Consumer, Delivery, Tx,
    admin::repair::{self, RepairFilter, Target},
    consumer::safe,
};
use outbox_test_support::{
    TestDb,
    cli::outbox_ok,
    consumer::{Broker, event_of},
    wait::within,
};
use serde_json::{Value, json};

use crate::dashboard::CardCharged;

const BILLING: Target<'static> = Target::Consumer("billing");
const CARD: &str = "4111-secret";

/// Parks an event of each aggregate. The handler's error is the payload's `note`, with safe text if `cents` is not 0.
async fn park(db: &TestDb, payloads: Vec<Value>) {
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(async |event: CardCharged, _: Delivery, _: &Tx| {
        let error = anyhow::Error::msg(event.note);
        Err::<(), _>(if event.cents == 0 { error } else { error.context(safe(format!("HTTP {}", event.cents))) })
    });
    let (mut broker, source) = Broker::new();
    let running = tokio::spawn(consumer.run(source));
    for (index, payload) in payloads.into_iter().enumerate() {
        let mut event = event_of("card.charged", 1, &index.to_string(), 1);
        event.payload = payload;
        broker.settle(&event).await;
    }
    drop(broker);
    within(running).await.unwrap().unwrap();
}

fn failing_with(note: &str, cents: i64) -> Value {
    json!({ "cents": cents, "number": CARD, "note": note })
}

/// Returns the errors that `outbox parked list` prints, ordered by aggregate.
async fn listed(db: &TestDb, options: &[&str]) -> Vec<String> {
    let args = [&["parked", "list", "--consumer=billing", "--json"][..], options].concat();
    let mut events = outbox_ok(db, &args).await.json().as_array().unwrap().clone();
    events.sort_by_key(|event| event["aggregate_id"].to_string());
    events.iter().map(|event| event["error"].as_str().unwrap().to_owned()).collect()
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn handler_that_imitates_the_library_stays_hidden(db: TestDb) {
    let imitations = [
        "received sequence 3, but sequence 2 is missing",
        "unknown event type `",
        "`card.charged` version 1 does not match its schema at `",
        "the handler did not finish within `handler_timeout`",
        "[erased]",
        "[safe: [library]",
        "[safe: [other:",
        "[safe:",
    ]
    .map(|start| format!("{start} {CARD}] x"));
    park(&db, imitations.iter().map(|note| failing_with(note, 0)).collect()).await;
    for error in listed(&db, &[]).await {
        assert!(error.starts_with("[redacted: ") && error.ends_with("kind: other]"), "{error}");
    }
    assert_eq!(listed(&db, &["--reveal"]).await, imitations);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn explanation_is_hidden_after_an_older_release_has_overwritten_it(db: TestDb) {
    park(&db, vec![json!({ "cents": "many", "number": CARD, "note": "" })]).await;
    let explanation = listed(&db, &[]).await.remove(0);
    assert!(explanation.contains("does not match its schema at `cents`"), "{explanation}");

    for stored in [
        format!("received sequence {CARD}"),
        format!("[safe: library] {CARD}"),
        format!("the handler failed: [safe: [library] {CARD}"),
        format!("[safe: [future_kind] {CARD}"),
    ] {
        db.run(&format!("UPDATE outbox_consumer_parked SET last_error = '{stored}'")).await;
        let hidden = listed(&db, &[]).await.remove(0);
        assert!(hidden.starts_with("[redacted: ") && !hidden.contains(CARD), "{hidden}");
        assert!(listed(&db, &["--reveal"]).await[0].ends_with(CARD));
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn listings_filters_and_groups_omit_the_stored_kind(db: TestDb) {
    let note = "declined ".repeat(300);
    park(&db, vec![failing_with(&note, 503)]).await;
    let text: String = format!("HTTP 503: {note}").chars().take(2_000).collect();
    assert_eq!(
        db.texts("SELECT last_error FROM outbox_consumer_parked").await,
        [format!("[safe: [other: HTTP 503] {text}")]
    );
    let event = repair::list(&db.conn, BILLING, None, 10).await.unwrap().remove(0);
    let group = repair::groups(&db.conn, BILLING, &RepairFilter::default(), 10).await.unwrap().remove(0);
    assert_eq!([event.error.as_deref(), group.error.as_deref()], [Some(text.as_str()); 2]);
    let hidden = format!("[redacted: error group {}, kind: other] HTTP 503", group.error_group);
    assert_eq!(listed(&db, &[]).await, [hidden]);

    for (part, groups) in [("HTTP 503: declined", 1), ("safe", 0), ("other", 0), ("]", 0)] {
        let mut filter = RepairFilter::default();
        filter.error = Some(part);
        assert_eq!(repair::groups(&db.conn, BILLING, &filter, 10).await.unwrap().len(), groups, "{part}");
    }
}
