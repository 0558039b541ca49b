//! The readers that receive a change event or see its values.

use std::time::Duration;

use outbox_runtime::{
    ServiceBuilder,
    admin::verify::{EventState, Verdict, Verify},
    event::{DecodeError, LOCAL_EVENT},
    prelude::*,
    testing::{EventMap, LocalTransport, ProblemKind, TestService, Transcript},
};
use outbox_test_support::{
    TestDb,
    cli::outbox_ok,
    database_transport::run_relay,
    test_service::{assert_problem, service},
};

use super::fixture::{Promoted, Tag, TagEvent, changes, create_tables, named};

/// A manual set that accepts every event, and lists no type.
struct Forwarded;

impl EventSet for Forwarded {
    fn decode(_: &Envelope) -> Result<Vec<Self>, DecodeError> {
        Ok(vec![Self])
    }
}

#[derive(Debug, EventSet)]
#[expect(dead_code, reason = "its handler ignores the event")]
enum Audited {
    Changed(Changed),
}

fn ignore<E: EventSet + Send + 'static>(consumer: ConsumerBuilder) -> ConsumerBuilder {
    consumer.on(async |_: E, _: Delivery, _: &Tx| Ok(()))
}

fn handled<'a>(transcript: &'a Transcript, consumer: &str) -> Vec<&'a str> {
    let deliveries = transcript.deliveries().into_iter().filter(|delivery| delivery.consumer == consumer);
    deliveries.map(|delivery| delivery.event.event_type.as_str()).collect()
}

/// Stores a change event, and then a domain event of the same aggregate.
async fn insert_and_promote(db: &TestDb, name: &str) {
    let written = transact(&db.conn, async |tx| {
        let id = Tag::insert(tx, named(name)).await?.id;
        Tag::append(tx, id, Promoted {}).await
    });
    written.await.unwrap();
}

async fn run(db: &TestDb, service: ServiceBuilder, name: &str) -> Transcript {
    let app = TestService::new(service).await.unwrap();
    insert_and_promote(db, name).await;
    app.settle().await.unwrap()
}

fn verify(db: &TestDb, consumer: &str) -> Verify {
    Verify::new(db.conn.clone(), consumer).outbox(db.conn.clone()).wait(Duration::ZERO).assume_drained()
}

#[databases(sqlite, postgres, mariadb)]
async fn only_readers_that_name_the_event_receive_it(db: TestDb) {
    create_tables(&db).await;
    let service = service(&db)
        .consumer("audit", ignore::<Changed>)
        .consumer("set", ignore::<Audited>)
        .consumer("both", |consumer| ignore::<Changed>(ignore::<Envelope>(consumer)))
        .consumer("envelope", ignore::<Envelope>)
        .consumer("enum", ignore::<TagEvent>)
        .consumer("strict", |consumer| ignore::<Promoted>(consumer.park_unknown_types(true)))
        .consumer("manual", ignore::<Forwarded>)
        .consumer("batch", |consumer| consumer.on_batch(async |_: Vec<(Forwarded, Delivery)>, _: &Tx| Ok(())));
    assert!(EventMap::new(&service).to_string().contains("aggregate_tag --> event_outbox_changed"));
    let transcript = run(&db, service, "todo").await;

    assert_eq!(transcript.events::<Changed>().len(), 1);
    assert_eq!([handled(&transcript, "audit"), handled(&transcript, "set")], [[Changed::TYPE]; 2]);
    assert_eq!(handled(&transcript, "both"), [Changed::TYPE, Promoted::TYPE]);
    for consumer in ["envelope", "enum", "strict", "manual", "batch"] {
        assert_eq!(handled(&transcript, consumer), [Promoted::TYPE], "{consumer}");
        let report = verify(&db, consumer).run().await.unwrap();
        assert_eq!(report.verdict(), Verdict::Complete, "{consumer}: {report:?}");
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn verification_finds_the_events_before_an_added_handler(db: TestDb) {
    create_tables(&db).await;
    run(&db, service(&db).consumer("audit", ignore::<Envelope>), "todo").await;
    let both = |consumer| ignore::<Changed>(ignore::<Envelope>(consumer));
    let transcript = run(&db, service(&db).consumer("audit", both), "urgent").await;
    assert_eq!(handled(&transcript, "audit"), [Changed::TYPE, Promoted::TYPE]);
    assert_eq!(verify(&db, "audit").run().await.unwrap().count(EventState::Unhandled), 1);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn older_release_leaves_the_event_to_the_one_that_handles_it(db: TestDb) {
    create_tables(&db).await;
    let both = |consumer| ignore::<Changed>(ignore::<Envelope>(consumer));
    run(&db, service(&db).consumer("audit", both), "todo").await;
    let older = TestService::new(service(&db).consumer("audit", ignore::<Envelope>)).await.unwrap();
    Tag::insert(&db.conn, named("urgent")).await.unwrap();
    assert_problem(older.settle().await, "audit", ProblemKind::Parked, Changed::TYPE);

    let newer = TestService::new(service(&db).consumer("audit", both)).await.unwrap();
    assert_eq!(handled(&newer.settle().await.unwrap(), "audit"), [Changed::TYPE]);
}

#[databases(sqlite, postgres, mariadb)]
async fn broker_receives_only_a_marker(db: TestDb) {
    create_tables(&db).await;
    insert_and_promote(&db, "confidential").await;
    let published = run_relay(&db).await;
    let types: Vec<_> = published.iter().map(|event| event.event_type.as_str()).collect();
    assert_eq!(types, [LOCAL_EVENT, Promoted::TYPE]);
    assert!(!serde_json::to_string(&published).unwrap().contains("confidential"));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn handler_on_a_broker_and_effects_without_a_choice_are_refused(db: TestDb) {
    let broker = LocalTransport::new(["audit"]).unwrap();
    let on_broker = service(&db).transport(broker).consumer("audit", ignore::<Changed>);
    let error = format!("{:?}", TestService::new(on_broker).await.unwrap_err());
    assert!(error.contains(Changed::TYPE) && error.contains("local"), "{error}");

    let effects = service(&db).consumer("mail", |consumer| consumer.effects(async |_: Changed, _, _| Ok(())));
    let error = format!("{:?}", TestService::new(effects).await.unwrap_err());
    assert!(error.contains(Changed::TYPE) && error.contains("effects_for_erased_events"), "{error}");
}

#[databases(extended(postgres))]
async fn debezium_is_refused(db: TestDb) {
    let error = outbox_runtime::admin::unstable::debezium::enable(&db.conn, "outbox").await.unwrap_err();
    assert!(format!("{error:?}").contains("local"), "{error:?}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn debug_output_and_the_command_line_hide_the_values(db: TestDb) {
    create_tables(&db).await;
    Tag::insert(&db.conn, named("confidential")).await.unwrap();
    let logged = db.log().await.remove(0);
    let envelope = Envelope::new(Changed::TYPE, 1, logged.payload);
    let shown = outbox_ok(&db, &["events", "show", &logged.event_id, "--json"]).await.json();
    for text in [format!("{envelope:?}"), format!("{:?}", changes(&db).await), shown.to_string()] {
        assert!(text.contains("colour") && !text.contains("confidential"), "{text}");
    }
    let revealed = outbox_ok(&db, &["events", "show", &logged.event_id, "--json", "--reveal"]).await.json();
    assert_eq!(revealed["payload"]["new"]["name"], "confidential");
}
