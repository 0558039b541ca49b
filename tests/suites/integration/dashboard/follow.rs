//! Following an event to its consumers, its cause and the events that it caused.

use outbox_test_support::{
    Kind, TestDb,
    cli::outbox_ok,
    consumer::{Broker, until},
    database_transport::subscribe,
    fixtures::unchecked::{Unchecked, append_as},
    publisher::Recorder,
    relay::fast_relay,
};

use super::*;

impl outbox_runtime::event::EventOf<Unchecked<Card>> for CardCharged {}

/// Appends an event to `card` and returns its ID.
async fn append(db: &TestDb, card: &str, sequence: i64) -> String {
    let append = async |tx: &Tx| {
        Card::append(tx, card.to_owned(), CardCharged { cents: 1, number: String::new(), note: String::new() }).await?;
        anyhow::Ok(())
    };
    transact(&db.conn, append).await.unwrap();
    let event = format!("aggregate_id = '{card}' AND aggregate_sequence = {sequence}");
    db.texts(&format!("SELECT CAST(event_id AS text) FROM outbox_events WHERE {event}")).await.remove(0)
}

/// Lets the consumer `mirror`, whose handler appends an event to card `mirror`, apply the events with these IDs.
async fn mirror(db: &TestDb, ids: &[&str]) {
    let consumer = Consumer::builder(db.conn.clone(), "mirror").on(async |event: CardCharged, _: Delivery, tx: &Tx| {
        Card::append(tx, "mirror".to_owned(), event).await?;
        Ok(())
    });
    let (mut broker, source) = Broker::new();
    let task = tokio::spawn(consumer.run(source));
    for id in ids {
        let mut event = charge(id, 1, 1);
        event.context.event_id = id.parse().unwrap();
        broker.settle(&event).await;
    }
    drop(broker);
    task.await.unwrap().unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn event_links_to_its_consumers_its_cause_and_what_it_caused(db: TestDb) {
    let first = append(&db, "a", 1).await;
    let unrelated = append(&db, "b", 1).await;
    let foreign = uuid::Uuid::new_v4().to_string();
    mirror(&db, &[first.as_str(), foreign.as_str()]).await;
    let sql =
        "SELECT CAST(event_id AS text) FROM outbox_events WHERE aggregate_id = 'mirror' ORDER BY aggregate_sequence";
    let caused = db.texts(sql).await;
    let site = Site::start(&db.conn).await;
    let link = |id: &str| format!("href=\"event?id={id}\"");

    for (cause, own, other) in [(&first, &caused[0], &caused[1]), (&foreign, &caused[1], &caused[0])] {
        let page = site.get("reader", &format!("event?id={cause}")).await;
        page.assert(200, ">applied<");
        assert!(page.body.contains(&link(own)) && !page.body.contains(&link(other)), "{page:?}");
        let page = site.get("reader", &format!("event?id={own}")).await;
        page.assert(200, &format!("Caused by</dt><dd><a {}", link(cause)));
        page.assert(200, ">no record<");
    }
    site.get("reader", &format!("event?id={}", uuid::Uuid::now_v7())).await.assert(404, "");

    // Headers that are not an object must not fail a search.
    db.run("UPDATE outbox_events SET headers = '[1]' WHERE aggregate_id = 'b'").await;
    let all = [&first, &caused[0], &caused[1], &unrelated];
    for (query, expected) in [
        (format!("correlation_id={first}"), [true, true, false, false]),
        (format!("correlation_id={first}&aggregate_id=mirror"), [false, true, false, false]),
        ("correlation_id=other".to_owned(), [false; 4]),
        (format!("caused_by={foreign}"), [false, false, true, false]),
    ] {
        let page = site.get("reader", &format!("events?{query}")).await;
        assert_eq!((page.status, all.map(|id| page.body.contains(&link(id)))), (200, expected), "{query}");
    }
    let listed = outbox_ok(&db, &["events", "list", "--correlation-id", &first, "--json"]).await.json();
    assert_eq!(listed.as_array().unwrap().len(), 2, "{listed}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn gap_offers_the_replay_of_exactly_the_missing_events(db: TestDb) {
    for sequence in 1..=4 {
        append(&db, "a", sequence).await;
    }
    let live = Recorder::new();
    let replayed = Recorder::new();
    let mut billing = Billing::start(&db);
    let relay = fast_relay(&db.conn, live.clone()).start().await.unwrap();
    db.until("SELECT count(*) FROM outbox_pending", 0).await;
    relay.stop().await.unwrap();
    let events = live.log();
    let mut foreign = events[3].clone();
    (foreign.context.event_id, foreign.context.producer_id) = (uuid::Uuid::now_v7(), "other".to_owned());
    for event in [&events[0], &events[3], &foreign] {
        billing.broker.settle(event).await;
    }
    let [id, foreign] = [&events[3], &foreign].map(|event| event.context.event_id.to_string());
    let path = |id: &str| format!("parked-event?consumer=billing&id={id}");

    let page = Site::start(&db.conn).await.get("operator", &path(&id)).await;
    page.assert(200, "--sequences 2 3");
    let replay = "replay --to bus --from 1970-01-01T00:00:00Z --aggregate-type=card --aggregate-id=a \
                  --sequences 2 3 --consumer=billing --dry-run --json";
    assert_eq!(outbox_ok(&db, &replay.split(' ').collect::<Vec<_>>()).await.json()["events"], 2);

    let dashboard = Dashboard::new(db.conn.clone(), |_| Access::repair("ada")).publisher(replayed.clone());
    let server = dashboard.bind_local(0).await.unwrap();
    let site = Site { base: server.url().to_owned(), client: client() };
    tokio::spawn(server.run());
    let page = site.get("", &path(&id)).await;
    assert!(page.body.find("Replay</button>").unwrap() < page.body.find("Accept gap</button>").unwrap());
    // This log has events with the same aggregate and sequences, but they are not the missing ones.
    site.get("", &path(&foreign)).await.assert(200, "Run this on its database");
    let submit = |id: &str| Page::fetch(site.form("", "replay", &[("consumer", "billing"), ("id", id)]));
    submit(&foreign).await.assert(409, "");
    submit(&id).await.assert(200, "Events sent: 2.");
    assert_eq!(replayed.sequences("a"), [2, 3]);
    for event in replayed.log() {
        assert!(event.context.headers.contains_key(outbox_runtime::event::REPLAY_HEADER));
        assert_eq!(event.context.headers[outbox_runtime::event::RECIPIENT_HEADER], "billing");
        billing.broker.settle(&event).await;
    }
    until(&mut billing.status, |status| status.applied == 4).await;
    submit(&id).await.assert(409, "");
}

#[tokio::test]
async fn gap_of_a_subscriber_is_replayed_through_the_database() {
    let db = TestDb::new(Kind::Sqlite).await;
    append(&db, "a", 1).await;
    let id = append(&db, "a", 2).await;
    let live = Recorder::new();
    let mut billing = Billing::start(&db);
    let relay = fast_relay(&db.conn, live.clone()).start().await.unwrap();
    db.until("SELECT count(*) FROM outbox_pending", 0).await;
    relay.stop().await.unwrap();
    subscribe(&db, "billing").await.unwrap();
    billing.broker.settle(&live.log()[1]).await;
    let site = Site::start(&db.conn).await;
    let fields = [("consumer", "billing"), ("id", id.as_str())];
    Page::fetch(site.form("reader", "replay", &fields)).await.assert(403, "");
    // The subscription is a leftover while the consumer reads a broker.
    Page::fetch(site.form("operator", "replay", &fields)).await.assert(422, "no publisher");
    billing.stop().await;
    let input = "json_object('feed', json_object('producer_id', (SELECT producer_id FROM outbox_meta),
        'subscription', (SELECT subscription_id FROM outbox_subscriptions)))";
    db.run(&format!("UPDATE outbox_consumer_registry SET record = json_set(record, '$.input', {input})")).await;
    Page::fetch(site.form("operator", "replay", &fields)).await.assert(200, "Events sent: 1.");
    assert_eq!(outbox_runtime::admin::unstable::subscriptions(&db.conn).await.unwrap()[0].backlog, 1);
}

#[tokio::test]
async fn replay_command_of_a_gap_selects_its_tenant() {
    let db = TestDb::new(Kind::Sqlite).await;
    let mut billing = Billing::start(&db);
    let mut event = charge("a", 2, 1);
    event.context.sequence_id = Some("acme/a".to_owned());
    event.context.headers.insert(outbox_runtime::event::TENANT_HEADER.to_owned(), "acme".to_owned());
    billing.broker.settle(&event).await;
    let path = format!("parked-event?consumer=billing&id={}", event.context.event_id);
    let page = Site::start(&db.conn).await.get("operator", &path).await;
    page.assert(200, "--aggregate-id='a' --tenant='acme' --sequences 1 1");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn aggregate_link_lists_the_events_of_its_tenant(db: TestDb) {
    for tenant in ["acme", "zeta"] {
        let event = CardCharged { cents: 1, number: String::new(), note: String::new() };
        append_as::<Card>(&db, Some(tenant), "a".to_owned(), event).await;
    }
    let site = Site::start(&db.conn).await;
    let search = "events?aggregate_type=card&aggregate_id=a";
    site.get("reader", "events").await.assert(200, &format!("{search}&tenant=acme").replace('&', "&amp;"));
    let page = site.get("reader", &format!("{search}&tenant=acme")).await;
    page.assert(200, "of tenant acme");
    assert!(!page.body.contains("zeta"), "{}", page.body);
    site.get("reader", search).await.assert(200, "If the aggregate belongs to a tenant");
}

#[tokio::test]
async fn search_without_a_required_tenant_shows_a_warning() {
    let db = TestDb::new(Kind::Sqlite).await;
    append(&db, "a", 1).await;
    let site = Site::start(&db.conn).await;
    let search = "events?aggregate_type=card&aggregate_id=a";
    let notice = "This aggregate type has tenants";
    assert!(!site.get("reader", search).await.body.contains(notice));
    db.run(
        "REPLACE INTO outbox_aggregates (aggregate_type, sequence_name, requires_tenant) VALUES ('card', 'card', 1)",
    )
    .await;
    site.get("reader", search).await.assert(200, notice);
}
