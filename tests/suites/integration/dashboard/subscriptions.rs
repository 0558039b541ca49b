//! The subscriptions of the database transport.

use outbox_runtime::admin::{self, ConsumerState};
use outbox_test_support::{Kind, RETRY, TestDb, consumer::until_health};

use super::{Page, Site, audit_log};
use crate::{
    admin::fanout::{roll_back_relay, switch_to_broker},
    cli::subscriptions::start_billing,
};

#[tokio::test]
async fn stopped_subscription_is_listed_and_removed() {
    let db = TestDb::new(Kind::Sqlite).await;
    let site = Site::start(&db.conn).await;
    let service = start_billing(&db).await;
    until_health(&db, |health| health.state == ConsumerState::Running).await;
    let page = site.get("reader", "subscriptions").await;
    page.assert(200, r#"stopped</span></td><td data-label="Instances">0</td><td data-label="Backlog">3</td>"#);
    page.assert(200, r#"running</span></td><td data-label="Instances">1</td><td data-label="Backlog">0</td>"#);
    assert!(!page.body.contains("<form"), "{page:?}");
    assert_eq!(site.get("operator", "subscriptions").await.input("consumer"), "retired");
    let overview = site.get("reader", "overview").await;
    overview.assert(200, "Largest backlog</span><strong>3<");
    overview.assert(200, "not needed with the database transport");
    assert!(!overview.body.contains("relay is running"), "{overview:?}");

    let remove = |user: &str, consumer: &str, confirm: &str| {
        let fields = [("consumer", consumer), ("reason", "obsolete"), ("confirm", confirm)];
        Page::fetch(site.form(user, "subscriptions", &fields))
    };
    remove("reader", "retired", "true").await.assert(403, "");
    let unconfirmed = remove("operator", "retired", "false").await;
    unconfirmed.assert(422, "confirm this repair");
    unconfirmed.assert(422, r#"name="reason" value="obsolete""#);
    remove("operator", "billing", "true").await.assert(409, "it is running");
    assert_eq!(db.rows("outbox_subscriptions").await, 2);

    remove("operator", "retired", "true").await.assert(303, "");
    remove("operator", "retired", "true").await.assert(409, "has no subscription");
    assert!(!site.get("reader", "subscriptions").await.body.contains("retired"));
    assert_eq!(audit_log(&db).await, ["operator unsubscribe obsolete"]);
    site.get("reader", "audit").await.assert(200, "Consumer retired");
    service.stop().await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn relay_and_feed_are_shown_with_their_own_backlogs(db: TestDb) {
    roll_back_relay(&db).await;
    let site = Site::start(&db.conn).await;
    let overview = site.get("reader", "overview").await;
    overview.assert(200, "Pending for the broker</span><strong>2<");
    overview.assert(200, "Relays publish the events recorded since");
    overview.assert(200, "No relay is running");
    site.get("reader", "subscriptions").await.assert(200, r#"<td data-label="Backlog">0</td>"#);

    switch_to_broker(&db).await;
    site.get("reader", "subscriptions").await.assert(200, "switched to a broker");
}

#[tokio::test]
async fn paused_consumer_is_not_shown_as_running() {
    let db = TestDb::new(Kind::Sqlite).await;
    let site = Site::start(&db.conn).await;
    let service = start_billing(&db).await;
    until_health(&db, |health| health.state == ConsumerState::Running).await;
    admin::unstable::pause_consumer(&db.conn, "billing", RETRY).await.unwrap();
    let page = site.get("reader", "subscriptions").await;
    assert!(page.body.contains(">paus") && !page.body.contains(">running<"), "{page:?}");
    until_health(&db, |health| health.state == ConsumerState::Paused).await;
    site.get("reader", "subscriptions").await.assert(200, ">paused<");
    service.stop().await.unwrap();
    site.get("reader", "subscriptions").await.assert(200, ">paused<");
}
