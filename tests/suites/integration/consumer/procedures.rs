//! Stored procedures, which can end their caller's transaction on MySQL and MariaDB.

use outbox_runtime::{Consumer, Delivery, Tx, TxError, transact};
use outbox_test_support::{
    Failed, TestDb,
    consumer::{Added, Broker, add, effects, event, fast_retries, last_errors, make_ledger},
};
use sea_orm::{ConnectionTrait as _, DbBackend, DbErr, QueryResult, Statement};

pub async fn call(tx: &Tx, sql: &str) -> Result<Vec<QueryResult>, DbErr> {
    tx.call_risking_partial_commit(Statement::from_string(tx.get_database_backend(), sql)).await
}

/// Creates the procedure `note`, which inserts its argument into `notes` and then runs `last`.
async fn create_note(db: &TestDb, last: &str) {
    db.run("CREATE TABLE notes (id integer)").await;
    db.run(&format!("CREATE PROCEDURE note(n integer) BEGIN INSERT INTO notes VALUES (n); {last}; END")).await;
}

#[databases(mariadb)]
async fn statements_that_run_others_are_refused(db: TestDb) {
    create_note(&db, "COMMIT").await;
    for sql in [
        "CALL note(1)",
        "DO 1; /* next */ call note(1)",
        "EXECUTE IMMEDIATE 'COMMIT'",
        "BEGIN NOT ATOMIC COMMIT; END",
        "IF 1 THEN COMMIT; END IF",
    ] {
        let work = async move |tx: &Tx| -> Result<(), Failed> {
            tx.execute_unprepared("INSERT INTO notes VALUES (0)").await?;
            let statement = Statement::from_string(DbBackend::MySql, sql);
            for error in [
                tx.execute_unprepared(sql).await.unwrap_err(),
                tx.execute_raw(statement.clone()).await.unwrap_err(),
                tx.query_one_raw(statement.clone()).await.unwrap_err(),
                tx.query_all_raw(statement).await.unwrap_err(),
            ] {
                assert!(error.to_string().contains("call_risking_partial_commit"), "{sql}: {error}");
            }
            Err(Failed::OnPurpose)
        };
        let result = transact(&db.conn, work).await;
        assert!(matches!(result, Err(Failed::OnPurpose)), "{sql}: {result:?}");
        assert_eq!(db.rows("notes").await, 0, "{sql}");
    }
}

#[databases(mariadb)]
async fn refused_call_fails_its_event_with_the_remedy(db: TestDb) {
    create_note(&db, "COMMIT").await;
    let consumer = Consumer::builder(db.conn.clone(), "billing")
        .retries(fast_retries().max_attempts(1))
        .on(async |_: Added, _: Delivery, tx: &Tx| Ok(tx.execute_unprepared("CALL note(1)").await.map(drop)?));
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    let errors = last_errors(&db.conn, "a").await;
    assert!(errors[0].contains("call_risking_partial_commit"), "{errors:?}");
    assert_eq!((db.rows("notes").await, db.rows("outbox_consumer_processed").await), (0, 0));
}

#[databases(postgres, extended(mariadb))]
async fn explicit_call_returns_rows_and_shares_the_transaction(db: TestDb) {
    db.run("CREATE TABLE notes (id integer)").await;
    let body = "INSERT INTO notes VALUES (1); SELECT n + 1";
    let postgres = format!("CREATE PROCEDURE note(INOUT n bigint) LANGUAGE sql AS '{body}'");
    db.run(db.by_kind("", &postgres, &format!("CREATE PROCEDURE note(n bigint) BEGIN {body}; END"))).await;
    for commits in [false, true] {
        let work = async move |tx: &Tx| -> Result<(), Failed> {
            let rows = call(tx, "CALL note(6)").await?;
            assert_eq!(rows[0].try_get_by_index::<i64>(0)?, 7);
            if commits { Ok(()) } else { Err(Failed::OnPurpose) }
        };
        let result = transact(&db.conn, work).await;
        assert_eq!((result.is_ok(), db.rows("notes").await), (commits, i64::from(commits)), "{result:?}");
    }
}

#[databases(mariadb)]
async fn transaction_that_a_procedure_ends_fails_even_if_the_error_is_ignored(db: TestDb) {
    create_note(&db, "CASE n WHEN 1 THEN COMMIT; WHEN 2 THEN ROLLBACK; ELSE START TRANSACTION; END CASE").await;
    for sql in ["CALL note(1)", "CALL note(2)", "CALL note(3)"] {
        let work = async move |tx: &Tx| -> Result<(), Failed> {
            let error = call(tx, sql).await.unwrap_err();
            assert!(error.to_string().contains("a procedure ended the transaction"), "{sql}: {error}");
            assert!(tx.execute_unprepared("INSERT INTO notes VALUES (0)").await.is_err(), "{sql}");
            Ok(())
        };
        let result = transact(&db.conn, work).await;
        assert!(matches!(result, Err(Failed::Tx(TxError::Aborted))), "{sql}: {result:?}");
    }
    // A retry would have repeated the committed rows.
    assert_eq!(db.texts("SELECT CAST(id AS text) FROM notes ORDER BY id").await, ["1", "3"]);
}

#[databases(mariadb)]
async fn event_whose_procedure_commits_is_not_repeated(db: TestDb) {
    create_note(&db, "IF n = 2 THEN COMMIT; END IF").await;
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").retries(fast_retries()).on(
        async |event: Added, delivery: Delivery, tx: &Tx| {
            call(tx, &format!("CALL note({})", delivery.aggregate_sequence())).await?;
            add(event, delivery, tx).await
        },
    );
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    let events = [1, 2, 3].map(|sequence| event("a", sequence));
    for event in events.iter().chain(&events) {
        broker.settle(event).await;
    }
    db.until("SELECT count(*) FROM outbox_consumer_processed", 3).await;
    assert_eq!((effects(&db.conn, "a").await, db.rows("notes").await), (vec![1, 3], 3));
}

#[databases(mariadb)]
async fn procedure_cannot_commit_the_other_events_of_a_batch(db: TestDb) {
    create_note(&db, "COMMIT").await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").batch_size(64);
    let consumer = consumer.on(async |_: Added, _: Delivery, tx: &Tx| Ok(call(tx, "CALL note(1)").await.map(drop)?));
    let (broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    for sequence in 1..=20 {
        broker.deliver(&event("a", sequence)).await;
    }
    db.until("SELECT count(*) FROM outbox_consumer_processed", 20).await;
    assert_eq!(db.rows("notes").await, 20);
}
