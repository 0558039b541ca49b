//! Following an event to its consumers, its cause and the events that it caused.

use super::*;
use crate::{cli::outbox::outbox_ok, support::each_database};

/// Appends an event to `card` and returns its ID.
async fn append(db: &TestDb, card: &str, sequence: i64) -> String {
    let append = async |tx: &Tx| {
        Card::append(tx, card.to_owned(), CardCharged { cents: 1, number: String::new(), note: String::new() }).await?;
        anyhow::Ok(())
    };
    transact(&db.conn, TxPolicy::default(), append).await.unwrap();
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

each_database! {
    async fn event_links_to_its_consumers_its_cause_and_what_it_caused(db: TestDb) {
        let (first, unrelated) = (append(&db, "a", 1).await, append(&db, "b", 1).await);
        let foreign = uuid::Uuid::new_v4().to_string();
        mirror(&db, &[first.as_str(), foreign.as_str()]).await;
        let sql = "SELECT CAST(event_id AS text) FROM outbox_events WHERE aggregate_id = 'mirror' ORDER BY aggregate_sequence";
        let (caused, site) = (db.texts(sql).await, Site::start(&db.conn).await);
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
}
