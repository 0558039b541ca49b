//! A timer fires just before it is cancelled or replaced.

use outbox_runtime::{
    now,
    prelude::*,
    testing::{TestService, explore},
};
use outbox_test_support::{
    Kind, TestDb,
    fixtures::tally::{Closed, Tally},
    test_service::{DAY, HOUR, deploy},
};

use super::{fixture::*, mistakes::assert_found};

const LOSES_RACES: u64 = 5;

async fn open_with_timer(db: &TestDb) -> anyhow::Result<Tally> {
    let mut tally = Tally::open(1, 5);
    tally.schedule_timer("expiry", now() + DAY, Closed { total: 5 });
    tally.save(&db.conn).await?;
    Ok(tally)
}

async fn start(kind: Kind) -> anyhow::Result<(TestDb, TestService, Tally)> {
    let db = database(kind).await;
    let app = deploy(&db, [consumer(&db, "expiry").on(note_id::<Closed>)]).await?;
    let tally = open_with_timer(&db).await?;
    Ok((db, app, tally))
}

#[databases(sqlite, postgres, mariadb)]
async fn event_of_a_lost_race_precedes_the_save_unless_the_timer_is_harmless(kind: Kind) {
    for (harmless, cancelled, sequence) in [("other", 0, 3), ("expiry", 1, 2)] {
        explore(async || {
            let (db, app, mut tally) = start(kind).await?;
            tally.raise(1);
            let saved = tally.cancel_timer("expiry").save(&db.conn).await?;
            assert_eq!((saved.cancelled_timers.len(), saved.events.len()), (cancelled, 1));
            assert_eq!(saved.events[0].aggregate_sequence, sequence);
            assert_eq!(app.advance(DAY).await?.deliveries().len(), 1 - cancelled);
            Ok(db)
        })
        .harmless_timer(harmless)
        .seed(LOSES_RACES)
        .await
        .unwrap();
    }
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn rollback_does_not_undo_a_lost_race(kind: Kind) {
    explore(async || {
        let (db, app, _) = start(kind).await?;
        let cancelling = transact(&db.conn, async |tx: &Tx| {
            anyhow::ensure!(Tally::cancel_timer_for(tx, 1_i64, "expiry").await?, "too late");
            anyhow::Ok(())
        });
        assert_eq!(cancelling.await.unwrap_err().to_string(), "too late");
        assert_eq!(app.settle().await?.events::<Closed>().len(), 1);
        Ok(db)
    })
    .seed(LOSES_RACES)
    .await
    .unwrap();
}

#[stage(extended)]
#[tokio::test]
async fn races_that_production_cannot_cause_fail_no_test() {
    explore(async || {
        let (db, app, mut tally) = start(Kind::Sqlite).await?;
        // The deadline is shortened, suspended and restored.
        tally.schedule_timer("expiry", now() + HOUR, Closed { total: 5 });
        tally.save(&db.conn).await?;
        tally.cancel_timer("expiry").save(&db.conn).await?;
        tally.schedule_timer("expiry", now() + HOUR, Closed { total: 5 });
        tally.save(&db.conn).await?;
        transact(&db.conn, async |tx: &Tx| {
            Tally::schedule_timer_for(tx, 1_i64, "uncommitted", now() + DAY, Closed { total: 5 }).await?;
            assert!(Tally::cancel_timer_for(tx, 1_i64, "uncommitted").await?);
            anyhow::Ok(())
        })
        .await?;
        assert!(app.settle().await?.events::<Closed>().is_empty());
        Ok(db)
    })
    .await
    .unwrap();
}

#[stage(extended)]
#[tokio::test]
async fn timer_handler_requires_a_deleted_root() {
    async fn test(db: &TestDb, is_correct: bool) -> anyhow::Result<()> {
        let expiry = consumer(db, "expiry").on(async move |_: Closed, _: Delivery, tx: &Tx| {
            anyhow::ensure!(Tally::load_optional(tx, 1_i64).await?.is_some() || is_correct, "the tally is gone");
            Ok(())
        });
        let app = deploy(db, [expiry]).await?;
        open_with_timer(db).await?.delete(&db.conn).await?;
        app.settle().await?;
        Ok(())
    }
    let text = assert_found(LOSES_RACES, "the tally is gone", test).await;
    assert!(text.contains("fired before it was cancelled") && !text.contains("harmless_timer"), "{text}");
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn event_of_a_lost_race_precedes_the_whole_transaction(kind: Kind) {
    explore(async || {
        let (db, app, _) = start(kind).await?;
        transact(&db.conn, async |tx: &Tx| {
            Tally::append(tx, 1_i64, Closed { total: 6 }).await?;
            Tally::append(tx, 1_i64, Closed { total: 7 }).await?;
            assert!(!Tally::cancel_timer_for(tx, 1_i64, "expiry").await?);
            anyhow::Ok(())
        })
        .await?;
        let transcript = app.settle().await?;
        assert_eq!(transcript.events::<Closed>().iter().map(|event| event.total).collect::<Vec<_>>(), [5, 6, 7]);
        assert_eq!(db.count("SELECT max(aggregate_sequence) FROM outbox_events").await, 4);
        assert_eq!(notes(&db).await.len(), 3);
        Ok(db)
    })
    .seed(LOSES_RACES)
    .await
    .unwrap();
}
