//! Savepoint handling. Rolling back a savepoint also undoes writes made on the outer transaction while it was open, so
//! saves and locking loads must use the innermost savepoint.

use outbox_runtime::{
    Tx, TxError,
    aggregate::{LoadError, SaveError},
    prelude::*,
    testing::loaded,
};
use outbox_test_support::{
    Failed, Kind, TestDb, assert_error, drop_after,
    fixtures::{self, account::Account, cart::Cart, tally::Tally},
    proxy::Wiretap,
};
use sea_orm::{ConnectionTrait as _, TransactionSession as _, TransactionTrait as _};

fn is_savepoint_open_error<T>(outcome: Result<T, SaveError>) -> bool {
    matches!(&outcome, Err(SaveError::Refused(why)) if why.contains("open savepoint") && why.contains("`tally`"))
}

#[databases(sqlite, postgres, mariadb)]
async fn open_savepoint_rejects_save_on_outer_transaction(db: TestDb) {
    fixtures::create_tables(&db).await;
    Tally::open(1, 0).save(&db.conn).await.unwrap();
    transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
        let mut new = Tally::open(2, 0);
        let mut stored = Tally::load(tx, 1).await?;
        stored.close();
        let savepoint = tx.begin().await?;
        assert!(is_savepoint_open_error(new.save(tx).await));
        assert!(is_savepoint_open_error(save_all(std::slice::from_mut(&mut new), tx).await));
        assert!(is_savepoint_open_error(stored.delete(tx).await));
        savepoint.rollback().await?;
        // The roots and the transaction are still usable.
        new.save(tx).await?;
        stored.delete(tx).await?;
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(db.stored("tallies").await, [1, 3, 3, 2]);
}

#[databases(sqlite, postgres, mariadb)]
async fn rejected_root_can_be_saved_on_innermost_savepoint(db: TestDb) {
    fixtures::create_tables(&db).await;
    transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
        let [mut first, mut second, mut third] = [1, 2, 3].map(|id| Tally::open(id, 0));
        let savepoint = tx.begin().await?;
        let inner = savepoint.begin().await?;
        assert!(is_savepoint_open_error(first.save(tx).await));
        assert!(is_savepoint_open_error(first.save(&savepoint).await));
        first.save(&inner).await?;
        inner.commit().await?;
        assert!(is_savepoint_open_error(second.save(tx).await));
        second.save(&savepoint).await?;
        savepoint.commit().await?;
        third.save(tx).await?;
        // Dropping a savepoint also makes the outer transaction usable again.
        drop(tx.begin().await?);
        third.raise(1);
        third.save(tx).await?;
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(db.stored("tallies").await, [3, 4, 4, 3]);
}

#[databases(sqlite, postgres, mariadb)]
async fn open_savepoint_rejects_lock_on_outer_transaction(db: TestDb) {
    fixtures::create_tables(&db).await;
    Tally::open(1, 0).save(&db.conn).await.unwrap();
    Account::open(1).save(&db.conn).await.unwrap();
    transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
        let savepoint = tx.begin().await?;
        let result = Tally::load(tx, 1).await;
        assert_error!(result, Err(LoadError::Refused), "open savepoint", "`tally`");
        assert_error!(Tally::load_optional(tx, 1).await, Err(LoadError::Refused), "open savepoint");
        let _ = Tally::load(&savepoint, 1).await?;
        assert_error!(Account::load(tx, 1).await, Err(LoadError::Refused), "open savepoint");
        // A read takes no lock that the rollback could release.
        let _ = Account::read(tx, 1).await?;
        savepoint.rollback().await?;
        let _ = Tally::load(tx, 1).await?;
        Ok(())
    })
    .await
    .unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn savepoint_rollback_undoes_statement_on_outer_transaction(db: TestDb) {
    fixtures::create_tables(&db).await;
    transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
        let savepoint = tx.begin().await?;
        tx.execute_unprepared("INSERT INTO tallies VALUES (1, 0, false)").await?;
        savepoint.rollback().await?;
        tx.execute_unprepared("INSERT INTO tallies VALUES (2, 0, false)").await?;
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(db.count("SELECT CAST(sum(id) AS bigint) FROM tallies").await, 2);
}

/// sqlx tracks only the nesting depth, so ending the outer savepoint rolls back the inner one instead.
async fn assert_out_of_order_end_aborts(db: &TestDb, by_drop: bool) {
    let leaked = std::sync::Mutex::new(None);
    let outcome = transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
        Tally::open(1, 0).save(tx).await?;
        let savepoint = tx.begin().await?;
        Tally::open(2, 0).save(&savepoint).await?;
        let inner = savepoint.begin().await?;
        if by_drop {
            drop(savepoint);
        } else {
            savepoint.rollback().await?;
        }
        assert!(Tally::open(3, 0).save(tx).await.is_err());
        assert!(tx.execute_unprepared("INSERT INTO tallies VALUES (4, 0, false)").await.is_err());
        *leaked.lock().unwrap() = Some(inner);
        Ok(())
    })
    .await;
    assert!(matches!(outcome, Err(Failed::Tx(TxError::Aborted))), "{outcome:?}");
    drop(leaked);
    assert_eq!(db.stored("tallies").await, [0; 4]);
}

#[databases(sqlite, postgres, mariadb)]
async fn ending_savepoints_out_of_order_aborts_transaction(db: TestDb) {
    fixtures::create_tables(&db).await;
    for by_drop in [false, true] {
        assert_out_of_order_end_aborts(&db, by_drop).await;
    }
    // The pool is still usable.
    for id in 10..30 {
        Tally::open(id, 0).save(&db.conn).await.unwrap();
    }
    assert_eq!(db.stored("tallies").await, [20; 4]);
}

/// PostgreSQL only, because the proxy decodes its wire protocol.
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn rejected_save_sends_no_statement() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let (tap, pool) = Wiretap::on(&db).await;
    transact(&pool, async move |tx: &Tx| -> Result<(), Failed> {
        let savepoint = tx.begin().await?;
        let mut tally = Tally::open(1, 0);
        let mut stored = loaded(Tally::open(2, 0)).unwrap();
        tap.take();
        assert!(is_savepoint_open_error(tally.save(tx).await));
        assert!(is_savepoint_open_error(stored.delete(tx).await));
        assert!(Tally::load(tx, 1).await.is_err());
        assert!(tap.take().is_empty());
        tally.discard();
        savepoint.commit().await?;
        Ok(())
    })
    .await
    .unwrap();
}

/// Savepoints form a stack, so two siblings could not be ended independently.
#[databases(sqlite, postgres, mariadb)]
async fn open_savepoint_rejects_sibling(db: TestDb) {
    fixtures::create_tables(&db).await;
    transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
        let one = tx.begin().await?;
        assert!(tx.begin().await.is_err());
        Tally::open(1, 0).save(&one).await?;
        one.commit().await?;
        let two = tx.begin().await?;
        Tally::open(2, 0).save(&two).await?;
        two.rollback().await?;
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(db.stored("tallies").await, [1; 4]);
}

/// The row and its event are stored together or not at all, wherever the save and the commit are cancelled.
#[databases(sqlite, postgres, mariadb)]
async fn cancelled_savepoint_commit_does_not_hide_cancelled_save(db: TestDb) {
    fixtures::create_tables(&db).await;
    for save_polls in 1..8 {
        for commit_polls in 1..4 {
            let id = save_polls * 10 + commit_polls;
            let _ = transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
                let nested = tx.begin().await?;
                let polls = |polls: i64| usize::try_from(polls).unwrap();
                drop_after(polls(save_polls), false, Tally::open(id, 0).save(&nested)).await;
                drop_after(polls(commit_polls), false, nested.commit()).await;
                Ok(())
            })
            .await;
            let [rows, events, ..] = db.stored("tallies").await;
            assert_eq!(rows, events, "save dropped at {save_polls}, commit at {commit_polls}");
        }
    }
}

/// PostgreSQL rejects `SAVEPOINT` after a failed statement. If a save opened a sqlx savepoint, sqlx would then lose
/// track of the nesting depth, and later statements would autocommit.
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn repeated_failures_of_root_with_children_keep_transaction_atomic() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let duplicate = || Cart::open("taken", "ana");
    duplicate().save(&db.conn).await.unwrap();
    transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
        Tally::open(1, 0).save(tx).await?;
        let savepoint = tx.begin().await?;
        for _ in 0..3 {
            assert!(duplicate().save(&savepoint).await.is_err());
        }
        assert!(savepoint.begin().await.is_err());
        savepoint.rollback().await?;
        Tally::open(2, 0).save(tx).await?;
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(db.stored("tallies").await, [2; 4]);

    let outcome = transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
        for _ in 0..3 {
            assert!(duplicate().save(tx).await.is_err());
        }
        assert!(Tally::open(3, 0).save(tx).await.is_err());
        Err(Failed::OnPurpose)
    })
    .await;
    assert!(matches!(outcome, Err(Failed::OnPurpose)), "{outcome:?}");
    // Repeat in a caller-managed transaction.
    let tx = db.begin().await;
    for _ in 0..3 {
        assert!(duplicate().save(&tx).await.is_err());
    }
    assert!(Tally::open(4, 0).save(&tx).await.is_err());
    tx.rollback().await.unwrap();
    assert_eq!(db.stored("tallies").await, [2; 4]);
}
