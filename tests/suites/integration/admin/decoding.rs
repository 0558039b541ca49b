//! `admin::check_events` and `outbox events check`.

use std::process::ExitCode;

use chrono::{TimeDelta, Utc};
use outbox_runtime::{
    Envelope, MigrateOptions, StoreError,
    admin::{self, DecodeCount, DecodeReport},
    prelude::*,
};
use outbox_test_support::{
    Kind, TestDb,
    cli::{outbox, outbox_ok},
    fixtures::{
        self,
        order::{Order, OrderRaised},
    },
    relay::save_orders,
};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::cli::timers::save_timer;

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "kiosk.unlocked", version = 2, redact(pin))]
#[changed(in = 2, added(site), with = add_site)]
struct Unlocked {
    pin: String,
    site: String,
}

fn add_site(old: UnlockedV1, context: &EventContext) -> Result<UnlockedV2, BoxError> {
    assert_ne!(old.pin, "secret panic");
    if old.pin == "secret error" || (old.pin == "needs context" && context.aggregate_id.is_empty()) {
        return Err(old.pin.into());
    }
    Ok(UnlockedV2 { pin: old.pin, site: context.aggregate_id.clone() })
}

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "kiosk.closed", version = 2, since = 2)]
struct Closed {
    hour: u32,
}

async fn check(db: &TestDb) -> DecodeReport {
    admin::check_events(&db.conn, |_, _| {}).await.unwrap()
}

fn count_of<'r>(report: &'r DecodeReport, event_type: &str, version: u16) -> &'r DecodeCount {
    report.counts.get(&(event_type.to_owned(), version)).unwrap_or_else(|| panic!("{event_type}: {report:?}"))
}

/// Parks `copies` of an envelope, with IDs from 1.
async fn park(db: &TestDb, consumer: &str, copies: u128, envelope: Value) {
    let row = |n| format!("('{consumer}', '{}', '/a/1', 'a', '1', {n}, '{envelope}', 'gap')", Uuid::from_u128(n));
    let rows = (1..=copies).map(row).collect::<Vec<_>>().join(", ");
    db.run(&format!(
        "INSERT INTO outbox_consumer_parked
           (consumer_name, event_id, ordering_key, aggregate_type, aggregate_id, aggregate_sequence, envelope, reason)
         VALUES {rows}"
    ))
    .await;
}

/// Replaces every logged event and timer, and parks one copy.
async fn store_everywhere(db: &TestDb, event: Envelope) {
    let Envelope { event_type, schema_version, payload, .. } = &event;
    let headers = json!(event.context.headers);
    for table in ["outbox_events", "outbox_timers"] {
        db.run(&format!(
            "UPDATE {table} SET event_type = '{event_type}', schema_version = {schema_version},
               payload = '{payload}', headers = '{headers}'"
        ))
        .await;
    }
    db.run("DELETE FROM outbox_consumer_parked").await;
    park(db, "billing", 1, json!(event)).await;
}

/// Returns the locations that `store_everywhere` fills. The parked copy has no aggregate type.
fn places(order: &str) -> [String; 3] {
    [format!("timer, order {order}"), format!("log, order {order}"), "parked by billing".to_owned()]
}

fn messages(count: &DecodeCount) -> Vec<&str> {
    count.failures.iter().map(|(_, text)| text.as_str()).collect()
}

#[databases(sqlite, postgres, mariadb)]
async fn every_page_of_events_timers_and_parked_copies_is_counted(db: TestDb) {
    fixtures::create_tables(&db).await;
    assert_eq!(check(&db).await, DecodeReport::default());
    save_orders(&db, 6, 100).await;
    let mut order = Order::place(1);
    for by_cents in 0..101 {
        let name = format!("timer{by_cents}");
        order.schedule_timer(name.as_str(), Utc::now() + TimeDelta::days(1), OrderRaised { by_cents });
    }
    let _ = order.save(&db.conn).await.unwrap();
    for consumer in ["billing", "mail", "shipping"] {
        park(&db, consumer, 70, json!(Envelope::new("order.raised", 1, json!({ "by_cents": 1 })))).await;
    }
    let mut progress = Vec::new();
    let report = admin::check_events(&db.conn, |done, total| progress.push((done, total))).await.unwrap();
    assert!(report.is_ok(), "{report:?}");
    let raised = count_of(&report, "order.raised", 1);
    assert_eq!((raised.events, raised.timers, raised.parked), (594, 101, 210));
    assert_eq!(count_of(&report, "order.placed", 1).events, 7);
    assert!(progress.len() > 2 && progress.is_sorted(), "{progress:?}");
    assert_eq!((progress.first(), progress.last()), (Some(&(0, 601)), Some(&(601, 601))));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn failures_name_their_place_and_cause_without_redacted_values(db: TestDb) {
    fixtures::create_tables(&db).await;
    let (order, timer_id) = save_timer(&db, "renewal", 1).await;
    for (event_type, version, payload, cause) in [
        ("kiosk.closed", 1, json!({}), "older than"),
        ("kiosk.closed", 2, json!({}), "missing field `hour`"),
        ("kiosk.closed", 3, json!({}), "newer than"),
        ("toll.charged", 1, json!({}), "no upcaster"),
        ("fare.set", 3, json!({ "amount": "x" }), "invalid digit"),
        ("kiosk.unlocked", 1, json!({ "pin": "secret error" }), "failed to upcast"),
        ("kiosk.unlocked", 1, json!({ "pin": "secret panic" }), "panicked"),
        ("kiosk.unlocked", 2, json!({ "pin": ["secret"], "site": "" }), "does not match"),
    ] {
        store_everywhere(&db, Envelope::new(event_type, version, payload)).await;
        let report = check(&db).await;
        let count = count_of(&report, event_type, version);
        assert_eq!((report.is_ok(), count.failed, count.unknown, count.failures.len()), (false, 3, 0, 3), "{report:?}");
        assert_eq!(count.failures[0].0.to_string(), timer_id);
        for (text, place) in messages(count).into_iter().zip(places(&order)) {
            assert!(
                text.starts_with(&format!("{place}: ")) && text.contains(cause) && !text.contains("secret"),
                "{text}"
            );
        }
    }
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn upcasters_receive_the_context_and_erased_events_are_marked(db: TestDb) {
    fixtures::create_tables(&db).await;
    let (order, _) = save_timer(&db, "renewal", 1).await;
    let mut event = Envelope::new("kiosk.unlocked", 1, json!({ "pin": "needs context" }));
    event.context.aggregate_id.push('1');
    event.context.headers.insert("outbox-erased".into(), "true".into());
    store_everywhere(&db, event.clone()).await;
    assert!(check(&db).await.is_ok());

    event.payload = json!({ "pin": "secret error" });
    store_everywhere(&db, event).await;
    let expected =
        places(&order).map(|place| format!("{place}, erased: failed to upcast `kiosk.unlocked` from version 1"));
    assert_eq!(messages(count_of(&check(&db).await, "kiosk.unlocked", 1)), expected);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn unknown_types_fail_unless_parked_and_corrupt_rows_always_fail(db: TestDb) {
    fixtures::create_tables(&db).await;
    let (order, _) = save_timer(&db, "renewal", 1).await;
    store_everywhere(&db, Envelope::new("kiosk.sold", 1, json!({}))).await;
    let report = check(&db).await;
    let count = count_of(&report, "kiosk.sold", 1);
    assert_eq!((count.unknown, count.failed), (3, 2));
    let expected = ["timer", "log"].map(|place| format!("{place}, order {order}: unknown event type `kiosk.sold`"));
    assert_eq!(messages(count), expected);

    for target in ["outbox_events SET headers", "outbox_timers SET headers", "outbox_consumer_parked SET envelope"] {
        db.run(&format!(r#"UPDATE {target} = '{{"a": 1}}'"#)).await;
    }
    let expected = ["timer", "log", "parked by billing"].map(|place| format!("{place}: the row is corrupt"));
    assert_eq!(messages(count_of(&check(&db).await, "outbox.unreadable", 1)), expected);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn repairs_apply_and_only_three_failures_are_listed(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 1, 6).await;
    db.run("UPDATE outbox_events SET schema_version = 9").await;
    for (sequence, repair) in [(1, "'skip', '{}'"), (2, r#"'replace', '{"by_cents": 7}'"#)] {
        db.run(&format!(
            "INSERT INTO outbox_repairs (event_id, kind, payload, schema_version, actor, reason) \
             SELECT event_id, {repair}, 1, 'ada', 'wrong' FROM outbox_events WHERE aggregate_sequence = {sequence}"
        ))
        .await;
    }
    let report = check(&db).await;
    let repaired = count_of(&report, "order.raised", 1);
    let newer = count_of(&report, "order.raised", 9);
    assert_eq!((report.counts.len(), repaired.events, repaired.failed), (2, 1, 0));
    assert_eq!((newer.failed, newer.failures.len()), (4, 3));
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn inbox_is_checked_without_an_outbox(kind: Kind) {
    let db = TestDb::empty(kind).await;
    let result = admin::check_events(&db.conn, |_, _| {}).await;
    assert!(matches!(result, Err(StoreError::NotMigrated)), "{result:?}");
    MigrateOptions::default().inbox_only().run(&db.conn).await.unwrap();
    // This is a former name of `fare.set`.
    let mut event = Envelope::new("fare.fixed", 3, json!({ "amount": "7" }));
    event.context.producer_id.push_str("outbox:foreign");
    park(&db, "billing", 1, json!(event)).await;
    let expected = json!([{
        "event_type": "fare.fixed", "schema_version": 3,
        "events": 0, "timers": 0, "parked": 1, "failed": 0, "unknown": 0, "failures": [],
    }]);
    assert_eq!(outbox_ok(&db, &["events", "check", "--json"]).await.json(), expected);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn command_fails_unless_the_failing_version_is_ignored(db: TestDb) {
    fixtures::create_tables(&db).await;
    let (_, timer_id) = save_timer(&db, "renewal", 1).await;
    db.run(r#"UPDATE outbox_timers SET schema_version = 9, headers = '{"outbox-tenant": "acme"}'"#).await;
    let failed = outbox(&db, &["events", "check", "--ignore", "order.raised@1"]).await;
    assert_eq!(failed.code, ExitCode::from(3));
    assert!(failed.stdout.contains(" of tenant acme: "), "{failed:?}");
    for expected in ["order.placed", timer_id.as_str(), "newer than", "1 failure.", "`outbox events show EVENT_ID`"] {
        assert!(failed.stdout.contains(expected), "{failed:?}");
    }
    let listed = outbox(&db, &["events", "check", "--json"]).await.json();
    assert_eq!(listed[1]["failures"][0]["id"], timer_id);
    for ignored in ["order.raised", "order.raised@9"] {
        outbox_ok(&db, &["events", "check", "--ignore", "other", "--ignore", ignored]).await;
    }
}

#[tokio::test]
async fn command_requires_linked_event_types() {
    let db = TestDb::new(Kind::Sqlite).await;
    let args = ["events", "check", "--database-url", db.url.as_str()];
    let output = tokio::process::Command::new(env!("CARGO_BIN_EXE_outbox-cli")).args(args).output().await.unwrap();
    assert_eq!(output.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&output.stderr).contains("Embedding the command line"), "{output:?}");
}
