//! The row locks of loads, and their effect on foreign keys.

use futures_util::future::try_join_all;
use outbox_runtime::prelude::*;
use outbox_test_support::{
    TestDb,
    fixtures::{
        account::{self, Account},
        tally::{self, Tally},
    },
    wait::within,
};
use sea_orm::{DbErr, EntityTrait as _, SqlErr};
use tokio::sync::{Barrier, Notify};

use super::in_tx;

/// Stores account 1, and makes every tally reference it.
async fn open_account(db: &TestDb) {
    db.create_table(account::Entity).await;
    db.run(
        "CREATE TABLE tallies (id bigint PRIMARY KEY, total bigint, paid boolean, account_id bigint DEFAULT 1, \
         FOREIGN KEY (account_id) REFERENCES accounts (id) ON DELETE CASCADE)",
    )
    .await;
    Account::open(1).save(&db.conn).await.unwrap();
}

#[databases(postgres, mariadb)]
async fn versioned_root_is_locked_by_everything_except_a_read(db: TestDb) {
    open_account(&db).await;
    for call in ["load", "load_optional", "load_one", "load_all", "unchanged save", "read"] {
        let work = in_tx(&db, async |tx: &Tx| {
            match call {
                "load" => drop(Account::load(tx, 1).await?),
                "load_optional" => drop(Account::load_optional(tx, 1).await?),
                "load_one" => drop(Account::load_one(tx, account::Entity::find()).await?),
                "load_all" => drop(Account::load_all(tx, account::Entity::find()).await?),
                "unchanged save" => drop(Account::read(tx, 1).await?.save(tx).await?),
                _ => drop(Account::read(tx, 1).await?),
            }
            Ok(db.texts("SELECT 'row' FROM accounts FOR UPDATE SKIP LOCKED").await.is_empty())
        });
        assert_eq!(work.await.unwrap(), call != "read", "{call}");
    }
}

/// MySQL has no lock that excludes writers but admits references.
#[databases(postgres)]
async fn loading_a_row_after_referencing_it_does_not_deadlock(db: TestDb) {
    open_account(&db).await;
    let inserted = &Barrier::new(4);
    let clients = (1..=4).map(|id| {
        transact_with(&db.conn, TxPolicy::default().max_attempts(1), async move |tx: &Tx| {
            Tally::open(id, 0).save(tx).await?;
            inserted.wait().await;
            let mut account = Account::load(tx, 1).await?;
            account.credit(1);
            account.save(tx).await?;
            anyhow::Ok(())
        })
    });
    within(try_join_all(clients)).await.unwrap();
    assert_eq!(db.count("SELECT balance_cents FROM accounts").await, 4);
}

/// If the insert committed, the foreign key would delete its row without an event.
#[databases(sqlite, postgres, mariadb)]
async fn cascading_delete_blocks_a_concurrent_insert(db: TestDb) {
    open_account(&db).await;
    Tally::open(1, 0).save(&db.conn).await.unwrap();
    let listed = Notify::new();
    let delete = in_tx(&db, async |tx: &Tx| {
        let mut account = Account::load_exclusive(tx, 1).await?;
        let tallies = Tally::load_all(tx, tally::Entity::find()).await?;
        listed.notify_one();
        let waiting = db.by_kind(
            "SELECT 1",
            "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'",
            "SELECT count(*) FROM information_schema.innodb_trx t JOIN information_schema.processlist p \
             ON p.id = t.trx_mysql_thread_id WHERE p.db = DATABASE() AND t.trx_state = 'LOCK WAIT'",
        );
        db.until(waiting, 1).await;
        for mut tally in tallies {
            tally.close();
            tally.delete(tx).await?;
        }
        account.delete(tx).await?;
        Ok(())
    });
    let insert = async {
        within(listed.notified()).await;
        Tally::open(2, 0).save(&db.conn).await
    };
    let (deleted, inserted) = tokio::join!(delete, insert);
    deleted.unwrap();
    let error = DbErr::from(inserted.unwrap_err());
    assert!(matches!(error.sql_err(), Some(SqlErr::ForeignKeyConstraintViolation(_))), "{error:?}");
    let types: Vec<_> = db.log().await.into_iter().map(|event| event.event_type).collect();
    assert_eq!(types, ["tally.opened", "tally.closed"]);
    assert_eq!((db.rows("accounts").await, db.rows("tallies").await), (0, 0));
}
