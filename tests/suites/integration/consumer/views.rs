//! Consumers whose types and versions differ from the producer's.

use outbox_runtime::{
    Envelope,
    admin::repair::{Audit, EventRepair, Target},
    aggregate::NotCancelSafe,
    event::{COMPATIBLE_VERSION_HEADER, CloudEvents, DecodeError},
    prelude::*,
};
use outbox_test_support::{
    ConsumerBuilderExt as _, TestDb,
    consumer::{Added, Broker, add, effects, event_of, fast_retries, last_errors, make_ledger, parked, until},
    publisher::{Failing, Recorder},
    relay::long_lease_relay,
    replace,
    wait::within,
};
use serde_json::json;

const TYPE: &str = "view.paid";
const AUDIT: Audit<'static> = Audit::new("ada", "wrong amount");

/// The producer's event. Readers of version 2 can read it.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "view.paid", version = 4)]
#[changed(in = 2, retyped(amount: i32))]
#[changed(in = 3, added(note = None), compatible)]
#[changed(in = 4, added(till = None), compatible)]
pub struct Paid {
    amount: i64,
    note: Option<String>,
    till: Option<u32>,
}

#[aggregate(name = "view_till", key = String, events(Paid))]
pub struct Till;

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "view.paid", version = 2, since = 2)]
struct Recent {
    amount: i64,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "view.paid", version = 3, since = 2)]
#[changed(in = 3, added(note = None), compatible)]
struct Noted {
    amount: i64,
    note: Option<String>,
}

#[derive(Debug, PartialEq)]
struct Credit(u64);

impl TryFrom<Paid> for Credit {
    type Error = std::num::TryFromIntError;

    fn try_from(paid: Paid) -> Result<Self, Self::Error> {
        paid.amount.try_into().map(Self)
    }
}

#[derive(Debug, PartialEq, EventSet)]
enum Billing {
    #[event(from = Paid)]
    Credit(Credit),
}

async fn add_recent(paid: Recent, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
    add::<1>(Added { amount: paid.amount }, delivery, tx).await
}

fn compatible_with(oldest: &str, mut event: Envelope) -> Envelope {
    event.context.headers.insert(COMPATIBLE_VERSION_HEADER.into(), oldest.into());
    event
}

#[test]
fn mapping_reads_every_version_of_the_producer() {
    let decode = |version, amount: i64| Billing::decode(&Envelope::new(TYPE, version, json!({ "amount": amount })));
    for version in 1..=4 {
        assert_eq!(decode(version, 7).unwrap(), [Billing::Credit(Credit(7))]);
    }
    assert!(matches!(decode(5, 7), Err(DecodeError::NewerVersion { found: 5, known: 4, .. })));
    assert!(matches!(decode(4, -7), Err(DecodeError::Upcast { .. })));
}

#[test]
fn changelog_starts_at_since() {
    let load = |version| Noted::load(&event_of(TYPE, version, "a", 7));
    assert!(matches!(load(1), Err(DecodeError::OlderVersion { found: 1, oldest: 2, .. })));
    assert_eq!((load(2).unwrap().amount, load(3).unwrap().amount), (7, 7));
}

#[test]
fn compatible_version_survives_encoding() {
    for codec in [CloudEvents::default(), CloudEvents::default().structured()] {
        let message = codec.encode(&compatible_with("2", event_of(TYPE, 4, "a", 7)));
        let event = CloudEvents::decode(message.attributes, &message.content_type, &message.body).unwrap();
        assert_eq!(Recent::load(&event).unwrap().amount, 7);
    }
}

#[test]
fn false_claim_needs_upgrade_and_reveals_no_values() {
    let mut raw = compatible_with("2", event_of(TYPE, 5, "a", 1));
    raw.payload = json!({ "amount": "secret", "card": "secret" });
    let error = Recent::load(&raw).unwrap_err();
    assert!(matches!(error, DecodeError::NewerVersion { found: 5, known: 2, .. }), "{error:?}");
    assert!(!format!("{raw:?}").contains("secret"));
}

#[databases(sqlite, postgres, mariadb)]
async fn only_compatible_newer_versions_are_applied(db: TestDb) {
    make_ledger(&db.conn).await;
    let (mut broker, source) = Broker::new();
    tokio::spawn(Consumer::builder(db.conn.clone(), "billing").on(add_recent).run(source));
    for oldest in ["1", "2"] {
        broker.settle(&compatible_with(oldest, event_of(TYPE, 4, oldest, 1))).await;
        assert_eq!(effects(&db.conn, oldest).await, [1]);
    }
    for oldest in ["3", "0", "9", "x"] {
        broker.settle(&compatible_with(oldest, event_of(TYPE, 4, oldest, 1))).await;
        assert_eq!(parked(&db.conn, oldest).await, ["1 newer_version 0"]);
    }
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn older_event_is_quarantined_until_replaced_by_compatible_version(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").retries(fast_retries()).on(add_recent);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    let old = event_of(TYPE, 1, "a", 1);
    broker.settle(&old).await;
    assert_eq!(parked(&db.conn, "a").await, ["1 quarantined 1"]);
    assert!(last_errors(&db.conn, "a").await[0].contains("oldest supported version 2"));

    let target = Target::Consumer("billing");
    EventRepair::new(target, old.context.event_id, replace(&Paid::default())).apply(&db.conn, AUDIT).await.unwrap();
    until(&mut status, |status| status.applied == 1).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn skipped_older_event_is_counted_and_advances_position(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing")
        .park_unknown_types(true)
        .skip_older_versions(true)
        .effects(async |_: Recent, _: Delivery, _: Effects| Ok(()))
        .on(add_recent);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event_of(TYPE, 1, "a", 1)).await;
    broker.settle(&event_of(TYPE, 2, "a", 2)).await;
    until(&mut status, |status| (status.unhandled, status.applied) == (1, 1)).await;
    assert_eq!(effects(&db.conn, "a").await, [2]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn skipped_older_event_reaches_handlers_that_read_it(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing")
        .skip_older_versions(true)
        .on(add_recent)
        .on(async |_: Envelope, delivery: Delivery, tx: &Tx| add::<1>(Added { amount: 1 }, delivery, tx).await);
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event_of(TYPE, 1, "a", 1)).await;
    assert_eq!(effects(&db.conn, "a").await, [1]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn published_header_matches_version_after_repair(db: TestDb) {
    let tx = db.begin().await;
    let rejected = ["a", "b", "c"].map(|till| (till, Paid { amount: 13, ..Paid::default() }));
    let stored = Till::append_all(&NotCancelSafe(&tx), rejected).await.unwrap();
    tx.commit().await.unwrap();
    let recorder = Recorder::new();
    let decide = |event: &Envelope| match event.payload["amount"].as_i64() {
        Some(13) => Err(PublishError::rejected("unlucky")),
        _ => Ok(()),
    };
    let relay = long_lease_relay(&db.conn, Failing { recorder: recorder.clone(), decide }).start().await.unwrap();
    within(relay.status().wait_for(|status| status.quarantined == 3)).await.unwrap();

    EventRepair::new(Target::Outbox, stored[0].event_id, replace(&Paid::default()))
        .apply(&db.conn, AUDIT)
        .await
        .unwrap();
    EventRepair::new(Target::Outbox, stored[1].event_id, replace(&Recent { amount: 1 }))
        .apply(&db.conn, AUDIT)
        .await
        .unwrap();
    let noted = Noted { amount: 1, note: None };
    EventRepair::new(Target::Outbox, stored[2].event_id, replace(&noted)).apply(&db.conn, AUDIT).await.unwrap();
    recorder.wait_for(3).await;
    relay.stop().await.unwrap();
    let log = recorder.log();
    for (version, oldest) in [(4, Some("2")), (2, None), (3, Some("2"))] {
        let event = log.iter().find(|event| event.schema_version == version).unwrap();
        assert_eq!(event.context.headers.get(COMPATIBLE_VERSION_HEADER).map(String::as_str), oldest);
    }
}
