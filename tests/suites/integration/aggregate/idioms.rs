//! Compatibility with common SeaORM code: `DbErr`, generic connections and `MockDatabase`.

use outbox_runtime::{
    aggregate::{NotCancelSafe, OutboxConnection},
    prelude::*,
    testing::MockOutbox,
};
use outbox_test_support::{
    Kind, TestDb,
    fixtures::tally::{self, Paid, Tally},
};
use sea_orm::{
    ConnectionTrait, DatabaseExecutor, DbBackend, DbErr, EntityTrait as _, MockDatabase, MockExecResult, SqlErr,
    TransactionTrait as _,
};

use crate::aggregate::fixtures::guarded::{Guarded as _, plain};

async fn open(db: &impl OutboxConnection, id: i64) -> Result<i64, DbErr> {
    Ok(Tally::open(id, 0).save(db).await?.id)
}

async fn count(db: &impl ConnectionTrait) -> Result<usize, DbErr> {
    Ok(tally::Entity::find().all(db).await?.len())
}

#[databases(sqlite, postgres, mariadb)]
async fn conversion_to_db_err_keeps_database_error(db: TestDb) {
    db.create_table(tally::Entity).await;
    open(&db.conn, 1).await.unwrap();
    let joined = transact(&db.conn, async |tx: &Tx| -> Result<i64, DbErr> {
        assert_eq!(count(tx).await?, 1);
        assert!(matches!(Tally::load(tx, 2).await.map_err(DbErr::from), Err(DbErr::RecordNotFound(_))));
        open(tx, 1).await
    });
    for result in [joined.await, open(&db.conn, 1).await] {
        assert!(matches!(result.unwrap_err().sql_err(), Some(SqlErr::UniqueConstraintViolation(_))));
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn executor_behaves_like_wrapped_connection(db: TestDb) {
    db.create_table(tally::Entity).await;
    open(&DatabaseExecutor::from(&db.conn), 1).await.unwrap();
    let tx = db.begin().await;
    let borrowed = open(&DatabaseExecutor::from(&tx), 2).await;
    let owned = DatabaseExecutor::OwnedTransaction(tx);
    let is_refused = db.kind == Kind::MariaDb;
    for result in [borrowed, open(&owned, 3).await] {
        assert_eq!(result.err().map(|error| error.to_string().contains("`transact`")), is_refused.then_some(true));
    }
    assert_eq!(count(&owned).await.unwrap(), if is_refused { 1 } else { 3 });
    drop(owned);
    assert_eq!(db.stored("tallies").await, [1; 4]);
}

#[tokio::test]
async fn hook_message_appears_in_error() {
    let db = TestDb::new(Kind::Sqlite).await;
    let error = plain::Plain::open(1, "before_save Custom").save(&db.conn).await.unwrap_err();
    assert_eq!(error.to_string(), "failed to save aggregate `guarded_plain`: hook error");
    assert_eq!(DbErr::from(error), DbErr::Custom("hook error".into()));
}

#[tokio::test]
async fn mock_outbox_records_committed_events() {
    for backend in [DbBackend::Postgres, DbBackend::MySql, DbBackend::Sqlite] {
        let mock = MockDatabase::new(backend)
            .append_query_results([1, 2].map(|id| [tally::Model { id, total: 0, paid: false }]))
            .append_exec_results([1, 2].map(|last_insert_id| MockExecResult { last_insert_id, rows_affected: 1 }));
        let (db, outbox) = MockOutbox::connect(mock);
        open(&db, 1).await.unwrap();
        let tx = db.begin().await.unwrap();
        open(&NotCancelSafe(&tx), 2).await.unwrap();
        assert_eq!(outbox.events().len(), 1);
        tx.commit().await.unwrap();
        for fail in [true, false] {
            let outcome = transact(&db, async |tx: &Tx| -> Result<(), DbErr> {
                let stored = Tally::append_all(tx, [2_i64, 1, 2].map(|id| (id, Paid { total: 7 }))).await?;
                assert_eq!(stored[2].aggregate_sequence, 3);
                if fail {
                    assert!(count(tx).await.is_err());
                }
                Ok(())
            })
            .await;
            assert_eq!(outcome.is_err(), fail, "{backend:?}: {outcome:?}");
        }
        let events = outbox.events();
        let keys = events.iter().map(|event| (&*event.context.aggregate_id, event.context.aggregate_sequence));
        assert_eq!(keys.collect::<Vec<_>>(), [("1", 1), ("2", 1), ("2", 2), ("1", 2), ("2", 3)], "{backend:?}");
        assert_eq!(tally::Opened::load(&events[0]).unwrap().total, 0);
        assert_eq!(Paid::load(&events[4]).unwrap().total, 7);
        let log = format!("{:?}", db.into_transaction_log());
        assert!(log.contains("tallies") && !log.contains("outbox"), "{log}");
    }
}

#[tokio::test]
async fn plain_mock_database_suggests_mock_outbox() {
    for backend in [DbBackend::Postgres, DbBackend::Sqlite] {
        let mock = MockDatabase::new(backend)
            .append_query_results([1; 5].map(|id| [tally::Model { id, total: 0, paid: false }]))
            .append_exec_results([1; 5].map(|last_insert_id| MockExecResult { last_insert_id, rows_affected: 1 }));
        let error = open(&mock.into_connection(), 1).await.unwrap_err();
        assert!(error.to_string().contains("MockOutbox"), "{error}");
    }
}
