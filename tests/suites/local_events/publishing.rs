//! Relays, replays and the record of local types.

use outbox_runtime::{
    admin::{
        self, AdminError,
        repair::{Change, EventRepair, Target},
    },
    aggregate::with_tenant,
    event::{LOCAL_EVENT, TENANT_HEADER},
    prelude::*,
    replay::{Replay, Selection},
    schema::SchemaLock,
    testing::RecordingPublisher,
};
use outbox_test_support::{
    RETRY, TestDb, assert_error,
    cli::{outbox_ok, run_cli},
    relay::fast_relay,
    replace,
    wait::within,
};
use serde_json::json;

use crate::fixture::{Paid, Patron, ResetRequested, SECRET, paid, record_paid_as_local, reset, save};

async fn start_relay(db: &TestDb) -> (Relay, RecordingPublisher) {
    let broker = RecordingPublisher::new();
    (fast_relay(&db.conn, broker.clone()).start().await.unwrap(), broker)
}

async fn replay(db: &TestDb) -> Vec<Envelope> {
    let broker = RecordingPublisher::new();
    within(Replay::publish(db.conn.clone(), Selection::all(), broker.clone()).run()).await.unwrap();
    broker.log()
}

/// Returns the sequence numbers of the markers, after checking that they reveal nothing.
fn markers(events: &[Envelope]) -> Vec<i64> {
    let mut numbers = Vec::new();
    for event in events.iter().filter(|event| event.event_type == LOCAL_EVENT) {
        assert_eq!(event.payload, json!({}));
        assert_eq!(event.context.headers[TENANT_HEADER], "acme");
        assert!(event.context.headers.values().all(|value| value != SECRET));
        numbers.push(event.context.aggregate_sequence);
    }
    numbers
}

#[databases(sqlite, postgres, mariadb)]
async fn token_is_withheld_even_if_no_process_has_recorded_its_type(db: TestDb) {
    let (relay, broker) = start_relay(&db).await;
    db.run("DELETE FROM outbox_local_types").await;
    save(&db, reset()).await;
    save(&db, ResetRequested { token: SECRET.repeat(10_000) }).await;
    save(&db, paid()).await;
    within(broker.wait_for(3)).await;
    relay.stop().await.unwrap();
    assert_eq!(markers(&broker.log()), [1, 2]);
    assert_eq!(broker.log().pop().unwrap().payload, json!({ "note": "thanks" }));
}

#[databases(sqlite, postgres, mariadb)]
async fn recorded_type_is_withheld_until_an_operator_publishes_it(db: TestDb) {
    let (relay, broker) = start_relay(&db).await;
    save(&db, paid()).await;
    within(broker.wait_for(1)).await;
    record_paid_as_local(&db).await;
    // This program now stands for the release after a rollback.
    db.migrate().await;
    save(&db, paid()).await;
    save(&db, Paid { note: SECRET.repeat(10_000) }).await;
    within(broker.wait_for(3)).await;
    assert_eq!(markers(&replay(&db).await), [1, 2, 3]);
    let findings = admin::unstable::examine(&db.conn).await.unwrap();
    assert!(findings.iter().any(|finding| finding.found.contains("`patron.paid`")));

    outbox_ok(&db, &["publish-type", Paid::TYPE, "--actor", "ada", "--reason", "needed", "--yes"]).await;
    save(&db, paid()).await;
    within(broker.wait_for(4)).await;
    relay.stop().await.unwrap();
    assert_eq!(markers(&broker.log()), [2, 3]);
    assert_eq!(db.rows("outbox_audit WHERE kind = 'publish_type' AND event_type = 'patron.paid'").await, 1);
    assert_error!(
        admin::unstable::publish_event_type(&db.conn, Paid::TYPE, RETRY).await,
        Err(AdminError::NotFound),
        "not recorded as local"
    );
}

#[databases(sqlite, postgres, mariadb)]
async fn repairs_publish_the_marker(db: TestDb) {
    record_paid_as_local(&db).await;
    let (relay, broker) = start_relay(&db).await;
    for change in [replace(&paid()), Change::Skip] {
        broker.fail_next(PublishError::rejected("unknown type"));
        save(&db, paid()).await;
        db.until("SELECT count(*) FROM outbox_holds WHERE last_error LIKE '%unknown type%'", 1).await;
        let id = db.texts("SELECT CAST(event_id AS char(36)) FROM outbox_holds").await.remove(0);
        within(EventRepair::new(Target::Outbox, id.parse().unwrap(), change).apply(&db.conn, RETRY)).await.unwrap();
        db.until("SELECT count(*) FROM outbox_holds", 0).await;
    }
    relay.stop().await.unwrap();
    assert_eq!(markers(&broker.log()), [1, 2]);
}

#[databases(sqlite, postgres, mariadb)]
async fn migrations_services_relays_and_replays_record_every_name(db: TestDb) {
    async fn check_and_clear(db: &TestDb) {
        let filter = "outbox_local_types WHERE event_type IN ('patron.forgot', 'patron.reset_requested')";
        assert_eq!(db.rows(filter).await, 2);
        db.run("DELETE FROM outbox_local_types").await;
    }
    check_and_clear(&db).await;
    Service::builder(db.conn.clone()).start().await.unwrap().stop().await.unwrap();
    check_and_clear(&db).await;
    start_relay(&db).await.0.stop().await.unwrap();
    check_and_clear(&db).await;
    replay(&db).await;
    check_and_clear(&db).await;
}

#[databases(postgres)]
async fn debezium_is_refused_in_both_orders(db: TestDb) {
    assert_error!(
        admin::unstable::debezium::enable(&db.conn, "shop").await,
        Err(AdminError::Refused),
        "local event types"
    );

    db.run("DELETE FROM outbox_local_types; UPDATE outbox_meta SET debezium_slot = 'shop'").await;
    let error = outbox_runtime::migrate(&db.conn).await.unwrap_err();
    assert!(error.to_string().contains("Debezium would publish"), "{error}");
    let error = Service::builder(db.conn.clone()).without_relay().start().await.unwrap_err();
    assert!(format!("{error:?}").contains("Debezium would publish"), "{error:?}");
    assert_eq!(db.rows("outbox_local_types").await, 0);
}

/// Does what `outbox debezium enable` does in a program without local types.
async fn enable_debezium(db: &TestDb) {
    db.run("DELETE FROM outbox_local_types; UPDATE outbox_meta SET debezium_slot = 'shop'").await;
    db.run(
        "CREATE TRIGGER outbox_skip_queue BEFORE INSERT ON outbox_pending
         FOR EACH ROW EXECUTE FUNCTION outbox_skip_queue()",
    )
    .await;
}

/// One event, one sequence and several sequences each have their own statement.
const BATCHES: [&[i64]; 3] = [&[1], &[1, 1], &[1, 2]];

fn resets(ids: &[i64]) -> Vec<(i64, ResetRequested)> {
    ids.iter().map(|&id| (id, reset())).collect()
}

#[databases(postgres)]
async fn local_event_cannot_be_saved_with_debezium_even_if_the_error_is_ignored(db: TestDb) {
    enable_debezium(&db).await;
    for ids in BATCHES {
        let tx = db.begin().await;
        let error = with_tenant("acme", async { Patron::append_all(&tx, resets(ids)).await }).await.unwrap_err();
        assert!(format!("{error:?}").contains("Debezium would publish"), "{error:?}");
        let _ = tx.commit().await;
    }
    let ignoring = transact(&db.conn, async |tx| {
        let error = with_tenant("acme", async { Patron::append(tx, 1, reset()).await }).await.unwrap_err();
        assert!(format!("{error:?}").contains("Debezium would publish"), "{error:?}");
        anyhow::Ok(())
    });
    assert!(ignoring.await.is_err());
    assert_eq!(db.rows("outbox_events").await, 0);

    save(&db, paid()).await;
    assert_eq!((db.rows("outbox_events").await, db.rows("outbox_pending").await), (1, 0));
}

#[databases(postgres)]
async fn batches_of_local_events_are_numbered_and_queued_without_debezium(db: TestDb) {
    let tx = db.begin().await;
    let mut numbers = Vec::new();
    for ids in BATCHES {
        let stored = with_tenant("acme", async { Patron::append_all(&tx, resets(ids)).await }).await.unwrap();
        numbers.extend(stored.iter().map(|event| event.aggregate_sequence));
    }
    tx.commit().await.unwrap();
    assert_eq!(numbers, [1, 2, 3, 4, 1]);
    assert_eq!(db.rows("outbox_pending").await, 5);
}

#[tokio::test]
async fn asyncapi_omits_local_types() {
    let directory = tempfile::tempdir().unwrap();
    SchemaLock::new(directory.path()).within("local_events::fixture").add_missing(true).check().unwrap();
    let (_, document) = run_cli(&["schema", "asyncapi", "--schemas", directory.path().to_str().unwrap()]).await;
    assert!(document.contains(Paid::TYPE) && !document.contains("token"), "{document}");
}
