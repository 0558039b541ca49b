//! However its SQL is written, a transaction neither commits early nor leaves session state to the pool's next user.

use outbox_runtime::{Consumer, Delivery, Tx, transact};
use outbox_test_support::{
    ConsumerBuilderExt as _, Failed, Kind, TestDb,
    consumer::{Added, Broker, event, until},
};
use rand::{SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbErr, Statement, TransactionTrait as _};

use super::procedures::call;

async fn number(pool: &DatabaseConnection, sql: &str) -> i64 {
    let row = pool.query_one_raw(Statement::from_string(pool.get_database_backend(), sql)).await.unwrap();
    row.unwrap().try_get_by_index(0).unwrap()
}

/// Identifies the only connection of `pool`.
async fn connection_id(db: &TestDb, pool: &DatabaseConnection) -> i64 {
    number(pool, db.by_kind("", "SELECT pg_backend_pid()::bigint", "SELECT CAST(CONNECTION_ID() AS signed)")).await
}

async fn has_tenant(db: &TestDb, pool: &DatabaseConnection) -> bool {
    let postgres = "SELECT count(*) WHERE current_setting('app.tenant', true) = 'a'";
    number(pool, db.by_kind("", postgres, "SELECT count(*) FROM DUAL WHERE @tenant IS NOT NULL")).await == 1
}

/// Commits `sql` together with a row in `notes`, and returns whether that has replaced the connection.
async fn replaces_connection(db: &TestDb, pool: &DatabaseConnection, sql: &str) -> bool {
    let before = (connection_id(db, pool).await, db.rows("notes").await);
    let work = async |tx: &Tx| -> Result<(), DbErr> {
        tx.execute_unprepared("INSERT INTO notes VALUES (1)").await?;
        tx.execute_unprepared(sql).await.map(drop)
    };
    transact(pool, work).await.unwrap_or_else(|error| panic!("{sql}: {error}"));
    assert!(!has_tenant(db, pool).await, "{sql}");
    assert_eq!(db.rows("notes").await, before.1 + 1, "{sql}");
    connection_id(db, pool).await != before.0
}

async fn create_notes(db: &TestDb) -> DatabaseConnection {
    db.run("CREATE TABLE notes (id integer)").await;
    db.connect_with(1).await
}

#[databases(mariadb)]
async fn variable_of_a_handler_does_not_reach_the_next_request(db: TestDb) {
    let pool = create_notes(&db).await;
    let consumer = Consumer::builder(pool.clone(), "billing").on(async |_: Added, _: Delivery, tx: &Tx| {
        tx.execute_unprepared("SET @tenant = 'acme'").await?;
        tx.execute_unprepared("INSERT INTO notes VALUES (length(@tenant))").await?;
        Ok(())
    });
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    let consumer = consumer.start(source).await.unwrap();
    for sequence in 1..=2 {
        broker.settle(&event("a", sequence)).await;
    }
    assert_eq!(until(&mut status, |status| status.applied == 2).await.failures, 0);
    consumer.stop().await.unwrap();
    assert!(!has_tenant(&db, &pool).await);
    assert_eq!(db.count("SELECT count(*) FROM notes WHERE id = 4").await, 2);
}

#[databases(mariadb)]
async fn only_session_state_closes_a_mysql_connection(db: TestDb) {
    let pool = create_notes(&db).await;
    for sql in [
        "SET SESSION time_zone = '+09:00'",
        "SET @@foreign_key_checks = 0",
        "SET NAMES utf8mb4",
        "SET ROLE NONE",
        "SELECT @tenant := 'a'",
        "SELECT 'a' INTO @tenant",
        "/*!40101 SET @tenant = 'a' */",
        "CREATE TEMPORARY TABLE scratch (id integer)",
        "PREPARE one FROM 'SELECT 1'",
    ] {
        assert!(replaces_connection(&db, &pool, sql).await, "{sql}");
    }
    for sql in [
        "UPDATE notes SET id = 2 WHERE @tenant IS NULL",
        r"SELECT 'it\'s', '; SET @tenant = 1' # ; COMMIT",
        "/*M! SET STATEMENT foreign_key_checks = 0 FOR */ UPDATE notes SET id = 3",
    ] {
        assert!(!replaces_connection(&db, &pool, sql).await, "{sql}");
    }
}

#[databases(mariadb)]
async fn output_variable_of_a_procedure_closes_the_connection(db: TestDb) {
    db.run("CREATE PROCEDURE pick(OUT tenant text) SET tenant = 'a'").await;
    let pool = db.connect_with(1).await;
    let work = async |tx: &Tx| -> Result<(), DbErr> { call(tx, "CALL pick(@tenant)").await.map(drop) };
    transact(&pool, work).await.unwrap();
    assert!(!has_tenant(&db, &pool).await);
}

#[databases(postgres)]
async fn only_session_state_closes_a_postgres_connection(db: TestDb) {
    let pool = create_notes(&db).await;
    for sql in [
        "SELECT $$it's$$, set_config('app.tenant', 'a', false)",
        "/* a /* b */ c */ SET app.tenant = 'a'",
        "SELECT pg_catalog.\"set_config\"('app.tenant', 'a', NOT true)",
        r#"SELECT U&"\0073et_config"('app.tenant', 'a', false)"#,
        "DO $$ BEGIN EXECUTE 'SET app.tenant = a'; END $$",
        "CREATE TEMPORARY TABLE scratch (id integer)",
    ] {
        assert!(replaces_connection(&db, &pool, sql).await, "{sql}");
    }
    for sql in [
        "SELECT $a$; SET app.tenant = 'a' $a$ /* /* */ ; SET app.tenant = 'a' */",
        r"SELECT 'a' LIKE 'b' ESCAPE '\'",
        "CREATE TEMPORARY TABLE scratch (id integer) ON COMMIT DROP",
    ] {
        assert!(!replaces_connection(&db, &pool, sql).await, "{sql}");
    }
}

#[databases(mariadb)]
async fn hidden_commit_is_refused_and_rolled_back(db: TestDb) {
    let pool = create_notes(&db).await;
    for (sql, message) in [
        ("/*!40000 ALTER TABLE notes DISABLE KEYS */", "cannot run `ALTER`"),
        ("/*M! COMMIT */", "cannot run `COMMIT`"),
        ("SET STATEMENT max_statement_time = 9 FOR CHECK TABLE notes", "cannot run `CHECK`"),
        ("SET autocommit = 0; SET autocommit = 1", "cannot run `SET autocommit`"),
        ("SELECT 'a", "cannot check"),
    ] {
        let work = async move |tx: &Tx| -> Result<(), DbErr> {
            tx.execute_unprepared("INSERT INTO notes VALUES (1)").await?;
            let error = tx.execute_unprepared(sql).await.unwrap_err();
            assert!(error.to_string().contains(message), "{sql}: {error}");
            Ok(())
        };
        assert!(transact(&pool, work).await.is_err(), "{sql}");
        assert_eq!(db.rows("notes").await, 0, "{sql}");
    }
}

/// The parts of generated SQL. Each expression could be mistaken for the start of a quote or a comment.
struct Grammar {
    modes: &'static [&'static str],
    expressions: &'static [&'static str],
    changes: &'static [&'static str],
    reset: &'static str,
}

#[rustfmt::skip]
const POSTGRES: Grammar = Grammar {
    modes: &["SET standard_conforming_strings = on", "SET standard_conforming_strings = off"],
    expressions: &[
        "$$it's$$", "$a$ $$ ' $a$", "1 AS a$$", "1 AS \"it's\"", "'it''s'", r"'\'", r"'\''", r"E'\''", "E''\n'\\''",
        "'/*'", "'--'", "1 /* /* */ ' */", "1 --'\n", "1 --'\r", "1 # 1", "1 /*! ' */",
    ],
    changes: &[", set_config('app.tenant', 'a', false),", "; SET app.tenant = a; SELECT"],
    reset: "SET app.tenant = ''",
};

#[rustfmt::skip]
const MYSQL: Grammar = Grammar {
    modes: &["SET sql_mode = ''", "SET sql_mode = 'ANSI_QUOTES'", "SET sql_mode = 'NO_BACKSLASH_ESCAPES'"],
    expressions: &[
        "1 AS `it's`", r"1 AS `\`", r#"1 AS "\""#, r#"1 AS "\"""#, "'it''s'", r"'\'", r"'\''", "'/*'", "1--1", "1 #'\n",
        "1 --\t'\n", "1 /* /* ' */", "/*! '*/' */", "1 /*!99999 ' */", "1 /*M! + 1 */", "1 /*!80000 + 1 */",
    ],
    changes: &[
        ", @tenant := 1,", "; SET @tenant = 1; SELECT", "; /*M! SET @tenant = 1 */ /*!80000 DO 1 */; SELECT",
        "; COMMIT; SELECT", "; /*!40000 COMMIT */; SELECT", "; /*!99999 DO */ COMMIT; SELECT",
    ],
    reset: "SET @tenant = NULL",
};

/// Runs each statement in a plain transaction, which shows what the server does with it, and then in a `Tx`.
#[databases(postgres, mariadb)]
async fn generated_statements_neither_commit_nor_leave_a_tenant(db: TestDb) {
    const CASES: usize = 80;

    let pool = create_notes(&db).await;
    // PostgreSQL keeps a setting only after a commit. On MySQL, only a rollback reveals an early commit.
    let commits = db.kind == Kind::Postgres;
    let grammar = if commits { POSTGRES } else { MYSQL };
    let insert = if commits { "SELECT 1" } else { "INSERT INTO notes VALUES (1)" };
    let mut random = StdRng::seed_from_u64(135);
    let mut harmful = 0;
    for _ in 0..CASES {
        let [mode, before, change, after] = [grammar.modes, grammar.expressions, grammar.changes, grammar.expressions]
            .map(|options| *options.choose(&mut random).unwrap());
        let sql = format!("SELECT {before} {change} {after}");
        pool.execute_unprepared(mode).await.unwrap();

        let plain = pool.begin().await.unwrap();
        plain.execute_unprepared(insert).await.unwrap();
        let _ = plain.execute_unprepared(&sql).await;
        let ended = if commits { plain.commit().await } else { plain.rollback().await };
        ended.unwrap();
        if !has_tenant(&db, &pool).await && db.rows("notes").await == 0 {
            continue;
        }
        harmful += 1;
        pool.execute_unprepared(grammar.reset).await.unwrap();
        db.run("DELETE FROM notes").await;

        let work = async |tx: &Tx| -> Result<(), Failed> {
            tx.execute_unprepared(insert).await?;
            tx.execute_unprepared(&sql).await?;
            if commits { Ok(()) } else { Err(Failed::OnPurpose) }
        };
        let result = transact(&pool, work).await;
        assert_eq!(result.is_ok(), commits, "{mode}: {sql:?}: {result:?}");
        assert_eq!((has_tenant(&db, &pool).await, db.rows("notes").await), (false, 0), "{mode}: {sql:?}");
    }
    assert!(harmful > CASES / 3, "only {harmful} statements had an effect");
}
