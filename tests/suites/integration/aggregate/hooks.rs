//! SeaORM hooks can fail before or after the row is written, even with the errors that SeaORM uses for a missing row.
//! The row must never be committed without its events.

use outbox_runtime::{
    __private::{delete, save},
    Tx, TxError,
    aggregate::{NotCancelSafe, OutboxConnection, SaveError},
    prelude::*,
};
use outbox_test_support::{
    Failed, Kind, TestDb,
    fixtures::{self, tally::Tally},
};
use sea_orm::{ConnectionTrait as _, DbErr};

use crate::aggregate::fixtures::guarded::{ERRORS, Guarded, error_named, plain::Plain, versioned::Versioned};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Op {
    Insert,
    Update,
    Delete,
}

const HOOK_CASES: [(Op, &str); 6] = [
    (Op::Insert, "before_save"),
    (Op::Insert, "after_save"),
    (Op::Update, "before_save"),
    (Op::Update, "after_save"),
    (Op::Delete, "before_delete"),
    (Op::Delete, "after_delete"),
];

/// Runs `op`, expects it to fail and returns the error. Updates and deletes use a clone of `stored`.
async fn run_failing<A: Guarded, C: OutboxConnection>(op: Op, directive: &str, stored: &A, db: &C) -> SaveError {
    let mut root = if op == Op::Insert { A::open(2, directive) } else { stored.clone() };
    if op != Op::Insert {
        root.touch(directive);
    }
    let before = format!("{:?}", root.__parts().1.pending());
    let error = match op {
        Op::Delete => delete(&mut root, db).await.map(drop),
        _ => save(&mut root, db).await.map(drop),
    };
    assert_eq!(format!("{:?}", root.__parts().1.pending()), before, "pending events must be kept");
    root.__parts_mut().1.clear();
    error.unwrap_err()
}

async fn prepare<A: Guarded>(db: &TestDb) -> A {
    fixtures::create_tables(db).await;
    db.create_table(A::Entity::default()).await;
    db.run("CREATE TABLE notes (id integer)").await;
    let mut stored = A::open(1, "");
    save(&mut stored, &db.conn).await.unwrap();
    stored
}

/// Asserts that the database contains only the data written by `prepare`.
async fn assert_untouched<A: Guarded>(db: &TestDb, case: &str) {
    assert_eq!(db.stored(A::TABLE).await, [1; 4], "{case}");
    assert_eq!(db.count(&format!("SELECT count(*) FROM {} WHERE orders = ''", A::TABLE)).await, 1, "{case}");
    assert_eq!((db.rows("notes").await, db.rows("tallies").await), (0, 0), "{case}");
}

async fn assert_hook_errors_roll_back<A: Guarded>(db: TestDb) {
    let stored = prepare::<A>(&db).await;
    for (op, hook) in HOOK_CASES {
        for error in ERRORS {
            let case = &format!("{} {op:?} {hook} {error}", A::TABLE);
            let directive = &format!("{hook} {error}");
            let assert_hook_error = |actual: SaveError| match actual {
                SaveError::Db { source, .. } => assert_eq!(source, error_named(error), "{case}"),
                other => panic!("{case}: {other:?}"),
            };

            assert_hook_error(run_failing(op, directive, &stored, &db.conn).await);
            assert_untouched::<A>(&db, case).await;

            let outcome = transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
                Tally::open(1, 0).save(tx).await?;
                assert_hook_error(run_failing(op, directive, &stored, tx).await);
                Ok(())
            })
            .await;
            assert!(matches!(outcome, Err(Failed::Tx(TxError::Aborted))), "{case}: {outcome:?}");
            assert_untouched::<A>(&db, case).await;

            let tx = db.begin().await;
            assert_hook_error(run_failing(op, directive, &stored, &NotCancelSafe(&tx)).await);
            tx.commit().await.unwrap();
            assert_untouched::<A>(&db, case).await;
        }
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn hook_error_rolls_back_plain_root(db: TestDb) {
    assert_hook_errors_roll_back::<Plain>(db).await;
}

#[databases(sqlite, postgres, mariadb)]
async fn hook_error_rolls_back_versioned_root(db: TestDb) {
    assert_hook_errors_roll_back::<Versioned>(db).await;
}

/// The hook inserts a note before the save discovers that the root's row is missing.
async fn assert_missing_row_rolls_back_hook_writes<A: Guarded>(db: TestDb) {
    drop(prepare::<A>(&db).await);
    for (op, directive) in [(Op::Update, "before_save note"), (Op::Delete, "before_delete note")] {
        let missing = A::missing(9, directive);
        let outcome =
            transact_with(&db.conn, TxPolicy::default().max_attempts(1), async |tx: &Tx| -> Result<(), Failed> {
                Tally::open(1, 0).save(tx).await?;
                // A root that holds its lock is not read again, so its hook runs first.
                let mut locked = A::open(9, "");
                save(&mut locked, tx).await?;
                tx.execute_unprepared(&format!("DELETE FROM {} WHERE id = 9", A::TABLE)).await?;
                let error = run_failing(op, directive, &locked, tx).await;
                assert!(matches!(error, SaveError::NotFound { .. } | SaveError::Conflict { .. }), "{op:?}: {error:?}");
                Ok(())
            })
            .await;
        assert!(matches!(outcome, Err(Failed::Tx(TxError::Aborted))), "{op:?}: {outcome:?}");
        assert_untouched::<A>(&db, directive).await;
        let tx = db.begin().await;
        run_failing(op, directive, &missing, &NotCancelSafe(&tx)).await;
        tx.commit().await.unwrap();
        assert_untouched::<A>(&db, directive).await;
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn missing_plain_row_rolls_back_hook_writes(db: TestDb) {
    assert_missing_row_rolls_back_hook_writes::<Plain>(db).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn missing_versioned_row_rolls_back_hook_writes(db: TestDb) {
    assert_missing_row_rolls_back_hook_writes::<Versioned>(db).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn after_delete_is_skipped_for_missing_row(db: TestDb) {
    drop(prepare::<Plain>(&db).await);
    let mut missing = Plain::missing(9, "after_delete Custom");
    assert!(matches!(missing.delete(&db.conn).await, Err(SaveError::NotFound { .. })));
    missing.discard();
    let outcome = transact(&db.conn, async |tx: &Tx| -> Result<_, Failed> {
        let locked = Plain::load(tx, 1).await?;
        tx.execute_unprepared("DELETE FROM guarded_plain").await?;
        Ok(run_failing(Op::Delete, "after_delete Custom", &locked, tx).await)
    })
    .await;
    assert!(matches!(outcome, Ok(SaveError::NotFound { .. })), "{outcome:?}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn hook_writes_commit_with_row(db: TestDb) {
    let mut stored = prepare::<Plain>(&db).await;
    for (nth, directive) in (1..).zip(["before_save note", "after_save note"]) {
        stored.touch(directive);
        stored.save(&db.conn).await.unwrap();
        assert_eq!(db.rows("notes").await, nth);
    }
    stored.touch("before_delete note");
    stored.delete(&db.conn).await.unwrap();
    assert_eq!(db.rows("notes").await, 3);
    assert_eq!(db.stored("guarded_plain").await, [0, 4, 4, 1]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn not_found_is_returned_only_for_missing_row(db: TestDb) {
    let stored = prepare::<Plain>(&db).await;
    let directive = "before_save RecordNotUpdated";
    let error = run_failing(Op::Update, directive, &stored, &db.conn).await;
    assert!(matches!(error, SaveError::Db { source: DbErr::RecordNotUpdated, .. }), "{error:?}");
    let missing = Plain::missing(9, "");
    transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
        Tally::open(1, 0).save(tx).await?;
        let error = run_failing(Op::Update, "", &missing, tx).await;
        assert!(matches!(error, SaveError::NotFound { .. }), "{error:?}");
        Ok(())
    })
    .await
    .unwrap();
    let error = run_failing(Op::Delete, "", &missing, &db.conn).await;
    assert!(matches!(error, SaveError::NotFound { .. }), "{error:?}");
    assert_eq!((db.rows("tallies").await, db.rows("guarded_plain").await), (1, 1));
}

/// A hook ignores a failed statement. PostgreSQL aborts the transaction but would report success for `COMMIT`. On the
/// other databases the transaction continues.
async fn assert_ignored_error_is_detected<A: Guarded>(db: TestDb) {
    let mut stored = prepare::<A>(&db).await;
    let tx_survives = db.kind != Kind::Postgres;
    let mut rows = 1;
    for hook in ["before_save", "after_save"] {
        let directive = format!("{hook} silence");
        for op in [Op::Insert, Op::Update] {
            let mut root = if op == Op::Insert { A::open(rows + 1, &directive) } else { stored.clone() };
            if op == Op::Update {
                root.touch(&directive);
            }
            // Remove the events, because a failed append would itself reveal the aborted transaction.
            root.__parts_mut().1.clear();
            let outcome = transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
                Tally::open(1, 0).save(tx).await?;
                let _ = save(&mut root.clone(), tx).await;
                if tx_survives { Err(Failed::OnPurpose) } else { Ok(()) }
            })
            .await;
            assert!(tx_survives || matches!(outcome, Err(Failed::Tx(TxError::Aborted))), "{op:?} {hook}: {outcome:?}");
            assert_eq!(save(&mut root, &db.conn).await.is_ok(), tx_survives, "{op:?} {hook}");
            if tx_survives && op == Op::Update {
                stored = root;
            }
            rows += i64::from(tx_survives && op == Op::Insert);
            assert_eq!(db.rows(A::TABLE).await, rows, "{op:?} {hook}");
        }
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn error_ignored_by_plain_root_hook_is_detected(db: TestDb) {
    assert_ignored_error_is_detected::<Plain>(db).await;
}

/// A hook ignores an error that rolled back the transaction. A trigger simulates a deadlock or a full disk. Later
/// statements would autocommit, storing a row without its event or an event without its row.
async fn assert_ignored_rollback_is_detected<A: Guarded>() {
    let db = TestDb::new(Kind::Sqlite).await;
    let stored = prepare::<A>(&db).await;
    db.run("CREATE TRIGGER full BEFORE INSERT ON notes BEGIN SELECT RAISE(ROLLBACK, 'full'); END").await;
    for (op, hook) in HOOK_CASES {
        let directive = format!("{hook} hidden note");
        run_failing(op, &directive, &stored, &db.conn).await;
        assert_untouched::<A>(&db, &directive).await;
        let outcome = transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
            Tally::open(1, 0).save(tx).await?;
            run_failing(op, &directive, &stored, tx).await;
            Ok(())
        })
        .await;
        assert!(matches!(outcome, Err(Failed::Tx(TxError::Aborted))), "{op:?} {directive}: {outcome:?}");
        assert_untouched::<A>(&db, &directive).await;
    }
}

#[tokio::test]
async fn auto_rollback_ignored_by_hook_stores_nothing() {
    assert_ignored_rollback_is_detected::<Plain>().await;
    assert_ignored_rollback_is_detected::<Versioned>().await;
}
