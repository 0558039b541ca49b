//! The health of consumers, and the forms that control them.

use outbox_runtime::admin::verify::Verify;
use outbox_test_support::{
    Kind, TestDb,
    consumer::{run_and_stop, shop::shop, until_health},
    retention::age,
};

use super::{Billing, Page, SKIP, Site, audit_log};
use crate::{
    admin::verify,
    cli::{
        lifecycle::{CATCHING_UP, store_catch_up},
        projections::{halt_totals, until_live},
    },
};

const PAGE: &str = "consumer?name=billing";

async fn submit(site: &Site, user: &str, action: &str) -> Page {
    let fields = [("name", "billing"), ("action", action), ("reason", "ticket 7"), ("confirm", "true")];
    Page::fetch(site.form(user, "consumer", &fields)).await
}

#[tokio::test]
async fn stopped_consumer_is_shown_and_removed() {
    let db = TestDb::new(Kind::Sqlite).await;
    let site = Site::start(&db.conn).await;
    let billing = Billing::start(&db);
    until_health(&db, |health| health.ready_instances() == 1).await;
    site.get("reader", PAGE).await.assert(200, "1 of 1");
    submit(&site, "operator", "remove").await.assert(409, "it is running");

    billing.stop().await;
    age(&db, "outbox_consumer_instances", "heartbeat_at", 2, "1 = 1").await;
    let overview = site.get("reader", "overview").await;
    overview.assert(200, "has been stopped");
    assert!(!overview.body.contains("Healthy."), "{overview:?}");
    submit(&site, "reader", "remove").await.assert(403, "");
    submit(&site, "operator", "remove").await.assert(303, "");
    site.get("reader", PAGE).await.assert(404, "removed");
    assert_eq!(audit_log(&db).await, ["operator remove ticket 7"]);
}

#[tokio::test]
async fn consumer_is_paused_and_resumed() {
    let db = TestDb::new(Kind::Sqlite).await;
    let site = Site::start(&db.conn).await;
    let billing = Billing::start(&db);
    until_health(&db, |_| true).await;
    assert!(!site.get("reader", PAGE).await.body.contains("<form"));
    for action in ["pause", "resume"] {
        assert_eq!(site.get("operator", PAGE).await.input("action"), action);
        submit(&site, "operator", action).await.assert(303, "");
        submit(&site, "operator", action).await.assert(409, "in the meantime");
    }
    assert_eq!(audit_log(&db).await, ["operator pause ticket 7", "operator resume ticket 7"]);
    billing.stop().await;
}

#[tokio::test]
async fn renamed_projection_is_shown_with_its_remaining_time() {
    let db = TestDb::new(Kind::Sqlite).await;
    store_catch_up(&db).await;
    let site = Site::start(&db.conn).await;
    for path in ["overview", "consumer?name=totals", "consumer?name=revenue"] {
        let page = site.get("reader", path).await;
        for text in ["totals (now revenue)", ">projection<", &format!(">{CATCHING_UP}<")] {
            page.assert(200, text);
        }
    }
}

#[stage(extended)]
#[tokio::test]
async fn halted_projection_links_to_its_event_and_continues_after_a_skip() {
    let db = TestDb::new(Kind::Sqlite).await;
    let (projection, id) = halt_totals(&db).await;
    let site = Site::start(&db.conn).await;
    let later =
        db.texts("SELECT event_id FROM outbox_events WHERE event_type = 'user.joined' AND aggregate_id = '2'").await;
    let link = format!("parked-event?consumer=totals&id={}", id.replace('-', "%2D"));
    for path in ["overview", "consumer?name=totals", &format!("event?id={}", later[0])] {
        site.get("reader", path).await.assert(200, &link.replace('&', "&amp;"));
    }
    site.get("reader", &link).await.assert(200, "later events of all aggregates wait");
    site.get("reader", &format!("event?id={}", uuid::Uuid::from_u128(7))).await.assert(404, "");
    let subscriptions = site.get("operator", "subscriptions").await;
    subscriptions.assert(200, ">halted<");
    assert!(!subscriptions.body.contains("<form"), "{subscriptions:?}");

    Page::fetch(site.repair("operator", "totals", &id, &SKIP).await).await.assert(303, "");
    until_live(&db).await;
    site.get("reader", "consumer?name=totals").await.assert(200, "has applied everything committed until");
    projection.stop().await.unwrap();
}

#[tokio::test]
async fn unhandled_event_and_last_verification_are_shown() {
    let db = TestDb::new(Kind::Sqlite).await;
    let (_, live) = shop(&db, 1, 1).await;
    run_and_stop(verify::billing(&db), &live).await;
    db.run("UPDATE outbox_consumer_processed SET unhandled_type = 'order.placed'").await;
    let site = Site::start(&db.conn).await;
    site.get("reader", &format!("event?id={}", live[0].context.event_id)).await.assert(200, ">unhandled<");
    site.get("reader", PAGE).await.assert(200, "Not verified");
    let _report = Verify::new(db.conn.clone(), "billing").outbox(db.conn.clone()).run().await.unwrap();
    site.get("reader", PAGE).await.assert(200, ">lost<");
    site.get("reader", "overview").await.assert(200, "has lost 1 event");
}

#[tokio::test]
async fn catalogue_lists_the_handlers_of_each_event() {
    let db = TestDb::new(Kind::Sqlite).await;
    let site = Site::start(&db.conn).await;
    let mut billing = Billing::start(&db);
    billing.poison("1").await;
    until_health(&db, |health| health.ready_instances() == 1).await;
    let page = site.get("reader", "catalogue").await;
    let handled: Vec<_> = page.body.split("<article").filter(|card| card.contains(PAGE)).collect();
    assert!(matches!(handled[..], [card] if card.contains("card.charged")), "{handled:?}");
    page.assert(200, "No consumer in this database handles it.");
    billing.stop().await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn overview_starts_with_the_consumers_and_counts_their_retries(db: TestDb) {
    let mut billing = Billing::start(&db);
    billing.poison("1").await;
    billing.stop().await;
    db.run("UPDATE outbox_consumer_parked SET reason = 'failing' WHERE reason = 'quarantined'").await;
    let overview = Site::start(&db.conn).await.get("reader", "overview").await;
    overview.assert(200, "Retrying</span><strong>1<");
    let sections = [">Consumers</h2>", "Retrying</span>", "is retrying 1 event", ">Throughput</h2>"];
    assert!(sections.map(|text| overview.body.find(text).unwrap()).is_sorted(), "{overview:?}");
    assert!(!overview.body.contains("relay is running"), "{overview:?}");
}

#[databases(sqlite, postgres, mariadb)]
async fn event_list_shows_whether_each_event_was_applied(db: TestDb) {
    let (_, live) = shop(&db, 1, 3).await;
    run_and_stop(verify::billing(&db), &live[..1]).await;
    let page = Site::start(&db.conn).await.get("reader", "events").await;
    for (event, state) in live.iter().zip(["applied", "no record", "no record"]) {
        let id = event.context.event_id.to_string();
        let row = page.body.split("<tr>").find(|row| row.contains(&id)).unwrap();
        assert!(row.contains(&format!("billing: {state}")), "{row}");
    }
}

#[tokio::test]
async fn pause_and_resumption_are_shown_as_under_way_until_the_instances_report_them() {
    let db = TestDb::new(Kind::Sqlite).await;
    let site = Site::start(&db.conn).await;
    let mut billing = Billing::start(&db);
    billing.poison("a").await;
    until_health(&db, |_| true).await;
    billing.stop().await;
    let page = site.get("reader", PAGE).await;
    page.assert(200, ">1 quarantined<");
    page.assert(200, ">1 behind others<");

    // The row stands for an instance that has not noticed the request yet.
    let report = async |state: &str| db.run(&format!("UPDATE outbox_consumer_instances SET state = '{state}'")).await;
    report("running").await;
    for (action, transition, state) in [("pause", "pausing", "paused"), ("resume", "resuming", "running")] {
        submit(&site, "operator", action).await.assert(303, "");
        let page = site.get("operator", PAGE).await;
        page.assert(200, &format!("The consumer is {transition}."));
        page.assert(200, "data-refresh");
        report(state).await;
        let page = site.get("operator", PAGE).await;
        page.assert(200, &format!(">{state}<"));
        assert!(!page.body.contains(transition) && !page.body.contains("data-refresh"), "{page:?}");
    }
}
