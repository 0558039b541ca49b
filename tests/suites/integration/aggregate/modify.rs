//! `modify` loads a root, calls a method and saves the result in one transaction.

use std::sync::atomic::{AtomicUsize, Ordering};

use outbox_runtime::{
    TxError,
    aggregate::{LoadError, SaveError, find_cause},
    prelude::*,
    testing::fault::{Fault, FaultPoint, arm},
};
use uuid::Uuid;

use crate::{
    fixtures,
    fixtures::{
        account::Account,
        order::{NotNew, Order},
    },
    support::{Kind, TestDb},
};

async fn open_account(db: &TestDb) {
    fixtures::create_tables(db).await;
    Account::open(1).save(&db.conn).await.unwrap();
}

/// Returns a method that credits 5 cents and counts its calls.
fn counted_credit(calls: &AtomicUsize) -> impl FnOnce(&mut Account) + Clone + Send {
    move |account: &mut Account| {
        calls.fetch_add(1, Ordering::Relaxed);
        account.credit(5);
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn returned_root_can_be_saved_again(db: TestDb) {
    open_account(&db).await;
    let saved = Account::modify(&db.conn, 1, |account| account.credit(5)).await.unwrap();
    assert_eq!((saved.balance_cents, saved.revision, saved.events.len()), (5, 2, 1));
    let mut account = saved.into_inner();
    account.credit(1);
    assert_eq!(account.save(&db.conn).await.unwrap().balance_cents, 6);
    assert_eq!(db.stored("accounts").await, [1, 2, 2, 1]);
}

#[databases(sqlite, postgres, mariadb)]
async fn rejection_is_matchable_and_saves_nothing(db: TestDb) {
    fixtures::create_tables(&db).await;
    let id = Order::place(1).save(&db.conn).await.unwrap().id;
    let pay_twice = |order: &mut Order| {
        order.pay(Uuid::nil())?;
        order.pay(Uuid::nil())
    };
    let error = Order::modify(&db.conn, id, pay_twice).await.unwrap_err();
    assert!(matches!(error, ModifyError::Rejected(NotNew)), "{error:?}");
    assert_eq!(error.to_string(), "the order is not new");
    assert_eq!(db.count("SELECT count(*) FROM orders WHERE status = 'new'").await, 1);
    assert_eq!(db.stored("orders").await, [1; 4]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn missing_root_is_recognizable_in_a_boxed_error(db: TestDb) {
    fixtures::create_tables(&db).await;
    let error = Account::modify(&db.conn, 1, |_| Ok::<(), BoxError>(())).await.unwrap_err();
    let error = BoxError::from(error);
    assert_eq!(error.to_string(), "aggregate `account` not found");
    assert!(matches!(find_cause::<LoadError>(&*error), Some(LoadError::NotFound { .. })));
}

#[databases(sqlite, postgres, mariadb)]
async fn spawned_calls_wait_for_each_other_instead_of_conflicting(db: TestDb) {
    open_account(&db).await;
    let tasks = [1, 2, 4, 8, 16, 32].map(|cents| {
        let pool = db.conn.clone();
        tokio::spawn(async move {
            let calls = AtomicUsize::new(0);
            Account::modify(&pool, 1, |account| {
                calls.fetch_add(1, Ordering::Relaxed);
                account.credit(cents);
            })
            .await
            .unwrap();
            calls.into_inner()
        })
    });
    for task in tasks {
        assert_eq!(task.await.unwrap(), 1);
    }
    let account = Account::load(&db.conn, 1).await.unwrap();
    assert_eq!((account.balance_cents, account.revision), (63, 7));
}

#[databases(sqlite, postgres, mariadb)]
async fn stale_expected_version_is_not_retried(db: TestDb) {
    open_account(&db).await;
    let calls = AtomicUsize::new(0);
    let if_match = |account: &mut Account| counted_credit(&calls)(account.expect_version(1));
    Account::modify(&db.conn, 1, if_match).await.unwrap();
    let error = Account::modify(&db.conn, 1, if_match).await.unwrap_err();
    assert!(matches!(error, ModifyError::Save(SaveError::Conflict { .. })), "{error:?}");
    assert_eq!(calls.into_inner(), 2);
    assert_eq!(db.stored("accounts").await, [1; 4]);
}

#[databases(postgres, mariadb)]
async fn retry_loads_the_root_again(db: TestDb) {
    open_account(&db).await;
    // The first update fails. Neither counter is affected by the rollback.
    if db.kind == Kind::Postgres {
        db.run(
            "CREATE SEQUENCE updates;
             CREATE FUNCTION fail_once() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
               IF nextval('updates') = 1 THEN RAISE serialization_failure; END IF;
               RETURN NEW;
             END $$;
             CREATE TRIGGER fail_once BEFORE UPDATE ON accounts FOR EACH ROW EXECUTE FUNCTION fail_once()",
        )
        .await;
    } else {
        db.run("CREATE TABLE updates (id int AUTO_INCREMENT PRIMARY KEY)").await;
        db.run(
            "CREATE TRIGGER fail_once BEFORE UPDATE ON accounts FOR EACH ROW BEGIN
               INSERT INTO updates VALUES (NULL);
               IF (SELECT max(id) FROM updates) = 1 THEN SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1205; END IF;
             END",
        )
        .await;
    }
    let calls = AtomicUsize::new(0);
    let (pool, statements) = db.connect_recording().await;
    let saved = Account::modify(&pool, 1, counted_credit(&calls)).await.unwrap();
    assert_eq!((calls.into_inner(), saved.balance_cents, saved.revision), (2, 5, 2));
    let on_accounts = statements.try_iter().filter(|statement| statement.sql.contains("accounts"));
    let verbs: Vec<_> = on_accounts.take(4).map(|statement| statement.sql[..6].to_owned()).collect();
    assert_eq!(verbs, ["SELECT", "UPDATE", "SELECT", "UPDATE"]);
    assert_eq!(db.stored("accounts").await, [1; 4]);
}

#[databases(sqlite, postgres, mariadb)]
#[ignore = "arms a process-wide fault"]
async fn unknown_commit_is_not_retried(db: TestDb) {
    open_account(&db).await;
    let calls = AtomicUsize::new(0);
    let _fault = arm(FaultPoint::AfterCommit, Fault::Error, 1);
    let error = Account::modify(&db.conn, 1, counted_credit(&calls)).await.unwrap_err();
    assert!(matches!(error, ModifyError::Save(SaveError::Tx(TxError::Commit(_)))), "{error:?}");
    assert_eq!(calls.into_inner(), 1);
    assert_eq!(Account::load(&db.conn, 1).await.unwrap().balance_cents, 5);
}
