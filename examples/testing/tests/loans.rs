//! One test for each tool.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test fails by panicking")]

use std::time::Duration;

use chrono::TimeDelta;
use outbox_runtime::{
    Consumer, LocalBus, PublishError, assert_emitted,
    testing::{RecordingPublisher, advance_clock, crash_test, fault::FaultPoint},
};
use sea_orm::{ConnectOptions, Database, DatabaseConnection, EntityTrait as _};
use tempfile::TempDir;
use testing::{Begun, Ended, EndsSoon, Entity, Loan, REMINDER, books, count, migrate, relay};

async fn open(url: &str) -> DatabaseConnection {
    let db = Database::connect(ConnectOptions::new(url)).await.unwrap();
    migrate(&db).await.unwrap();
    db
}

/// The file, and its address.
fn file() -> (TempDir, String) {
    let dir = tempfile::tempdir().unwrap();
    let url = format!("sqlite://{}/loans.db?mode=rwc", dir.path().display());
    (dir, url)
}

#[test]
fn a_loan_says_what_has_happened() {
    let mut loan = Loan::begin(1, "Ada", "Emma");
    let begun = Begun { reader: "Ada".into(), book: "Emma".into() };
    let ends_soon = EndsSoon { reader: "Ada".into() };
    assert_emitted!(loan, [begun, ends_soon]);
    loan.end();
    // Once more says nothing more.
    loan.end();
    assert_emitted!(loan, [begun, ends_soon, Ended { reader: "Ada".into() }]);
    loan.discard();
}

#[tokio::test]
async fn the_reminder_comes_when_it_is_time() {
    let (_dir, url) = file();
    let (db, publisher) = (open(&url).await, RecordingPublisher::new());
    let relay = relay(&db, publisher.clone()).await.unwrap();
    Loan::begin(1, "Ada", "Emma").save(&db).await.unwrap();
    publisher.wait_for(1).await;
    let almost = (REMINDER - TimeDelta::hours(1)).to_std().unwrap();
    advance_clock(&db, almost).await.unwrap();
    let early = tokio::time::timeout(Duration::from_secs(1), publisher.wait_for(2)).await;
    assert!(early.is_err(), "{:?}", publisher.log());
    advance_clock(&db, Duration::from_hours(1)).await.unwrap();
    publisher.wait_for(2).await;
    assert_eq!(publisher.log()[1].event_type, "loan.ends_soon");
    relay.stop().await.unwrap();
}

#[tokio::test]
async fn what_the_broker_refuses_is_sent_again() {
    let (_dir, url) = file();
    let (db, publisher) = (open(&url).await, RecordingPublisher::new());
    publisher.fail_next(PublishError::rejected_retryable("not now"));
    let relay = relay(&db, publisher.clone()).await.unwrap();
    Loan::begin(1, "Ada", "Emma").save(&db).await.unwrap();
    relay.status().wait_for(|status| status.rejected == 1 && status.in_memory == 0).await.unwrap();
    // Ten minutes are the longest wait between two tries.
    advance_clock(&db, Duration::from_mins(10)).await.unwrap();
    publisher.wait_for(1).await;
    relay.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn each_loan_counts_once_wherever_the_program_dies() {
    let points = [
        FaultPoint::BeforeCommit,
        FaultPoint::AfterCommit,
        FaultPoint::AfterAcknowledgement,
        FaultPoint::AfterInbox,
        FaultPoint::AfterApply,
    ];
    let dir = tempfile::tempdir().unwrap();
    let nth = std::cell::Cell::new(0);
    let place = async || {
        nth.set(nth.get() + 1);
        format!("sqlite://{}/{}.db?mode=rwc", dir.path().display(), nth.get())
    };
    let program = async |url: String| {
        let db = open(&url).await;
        let bus = LocalBus::new(["desk"]).unwrap();
        let consumer = Consumer::builder(db.clone(), "desk").on(count);
        let mut desk = consumer.status();
        tokio::spawn(consumer.run(bus.source("desk").unwrap()));
        let relay = relay(&db, bus).await.unwrap();
        if Entity::find_by_id(1).one(&db).await.unwrap().is_none() {
            Loan::begin(1, "Ada", "Emma").save(&db).await.unwrap();
        }
        // The second process may be told what the first has counted.
        desk.wait_for(|desk| desk.applied + desk.duplicates > 0).await.unwrap();
        relay.stop().await.unwrap();
    };
    let check = async |url: String| assert_eq!(books(&open(&url).await, "Ada").await.unwrap(), 1);
    crash_test("each_loan_counts_once_wherever_the_program_dies", &points, place, program, check).await.unwrap();
}
