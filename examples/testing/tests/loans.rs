//! Demonstrates `assert_emitted!`, `deliver_pending`, `RecordingPublisher`, `advance_clock` and `crash_test`.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test fails by panicking")]

use std::time::Duration;

use chrono::TimeDelta;
use outbox_runtime::{
    Consumer, assert_emitted,
    testing::{LocalBus, RecordingPublisher, advance_clock, crash_test, deliver_pending, fault::FaultPoint},
    transport::PublishError,
};
use sea_orm::{ConnectOptions, Database, DatabaseConnection, EntityTrait as _};
use tempfile::TempDir;
use testing::{Begun, Ended, Entity, Loan, REMINDER_DELAY, loan_count, migrate, start_relay, update_loan_count};

async fn open(url: &str) -> DatabaseConnection {
    let db = Database::connect(ConnectOptions::new(url)).await.unwrap();
    migrate(&db).await.unwrap();
    db
}

/// Returns a temporary directory and the URL of a SQLite database in it.
fn temp_database() -> (TempDir, String) {
    let dir = tempfile::tempdir().unwrap();
    let url = format!("sqlite://{}/loans.db?mode=rwc", dir.path().display());
    (dir, url)
}

#[test]
fn loan_emits_lifecycle_events() {
    let mut loan = Loan::begin(1, "Ada", "Emma");
    let begun = Begun { reader: "Ada".into(), book: "Emma".into() };
    assert_emitted!(loan, [begun]);
    assert_eq!(loan.pending_timers()[0].event().unwrap().event_type(), "loan.ends_soon");
    loan.end();
    // Ending the loan again emits nothing.
    loan.end();
    assert_emitted!(loan, [begun, Ended { reader: "Ada".into() }]);
    assert_eq!(loan.pending_timers()[0].due_at(), None, "the reminder was not cancelled");
    loan.discard();
}

#[tokio::test]
async fn loan_is_counted_and_reminder_is_delivered_when_due() {
    let db = open("sqlite::memory:").await;
    let desk = || [Consumer::builder(db.clone(), "desk").on(update_loan_count)];
    Loan::begin(1, "Ada", "Emma").save(&db).await.unwrap();
    assert_eq!(deliver_pending(&db, desk()).await.unwrap(), 1);
    assert_eq!(loan_count(&db, "Ada").await.unwrap(), 1);
    advance_clock(&db, (REMINDER_DELAY - TimeDelta::hours(1)).to_std().unwrap()).await.unwrap();
    assert_eq!(deliver_pending(&db, desk()).await.unwrap(), 0);
    advance_clock(&db, Duration::from_hours(2)).await.unwrap();
    assert_eq!(deliver_pending(&db, desk()).await.unwrap(), 1);
}

#[tokio::test]
async fn rejected_event_is_retried() {
    let (_dir, url) = temp_database();
    let (db, publisher) = (open(&url).await, RecordingPublisher::new());
    publisher.fail_next(PublishError::rejected_retryable("quota exceeded"));
    let relay = start_relay(&db, publisher.clone()).await.unwrap();
    Loan::begin(1, "Ada", "Emma").save(&db).await.unwrap();
    relay.status().wait_for(|status| status.rejected == 1 && status.in_memory == 0).await.unwrap();
    // Skip ahead by the maximum retry delay.
    advance_clock(&db, Duration::from_mins(10)).await.unwrap();
    publisher.wait_for(1).await;
    relay.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn loan_is_counted_once_after_crash() {
    let points = [
        FaultPoint::BeforeCommit,
        FaultPoint::AfterCommit,
        FaultPoint::AfterAcknowledgement,
        FaultPoint::AfterInbox,
        FaultPoint::AfterApply,
    ];
    let dir = tempfile::tempdir().unwrap();
    let runs = std::cell::Cell::new(0);
    let setup = async || {
        runs.set(runs.get() + 1);
        format!("sqlite://{}/{}.db?mode=rwc", dir.path().display(), runs.get())
    };
    let program = async |url: String| {
        let db = open(&url).await;
        let bus = LocalBus::new(["desk"]).unwrap();
        let consumer = Consumer::builder(db.clone(), "desk").on(update_loan_count);
        let consumer = consumer.start(bus.source("desk").unwrap()).await.unwrap();
        let mut status = consumer.status();
        let relay = start_relay(&db, bus).await.unwrap();
        if Entity::find_by_id(1).one(&db).await.unwrap().is_none() {
            Loan::begin(1, "Ada", "Emma").save(&db).await.unwrap();
        }
        // After a restart, the event arrives as a duplicate if it was applied before the crash.
        status.wait_for(|status| status.applied + status.duplicates > 0).await.unwrap();
        relay.stop().await.unwrap();
    };
    let check = async |url: String| assert_eq!(loan_count(&open(&url).await, "Ada").await.unwrap(), 1);
    crash_test("loan_is_counted_once_after_crash", &points, setup, program, check).await.unwrap();
}
