//! Groups of parked events, and the memory that their pages need.

use std::process::ExitCode;

use outbox_runtime::admin::{
    AdminError,
    repair::{Count, RepairFilter, Target},
};
use outbox_test_support::{
    Kind, RETRY, TestDb, assert_error,
    cli::{outbox, outbox_ok},
    consumer::Broker,
};

use super::*;

const BILLING: Target<'static> = Target::Consumer("billing");

/// Returns the path and hidden fields of the group's form that has this button.
pub(super) fn group_form<'a>(page: &'a Page, button: &str) -> (String, Vec<(&'static str, &'a str)>) {
    let (before, _) = page.body.split_once(&format!("{button}</button>")).expect(&page.body);
    let form = before.rsplit("<form").next().unwrap();
    let value = |prefix: &str| form.split_once(prefix).unwrap().1.split('"').next().unwrap();
    let fields = ["action", "events", "as_of"].map(|name| (name, value(&format!("name=\"{name}\" value=\""))));
    (value("action=\"").replace("&amp;", "&"), fields.to_vec())
}

/// Quarantines one event of each card. `cents` is the HTTP status in its error.
async fn fail(db: &TestDb, cards: std::ops::Range<i64>, cents: i64) {
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(async |event: CardCharged, _: Delivery, _: &Tx| {
        anyhow::ensure!(event.cents == 0, permanent(format!("card {}: HTTP {}", event.note, event.cents)));
        Ok(())
    });
    let (mut broker, source) = Broker::new();
    let task = tokio::spawn(consumer.run(source));
    for card in cards {
        let mut event = charge(&card.to_string(), 1, cents);
        event.payload["note"] = card.to_string().into();
        broker.settle(&event).await;
    }
    drop(broker);
    task.await.unwrap().unwrap();
}

async fn quarantined(db: &TestDb, error: &str) -> u64 {
    let mut filter = RepairFilter::default();
    filter.error = Some(error);
    repair::count_parked(&db.conn, BILLING, &filter).await.unwrap().events
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn groups_cover_all_pages_and_are_repaired_in_one_action(db: TestDb) {
    fail(&db, 400..455, 503).await;
    fail(&db, 500..503, 402).await;
    let site = Site::start(&db.conn).await;
    let page = site.get("operator", "parked").await;
    assert_eq!(page.body.matches("<article").count(), 2, "{page:?}");
    for filter in ["error=HTTP+402", "error=HTTP+402&cause=quarantined&event_type=card.charged"] {
        let filtered = site.get("admin", &format!("parked?{filter}")).await;
        assert!(filtered.body.contains("Retry all 3") && !filtered.body.contains("Retry all 55"), "{filtered:?}");
    }
    site.get("admin", "parked?cause=gap").await.assert(200, "No matching events");
    site.get("operator", "parked?error=HTTP").await.assert(403, "reveal permission");

    // The operator has not seen this event.
    fail(&db, 600..601, 402).await;
    let (path, mut fields) = group_form(&page, "Skip all 3");
    fields.push(("reason", "declined"));
    Page::fetch(site.form("operator", &path, &fields)).await.assert(422, "confirm this repair");
    fields.push(("confirm", "true"));
    let skipped = Page::fetch(site.form("operator", &path, &fields)).await;
    skipped.assert(303, "");
    let notice = site.get("reader", skipped.headers["location"].to_str().unwrap()).await;
    assert!(notice.body.contains("Skipped 3 events.") && !notice.body.contains("fails again"), "{notice:?}");
    Page::fetch(site.form("operator", &path, &fields)).await.assert(200, "Skipped 0 of 3 events");
    assert_eq!((quarantined(&db, "HTTP 402").await, quarantined(&db, "card 600").await), (1, 1));
    assert_eq!(audit_log(&db).await, ["operator skip declined"; 3]);

    let (path, mut fields) = group_form(&page, "Retry all 55");
    fields.push(("reason", "it is back"));
    let retried = Page::fetch(site.form("operator", &path, &fields)).await;
    assert_eq!(retried.headers["location"], "parked?repaired=55&outcome=scheduled");
    let notice = site.get("reader", retried.headers["location"].to_str().unwrap()).await;
    notice.assert(200, "Scheduled 55 events for retry.");
    notice.assert(200, "fails again");
    assert_eq!((quarantined(&db, "HTTP 503").await, quarantined(&db, "HTTP 402").await), (0, 1));
}

#[databases(sqlite, postgres, mariadb)]
async fn bulk_skip_refuses_uncounted_events_and_reports_failures(db: TestDb) {
    fail(&db, 1..4, 503).await;
    fail(&db, 4..6, 402).await;
    let all = RepairFilter::default();
    let counted = repair::count_parked(&db.conn, BILLING, &all).await.unwrap();
    // One event committed after the count, with an earlier timestamp.
    let result = repair::skip_all(&db.conn, BILLING, &all, Count { events: 4, ..counted }, RETRY).await;
    assert_error!(result, Err(AdminError::Changed), "count them again");

    let groups = outbox_ok(&db, &["parked", "groups", "--consumer", "billing", "--json"]).await.json();
    assert_eq!((&groups[0]["events"], &groups[1]["events"]), (&json!(3), &json!(2)), "{groups}");
    // This event now follows a gap, so it cannot be skipped.
    db.run("UPDATE outbox_consumer_parked SET aggregate_sequence = 5, attempt_count = 0 WHERE aggregate_id = '2'")
        .await;
    let skip = ["parked", "skip", "--all", "--consumer", "billing", "--actor", "ada", "--reason", "x", "--yes"];
    let misspelt = outbox(&db, &[&skip[..], &["--event-type", "card.chraged"]].concat()).await;
    assert!(misspelt.stderr.contains("no events of type `card.chraged`"), "{misspelt:?}");
    let group = groups[0]["error_group"].as_str().unwrap();
    let output = outbox(&db, &[&skip[..], &["--error-group", group]].concat()).await;
    assert_eq!(output.code, ExitCode::FAILURE, "{output:?}");
    assert!(output.stdout.contains("Skipped 2 of 3") && output.stdout.contains("is missing"), "{output:?}");
    assert_eq!((quarantined(&db, "HTTP 503").await, quarantined(&db, "HTTP 402").await), (1, 2));
}

#[tokio::test]
async fn failures_of_a_bulk_skip_stay_on_the_parked_page() {
    let db = TestDb::new(Kind::Sqlite).await;
    fail(&db, 1..4, 503).await;
    // This event now follows a gap, so it cannot be skipped.
    db.run("UPDATE outbox_consumer_parked SET aggregate_sequence = 5, attempt_count = 0 WHERE aggregate_id = '2'")
        .await;
    let site = Site::start(&db.conn).await;
    let page = site.get("operator", "parked").await;
    let (path, mut fields) = group_form(&page, "Skip all 3");
    fields.extend([("reason", "declined"), ("confirm", "true")]);
    let response = Page::fetch(site.form("operator", &path, &fields)).await;
    for page in [response, site.get("reader", "parked").await] {
        page.assert(200, "Skipped 2 of 3 events");
        page.assert(200, "is missing");
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn lists_read_no_payloads_and_large_payloads_are_not_parsed(db: TestDb) {
    let mut billing = Billing::start(&db);
    let mut large = charge("a", 1, -1);
    large.payload["x"] = vec![json!({ "a": 0 }); 11_000].into();
    billing.broker.settle(&large).await;
    billing.stop().await;
    let id = large.context.event_id;
    let long = "e".repeat(100_000);
    db.run(&format!("UPDATE outbox_consumer_parked SET last_error = '{long}'")).await;

    let (pool, statements) = db.connect_recording().await;
    for target in [Target::Outbox, BILLING] {
        let listed = repair::list(&pool, target, None, 10).await.unwrap();
        let groups = repair::groups(&pool, target, &RepairFilter::default(), 10).await.unwrap();
        // Looking up one event of the outbox also checks whether it is corrupt, which needs a bounded payload.
        let found = repair::find(if target == BILLING { &pool } else { &db.conn }, target, id).await.unwrap();
        assert_eq!(found.is_some(), target == BILLING);
        assert!(format!("{listed:?} {groups:?} {found:?}").len() < 10_000);
    }
    let sql: String = statements.try_iter().map(|statement| statement.sql).collect();
    assert!(sql.contains("GROUP BY"), "{sql}");
    assert!(!["envelope", "payload", "headers"].iter().any(|column| sql.contains(column)), "{sql}");

    let stored = repair::envelope(&db.conn, BILLING, id).await.unwrap().unwrap();
    let text = admin::unstable::events::unparsed(&stored.payload).unwrap();
    assert_eq!(serde_json::from_str::<serde_json::Value>(text).unwrap(), large.payload);
    let site = Site::start(&db.conn).await;
    let path = format!("parked-event?consumer=billing&id={id}");
    let page = site.get("operator", &path).await;
    assert!(page.body.contains("too large to redact") && !page.body.contains(SECRET), "{page:?}");
    let page = site.get("admin", &format!("{path}&reveal=true")).await;
    assert!(page.body.contains("<pre") && !page.body.contains("<textarea"), "{page:?}");
    let shown = outbox_ok(&db, &["parked", "show", &id.to_string(), "--consumer", "billing"]).await;
    assert!(!shown.stdout.contains(SECRET));
}

#[tokio::test]
async fn event_with_the_nil_id_is_listed() {
    let db = TestDb::new(Kind::Sqlite).await;
    fail(&db, 1..2, 503).await;
    db.run(&format!("UPDATE outbox_consumer_parked SET event_id = '{}'", uuid::Uuid::nil())).await;
    assert_eq!(parked_events(&db).await.len(), 1);
}

#[tokio::test]
async fn status_shows_the_error_of_a_failing_relay() {
    let db = TestDb::new(Kind::Sqlite).await;
    db.run("INSERT INTO outbox_relays (relay_id, heartbeat_until, error) VALUES ('r1', 4102444800000000, 'refused')")
        .await;
    let status = outbox_ok(&db, &["status"]).await.stdout;
    assert!(status.contains("failing") && status.contains("Relay r1 cannot publish: refused"), "{status}");
}

#[cfg(feature = "brokers")]
#[tokio::test]
async fn dry_run_of_a_replay_fails_if_the_broker_is_unreachable() {
    let db = TestDb::new(Kind::Sqlite).await;
    for url in ["redis://:hunter2@127.0.0.1:1", "amqp://guest:hunter2@127.0.0.1:1/%2f"] {
        let output = outbox(&db, &["replay", "--to", url, "--dry-run"]).await;
        assert!(output.stderr.contains("cannot reach the broker at 127.0.0.1:1"), "{output:?}");
        assert!(!output.stderr.contains("hunter2"), "{output:?}");
    }
}
