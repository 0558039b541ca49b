//! CloudEvents that no outbox produced.

use std::collections::BTreeSet;

use outbox_runtime::{
    Consumer, Delivery, DomainEvent, Envelope, Projection, Tx,
    admin::{
        RebuildError,
        repair::{self, Audit, Change, EventRepair, RepairFilter, Target},
    },
    consumer::{ConsumerBuilder, ConsumerStatus},
    event::{CloudEventError, CloudEvents},
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, RETRY, TestDb,
    cli::{outbox, outbox_ok},
    consumer::{
        Added, Broker, add, effects, event, fast_retries, last_errors, make_ledger, parked,
        shop::{book, shop},
        until,
    },
    projection::rebuild_running,
    wait::within,
};
use serde_json::{Value, json};
use tokio::sync::watch;
use tracing_subscriber::util::SubscriberInitExt as _;

const BILLING: Target<'static> = Target::Consumer("billing");

/// Decodes a minimal structured event with the given changes, sent without a content type.
fn decode(changes: &Value) -> Result<Envelope, CloudEventError> {
    let mut event = json!({ "specversion": "1.0", "id": "A234-1234-1234", "source": "/bank", "type": "ledger.added" });
    event.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    CloudEvents::decode(Vec::<(String, String)>::new(), "", event.to_string().as_bytes())
}

/// Returns an event with a fixed subject, and therefore a fixed ordering key.
fn foreign(id: &str) -> Envelope {
    decode(&json!({ "id": id, "subject": "f", "data": { "amount": 1 } })).unwrap()
}

fn start(db: &TestDb, configure: fn(ConsumerBuilder) -> ConsumerBuilder) -> (Broker, watch::Receiver<ConsumerStatus>) {
    let consumer = configure(Consumer::builder(db.conn.clone(), "billing"))
        .accept_foreign_events(true)
        .batch_size(8)
        .retries(fast_retries())
        .on(async |event: Added, delivery: Delivery, tx: &Tx| {
            let id = delivery.headers().get("id").cloned().unwrap_or_default();
            anyhow::ensure!(!id.starts_with("broken") && (id != "flaky" || delivery.attempt() > 1), "failed");
            add(event, delivery, tx).await
        });
    let (broker, source) = Broker::new();
    let status = consumer.status();
    tokio::spawn(consumer.run(source));
    (broker, status)
}

#[test]
fn event_id_depends_only_on_source_and_id() {
    let id = |changes: Value| decode(&changes).unwrap().context.event_id;
    assert_eq!(id(json!({})).to_string(), "b1b5ddfe-203b-5185-886a-bd5ab97ffec4");
    assert_eq!(id(json!({})), id(json!({ "subject": "a", "time": null, "sequence": "007" })));
    assert_ne!(id(json!({ "source": "/a", "id": "bc" })), id(json!({ "source": "/ab", "id": "c" })));
}

#[test]
fn ordering_keys_are_bounded() {
    let key = |id: u32| decode(&json!({ "id": id.to_string() })).unwrap().context.ordering_key().to_string();
    let keys: BTreeSet<String> = (0..3000).map(key).collect();
    assert!((900..=1024).contains(&keys.len()), "{}", keys.len());
}

#[test]
fn malformed_event_is_rejected() {
    for changes in [
        json!({ "id": "" }),
        json!({ "id": 7 }),
        json!({ "source": null }),
        json!({ "specversion": "0.3" }),
        json!({ "time": "yesterday" }),
        json!({ "time": "2026-01-02T03:04:05" }),
        json!({ "sequencename": "order", "sequenceid": "42" }),
        json!({ "data_base64": "?" }),
        json!({ "data_base64": "e30=", "data": {} }),
        json!({ "type": "outbox.skipped" }),
    ] {
        assert!(decode(&changes).is_err(), "{changes}");
    }
}

#[test]
fn common_extensions_do_not_imply_an_outbox() {
    for id in ["1", "01900000-0000-7000-8000-000000000001"] {
        for mut changes in [
            json!({ "aggregatetype": "order" }),
            json!({ "aggregatetype": "order", "sequence": "3", "producerid": "bank" }),
            json!({ "sequence": "3", "schemaversion": 1 }),
        ] {
            changes["id"] = id.into();
            let context = decode(&changes).unwrap().context;
            assert!(context.is_foreign(), "{changes}");
            assert_eq!(context.event_id, foreign(id).context.event_id);
        }
    }
}

#[test]
fn offset_needs_no_colon() {
    for time in ["2026-01-02T03:04:05+0000", "2026-01-02T08:34:05.000+0530", "2026-01-02T01:04:05-02"] {
        let occurred_at = decode(&json!({ "time": time })).unwrap().context.occurred_at;
        assert_eq!(occurred_at.to_rfc3339(), "2026-01-02T03:04:05+00:00", "{time}");
    }
}

#[databases(sqlite)]
async fn event_with_an_aggregate_type_or_a_short_offset_is_applied_once(db: TestDb) {
    make_ledger(&db.conn).await;
    let (mut broker, _status) = start(&db, |consumer| consumer);
    for (id, name, value) in [("1", "aggregatetype", "order"), ("2", "time", "2026-01-02T03:04:05+0000")] {
        let event = decode(&json!({ "id": id, name: value, "subject": "f", "data": { "amount": 1 } })).unwrap();
        broker.settle(&event).await;
        broker.settle(&event).await;
    }
    assert_eq!(effects(&db.conn, "f").await.len(), 2);
}

#[test]
fn damaged_outbox_event_is_not_foreign() {
    let extensions = ["aggregatetype", "sequence", "schemaversion", "sequencename", "sequenceid"];
    let custom = CloudEvents::default().source("/shop");
    let cases = [(custom.clone(), 0..1), (custom.clone(), 1..2), (custom, 0..4), (CloudEvents::default(), 0..5)];
    for (format, lost) in cases {
        let mut message = format.encode(&event("a", 1));
        let lost = &extensions[lost];
        message.attributes.retain(|(name, _)| !lost.contains(&&**name));
        assert!(CloudEvents::decode(message.attributes, &message.content_type, &message.body).is_err(), "{lost:?}");
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn foreign_events_are_independent_while_others_stay_ordered(db: TestDb) {
    make_ledger(&db.conn).await;
    let (mut broker, mut status) = start(&db, |consumer| consumer);
    broker.settle(&event("a", 2)).await;
    for id in ["broken 1", "broken 2", "flaky", "1", "2", "1", "broken 1"] {
        broker.settle(&foreign(id)).await;
    }
    broker.settle(&event("a", 1)).await;
    let status = until(&mut status, |status| status.applied == 5 && status.quarantined == 2).await;
    assert_eq!((status.duplicates, status.conflicts, status.out_of_order), (2, 0, 0));
    assert_eq!(effects(&db.conn, "f").await.len(), 3);
    assert_eq!(effects(&db.conn, "a").await, [1, 2]);
    assert_eq!(db.count("SELECT count(*) FROM outbox_consumer_positions").await, 2);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn concurrent_instances_apply_a_foreign_event_once(db: TestDb) {
    make_ledger(&db.conn).await;
    let (mut first, _) = start(&db, |consumer| consumer.quarantine_gaps(true));
    let (mut second, _) = start(&db, ConsumerBuilder::unordered);
    for event in ["1", "2", "3"].map(foreign) {
        tokio::join!(first.settle(&event), second.settle(&event));
    }
    assert_eq!(effects(&db.conn, "f").await.len(), 3);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn events_quarantined_before_the_opt_in_can_be_retried(db: TestDb) {
    make_ledger(&db.conn).await;
    let (mut broker, source) = Broker::new();
    let running = tokio::spawn(Consumer::builder(db.conn.clone(), "billing").on(add::<1>).run(source));
    let skipped = foreign("skipped");
    broker.settle(&skipped).await;
    let audit = Audit::new("ada", "sent by mistake");
    EventRepair::new(BILLING, skipped.context.event_id, Change::Skip).apply(&db.conn, audit).await.unwrap();
    for id in ["1", "2", "1", "skipped"] {
        broker.settle(&foreign(id)).await;
    }
    drop(broker);
    within(running).await.unwrap().unwrap();
    assert_eq!(parked(&db.conn, "f").await, ["1 quarantined 1"; 2]);
    assert!(last_errors(&db.conn, "f").await[0].contains("accept_foreign_events"));
    // A position would prevent rebuilds.
    assert_eq!(db.count("SELECT count(*) FROM outbox_consumer_positions WHERE last_sequence > 0").await, 0);

    assert_eq!(repair::retry_all(&db.conn, BILLING, &RepairFilter::default(), RETRY).await.unwrap(), 2);
    let (mut broker, mut status) = start(&db, |consumer| consumer);
    until(&mut status, |status| status.applied == 2).await;
    broker.settle(&foreign("1")).await;
    assert_eq!(effects(&db.conn, "f").await.len(), 2);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rebuild_is_refused_even_after_inbox_rows_expire(db: TestDb) {
    shop(&db, 1, 1).await;
    let billing = || {
        Projection::builder(db.conn.clone(), "billing")
            .table("ledger")
            .order_by_aggregate()
            .outbox(db.conn.clone())
            .on(add::<1>)
            .on(book)
    };
    let (mut broker, source) = Broker::new();
    tokio::spawn(billing().accept_foreign_events(true).run(source));
    broker.settle(&foreign("1")).await;
    db.run("DELETE FROM outbox_consumer_processed").await;
    let result = rebuild_running(&db, "billing").await;
    let Err(RebuildError::IncompleteHistory(problem)) = &result else { panic!("{result:?}") };
    assert!(problem.contains("outbox:foreign"), "{problem}");
}

#[derive(Debug, serde::Serialize, serde::Deserialize, schemars::JsonSchema, DomainEvent)]
#[event(type = "foreign.uploaded", version = 1, formerly = "s3:Put/x")]
struct Uploaded {
    bytes: Option<u32>,
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn cli_shows_the_attributes_and_replaces_an_event_with_a_foreign_type_name(db: TestDb) {
    let (mut broker, source) = Broker::new();
    let running = tokio::spawn(Consumer::builder(db.conn.clone(), "billing").on(add::<1>).run(source));
    let event = decode(&json!({ "type": "s3:Put/x" })).unwrap();
    broker.settle(&event).await;
    drop(broker);
    within(running).await.unwrap().unwrap();
    let id = event.context.event_id.to_string();
    let shown = outbox_ok(&db, &["parked", "show", &id, "--consumer=billing", "--json"]).await.json();
    assert_eq!(shown["headers"]["source"], "/bank");
    assert_eq!(shown["headers"]["id"], "A234-1234-1234");

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "{}").unwrap();
    let mut args = vec!["parked", "replace", &id, "--consumer=billing", "--actor=ada", "--reason=fix", "--yes"];
    args.extend(["--payload", file.path().to_str().unwrap(), "--schemas=."]);
    let refused = outbox(&db, &args).await;
    assert!(refused.stderr.contains("omit --schemas"), "{refused:?}");
    args.pop();
    outbox_ok(&db, &args).await;
}

#[tokio::test]
async fn quarantine_log_does_not_report_a_blocked_aggregate() {
    let db = TestDb::new(Kind::Sqlite).await;
    let log = tempfile::NamedTempFile::new().unwrap();
    let _guard = tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).with_ansi(false).finish().set_default();
    let (mut broker, mut status) = start(&db, |consumer| consumer);
    broker.settle(&foreign("broken")).await;
    until(&mut status, |status| status.quarantined == 1).await;
    let text = std::fs::read_to_string(log.path()).unwrap();
    assert!(text.contains("foreign event quarantined") && !text.contains("aggregate are parked"), "{text}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn concurrent_duplicates_with_different_subjects_are_not_write_errors(db: TestDb) {
    make_ledger(&db.conn).await;
    let (mut broker, status) = start(&db, |consumer| consumer);
    for id in 0..20 {
        for subject in ["a", "b"] {
            let event = json!({ "id": id.to_string(), "subject": subject, "data": { "amount": 1 } });
            broker.deliver(&decode(&event).unwrap()).await;
        }
        broker.acknowledged().await;
        broker.acknowledged().await;
    }
    let status = *status.borrow();
    assert_eq!((status.applied, status.duplicates, status.write_errors), (20, 20, 0));
}
