//! `transact` with an error type that converts only from `DbErr`.

use std::sync::atomic::{AtomicU32, Ordering};

use outbox_runtime::{
    TxError,
    aggregate::{IdempotencyError, IdempotencyKey, SaveError, find_cause},
    prelude::*,
    transact_once,
};
use sea_orm::{ConnectionTrait as _, DbErr, TransactionTrait as _};

use crate::{
    fixtures,
    fixtures::account::Account,
    support::{Kind, TestDb},
};

/// Has the shape of Loco's error type.
#[derive(Debug, thiserror::Error)]
enum FrameworkError {
    #[error(transparent)]
    Db(#[from] DbErr),
    #[error("unauthorized")]
    Unauthorized,
}

#[databases(sqlite, postgres, mariadb)]
async fn stale_root_is_a_conflict_after_one_retry(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut account = Account::open(1);
    account.save(&db.conn).await.unwrap();
    let stale = account.clone();
    account.credit(1);
    account.save(&db.conn).await.unwrap();
    for operation in ["save", "delete", "save in a savepoint"] {
        let runs = AtomicU32::new(0);
        let outcome = transact(&db.conn, TxPolicy::default(), async |tx: &Tx| -> Result<(), FrameworkError> {
            runs.fetch_add(1, Ordering::SeqCst);
            let mut account = stale.clone();
            if operation == "save" {
                account.save(tx).await.map_err(DbErr::from)?;
            } else if operation == "delete" {
                account.delete(tx).await.map_err(DbErr::from)?;
            } else {
                let savepoint = tx.begin().await?;
                account.save(&savepoint).await.map_err(DbErr::from)?;
            }
            Ok(())
        });
        let error = Box::pin(outcome).await.unwrap_err();
        let cause = find_cause::<SaveError>(&error);
        assert!(matches!(cause, Some(SaveError::Conflict { .. })), "{operation}: {error:?}");
        assert_eq!(runs.into_inner(), 2, "{operation}");
    }
    assert_eq!(db.stored("accounts").await, [1, 1, 1, 1]);
}

#[tokio::test]
async fn closure_and_transaction_errors_use_the_framework_type() {
    let db = TestDb::new(Kind::Sqlite).await;
    let refuse = async |_: &Tx| -> Result<(), FrameworkError> { Err(FrameworkError::Unauthorized) };
    assert!(matches!(transact(&db.conn, TxPolicy::default(), refuse).await, Err(FrameworkError::Unauthorized)));

    let ignore_failure = async |tx: &Tx| -> Result<(), FrameworkError> {
        assert!(tx.execute_unprepared("SELECT nothing FROM nowhere").await.is_err());
        Ok(())
    };
    let error = transact(&db.conn, TxPolicy::default(), ignore_failure).await.unwrap_err();
    assert!(matches!(find_cause::<TxError>(&error), Some(TxError::Aborted)), "{error:?}");

    let respond = async |_: &Tx| -> Result<i32, FrameworkError> { Ok(7) };
    let key = |request: &str| IdempotencyKey::new("key", request);
    assert_eq!(transact_once(&db.conn, key("a"), TxPolicy::default(), respond).await.unwrap(), 7);
    let error = transact_once(&db.conn, key("b"), TxPolicy::default(), respond).await.unwrap_err();
    assert!(matches!(find_cause::<IdempotencyError>(&error), Some(IdempotencyError::Reused { .. })), "{error:?}");
}

#[test]
fn unknown_commit_outcome_is_recognizable_after_any_conversion() {
    let unknown = || SaveError::from(TxError::Commit(DbErr::Custom("connection lost".into())));
    let errors: [BoxError; 4] = [
        Box::new(unknown()),
        Box::new(DbErr::from(unknown())),
        Box::new(FrameworkError::from(DbErr::from(unknown()))),
        anyhow::Error::from(DbErr::from(unknown())).context("request failed").into(),
    ];
    for error in errors {
        assert!(matches!(find_cause::<TxError>(&*error), Some(TxError::Commit(_))), "{error:?}");
    }
    let rolled_back = DbErr::from(TxError::Rejected(DbErr::RecordNotInserted));
    assert!(matches!(rolled_back, DbErr::RecordNotInserted), "{rolled_back:?}");
}
