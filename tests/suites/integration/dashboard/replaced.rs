//! What the dashboard and the command line show of an event after its repair.

use outbox_runtime::transport::PublishError;
use outbox_test_support::{
    cli::outbox_ok,
    publisher::{Failing, Recorder},
    relay::fast_relay,
};

use super::*;

const NEW_SECRET: &str = "5500-secret";

async fn append_refund(db: &TestDb) {
    let append = async |tx: &Tx| {
        let event = CardCharged { cents: -2933, number: SECRET.into(), note: String::new() };
        Card::append(tx, "a".to_owned(), event).await?;
        anyhow::Ok(())
    };
    transact(&db.conn, append).await.unwrap();
}

/// Lets `billing` quarantine `event`, replaces its payload, and stops the consumer once it has applied that.
async fn replace_in_billing(db: &TestDb, site: &Site, event: &Envelope) -> String {
    let id = event.context.event_id.to_string();
    let mut billing = Billing::start(db);
    billing.broker.settle(event).await;
    until(&mut billing.status, |status| status.quarantined == 1).await;
    let payload = json!({ "cents": 2933, "number": NEW_SECRET, "note": "" }).to_string();
    let fields = [("action", "replace"), ("reason", "wrong sign"), ("confirm", "true"), ("payload", payload.as_str())];
    Page::fetch(site.repair("admin", "billing", &id, &fields).await).await.assert(303, "");
    until(&mut billing.status, |status| status.applied == 1).await;
    billing.stop().await;
    id
}

#[databases(sqlite, postgres, mariadb)]
async fn event_shows_the_replacement_of_a_consumer_until_it_is_erased(db: TestDb) {
    append_refund(&db).await;
    let published = Recorder::new();
    let relay = fast_relay(&db.conn, published.clone()).start().await.unwrap();
    db.until("SELECT count(*) FROM outbox_pending", 0).await;
    relay.stop().await.unwrap();
    let site = Site::start(&db.conn).await;
    let id = replace_in_billing(&db, &site, &published.log()[0]).await;

    let path = format!("event?id={id}");
    site.get("reader", "audit").await.assert(200, &path);
    let page = site.get("admin", &path).await;
    let shown = outbox_ok(&db, &["events", "show", &id]).await.stdout;
    for text in [": -2933", ": 2933", "in consumer billing", "by admin", "wrong sign"] {
        page.assert(200, text);
        assert!(shown.contains(text), "{text}: {shown}");
    }
    page.assert(200, ">applied the replacement<");
    assert!(!page.body.contains(NEW_SECRET) && !shown.contains(NEW_SECRET), "{page:?} {shown}");
    let revealed = format!("{path}&reveal=true");
    site.get("admin", &revealed).await.assert(200, NEW_SECRET);
    let json = outbox_ok(&db, &["events", "show", &id, "--reveal", "--json"]).await.json();
    assert_eq!(json["replaced_in"][0]["payload"]["number"], NEW_SECRET);

    // The stopped consumer does not receive the erasure, so it keeps its copy.
    outbox_ok(&db, &["erase", "card", "a", "--actor=ada", "--reason=request", "--yes"]).await;
    let page = site.get("admin", &revealed).await;
    page.assert(200, "Replaced by admin");
    let shown = outbox_ok(&db, &["events", "show", &id, "--reveal"]).await.stdout;
    for text in [NEW_SECRET, "wrong sign"] {
        assert!(!page.body.contains(text) && !shown.contains(text), "{page:?} {shown}");
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn replacement_of_another_producers_event_is_shown(db: TestDb) {
    let site = Site::start(&db.conn).await;
    let id = replace_in_billing(&db, &site, &charge("a", 1, -2933)).await;
    let page = site.get("reader", &format!("event?id={id}")).await;
    page.assert(200, "Replaced by admin");
    page.assert(200, ": 2933");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn reason_that_resembles_an_error_is_shown_whole(db: TestDb) {
    const REASON: &str = "worker panicked, refunded by hand";
    append_refund(&db).await;
    let rejecting = Failing { recorder: Recorder::new(), decide: |_: &_| Err(PublishError::rejected("no")) };
    let policy = outbox_runtime::RetryPolicy::default().max_attempts(1);
    let relay = fast_relay(&db.conn, rejecting).retries(policy).start().await.unwrap();
    relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
    relay.stop().await.unwrap();
    let logged = db.texts("SELECT CAST(event_id AS text) FROM outbox_events").await.remove(0);
    outbox_ok(&db, &["parked", "skip", &logged, "--actor=ada", "--reason", REASON, "--yes"]).await;
    let mut billing = Billing::start(&db);
    let parked = billing.poison("b").await;
    let site = Site::start(&db.conn).await;
    let skip = [("action", "skip"), ("reason", REASON), ("confirm", "true")];
    Page::fetch(site.repair("operator", "billing", &parked, &skip).await).await.assert(303, "");

    assert_eq!(site.get("reader", "audit").await.body.matches(REASON).count(), 2);
    site.get("reader", &format!("event?id={logged}")).await.assert(200, REASON);
    let shown = outbox_ok(&db, &["events", "show", &logged]).await;
    assert!(shown.stdout.contains(REASON), "{shown:?}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn replacement_is_no_longer_shown_after_a_skip(db: TestDb) {
    let site = Site::start(&db.conn).await;
    let mut billing = Billing::start(&db);
    let id = billing.poison("a").await;
    outbox_test_support::consumer::until_health(&db, |_| true).await;
    let payload = json!({ "cents": -2, "number": "", "note": "" }).to_string();
    let fields = [("action", "replace"), ("reason", "typo"), ("confirm", "true"), ("payload", payload.as_str())];
    Page::fetch(site.repair("admin", "billing", &id, &fields).await).await.assert(303, "");
    until(&mut billing.status, |status| status.quarantined == 2).await;
    let replacements = async || admin::unstable::events::replacements(&db.conn, id.parse().unwrap()).await.unwrap();
    assert_eq!(replacements().await.len(), 1);
    Page::fetch(site.repair("admin", "billing", &id, &SKIP).await).await.assert(303, "");
    assert_eq!(replacements().await.len(), 0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn relays_repair_is_shown_as_published_only_if_it_was(db: TestDb) {
    let reject = async || {
        let rejecting = Failing { recorder: Recorder::new(), decide: |_: &_| Err(PublishError::rejected("no")) };
        let policy = outbox_runtime::RetryPolicy::default().max_attempts(1);
        let relay = fast_relay(&db.conn, rejecting).retries(policy).start().await.unwrap();
        db.until("SELECT count(*) FROM outbox_holds WHERE state = 'quarantined'", 1).await;
        relay.stop().await.unwrap();
    };
    append_refund(&db).await;
    reject().await;
    let id = db.texts("SELECT CAST(event_id AS text) FROM outbox_events").await.remove(0);
    let path = format!("parked-event?id={id}");
    let site = Site::start(&db.conn).await;
    let payload = json!({ "cents": 2933, "number": "", "note": "" }).to_string();
    let fields = [("action", "replace"), ("reason", "typo"), ("confirm", "true"), ("payload", payload.as_str())];
    Page::fetch(site.repair("admin", "", &id, &fields).await).await.assert(303, "");
    let shown = outbox_ok(&db, &["events", "show", &id]).await.stdout;
    assert!(shown.contains("\nreplacement\n") && !shown.contains("published replacement"), "{shown}");

    reject().await;
    let page = site.get("admin", &format!("{path}&outcome=scheduled")).await;
    page.assert(200, "still parked");
    assert!(!page.body.contains("data-refresh"), "{page:?}");

    Page::fetch(site.repair("admin", "", &id, &SKIP).await).await.assert(303, "");
    let relay = fast_relay(&db.conn, Recorder::new()).start().await.unwrap();
    db.until("SELECT count(*) FROM outbox_pending", 0).await;
    relay.stop().await.unwrap();
    site.get("reader", &path).await.assert(200, "A marker was published instead");
}
