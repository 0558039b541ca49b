//! How long the inbox remembers.

use std::time::Duration;

use outbox_runtime::{CleanupConfig, ConsumeError, Consumer, ConsumerStatus};

use crate::{
    consumer::fixture::*,
    relay::age,
    support::{TestDb, each_database},
};

const HOUR: Duration = Duration::from_hours(1);

fn soon() -> CleanupConfig {
    CleanupConfig::default().interval(Duration::from_millis(20)).batch(3).pause_factor(0)
}

each_database! {
    async fn an_inbox_that_forgets_before_the_last_duplicate_is_refused(db: TestDb) {
        let refused = async |consumer: Consumer| {
            let (consumer, (_broker, source)) = (consumer.on(add::<1>), Broker::new());
            let status = consumer.status();
            match within(consumer.run(source)).await {
                Err(ConsumeError::InvalidConfig(text)) => {
                    assert!(!status.borrow().health().live, "it does not run");
                    text
                }
                other => panic!("{other:?}"),
            }
        };
        let consumer = || Consumer::builder(db.conn.clone(), "billing");
        let text = refused(consumer().redelivery_window(3 * HOUR).inbox_retention(2 * HOUR)).await;
        assert!(text.contains("7200s") && text.contains("10800s"), "{text}");
        assert!(refused(consumer().inbox_retention(2 * HOUR)).await.contains("redelivery_window"));
        let (broker, source) = Broker::new();
        drop(broker);
        within(consumer().redelivery_window(HOUR).inbox_retention(HOUR).on(add::<1>).run(source)).await.unwrap();
    }
}

each_database! {
    async fn what_is_past_the_horizon_goes_and_positions_stay(db: TestDb) {
        make_ledger(&db.conn).await;
        let events: Vec<_> = (1..=8).map(|sequence| event("a", sequence)).collect();
        for name in ["billing", "loyalty"] {
            let (mut broker, source) = Broker::new();
            let running = tokio::spawn(Consumer::builder(db.conn.clone(), name).on(add::<1>).run(source));
            for event in &events {
                broker.settle(event).await;
            }
            drop(broker);
            within(running).await.unwrap().unwrap();
        }
        let id = |nth: usize| events[nth].context.event_id;
        age(&db, "processed_events", "processed_at", 3, &format!("event_id NOT IN ('{}', '{}')", id(6), id(7))).await;
        // It is parked and settled both: the run that takes it up finds it by its inbox row.
        db.run(&format!(
            "INSERT INTO consumer_parked (consumer_name, event_id, aggregate_type, aggregate_id, aggregate_sequence, envelope, reason) \
             VALUES ('billing', '{}', 'ledger', 'a', 3, '{{}}', 'quarantined')",
            id(2)
        ))
        .await;
        let consumer = || {
            Consumer::builder(db.conn.clone(), "billing")
                .redelivery_window(HOUR)
                .inbox_retention(2 * HOUR)
                .cleanup_config(soon())
                .on(add::<1>)
        };
        // Two runs of one name share the work.
        let runs = [consumer(), consumer()];
        let [mut one, mut two] = [runs[0].status(), runs[1].status()];
        let (stop, stopped) = tokio::sync::watch::channel(false);
        let mut brokers = Vec::new();
        let mut running = Vec::new();
        for run in runs {
            let (broker, source) = Broker::new();
            brokers.push(broker);
            let mut stopped = stopped.clone();
            running.push(tokio::spawn(run.run_until(source, async move { stopped.changed().await })));
        }
        let cleaned = |status: &ConsumerStatus| status.cleaned;
        while cleaned(&one.borrow()) + cleaned(&two.borrow()) < 5 {
            within(async { tokio::select! { _ = one.changed() => {}, _ = two.changed() => {} } }).await;
        }
        stop.send_replace(true);
        for run in running {
            within(run).await.unwrap().unwrap();
        }
        assert_eq!(cleaned(&one.borrow()) + cleaned(&two.borrow()), 5);
        assert_eq!(db.count("SELECT count(*) FROM processed_events WHERE consumer_name = 'loyalty'").await, 8);
        let mut left = db.texts("SELECT CAST(event_id AS text) FROM processed_events WHERE consumer_name = 'billing'").await;
        left.sort_unstable();
        let mut stays = [id(2), id(6), id(7)].map(|id| id.to_string());
        stays.sort_unstable();
        assert_eq!(left, stays);
        assert_eq!(mark(&db.conn, "a").await, Some(8));
        assert_eq!(db.count("SELECT count(*) FROM consumer_cleanup_leases WHERE owner IS NOT NULL").await, 0);
    }
}

each_database! {
    /// What the book says of a duplicate that comes later than declared.
    async fn a_duplicate_from_beyond_the_horizon_has_no_second_effect_and_is_parked(db: TestDb) {
        make_ledger(&db.conn).await;
        let consumer = Consumer::builder(db.conn.clone(), "billing")
            .redelivery_window(HOUR)
            .inbox_retention(HOUR)
            .cleanup_config(soon())
            .on(add::<1>);
        let mut status = consumer.status();
        let (mut broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        let (one, two, three) = (event("a", 1), event("a", 2), event("a", 3));
        broker.settle(&one).await;
        broker.settle(&two).await;
        age(&db, "processed_events", "processed_at", 2, "1 = 1").await;
        until(&mut status, |status| status.cleaned == 2).await;
        broker.settle(&one).await;
        let shown = until(&mut status, |status| status.conflicts == 1).await;
        assert_eq!((shown.applied, shown.duplicates), (2, 0));
        broker.settle(&three).await;
        assert_eq!(effects(&db.conn, "a").await, [1, 2]);
        assert_eq!(parked(&db.conn, "a").await, ["1 sequence_conflict 0", "3 behind_parked 0"]);
    }
}
