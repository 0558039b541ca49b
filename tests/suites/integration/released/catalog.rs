//! Describes the objects and rows of a database as sets of lines, which do not depend on the order of columns.
//!
//! Each line starts with the name of its table, view or function, and a colon.

use std::{collections::BTreeSet, sync::LazyLock};

use outbox_test_support::{Kind, TestDb};
use regex::Regex;
use sea_orm::{ConnectionTrait as _, DbBackend, Statement};

pub type Lines = BTreeSet<String>;

#[track_caller]
pub fn assert_same(found: &Lines, expected: &Lines, context: &str) {
    let missing: Vec<_> = expected.difference(found).collect();
    let extra: Vec<_> = found.difference(expected).collect();
    assert!(missing.is_empty() && extra.is_empty(), "{context}\nmissing: {missing:#?}\nextra: {extra:#?}");
}

pub async fn objects(db: &TestDb) -> Lines {
    let lines = match db.kind {
        Kind::Sqlite => sqlite_objects(db).await,
        Kind::Postgres => db.texts(POSTGRES_OBJECTS).await,
        Kind::MariaDb => mysql_objects(db).await,
    };
    assert!(lines.iter().any(|line| line.starts_with("outbox_events:") && line.contains("payload")), "{lines:#?}");
    lines.into_iter().collect()
}

/// PostgreSQL 18 also lists `NOT NULL` as a constraint, whose name depends on the table's original name.
const POSTGRES_OBJECTS: &str = "
    WITH class AS (SELECT oid, relname, relkind, relpersistence, reloptions FROM pg_class
                   WHERE relnamespace = 'public'::regnamespace)
    SELECT format('%s: kind %s %s, options %s, comment %s', relname, relkind, relpersistence, reloptions,
                  obj_description(oid, 'pg_class'))
    FROM class
    UNION ALL
    SELECT format('%s: column %s %s, not null %s, default %s, collation %s, identity %s, generated %s, storage %s, '
                  'comment %s', relname, attname, format_type(atttypid, atttypmod), attnotnull,
                  pg_get_expr(adbin, adrelid), attcollation::regcollation, attidentity, attgenerated, attstorage,
                  col_description(attrelid, attnum))
    FROM class JOIN pg_attribute ON attrelid = class.oid LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
    WHERE attnum > 0 AND NOT attisdropped AND relkind IN ('r', 'v')
    UNION ALL
    SELECT format('%s: %s, valid %s', relname, pg_get_indexdef(indexrelid), indisvalid)
    FROM class JOIN pg_index ON indrelid = class.oid
    UNION ALL
    SELECT format('%s: constraint %s %s', relname, conname, pg_get_constraintdef(c.oid))
    FROM class JOIN pg_constraint c ON conrelid = class.oid WHERE contype <> 'n'
    UNION ALL
    SELECT format('%s: sequence %s', relname, to_jsonb(s) - 'seqrelid')
    FROM class JOIN pg_sequence s ON seqrelid = class.oid
    UNION ALL
    SELECT format('%s: view %s', relname, pg_get_viewdef(oid)) FROM class WHERE relkind = 'v'
    UNION ALL
    SELECT format('%s: %s', relname, pg_get_triggerdef(t.oid)) FROM class JOIN pg_trigger t ON tgrelid = class.oid
    UNION ALL
    SELECT format('%s: %s', proname, pg_get_functiondef(oid)) FROM pg_proc WHERE pronamespace = 'public'::regnamespace";

/// SQLite keeps checks, collations and generated columns only in the text of each statement.
async fn sqlite_objects(db: &TestDb) -> Vec<String> {
    static IGNORED: LazyLock<Regex> = LazyLock::new(|| Regex::new(r#"--.*|""#).unwrap());
    let mut lines = db.texts("SELECT tbl_name || ': ' || type || ' ' || name FROM sqlite_schema").await;
    for row in db.texts("SELECT tbl_name || ' ' || sql FROM sqlite_schema WHERE sql IS NOT NULL").await {
        let row = IGNORED.replace_all(&row, "").split_whitespace().collect::<Vec<_>>().join(" ");
        let (table, sql) = row.split_once(' ').unwrap();
        let parts = if sql.starts_with("CREATE TABLE") { split_table(sql) } else { vec![sql] };
        lines.extend(parts.iter().map(|part| format!("{table}: {}", part.trim())));
    }
    lines
}

/// Splits `CREATE TABLE` into its beginning, each column and constraint, and its options.
fn split_table(sql: &str) -> Vec<&str> {
    let mut depth = 0;
    let is_separator = |character: char| {
        let before = depth;
        depth += i32::from(character == '(') - i32::from(character == ')');
        matches!((character, before), ('(', 0) | (',' | ')', 1))
    };
    sql.split(is_separator).collect()
}

async fn mysql_objects(db: &TestDb) -> Vec<String> {
    // The test servers keep every table in the system tablespace, which MySQL names only after an `ALTER TABLE`.
    static IGNORED: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r" AUTO_INCREMENT=[0-9]+| /\*!50100 TABLESPACE `innodb_system` \*/").unwrap());
    let mut lines = db
        .texts(
            "SELECT CAST(CONCAT(table_name, ': view ', security_type, ' ',
                                REPLACE(view_definition, CONCAT('`', DATABASE(), '`.'), '')) AS char)
             FROM information_schema.views WHERE table_schema = DATABASE()
             UNION ALL
             SELECT CAST(CONCAT(event_object_table, ': trigger ', trigger_name, ' ', action_statement) AS char)
             FROM information_schema.triggers WHERE trigger_schema = DATABASE()
             UNION ALL
             SELECT CAST(CONCAT(routine_name, ': ', routine_definition) AS char)
             FROM information_schema.routines WHERE routine_schema = DATABASE()",
        )
        .await;
    for table in tables(db).await {
        let show = Statement::from_string(DbBackend::MySql, format!("SHOW CREATE TABLE {table}"));
        let sql: String = db.conn.query_one_raw(show).await.unwrap().unwrap().try_get_by_index(1).unwrap();
        let sql = IGNORED.replace_all(&sql, "");
        lines.extend(sql.lines().map(|line| format!("{table}: {}", line.trim().trim_end_matches(','))));
    }
    lines
}

async fn tables(db: &TestDb) -> Vec<String> {
    db.texts(db.by_kind(
        "SELECT name FROM sqlite_schema WHERE type = 'table'",
        "SELECT CAST(tablename AS text) FROM pg_tables WHERE schemaname = 'public'",
        "SELECT CAST(table_name AS char) FROM information_schema.tables
         WHERE table_schema = DATABASE() AND table_type = 'BASE TABLE'",
    ))
    .await
}

/// Returns the rows of all tables, with their values in the order of the columns' names.
pub async fn rows(db: &TestDb) -> Lines {
    let sqlite = "
        SELECT 'SELECT ''' || t.name || ':'' || ' || (
                 SELECT group_concat(''' '' || quote(\"' || name || '\")', ' || ')
                 FROM (SELECT name FROM pragma_table_xinfo(t.name) ORDER BY name)
               ) || ' FROM ' || t.name
        FROM sqlite_schema t WHERE type = 'table'";
    let postgres = "
        SELECT format('SELECT %L || to_jsonb(t)::text FROM %I t', tablename || ': ', tablename)
        FROM pg_tables WHERE schemaname = 'public'";
    let mariadb = "
        SELECT /*+ SET_VAR(group_concat_max_len = 65536) */ CAST(CONCAT(
                 'SELECT CAST(CONCAT_WS('' '', ''', table_name, ':'', ',
                 GROUP_CONCAT(IF(data_type REGEXP 'blob|binary', 'QUOTE(HEX(`', 'QUOTE((`'), column_name, '`))'
                              ORDER BY column_name),
                 ') AS char) FROM ', table_name) AS char)
        FROM information_schema.columns
        WHERE table_schema = DATABASE() AND table_name NOT IN (
          SELECT table_name FROM information_schema.views WHERE table_schema = DATABASE())
        GROUP BY table_name";
    let mut rows = Lines::new();
    for query in db.texts(db.by_kind(sqlite, postgres, mariadb)).await {
        rows.extend(db.texts(&query).await);
    }
    rows
}
