//! Saves that stop between writing the row and appending the events, in a transaction that the caller still tries to
//! commit.

use outbox_runtime::{
    Tx, TxError,
    aggregate::{NotCancelSafe, OutboxTransaction, SaveError},
    event::PayloadError,
    prelude::*,
};
use outbox_test_support::{
    Failed, TestDb, drop_after,
    fixtures::{
        self,
        customer::Customer,
        payload::{Everything, Parcel},
        tally::Tally,
    },
};

const FAILURE_MODES: [&str; 5] = ["after_save", "emit_with", "save_all", "key", "stored_already"];

/// Runs a save that fails after writing at least one row.
async fn fail_after_row_write<T: OutboxTransaction>(mode: &str, tx: &T, stored: &Tally) -> SaveError {
    match mode {
        "after_save" => {
            let error = Customer::register("late").save(tx).await.unwrap_err();
            assert!(matches!(error, SaveError::Db { aggregate: "customer", .. }));
            error
        }
        "emit_with" => {
            let mut parcel = Parcel::with_id("bad");
            parcel.emit_with(|_| Everything { double: f64::NAN, ..Default::default() });
            let error = parcel.save(tx).await.unwrap_err();
            assert!(matches!(error, SaveError::Payload { source: PayloadError::NotFinite { .. }, .. }));
            error
        }
        "save_all" => {
            let mut customers = [Customer::register("first"), Customer::register("late")];
            save_all(&mut customers, tx).await.unwrap_err()
        }
        "key" => {
            // On MariaDB the column itself would reject an overlong key, but it accepts U+0000.
            let is_mariadb = tx.get_database_backend() == sea_orm::DbBackend::MySql;
            let key = if is_mariadb { "k\0".to_owned() } else { "k".repeat(256) };
            let error = Parcel::with_id(key).save(tx).await.unwrap_err();
            assert!(matches!(error, SaveError::Key { aggregate: "parcel", .. }));
            error
        }
        _ => {
            // The clone updates the row again, then fails to append its duplicate event.
            let error = stored.clone().save(tx).await.unwrap_err();
            assert!(matches!(error, SaveError::AlreadyCommitted { aggregate: "tally", .. }), "{error:?}");
            error
        }
    }
}

/// Returns a root with a pending row change and a pending event that is already stored.
async fn root_with_stored_event(db: &TestDb) -> Tally {
    let mut tally = Tally::open(77, 0);
    tally.save(&db.conn).await.unwrap();
    tally.raise(5);
    let clone = tally.clone();
    tally.save(&db.conn).await.unwrap();
    // Restore the row, so that the clone is not refused as stale.
    db.run("UPDATE tallies SET total = 0").await;
    clone
}

async fn assert_unchanged(db: &TestDb, mode: &str) {
    assert_eq!(db.stored("tallies").await, [1, 2, 2, 1], "{mode}");
    assert_eq!(db.count("SELECT total FROM tallies").await, 0, "{mode}: the row was written without its event");
    assert_eq!((db.rows("customers").await, db.rows("parcels").await), (0, 0), "{mode}");
}

#[databases(sqlite, postgres, mariadb)]
async fn ignored_partial_save_aborts_transact(db: TestDb) {
    fixtures::create_tables(&db).await;
    let stored = root_with_stored_event(&db).await;
    for mode in FAILURE_MODES {
        let outcome = transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
            Tally::open(1, 0).save(tx).await?;
            fail_after_row_write(mode, tx, &stored).await;
            Ok(())
        })
        .await;
        // `Ok` would wrongly imply that the first save was committed.
        assert!(matches!(outcome, Err(Failed::Tx(TxError::Aborted))), "{mode}: {outcome:?}");
        assert_unchanged(&db, mode).await;
    }
    stored.discard();
}

#[databases(sqlite, postgres, mariadb)]
async fn savepoint_rollback_recovers_from_partial_save(db: TestDb) {
    use sea_orm::{TransactionSession as _, TransactionTrait as _};
    fixtures::create_tables(&db).await;
    let stored = root_with_stored_event(&db).await;
    for (id, mode) in (1..).zip(FAILURE_MODES) {
        transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
            Tally::open(id, 0).save(tx).await?;
            let savepoint = tx.begin().await?;
            fail_after_row_write(mode, &savepoint, &stored).await;
            savepoint.rollback().await?;
            Ok(())
        })
        .await
        .unwrap();
        assert_eq!(db.stored("tallies").await, [1 + id, 2 + id, 2 + id, 1 + id], "{mode}");
        assert_eq!((db.rows("customers").await, db.rows("parcels").await), (0, 0), "{mode}");
    }
    stored.discard();
}

#[databases(sqlite, postgres, mariadb)]
async fn caller_transaction_does_not_commit_partial_save(db: TestDb) {
    fixtures::create_tables(&db).await;
    let stored = root_with_stored_event(&db).await;
    for mode in FAILURE_MODES {
        let tx = db.begin().await;
        fail_after_row_write(mode, &NotCancelSafe(&tx), &stored).await;
        // On PostgreSQL this COMMIT reports success but rolls back.
        tx.commit().await.unwrap();
        assert_unchanged(&db, mode).await;
    }
    stored.discard();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn cancelled_save_makes_transact_return_unfinished(db: TestDb) {
    fixtures::create_tables(&db).await;
    Tally::open(1, 0).save(&db.conn).await.unwrap();
    let mut dropped = 0;
    let mut saved = 0;
    // The number of polls per save varies between machines. Cancellation must be safe after any of them.
    for polls in (1..24).cycle().take(2_000) {
        let finished = std::sync::atomic::AtomicBool::new(false);
        let outcome = transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
            let mut tally = Tally::load(tx, 1).await?;
            tally.raise(1);
            let saved = drop_after(polls, polls % 2 == 0, tally.save(tx)).await;
            finished.store(saved.is_some(), std::sync::atomic::Ordering::SeqCst);
            saved.transpose()?;
            tally.discard();
            Ok(())
        })
        .await;
        if finished.into_inner() {
            outcome.unwrap();
            saved += 1;
        } else {
            assert!(matches!(outcome, Err(Failed::Tx(TxError::Unfinished))), "{outcome:?}");
            dropped += 1;
        }
        assert_eq!(db.stored("tallies").await, [1, 1 + saved, 1 + saved, 1]);
        assert_eq!(db.count("SELECT total FROM tallies").await, saved);
        if dropped >= 10 && saved >= 3 {
            return;
        }
    }
    panic!("{dropped} saves were cancelled, {saved} completed");
}
