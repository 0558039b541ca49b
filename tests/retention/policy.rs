//! How long the log is kept.

use std::{sync::Arc, time::Duration};

use outbox_runtime::{
    ArchiveSink, ArchivedEvent, BoxError, CleanupConfig, Consumer, Delivery, Envelope, LocalBus, PublishError,
    Publisher, Relay, RelayBuilder, RelayError, RelayStatus, Retention, Tx,
};
use tokio::sync::watch;

use crate::{
    fixtures,
    fixtures::order::OrderEvent,
    relay::{orders, pending, quick},
    support::{
        TestDb, each_database,
        publisher::{Failing, Recorder},
    },
};

pub const HOUR: Duration = Duration::from_hours(1);

/// Passes follow each other without delay.
pub fn soon() -> CleanupConfig {
    CleanupConfig::default().interval(Duration::from_millis(20)).pause_factor(0)
}

pub fn keeping<P: Publisher>(db: &TestDb, publisher: P, retention: Retention) -> RelayBuilder<P> {
    quick(&db.conn, publisher).retention(retention).cleanup_config(soon())
}

/// Makes rows older than they are.
pub async fn age(db: &TestDb, table: &str, column: &str, hours: i64, which: &str) {
    let time = match db.kind {
        crate::support::Kind::Sqlite => format!("{hours} * 3600000000"),
        crate::support::Kind::Postgres => format!("interval '{hours} hours'"),
        crate::support::Kind::MariaDb => format!("INTERVAL {hours} HOUR"),
    };
    db.run(&format!("UPDATE {table} SET {column} = {column} - {time} WHERE {which}")).await;
}

/// All that is stored by now.
pub async fn published_long_ago(db: &TestDb) {
    db.run("DELETE FROM outbox_pending").await;
    age(db, "outbox_events", "recorded_at", 2, "1 = 1").await;
}

/// Until the relay has made two passes more: one of them began after this was called.
pub async fn cleaned(status: &mut watch::Receiver<RelayStatus>) -> RelayStatus {
    let passes = status.borrow().cleanup.passes;
    status.wait_for(|status| status.cleanup.passes >= passes + 2).await.unwrap().clone()
}

each_database! {
    async fn without_retention_the_log_row_goes_with_its_acknowledgement(db: TestDb) {
        fixtures::create_tables(&db).await;
        let ids = orders(&db, 5, 3).await;
        let bad = ids[0].to_string();
        let publisher = Failing {
            recorder: Recorder::new(),
            judge: {
                let bad = bad.clone();
                move |event: &Envelope| {
                    if event.context.aggregate_id == bad { Err(PublishError::rejected("poison")) } else { Ok(()) }
                }
            },
        };
        let relay = keeping(&db, publisher, Retention::None).cleanup_config(CleanupConfig::default()).start().await.unwrap();
        relay.status().wait_for(|status| status.published == 12 && status.quarantined == 1).await.unwrap();
        relay.stop().await.unwrap();
        // Its head is quarantined, two wait behind it.
        assert_eq!((db.rows("outbox_events").await, pending(&db).await), (3, 3));
        assert_eq!(db.count(&format!("SELECT count(*) FROM outbox_events WHERE aggregate_id = '{bad}'")).await, 3);
        assert_eq!((db.rows("outbox_published").await, db.rows("outbox_sequences").await), (0, 5));
    }
}

each_database! {
    async fn without_retention_a_repair_goes_too_and_so_does_what_is_left_from_before(db: TestDb) {
        fixtures::create_tables(&db).await;
        orders(&db, 2, 2).await;
        let relay = quick(&db.conn, Recorder::new()).start().await.unwrap();
        relay.status().wait_for(|status| status.published == 4).await.unwrap();
        relay.stop().await.unwrap();
        assert_eq!(db.rows("outbox_events").await, 4);
        orders(&db, 1, 1).await;
        db.run("INSERT INTO outbox_repairs (event_id, kind, payload, schema_version, actor, reason) \
            SELECT e.event_id, 'replace', '{\"total_cents\": 7}', 1, 'ada', 'because' FROM outbox_events e JOIN outbox_pending p ON p.event_id = e.event_id").await;
        let relay = keeping(&db, Recorder::new(), Retention::None).start().await.unwrap();
        let mut status = relay.status();
        status.wait_for(|status| status.published == 1 && status.cleanup.deleted == 4).await.unwrap();
        relay.stop().await.unwrap();
        assert_eq!((db.rows("outbox_events").await, db.rows("outbox_repairs").await), (0, 0));
    }
}

each_database! {
    async fn what_is_kept_for_a_time_goes_after_it(db: TestDb) {
        fixtures::create_tables(&db).await;
        let ids = orders(&db, 6, 2).await;
        let relay = keeping(&db, Recorder::new(), Retention::For(HOUR)).start().await.unwrap();
        let mut status = relay.status();
        status.wait_for(|status| status.published == 12).await.unwrap();
        assert_eq!(cleaned(&mut status).await.cleanup.deleted, 0);
        // Nothing is written down of those that were published in time.
        assert_eq!(db.rows("outbox_published").await, 0);
        let which = format!("aggregate_id IN ('{}', '{}')", ids[0], ids[1]);
        age(&db, "outbox_events", "recorded_at", 2, &which).await;
        status.wait_for(|status| status.cleanup.deleted == 4).await.unwrap();
        let shown = cleaned(&mut status).await.cleanup;
        assert_eq!((shown.deleted, shown.kept, shown.retained_forever), (4, 0, false));
        assert!(shown.last_pass_duration.is_some() && shown.last_error.is_none());
        relay.stop().await.unwrap();
        assert_eq!(db.rows("outbox_events").await, 8);
        assert_eq!(db.count(&format!("SELECT count(*) FROM outbox_events WHERE {which}")).await, 0);
        assert_eq!(db.rows("outbox_sequences").await, 6, "numbers go on where they were");
    }
}

each_database! {
    async fn unless_told_a_relay_deletes_nothing(db: TestDb) {
        fixtures::create_tables(&db).await;
        orders(&db, 3, 1).await;
        let relay = quick(&db.conn, Recorder::new()).cleanup_config(soon()).start().await.unwrap();
        relay.status().wait_for(|status| status.published == 3 && status.caught_up).await.unwrap();
        age(&db, "outbox_events", "recorded_at", 90_000, "1 = 1").await;
        orders(&db, 1, 1).await;
        relay.status().wait_for(|status| status.published == 4).await.unwrap();
        relay.stop().await.unwrap();
        assert_eq!((db.rows("outbox_events").await, db.rows("outbox_cleanup_leases").await), (4, 0));
    }
}

each_database! {
    async fn an_event_published_late_counts_from_its_publication(db: TestDb) {
        fixtures::create_tables(&db).await;
        orders(&db, 3, 1).await;
        age(&db, "outbox_events", "recorded_at", 10, "1 = 1").await;
        orders(&db, 2, 1).await;
        let relay = keeping(&db, Recorder::new(), Retention::For(HOUR)).relay_id("late").start().await.unwrap();
        let mut status = relay.status();
        status.wait_for(|status| status.published == 5).await.unwrap();
        assert_eq!(db.texts("SELECT relay FROM outbox_published").await, ["late", "late", "late"]);
        let shown = cleaned(&mut status).await.cleanup;
        assert_eq!((shown.deleted, shown.kept), (0, 3));
        age(&db, "outbox_published", "published_at", 2, "1 = 1").await;
        status.wait_for(|status| status.cleanup.deleted == 3).await.unwrap();
        relay.stop().await.unwrap();
        assert_eq!((db.rows("outbox_events").await, db.rows("outbox_published").await), (2, 0));
    }
}

each_database! {
    async fn every_publication_is_written_down_where_they_are_audited(db: TestDb) {
        fixtures::create_tables(&db).await;
        orders(&db, 2, 3).await;
        let relay = quick(&db.conn, Recorder::new()).relay_id("first").audit_publications(true).start().await.unwrap();
        relay.status().wait_for(|status| status.published == 6).await.unwrap();
        relay.stop().await.unwrap();
        assert_eq!(db.count("SELECT count(*) FROM outbox_published WHERE relay = 'first'").await, 6);
        let off = db.count(db.either(
            "SELECT count(*) FROM outbox_published u JOIN outbox_events e ON e.event_id = u.event_id WHERE published_at - recorded_at NOT BETWEEN 0 AND 60000000",
            "SELECT count(*) FROM outbox_published u JOIN outbox_events e ON e.event_id = u.event_id WHERE published_at - recorded_at NOT BETWEEN interval '0' AND interval '1 minute'",
            "SELECT count(*) FROM outbox_published u JOIN outbox_events e ON e.event_id = u.event_id WHERE TIMESTAMPDIFF(SECOND, recorded_at, published_at) NOT BETWEEN 0 AND 60",
        )).await;
        assert_eq!(off, 0);
        // In time, so they count from their recording, audited or not.
        age(&db, "outbox_events", "recorded_at", 3, "1 = 1").await;
        age(&db, "outbox_published", "published_at", 3, "1 = 1").await;
        let relay = keeping(&db, Recorder::new(), Retention::For(2 * HOUR)).audit_publications(true).start().await.unwrap();
        relay.status().wait_for(|status| status.cleanup.deleted == 6).await.unwrap();
        relay.stop().await.unwrap();
        assert_eq!((db.rows("outbox_events").await, db.rows("outbox_published").await), (0, 0));
    }
}

each_database! {
    async fn of_relays_with_different_times_the_longest_counts(db: TestDb) {
        fixtures::create_tables(&db).await;
        // What a relay wants counts while its lease runs.
        let lease = Duration::from_secs(10);
        let forever = quick(&db.conn, Recorder::new()).retention(Retention::Forever).lease(lease).start().await.unwrap();
        let day = keeping(&db, Recorder::new(), Retention::For(24 * HOUR)).lease(lease).start().await.unwrap();
        let none = keeping(&db, Recorder::new(), Retention::None).start().await.unwrap();
        orders(&db, 40, 1).await;
        let [mut a, mut b, mut c] = [forever.status(), day.status(), none.status()];
        while a.borrow().published + b.borrow().published + c.borrow().published < 40 {
            tokio::select! { _ = a.changed() => {}, _ = b.changed() => {}, _ = c.changed() => {} }
        }
        assert_eq!((db.rows("outbox_events").await, pending(&db).await), (40, 0), "none of them has deleted a log row");
        age(&db, "outbox_events", "recorded_at", 48, "1 = 1").await;
        for relay in [&day, &none] {
            relay.status().wait_for(|status| status.cleanup.retained_forever).await.unwrap();
        }
        assert_eq!(db.rows("outbox_events").await, 40);
        forever.stop().await.unwrap();
        let (mut first, mut second) = (day.status(), none.status());
        tokio::select! {
            _ = first.wait_for(|status| status.cleanup.deleted == 40) => {}
            _ = second.wait_for(|status| status.cleanup.deleted == 40) => {}
        }
        // What is a day old at most stays, although one of the two wants nothing kept.
        let before = second.borrow().published + first.borrow().published;
        orders(&db, 5, 1).await;
        while first.borrow().published + second.borrow().published < before + 5 {
            tokio::select! { _ = first.changed() => {}, _ = second.changed() => {} }
        }
        assert_eq!(db.rows("outbox_events").await, 5);
        let before = second.borrow().cleanup.deleted;
        day.stop().await.unwrap();
        second.wait_for(|status| status.cleanup.deleted == before + 5).await.unwrap();
        none.stop().await.unwrap();
        assert_eq!(db.rows("outbox_events").await, 0);
    }
}

struct Nowhere;
impl ArchiveSink for Nowhere {
    async fn archive(&self, _: &[ArchivedEvent]) -> Result<(), BoxError> {
        Ok(())
    }
}

each_database! {
    async fn settings_that_contradict_each_other_are_refused_by_name(db: TestDb) {
        let refused = async |builder: RelayBuilder<Recorder>| match builder.start().await {
            Err(RelayError::Setting(text)) => text,
            other => panic!("{other:?}"),
        };
        let relay = || Relay::builder(db.conn.clone(), Recorder::new());
        let text = refused(relay().retention(Retention::None).archive(Nowhere)).await;
        assert!(text.contains("Retention::None") && text.contains("archive"), "{text}");
        assert!(refused(relay().retention(Retention::None).audit_publications(true)).await.contains("audited"));
        assert!(refused(relay().retention(Retention::For(Duration::ZERO))).await.contains("Retention::None"));
        assert!(refused(relay().archive(Nowhere)).await.contains("Retention::For"));
        assert!(refused(relay().retention(Retention::Forever).archive(Nowhere)).await.contains("Retention::For"));
        relay().retention(Retention::For(Duration::MAX)).start().await.unwrap().stop().await.unwrap();
        assert_eq!(db.rows("outbox_relays").await, 0);
    }
}

each_database! {
    /// R2: what an offline consumer still needs is not published, so it stays, however short the retention.
    async fn r2_what_an_offline_consumer_still_needs_stays(db: TestDb) {
        fixtures::create_tables(&db).await;
        orders(&db, 4, 2).await;
        age(&db, "outbox_events", "recorded_at", 48, "1 = 1").await;
        let bus = LocalBus::new(["billing"]).unwrap();
        let relay = keeping(&db, bus.clone(), Retention::For(24 * HOUR)).start().await.unwrap();
        let mut status = relay.status();
        let shown = cleaned(&mut status).await;
        assert_eq!((shown.published, shown.cleanup.deleted, shown.cleanup.kept), (0, 0, 8));
        let consumer = Consumer::builder(db.conn.clone(), "billing").on(async |_: OrderEvent, _: Delivery, _: &Tx| Ok(()));
        let mut applied = consumer.status();
        let running = tokio::spawn(consumer.run(bus.source("billing").unwrap()));
        applied.wait_for(|status| status.applied == 8).await.unwrap();
        // They count from now.
        status.wait_for(|status| status.published == 8).await.unwrap();
        assert_eq!(cleaned(&mut status).await.cleanup.deleted, 0);
        relay.stop().await.unwrap();
        running.abort();
    }
}

each_database! {
    async fn publishing_does_not_wait_for_the_archive(db: TestDb) {
        fixtures::create_tables(&db).await;
        orders(&db, 2, 1).await;
        published_long_ago(&db).await;
        let (arrived, mut seen) = watch::channel(0);
        let relay = keeping(&db, Recorder::new(), Retention::For(HOUR))
            .archive(Never(Arc::new(arrived)))
            .start()
            .await
            .unwrap();
        seen.wait_for(|seen| *seen == 1).await.unwrap();
        orders(&db, 10, 1).await;
        relay.status().wait_for(|status| status.published == 10 && status.cleanup.running).await.unwrap();
        relay.stop().await.unwrap();
        assert_eq!(db.rows("outbox_events").await, 12);
        assert_eq!(db.count("SELECT count(*) FROM outbox_cleanup_leases WHERE owner IS NULL").await, 1, "given back");
    }
}

/// Takes a batch and never says that it has it.
pub struct Never(pub Arc<watch::Sender<usize>>);
impl ArchiveSink for Never {
    async fn archive(&self, _: &[ArchivedEvent]) -> Result<(), BoxError> {
        self.0.send_modify(|seen| *seen += 1);
        std::future::pending().await
    }
}
