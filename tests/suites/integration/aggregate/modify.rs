//! `modify` loads a root, calls a method and saves the result in one transaction.

use std::sync::atomic::{AtomicUsize, Ordering};

use outbox_runtime::{
    TxError,
    aggregate::{LoadError, NotCancelSafe, SaveError, find_cause},
    prelude::*,
    testing::fault::{Fault, FaultPoint, arm},
};
use outbox_test_support::{
    Kind, TestDb,
    fixtures::{
        self,
        account::{Account, Credited},
        order::{NotNew, Order},
    },
};
use uuid::Uuid;

use super::in_tx;
use crate::aggregate::fixtures::quote::{self, Quote};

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
    assert_eq!(error.source().unwrap().to_string(), "aggregate `account` not found");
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
    let account = Account::read(&db.conn, 1).await.unwrap();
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

/// Makes the first update of an account fail with a transient error. A rollback does not affect the counters.
async fn fail_first_update(db: &TestDb) {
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
}

#[databases(postgres, extended(mariadb))]
async fn retry_is_left_to_the_enclosing_transaction(db: TestDb) {
    open_account(&db).await;
    fail_first_update(&db).await;
    let attempts = AtomicUsize::new(0);
    let calls = AtomicUsize::new(0);
    let work = in_tx(&db, async |tx: &Tx| {
        attempts.fetch_add(1, Ordering::Relaxed);
        Ok(Account::modify(tx, 1, counted_credit(&calls)).await?.balance_cents)
    });
    assert_eq!(work.await.unwrap(), 5);
    assert_eq!((attempts.into_inner(), calls.into_inner()), (2, 2));
}

#[databases(postgres, mariadb)]
async fn retry_loads_the_root_again(db: TestDb) {
    open_account(&db).await;
    fail_first_update(&db).await;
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
    assert_eq!(Account::read(&db.conn, 1).await.unwrap().balance_cents, 5);
}

#[databases(sqlite, postgres, mariadb)]
async fn joins_the_transaction_and_returns_the_value_of_the_method(db: TestDb) {
    open_account(&db).await;
    let credit = |account: &mut Account| {
        let before = account.balance_cents;
        account.credit(5);
        anyhow::Ok(before)
    };
    for commit in [false, true] {
        let work = in_tx(&db, async |tx: &Tx| {
            Account::modify(tx, 1, credit).await?;
            assert_eq!(Account::modify(tx, 1, credit).await?.returned, 5);
            anyhow::ensure!(commit);
            Ok(())
        });
        assert_eq!(work.await.is_ok(), commit);
        let tx = db.begin().await;
        Account::modify(&NotCancelSafe(&tx), 1, credit).await.unwrap();
        let ended = if commit { tx.commit().await } else { tx.rollback().await };
        ended.unwrap();
    }
    let saved = Account::modify(&db.conn, 1, credit).await.unwrap();
    assert_eq!((saved.returned, saved.balance_cents, saved.revision), (15, 20, 5));
    assert_eq!(db.stored("accounts").await, [1, 4, 4, 1]);
}

#[databases(mariadb)]
async fn plain_mysql_transaction_is_refused_before_the_row_is_locked(db: TestDb) {
    open_account(&db).await;
    let calls = AtomicUsize::new(0);
    let tx = db.begin().await;
    let refused = Account::modify(&tx, 1, counted_credit(&calls)).await;
    assert!(matches!(refused, Err(ModifyError::Save(SaveError::Refused(_)))), "{refused:?}");
    assert_eq!(calls.load(Ordering::SeqCst), 0);
    db.run("SELECT 1 FROM accounts FOR UPDATE NOWAIT").await;
    tx.rollback().await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn rejection_and_conflict_leave_the_transaction_usable(db: TestDb) {
    open_account(&db).await;
    let reject = |account: &mut Account| {
        account.credit(100);
        Err::<(), _>("limit exceeded")
    };
    let work = in_tx(&db, async |tx: &Tx| {
        assert!(matches!(Account::modify(tx, 1, reject).await, Err(ModifyError::Rejected("limit exceeded"))));
        let stale = Account::modify(tx, 1, |account| account.expect_version(7).credit(100)).await;
        assert!(matches!(stale, Err(ModifyError::Save(SaveError::Conflict { .. }))), "{stale:?}");
        Ok(Account::modify(tx, 1, |account| account.credit(5)).await?.balance_cents)
    });
    assert_eq!(work.await.unwrap(), 5);
    assert_eq!(db.stored("accounts").await, [1; 4]);
}

#[databases(sqlite, postgres, mariadb)]
async fn unchanged_root_is_checked_but_not_written(db: TestDb) {
    quote::create_tables(&db).await;
    let mut quote = Quote::open(&["pen"]);
    quote.save(&db.conn).await.unwrap();
    db.run("DELETE FROM hook_calls").await;
    let (pool, statements) = db.connect_recording().await;
    let rename = |version: i32, sku: &'static str| {
        move |quote: &mut Quote| quote.expect_version(version).items[0].sku = sku.into()
    };
    assert_eq!(Quote::modify(&pool, quote.id, rename(1, "pen")).await.unwrap().revision, 1);
    assert_eq!(quote.save(&pool).await.unwrap().revision, 1);
    let stale = Quote::modify(&pool, quote.id, rename(7, "pen")).await;
    assert!(matches!(stale, Err(ModifyError::Save(SaveError::Conflict { .. }))), "{stale:?}");
    for statement in statements.try_iter().filter(|statement| statement.sql.contains("quote")) {
        assert!(statement.sql.starts_with("SELECT"), "{statement}");
    }
    assert_eq!(db.rows("hook_calls").await, 0);

    assert_eq!(Quote::modify(&pool, quote.id, rename(1, "ink")).await.unwrap().revision, 2);
    assert!(matches!(quote.save(&pool).await, Err(SaveError::Conflict { .. })));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn unchanged_root_must_exist(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut order = Order::place(1);
    order.save(&db.conn).await.unwrap();
    db.run("DELETE FROM orders").await;
    assert!(matches!(order.save(&db.conn).await, Err(SaveError::NotFound { .. })));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn timer_change_alone_advances_the_version(db: TestDb) {
    open_account(&db).await;
    let scheduled = Account::modify(&db.conn, 1, |account| {
        account.schedule_timer("interest", chrono::Utc::now(), Credited { cents: 1 });
    });
    assert_eq!((scheduled.await.unwrap().revision, db.rows("outbox_timers").await), (2, 1));
    let cancelled = Account::modify(&db.conn, 1, |account| {
        account.cancel_timer("interest");
    });
    assert_eq!((cancelled.await.unwrap().revision, db.rows("outbox_timers").await), (3, 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn root_loaded_before_a_modify_is_superseded_without_a_retry(db: TestDb) {
    open_account(&db).await;
    let calls = AtomicUsize::new(0);
    let work = in_tx(&db, async |tx: &Tx| {
        let mut account = Account::load(tx, 1).await?;
        Account::modify(tx, 1, counted_credit(&calls)).await?;
        account.credit(1);
        Ok(account.save(tx).await?)
    });
    let error = work.await.unwrap_err();
    assert!(
        matches!(error.downcast_ref::<SaveError>(), Some(SaveError::Refused(why)) if why.contains("on one root")),
        "{error:?}"
    );
    assert_eq!((calls.into_inner(), db.rows("outbox_events").await), (1, 0));
}
