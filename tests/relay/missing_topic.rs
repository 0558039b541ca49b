//! A topic that is missing stops the aggregates that are sent there, and no others.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use outbox_runtime::{Envelope, PublishError, save_all};
use tokio::sync::watch;

use super::{orders, patient, pending};
use crate::{
    fixtures,
    fixtures::{order::Order, tally::Tally},
    support::{
        TestDb, each_database,
        publisher::{Failing, Recorder},
    },
};

/// More than the relay keeps in memory.
const TALLIES: i64 = 120;

async fn soon<F: Future>(what: &str, future: F) -> F::Output {
    tokio::time::timeout(Duration::from_secs(25), future).await.unwrap_or_else(|_| panic!("{what}: not within 25 s"))
}

each_database! {
    /// After an outage both kinds were refused, and those without a topic fill the memory.
    async fn what_was_refused_in_an_outage_is_found_behind_what_has_no_topic(db: TestDb) {
        fixtures::create_tables(&db).await;
        let mut tallies: Vec<Tally> = (0..TALLIES).map(|id| Tally::open(id, 1)).collect();
        save_all(&mut tallies, &db.conn).await.unwrap();
        orders(&db, 30, 1).await;
        let (is_away, refused) = (Arc::new(AtomicBool::new(true)), watch::Sender::new(0));
        let (away, count) = (Arc::clone(&is_away), refused.clone());
        let judge = move |event: &Envelope| {
            if event.context.aggregate_type == "tally" || away.load(Ordering::SeqCst) {
                count.send_modify(|refused| *refused += usize::from(event.context.aggregate_type == "order"));
                return Err(PublishError::unavailable("nobody there, or no such topic"));
            }
            Ok(())
        };
        let publisher = Failing { recorder: Recorder::new(), judge };
        let relay = patient(&db.conn, publisher.clone()).batch(20).backoff(Duration::from_millis(10), Duration::from_millis(50));
        let running = relay.start().await.unwrap();
        soon("an order", refused.subscribe().wait_for(|refused| *refused >= 3)).await.unwrap();
        is_away.store(false, Ordering::SeqCst);
        soon("all orders", publisher.recorder.wait_for(30)).await;
        running.stop().await.unwrap();
    }
}

each_database! {
    /// They come first in the queue; and when the next relay starts, they are held, and all are due.
    async fn many_aggregates_without_a_topic_hide_no_others(db: TestDb) {
        fixtures::create_tables(&db).await;
        let mut tallies: Vec<Tally> = (0..TALLIES).map(|id| Tally::open(id, 1)).collect();
        save_all(&mut tallies, &db.conn).await.unwrap();
        let has_topic = Arc::new(AtomicBool::new(false));
        let is_there = Arc::clone(&has_topic);
        let judge = move |event: &Envelope| {
            if event.context.aggregate_type == "tally" && !is_there.load(Ordering::SeqCst) {
                return Err(PublishError::unavailable("no such topic"));
            }
            Ok(())
        };
        let publisher = Failing { recorder: Recorder::new(), judge };
        let relay = || patient(&db.conn, publisher.clone()).batch(20).backoff(Duration::from_millis(10), Duration::from_secs(1));
        let mut sent = 0;
        for _ in 0..2 {
            let running = relay().start().await.unwrap();
            soon("a pause", running.status().wait_for(|status| status.paused_routes == 1)).await.unwrap();
            let mut orders = 0;
            // Each order shows that the broker is there, until the tallies are held by themselves.
            while orders < 5 || db.rows("outbox_holds").await < TALLIES {
                Order::place(1).save(&db.conn).await.unwrap();
                (orders, sent) = (orders + 1, sent + 1);
                soon("an order", publisher.recorder.wait_for(sent)).await;
            }
            running.stop().await.unwrap();
        }
        assert_eq!(db.count("SELECT count(*) FROM outbox_holds WHERE attempt_count > 0").await, 0);
        has_topic.store(true, Ordering::SeqCst);
        let running = relay().start().await.unwrap();
        soon("all", publisher.recorder.wait_for(sent + tallies.len())).await;
        running.stop().await.unwrap();
        assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
    }
}
