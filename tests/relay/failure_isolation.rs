//! Events that are refused while others are taken: they stop nobody else.

use std::{
    collections::HashSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use outbox_runtime::{Envelope, PublishError, Router};

use super::{orders, patient, pending, quick};
use crate::{
    fixtures,
    fixtures::order::Order,
    support::{
        TestDb, each_database,
        publisher::{Failing, Recorder},
    },
};

/// Answers for the events of these aggregates, until it is mended.
#[derive(Clone)]
struct Bad {
    ids: Arc<HashSet<String>>,
    is_mended: Arc<AtomicBool>,
    tries: tokio::sync::watch::Sender<usize>,
}

impl Bad {
    fn new(ids: &[uuid::Uuid]) -> Self {
        let ids = Arc::new(ids.iter().map(ToString::to_string).collect());
        Self { ids, is_mended: Arc::default(), tries: tokio::sync::watch::Sender::new(0) }
    }

    fn answering(
        &self,
        error: fn() -> PublishError,
    ) -> Failing<impl Fn(&Envelope) -> Result<(), PublishError> + Clone + use<>> {
        let bad = self.clone();
        let judge = move |event: &Envelope| {
            if bad.is_mended.load(Ordering::SeqCst) || !bad.ids.contains(&event.context.aggregate_id) {
                return Ok(());
            }
            bad.tries.send_modify(|tries| *tries += 1);
            Err(error())
        };
        Failing { recorder: Recorder::new(), judge }
    }
}

fn away() -> PublishError {
    PublishError::unavailable("no such topic")
}

each_database! {
    async fn one_event_that_the_broker_never_takes_stops_no_other(db: TestDb) {
        fixtures::create_tables(&db).await;
        let bad = Bad::new(&orders(&db, 1, 2).await);
        let publisher = bad.answering(away);
        let relay = patient(&db.conn, publisher.clone()).start().await.unwrap();
        let mut status = relay.status();
        status.wait_for(|status| status.paused_routes == 1).await.unwrap();
        for nth in 1..=20 {
            Order::place(nth).save(&db.conn).await.unwrap();
            publisher.recorder.wait_for(usize::try_from(nth).unwrap()).await;
        }
        // It is tried again and again, less and less often, and nothing is counted against it.
        let tries = *bad.tries.borrow();
        bad.tries.subscribe().wait_for(|n| *n >= tries + 3).await.unwrap();
        assert_eq!(db.count("SELECT count(*) FROM outbox_holds WHERE attempt_count > 0").await, 0);
        bad.is_mended.store(true, Ordering::SeqCst);
        publisher.recorder.wait_for(22).await;
        for id in &*bad.ids {
            assert_eq!(publisher.recorder.sequences(id), [1, 2]);
        }
        status.wait_for(|status| status.published == 22 && status.rejected == 0).await.unwrap();
        relay.stop().await.unwrap();
        assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
    }
}

each_database! {
    /// A success beside it is no reason to send it again at once.
    async fn an_event_that_is_never_taken_is_not_tried_in_a_hot_loop(db: TestDb) {
        fixtures::create_tables(&db).await;
        let bad = Bad::new(&orders(&db, 1, 1).await);
        let publisher = bad.answering(away);
        let relay = quick(&db.conn, publisher.clone())
            .backoff(Duration::from_millis(100), Duration::from_secs(20))
            .start()
            .await
            .unwrap();
        let began = Instant::now();
        while began.elapsed() < Duration::from_secs(3) {
            orders(&db, 10, 1).await;
        }
        let tries = *bad.tries.borrow();
        assert!((3..=15).contains(&tries), "{tries} tries within 3 s");
        drop(relay);
    }
}

each_database! {
    async fn many_events_refused_for_good_do_not_hide_a_good_one(db: TestDb) {
        fixtures::create_tables(&db).await;
        let bad = Bad::new(&orders(&db, 30, 1).await);
        let publisher = bad.answering(|| PublishError::rejected("too large"));
        let relay = patient(&db.conn, publisher.clone()).rejection_threshold(5).max_in_flight(3).start().await.unwrap();
        let mut status = relay.status();
        status.wait_for(|status| status.paused_routes == 1).await.unwrap();
        let mut good = 0;
        // Each success lets some more be taken at their word.
        while status.borrow().quarantined < 30 {
            Order::place(1).save(&db.conn).await.unwrap();
            good += 1;
            publisher.recorder.wait_for(good).await;
        }
        relay.stop().await.unwrap();
        assert_eq!(pending(&db).await, 30);
    }
}

each_database! {
    async fn bad_events_at_the_lowest_positions_do_not_block_their_route(db: TestDb) {
        fixtures::create_tables(&db).await;
        let bad = Bad::new(&orders(&db, 90, 1).await);
        let (up, down) = (Recorder::new(), bad.answering(away));
        let elsewhere = orders(&db, 1, 1).await[0].to_string();
        let router = Router::new(down.clone()).when(move |event| event.context.aggregate_id == elsewhere, up.clone());
        // It gives up 90 holds when it is stopped, which takes a busy machine its time.
        let relay = patient(&db.conn, router).backoff(Duration::from_millis(1), Duration::from_millis(10)).start().await.unwrap();
        up.wait_for(1).await;
        relay.status().wait_for(|status| status.paused_routes == 1).await.unwrap();
        for nth in 1..=5 {
            Order::place(1).save(&db.conn).await.unwrap();
            down.recorder.wait_for(nth).await;
        }
        bad.is_mended.store(true, Ordering::SeqCst);
        down.recorder.wait_for(95).await;
        relay.stop().await.unwrap();
        assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
    }
}

each_database! {
    /// They fill the memory, and nothing but them would be tried.
    async fn long_lines_that_nobody_takes_do_not_hide_a_good_event(db: TestDb) {
        fixtures::create_tables(&db).await;
        let bad = Bad::new(&orders(&db, 6, 150).await);
        let publisher = bad.answering(away);
        // The lines are shortened at each try: between two of them there is time to see what is there.
        let pause = Duration::from_millis(200);
        let relay = patient(&db.conn, publisher.clone()).batch(200).backoff(pause, pause).start().await.unwrap();
        relay.status().wait_for(|status| status.paused_routes == 1 && status.in_memory > 150).await.unwrap();
        for nth in 1..=3 {
            Order::place(1).save(&db.conn).await.unwrap();
            let found = tokio::time::timeout(Duration::from_secs(20), publisher.recorder.wait_for(nth)).await;
            found.unwrap_or_else(|_| panic!("{nth}: {:?}", *relay.status().borrow()));
        }
        bad.is_mended.store(true, Ordering::SeqCst);
        publisher.recorder.wait_for(903).await;
        for id in &*bad.ids {
            assert_eq!(publisher.recorder.sequences(id), (1..=150).collect::<Vec<i64>>());
        }
        relay.stop().await.unwrap();
        assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
    }
}

each_database! {
    async fn a_long_line_that_nobody_takes_does_not_fill_its_route(db: TestDb) {
        fixtures::create_tables(&db).await;
        let bad = Bad::new(&orders(&db, 1, 300).await);
        let (up, down) = (Recorder::new(), bad.answering(away));
        let elsewhere = orders(&db, 1, 1).await[0].to_string();
        let router = Router::new(down.clone()).when(move |event| event.context.aggregate_id == elsewhere, up.clone());
        let relay = quick(&db.conn, router).start().await.unwrap();
        up.wait_for(1).await;
        relay.status().wait_for(|status| status.paused_routes == 1).await.unwrap();
        for nth in 1..=3 {
            Order::place(1).save(&db.conn).await.unwrap();
            let found = tokio::time::timeout(Duration::from_secs(20), down.recorder.wait_for(nth)).await;
            found.unwrap_or_else(|_| panic!("{nth}: {:?}", *relay.status().borrow()));
        }
        bad.is_mended.store(true, Ordering::SeqCst);
        down.recorder.wait_for(303).await;
        relay.stop().await.unwrap();
    }
}

each_database! {
    /// More of them than a relay keeps in mind at a time.
    async fn events_that_count_as_an_outage_do_not_hide_a_good_one(db: TestDb) {
        fixtures::create_tables(&db).await;
        let bad = Bad::new(&orders(&db, 150, 1).await);
        let publisher = bad.answering(|| PublishError::rejected("too large"));
        let relay = quick(&db.conn, publisher.clone())
            .rejection_threshold(1)
            .backoff(Duration::from_millis(1), Duration::from_millis(5))
            .start()
            .await
            .unwrap();
        relay.status().wait_for(|status| status.paused_routes == 1).await.unwrap();
        Order::place(1).save(&db.conn).await.unwrap();
        let found = tokio::time::timeout(Duration::from_secs(20), publisher.recorder.wait_for(1)).await;
        found.unwrap_or_else(|_| panic!("{:?}", *relay.status().borrow()));
        drop(relay);
    }
}
