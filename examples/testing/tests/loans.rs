//! Demonstrates `assert_emitted!`, `deliver_pending`, `RecordingPublisher` and `advance_clock`.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test fails by panicking")]

use std::time::Duration;

use chrono::TimeDelta;
use outbox_runtime::{
    Consumer, assert_emitted,
    testing::{RecordingPublisher, advance_clock, deliver_pending},
    transport::PublishError,
};
use sea_orm::{ConnectOptions, Database, DatabaseConnection};
use tempfile::TempDir;
use testing::{Begun, Ended, Loan, REMINDER_DELAY, loan_count, migrate, start_relay, update_loan_count};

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
