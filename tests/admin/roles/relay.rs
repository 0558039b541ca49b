//! A relay.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use chrono::Utc;
use outbox_runtime::{
    ArchiveSink, ArchivedEvent, BoxError, CleanupConfig, Envelope, Notifications, PoisonPolicy, PublishError, Relay,
    RelayStatus, Retention,
    admin::{
        Sampler,
        repair::{self, RepairFilter, Target},
    },
    save_all,
};

use super::{Login, Stage, assert_enough, assert_exact};
use crate::{
    fixtures::order::{Order, OrderRaised},
    relay::{age, orders, pending, quick, store_in_silence},
    support::{
        Kind,
        publisher::{Failing, Recorder},
    },
};

const HOUR: Duration = Duration::from_hours(1);

async fn until(relay: &Relay, reached: impl FnMut(&RelayStatus) -> bool) {
    let mut status = relay.status();
    let waiting = tokio::time::timeout(Duration::from_secs(20), status.wait_for(reached)).await;
    waiting.unwrap_or_else(|_| panic!("{:?}", relay.status().borrow())).unwrap();
}

/// Refuses raises by 13 cents while it is told so.
fn superstitious(is_it: &Arc<AtomicBool>) -> Failing<impl Fn(&Envelope) -> Result<(), PublishError> + Clone + use<>> {
    let is_it = Arc::clone(is_it);
    let judge = move |event: &Envelope| match event.payload["by_cents"].as_i64() {
        Some(13) if is_it.load(Ordering::SeqCst) => Err(PublishError::rejected("unlucky")),
        _ => Ok(()),
    };
    Failing { recorder: Recorder::new(), judge }
}

/// Publishes, holds what is refused or not due, lets it go, and shares lanes with another.
async fn publishes(stage: &Stage, Login { db, .. }: &Login) {
    let owner = &stage.db;
    orders(owner, 5, 15).await;
    let mut late = Order::place(0);
    late.emit_at(Utc::now() + Duration::from_millis(300), OrderRaised { by_cents: 1 });
    save_all(&mut [late], &owner.conn).await.unwrap();
    let refuses = Arc::new(AtomicBool::new(true));
    let relay = quick(db, superstitious(&refuses)).start().await.unwrap();
    until(&relay, |status| status.quarantined == 5 && status.published == 67).await;
    refuses.store(false, Ordering::SeqCst);
    repair::retry_all(&owner.conn, Target::Outbox, &RepairFilter::default()).await.unwrap();
    until(&relay, |status| status.published == 77).await;
    owner.until("SELECT count(*) FROM outbox_holds", 0).await;
    let other = quick(db, Recorder::new()).start().await.unwrap();
    until(&other, |status| status.lanes == 32).await;
    relay.stop().await.unwrap();
    until(&other, |status| status.lanes == 64).await;
    other.stop().await.unwrap();
    assert_eq!((pending(owner).await, owner.rows("outbox_holds").await), (0, 0));
    Sampler::new(db.clone()).sample().await.unwrap();
}

/// Hardly polls, and hears of a commit by another program.
async fn is_woken(stage: &Stage, Login { db, .. }: &Login) {
    if stage.db.kind != Kind::Postgres {
        return;
    }
    let relay = quick(db, Recorder::new()).lease(HOUR).poll(HOUR, HOUR).listen(true).start().await.unwrap();
    until(&relay, |status| status.notifications == Notifications::Working && status.caught_up).await;
    store_in_silence(&stage.db, 1).await;
    let channel = "SELECT 'outbox_' || oid::text FROM pg_namespace WHERE nspname = current_schema()";
    stage.db.run(&format!("NOTIFY {}, 'committed'", stage.db.texts(channel).await[0])).await;
    until(&relay, |status| status.published == 1).await;
    relay.stop().await.unwrap();
}

struct Shredder;

impl ArchiveSink for Shredder {
    async fn archive(&self, _: &[ArchivedEvent]) -> Result<(), BoxError> {
        Ok(())
    }
}

/// Deletes old events, and each with its acknowledgement.
async fn cleans(stage: &Stage, Login { db, .. }: &Login) {
    let owner = &stage.db;
    let pace = CleanupConfig::default().interval(Duration::from_millis(20)).pause_factor(0);
    let builder = || quick(db, Recorder::new()).cleanup_config(pace);
    orders(owner, 2, 2).await;
    let relay =
        builder().retention(Retention::For(HOUR)).audit_publications(true).archive(Shredder).start().await.unwrap();
    until(&relay, |status| status.published == 4).await;
    for (table, column) in [("outbox_events", "recorded_at"), ("outbox_published", "published_at")] {
        age(owner, table, column, 2, "1 = 1").await;
    }
    owner.until("SELECT count(*) FROM outbox_events", 0).await;
    relay.stop().await.unwrap();
    orders(owner, 2, 2).await;
    let relay = builder().retention(Retention::None).start().await.unwrap();
    until(&relay, |status| status.published == 4).await;
    relay.stop().await.unwrap();
    assert_eq!((owner.rows("outbox_events").await, owner.rows("outbox_published").await), (0, 0));
}

/// Replaces what is refused by a marker.
async fn skips(stage: &Stage, Login { db, .. }: &Login) {
    orders(&stage.db, 1, 15).await;
    let publisher = superstitious(&Arc::new(AtomicBool::new(true)));
    let relay = quick(db, publisher).poison(PoisonPolicy::Skip).start().await.unwrap();
    until(&relay, |status| status.published == 15).await;
    relay.stop().await.unwrap();
    assert_eq!(stage.db.rows("outbox_repairs").await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn a_relay_has_the_rights_that_it_needs() {
    let plain = async |stage: &Stage, program: &Login| {
        publishes(stage, program).await;
        is_woken(stage, program).await;
    };
    let denied = ["DELETE FROM outbox_events", "INSERT INTO outbox_repairs (actor) VALUES ('x')"];
    assert_enough("outbox_relay", plain, &denied).await;
    let all = async |stage: &Stage, program: &Login| {
        publishes(stage, program).await;
        cleans(stage, program).await;
        skips(stage, program).await;
    };
    let denied = [
        "UPDATE outbox_events SET payload = NULL",
        "INSERT INTO outbox_events (event_id) SELECT event_id FROM outbox_events",
        "INSERT INTO outbox_pending (lane, event_id) SELECT 1, event_id FROM outbox_events",
        "UPDATE outbox_pending SET available_at = NULL",
        "UPDATE outbox_sequences SET last_sequence = 0",
        "SELECT response FROM outbox_idempotency_keys",
        "SELECT envelope FROM consumer_parked",
        "DELETE FROM processed_events",
        "SELECT last_sequence FROM consumer_positions",
        "DROP TABLE outbox_events",
    ];
    assert_exact("outbox_relay", all, &denied).await;
}
