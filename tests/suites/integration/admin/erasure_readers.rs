//! A reader chooses whether erased events run its effects, and cannot ignore an erasure without declaring that.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, Ordering},
};

use outbox_runtime::{
    admin::{
        erasure,
        repair::{self, RepairFilter, Target},
    },
    event::Erased,
    prelude::*,
    saga::Saga,
    testing::{ProblemKind, TestService},
};
use outbox_test_support::{
    Kind, TestDb,
    consumer::{AUDIT, run_and_stop},
    fixtures::patient::{Admitted, Fed, PatientEvent, SECRET, admit, erase, original_and_marker},
    test_service::{HOUR, assert_problem, calls, deploy},
};
use sea_orm::ConnectionTrait as _;

use super::erasure::leaks;

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "subscriber.closed", version = 1, redact(email))]
pub struct Closed {
    email: String,
    subscription: i64,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "subscriber.released", version = 1)]
pub struct Released {
    subscription: i64,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "subscriber.closing", version = 1)]
pub struct Closing {
    subscription: i64,
}

#[aggregate(name = "subscriber", key = i64, events(Closed, Released))]
pub struct Subscriber;

fn reader(db: &TestDb) -> ConsumerBuilder {
    Consumer::builder(db.conn.clone(), "reader")
}

#[allow(clippy::unused_async, reason = "the signature of a handler")]
async fn ignore<E>(_: E, _: Delivery, _: &Tx) -> anyhow::Result<()> {
    Ok(())
}

async fn cancel<E: Send>(_: E, _: Delivery, effects: Effects) -> anyhow::Result<()> {
    effects.at_least_once("cancel", async || Ok(())).await?;
    Ok(())
}

fn closing() -> Saga {
    Saga::builder("closing")
        .starts_on(|event: Closed| (event.subscription, Closing { subscription: event.subscription }))
        .wait_for("release", 24 * HOUR, |event: &Released| event.subscription)
        .ignore_unused::<Released>()
        .read_only()
        .build()
        .unwrap()
}

async fn close_and_erase(db: &TestDb) {
    let closed = transact(&db.conn, async |tx: &Tx| {
        Subscriber::append(tx, 1_i64, Closed { email: "ada@example.com".into(), subscription: 7 }).await?;
        Subscriber::erase(tx, 1_i64).await?;
        anyhow::Ok(())
    });
    closed.await.unwrap();
}

/// Starts the reader, and lets it finish the erasure of a patient whose event it has received intact.
async fn admit_and_erase(db: &TestDb, reader: impl Into<ConsumerBuilder>) -> TestService {
    let app = deploy(db, [reader]).await.unwrap();
    admit(db, 1, &[1]).await;
    app.settle().await.unwrap();
    erase(&db.conn, 1).await.unwrap();
    app.elapse(HOUR).await.unwrap();
    app
}

/// Returns whether the newest erasure is finished, and whether its only reader needs a handler.
async fn verdict(db: &TestDb, aggregate_type: &str) -> (bool, bool) {
    let inboxes = [db.conn.clone()];
    let report = erasure::report(&db.conn, aggregate_type, "1", None, &inboxes).await.unwrap().unwrap();
    (report.is_finished(), report.consumers[0].needs_handler)
}

const FINISHED: (bool, bool) = (true, false);
const NEEDS_HANDLER: (bool, bool) = (false, true);

#[databases(sqlite)]
async fn effects_and_saga_starts_of_a_redacted_type_need_a_choice(db: TestDb) {
    for (consumer, name) in [
        (reader(&db).effects(cancel::<Closed>), "`subscriber.closed`"),
        (reader(&db).effects(cancel::<SubscriberEvent>), "`subscriber.closed`"),
        (reader(&db).saga(closing()), "`subscriber.closed`"),
        (reader(&db).effects(cancel::<Envelope>), "runs effects"),
    ] {
        let error = format!("{:?}", deploy(&db, [consumer]).await.unwrap_err());
        for part in [name, "`effects_for_erased_events()`", "`skip_effects_for_erased_events()`"] {
            assert!(error.contains(part), "{error}");
        }
    }
    let consumer = reader(&db).on(ignore::<Closed>).effects(cancel::<Released>);
    deploy(&db, [consumer]).await.unwrap().settle().await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn erased_event_runs_its_effects_and_its_saga_unless_the_consumer_skips_them(kind: Kind) {
    for is_skipped in [false, true] {
        let db = TestDb::new(kind).await;
        let consumer = reader(&db).effects(cancel::<Closed>).saga(closing()).stores_no_personal_data();
        let consumer =
            if is_skipped { consumer.skip_effects_for_erased_events() } else { consumer.effects_for_erased_events() };
        let app = deploy(&db, [consumer]).await.unwrap();
        close_and_erase(&db).await;
        assert_eq!(calls(&app.settle().await.unwrap()).is_empty(), is_skipped);
        assert_eq!(db.rows("outbox_consumer_sagas").await == 0, is_skipped);
        assert_eq!(db.rows("outbox_consumer_omissions").await == 1, is_skipped);
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn retried_effects_of_an_erased_event_keep_the_responses_that_they_need(db: TestDb) {
    let contracts = Arc::new(Mutex::new(Vec::new()));
    let is_up = Arc::new(AtomicBool::new(false));
    let provider = (Arc::clone(&contracts), Arc::clone(&is_up));
    let effects = move |_: Closed, _: Delivery, effects: Effects| {
        let (calls, is_up) = provider.clone();
        async move {
            let contract = effects.at_least_once("find", async || Ok(SECRET.to_owned())).await?;
            let cancel = async move || {
                calls.lock().unwrap().push(contract);
                if is_up.load(Ordering::Relaxed) {
                    Ok(())
                } else {
                    Err(std::io::Error::other("the provider is down").into())
                }
            };
            effects.at_least_once("cancel", cancel).await?;
            anyhow::Ok(())
        }
    };
    let consumer = reader(&db).effects(effects).effects_for_erased_events().stores_no_personal_data();
    let app = deploy(&db, [consumer]).await.unwrap();
    close_and_erase(&db).await;
    // The event is quarantined after the usual number of attempts.
    app.advance(24 * HOUR).await.unwrap_err();
    assert_eq!(db.count("SELECT count(*) FROM outbox_consumer_parked WHERE attempt_count = 27").await, 1);
    assert!(!verdict(&db, "subscriber").await.0);

    contracts.lock().unwrap().clear();
    is_up.store(true, Ordering::Relaxed);
    repair::retry_all(&db.conn, Target::Consumer("reader"), &RepairFilter::default(), AUDIT).await.unwrap();
    app.elapse(HOUR).await.unwrap();
    assert_eq!(*contracts.lock().unwrap(), [SECRET]);
    assert_eq!((db.rows("outbox_consumer_omissions").await, leaks(&db).await), (0, Vec::new()));
    assert_eq!(verdict(&db, "subscriber").await, FINISHED);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn effects_run_if_only_the_producer_redacts_a_field(db: TestDb) {
    let [mut event, _] = original_and_marker(db.kind, 1).await;
    event.event_type = "subscriber.released".into();
    event.schema_version = 1;
    event.payload = serde_json::json!({ "subscription": 7, "email": "" });
    event.context.headers.insert(outbox_runtime::event::ERASED_HEADER.into(), "true".into());
    run_and_stop(reader(&db).effects(cancel::<Released>), &[event]).await;
    assert_eq!(db.texts("SELECT step FROM outbox_consumer_effects").await, ["cancel"]);
}

#[databases(sqlite, postgres, mariadb)]
async fn declaration_finishes_an_earlier_erasure_without_a_rebuild_until_it_is_removed(db: TestDb) {
    db.run("CREATE TABLE wards (ward bigint)").await;
    let wards = || {
        Projection::builder(db.conn.clone(), "wards").table("wards").on(async |_: Admitted, _: Delivery, tx: &Tx| {
            tx.execute_unprepared("INSERT INTO wards VALUES (1)").await?;
            Ok(())
        })
    };
    let first = admit_and_erase(&db, wards()).await;
    assert_problem(first.settle().await, "wards", ProblemKind::IgnoresErasure, "`stores_no_personal_data()`");
    assert_eq!(verdict(&db, "patient").await, NEEDS_HANDLER);

    let second = deploy(&db, [wards().stores_no_personal_data()]).await.unwrap();
    assert!(second.settle().await.unwrap().deliveries().is_empty());
    assert_eq!(verdict(&db, "patient").await, FINISHED);

    let third = deploy(&db, [wards()]).await.unwrap();
    assert_problem(third.settle().await, "wards", ProblemKind::IgnoresErasure, "`patient.admitted`");
    assert_eq!(verdict(&db, "patient").await, NEEDS_HANDLER);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn only_a_reader_of_a_cleared_type_needs_a_handler_for_erased(kind: Kind) {
    type Configure = fn(ConsumerBuilder) -> ConsumerBuilder;
    fn archive(reader: ConsumerBuilder) -> ConsumerBuilder {
        reader.on_batch(async |_: Vec<(Envelope, Delivery)>, _: &Tx| Ok(()))
    }
    let cases: [(Configure, _); 6] = [
        (|reader| reader.on(ignore::<Fed>), FINISHED),
        (|reader| reader.on(ignore::<PatientEvent>), NEEDS_HANDLER),
        (|reader| reader.on(ignore::<PatientEvent>).on(ignore::<Erased>), FINISHED),
        (|reader| reader.on(ignore::<Envelope>), NEEDS_HANDLER),
        (|reader| reader.on(ignore::<Envelope>).stores_no_personal_data(), FINISHED),
        (|reader| archive(reader).on(ignore::<Erased>), FINISHED),
    ];
    for (index, (configure, expected)) in cases.into_iter().enumerate() {
        let db = TestDb::new(kind).await;
        let app = admit_and_erase(&db, configure(reader(&db))).await;
        assert_eq!(app.settle().await.is_ok(), expected == FINISHED, "case {index}");
        assert_eq!(verdict(&db, "patient").await, expected, "case {index}");
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn saga_needs_no_handler_for_erased(db: TestDb) {
    let app = deploy(&db, [reader(&db).saga(closing()).effects_for_erased_events()]).await.unwrap();
    close_and_erase(&db).await;
    app.settle().await.unwrap();
    app.advance(HOUR).await.unwrap();
    assert_eq!(verdict(&db, "subscriber").await, FINISHED);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn reader_of_an_expired_event_needs_a_handler(db: TestDb) {
    let app = deploy(&db, [reader(&db).on(ignore::<Admitted>)]).await.unwrap();
    admit(&db, 1, &[1]).await;
    app.settle().await.unwrap();
    db.run("DELETE FROM outbox_events").await;
    erase(&db.conn, 1).await.unwrap();
    app.elapse(HOUR).await.unwrap();
    assert_eq!(verdict(&db, "patient").await, NEEDS_HANDLER);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn erasure_pass_withdraws_the_declaration_of_a_replaced_release(db: TestDb) {
    let old = deploy(&db, [reader(&db).on(ignore::<Admitted>).stores_no_personal_data()]).await.unwrap();
    old.settle().await.unwrap();
    let declared = db.texts("SELECT record FROM outbox_consumer_registry").await.remove(0);
    let new = deploy(&db, [reader(&db).on(ignore::<Admitted>)]).await.unwrap();
    // An instance of the old release restarts during the rollout.
    db.run(&format!("UPDATE outbox_consumer_registry SET record = '{declared}'")).await;
    admit(&db, 1, &[1]).await;
    erase(&db.conn, 1).await.unwrap();
    new.elapse(HOUR).await.unwrap();
    assert_eq!(verdict(&db, "patient").await, NEEDS_HANDLER);
}
