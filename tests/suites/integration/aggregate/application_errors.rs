//! `transact` and `modify` with an application's error types.

use std::sync::atomic::{AtomicU32, Ordering};

use outbox_runtime::{
    TxError,
    aggregate::{IdempotencyError, IdempotencyKey, LoadError, SaveError, find_cause},
    prelude::*,
    transact_once, transact_once_with,
};
use outbox_test_support::{
    Kind, TestDb,
    fixtures::{self, account::Account},
};
use sea_orm::{ConnectionTrait as _, DbErr, TransactionTrait as _};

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
        let outcome = transact(&db.conn, async |tx: &Tx| -> Result<(), FrameworkError> {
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
        let error = outcome.await.unwrap_err();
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
    assert!(matches!(transact(&db.conn, refuse).await, Err(FrameworkError::Unauthorized)));

    let ignore_failure = async |tx: &Tx| -> Result<(), FrameworkError> {
        assert!(tx.execute_unprepared("SELECT nothing FROM nowhere").await.is_err());
        Ok(())
    };
    let error = transact(&db.conn, ignore_failure).await.unwrap_err();
    assert!(matches!(find_cause::<TxError>(&error), Some(TxError::Aborted)), "{error:?}");

    let respond = async |_: &Tx| -> Result<i32, DbErr> { Ok(7) };
    let key = |request: &str| IdempotencyKey::new("key", request);
    assert_eq!(transact_once(&db.conn, key("a"), respond).await.unwrap(), 7);
    let error = FrameworkError::from(transact_once(&db.conn, key("b"), respond).await.unwrap_err());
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

#[databases(sqlite)]
async fn load_error_can_be_the_error_of_transact(db: TestDb) {
    fixtures::create_tables(&db).await;
    let load = async |tx: &Tx| Account::load(tx, 1).await;
    let result = transact(&db.conn, load).await;
    assert!(matches!(result, Err(LoadError::NotFound { .. })), "{result:?}");
    db.conn.close_by_ref().await.unwrap();
    let error = transact(&db.conn, load).await.unwrap_err();
    assert!(matches!(error, LoadError::Tx(TxError::Begin(_))), "{error:?}");
    assert!(find_cause::<TxError>(&error).is_some());
}

#[databases(sqlite)]
async fn dynamic_errors_are_not_wrapped_in_a_db_err(db: TestDb) {
    async fn ignore_failure<E>(tx: &Tx) -> Result<(), E> {
        assert!(tx.execute_unprepared("SELECT nothing FROM nowhere").await.is_err());
        Ok(())
    }
    let policy = TxPolicy::default();
    let key = |request: &str| IdempotencyKey::new("key", request);
    let error = transact_with(&db.conn, policy, ignore_failure::<BoxError>).await.unwrap_err();
    assert!(matches!(error.downcast_ref::<TxError>(), Some(TxError::Aborted)), "{error:?}");
    let error = transact_once_with(&db.conn, key("a"), policy, ignore_failure::<anyhow::Error>).await.unwrap_err();
    assert_eq!(format!("{error:#}"), TxError::Aborted.to_string());

    let respond = async |_: &Tx| anyhow::Ok(7);
    transact_once_with(&db.conn, key("a"), policy, respond).await.unwrap();
    let error = transact_once_with(&db.conn, key("b"), policy, respond).await.unwrap_err();
    assert_eq!(format!("{error:#}"), error.downcast_ref::<IdempotencyError>().unwrap().to_string());
}

#[databases(sqlite)]
async fn modify_error_prints_each_message_once(db: TestDb) {
    fixtures::create_tables(&db).await;
    Account::open(1).save(&db.conn).await.unwrap();
    let stale = |account: &mut Account| account.expect_version(7).credit(1);
    for (id, message) in [(1, "has changed since"), (2, "not found")] {
        let error = anyhow::Error::from(Account::modify(&db.conn, id, stale).await.unwrap_err());
        assert_eq!(format!("{error:#}").matches(message).count(), 1, "{error:#}");
    }
    let reject = || anyhow::anyhow!("limit exceeded").context("credit refused");
    let errors: [anyhow::Error; 2] = [
        Account::modify(&db.conn, 1, |_| Err::<(), _>(reject())).await.unwrap_err().into(),
        Account::modify(&db.conn, 1, |_| Err::<(), BoxError>(reject().into())).await.unwrap_err().into(),
    ];
    for error in errors {
        assert_eq!(format!("{error:#}"), "credit refused: limit exceeded");
    }
}

#[databases(sqlite)]
async fn error_of_an_infallible_modify_converts_to_save_error_and_db_err(db: TestDb) {
    fixtures::create_tables(&db).await;
    let missing = async || Account::modify(&db.conn, 1, |account| account.credit(1)).await.unwrap_err();
    assert!(matches!(SaveError::from(missing().await), SaveError::Load(LoadError::NotFound { .. })));
    assert!(matches!(DbErr::from(missing().await), DbErr::RecordNotFound(_)));
}
