//! A root saved in a transaction can be reused only in the same scope or once the transaction is known to have
//! committed. Otherwise it is spent.

use outbox_runtime::{
    Tx,
    aggregate::{NotCancelSafe, SaveError},
    prelude::*,
};
use outbox_test_support::{
    Failed, TestDb, assert_error,
    fixtures::{self, customer::Customer, tally::Tally},
};
use sea_orm::{TransactionSession as _, TransactionTrait as _};

fn is_spent<T: std::fmt::Debug>(outcome: Result<T, SaveError>) -> bool {
    matches!(&outcome, Err(SaveError::Refused(why)) if why.contains("was already saved") && why.contains("`tally`"))
}

#[databases(sqlite, postgres, mariadb)]
async fn root_is_spent_after_save_in_caller_transaction(db: TestDb) {
    fixtures::create_tables(&db).await;
    let tx = db.begin().await;
    let mut tally = Tally::open(1, 0);
    tally.save(&NotCancelSafe(&tx)).await.unwrap();
    let mut clone = tally.clone();
    assert!(is_spent(tally.save(&NotCancelSafe(&tx)).await));
    tally.raise(1);
    assert!(is_spent(tally.save(&NotCancelSafe(&tx)).await));
    assert!(is_spent(tally.delete(&NotCancelSafe(&tx)).await));
    assert!(is_spent(save_all(std::slice::from_mut(&mut clone), &tx).await));
    tx.commit().await.unwrap();
    assert!(is_spent(tally.save(&db.conn).await));
    assert_eq!(db.stored("tallies").await, [1, 1, 1, 1]);
    tally.discard();
}

#[databases(sqlite, postgres, mariadb)]
async fn root_is_reusable_only_in_same_savepoint(db: TestDb) {
    fixtures::create_tables(&db).await;
    transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
        let mut outer = Tally::open(1, 0);
        outer.save(tx).await?;
        outer.raise(1);
        outer.save(tx).await?;
        let savepoint = tx.begin().await?;
        outer.raise(2);
        assert!(is_spent(outer.save(&savepoint).await), "reused in a nested savepoint");
        let mut inner = Tally::open(2, 0);
        inner.save(&savepoint).await?;
        inner.raise(1);
        inner.save(&savepoint).await?;
        savepoint.commit().await?;
        assert!(is_spent(inner.save(tx).await), "reused in the enclosing transaction");
        let sibling = tx.begin().await?;
        assert!(is_spent(inner.save(&sibling).await), "reused in a sibling savepoint");
        sibling.commit().await?;
        // `outer` still has the pending event from its rejected save.
        outer.save(tx).await?;
        outer.delete(tx).await?;
        assert_error!(outer.save(tx).await, Err(SaveError::Refused), "after it was deleted", "`tally`");
        inner.discard();
        Ok(())
    })
    .await
    .unwrap();
    assert_eq!(db.stored("tallies").await, [1, 5, 5, 2]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn root_is_spent_after_savepoint_rollback(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut kept = transact(&db.conn, async |tx: &Tx| -> Result<_, Failed> {
        let savepoint = tx.begin().await?;
        let mut tally = Tally::open(1, 0);
        tally.save(&savepoint).await?;
        savepoint.rollback().await?;
        assert!(is_spent(tally.save(tx).await));
        Ok(tally)
    })
    .await
    .unwrap();
    assert!(is_spent(kept.save(&db.conn).await));
    assert_eq!(db.stored("tallies").await, [0; 4]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn root_is_reusable_after_transact_commits(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut tally = transact(&db.conn, async |tx: &Tx| -> Result<_, Failed> {
        let mut tally = Tally::open(1, 0);
        tally.save(tx).await?;
        Ok(tally)
    })
    .await
    .unwrap();
    tally.raise(4);
    assert_eq!(tally.save(&db.conn).await.unwrap().events[0].aggregate_sequence, 2);
    tally.raise(5);
    let returned = transact(&db.conn, async |tx: &Tx| -> Result<_, Failed> {
        let mut tally = tally.clone();
        tally.save(tx).await?;
        Ok(tally)
    })
    .await;
    tally = returned.unwrap();
    tally.close();
    assert_eq!(tally.delete(&db.conn).await.unwrap().events[0].aggregate_sequence, 4);
    assert_error!(tally.save(&db.conn).await, Err(SaveError::Refused), "after it was deleted");
    assert_eq!(db.stored("tallies").await, [0, 4, 4, 1]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn root_is_spent_after_transact_rolls_back(db: TestDb) {
    fixtures::create_tables(&db).await;
    let kept = std::sync::Mutex::new(None);
    let outcome = transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
        let mut tally = Tally::open(1, 0);
        tally.save(tx).await?;
        *kept.lock().unwrap() = Some(tally);
        Err(Failed::OnPurpose)
    })
    .await;
    assert!(matches!(outcome, Err(Failed::OnPurpose)));
    let mut tally = kept.into_inner().unwrap().unwrap();
    assert!(is_spent(tally.save(&db.conn).await));
    assert_eq!(db.stored("tallies").await, [0; 4]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn root_with_a_rolled_back_generated_key_is_spent(db: TestDb) {
    fixtures::create_tables(&db).await;
    let tx = db.begin().await;
    let mut customer = Customer::register("Ana");
    customer.save(&NotCancelSafe(&tx)).await.unwrap();
    tx.rollback().await.unwrap();
    assert_error!(customer.save(&db.conn).await, Err(SaveError::Refused), "was already saved");
}
