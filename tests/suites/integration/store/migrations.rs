//! Creating and dropping the library's tables alongside those of the application.

use std::time::Duration;

use futures_util::future::try_join_all;
use outbox_runtime::{
    MigrateError, MigrateOptions,
    admin::{self, Schema},
    aggregate::SaveError,
    migrate,
    prelude::*,
    testing::fault::{Fault, FaultPoint, arm},
};
use outbox_test_support::{
    Failed, Kind, TestDb, assert_error,
    cli::outbox_ok,
    database::server_address,
    fixtures::{self, tally::Tally},
    pooler::Pooler,
    wait::within,
};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbErr};
use sea_orm_migration::{MigrationName, MigrationTrait, MigratorTrait, SchemaManager};

/// An application migration.
struct CreateUsers;
impl MigrationName for CreateUsers {
    fn name(&self) -> &'static str {
        "m20200101_000001_users"
    }
}
#[async_trait::async_trait]
impl MigrationTrait for CreateUsers {
    async fn up(&self, manager: &SchemaManager) -> Result<(), DbErr> {
        manager.get_connection().execute_unprepared("CREATE TABLE users (id bigint PRIMARY KEY)").await.map(drop)
    }
    async fn down(&self, manager: &SchemaManager) -> Result<(), DbErr> {
        manager.get_connection().execute_unprepared("DROP TABLE users").await.map(drop)
    }
}

pub(super) struct Migrator;
impl MigratorTrait for Migrator {
    fn migrations() -> Vec<Box<dyn MigrationTrait>> {
        vec![Box::new(CreateUsers)]
    }
}

/// Lists all tables and views except `seaql_migrations` and `users`.
pub(super) async fn library_tables(db: &TestDb) -> Vec<String> {
    let sqlite = "SELECT name FROM sqlite_schema WHERE type IN ('table', 'view') AND name NOT LIKE 'sqlite%' \
        AND name NOT IN ('seaql_migrations', 'users') ORDER BY 1";
    let postgres = "SELECT CAST(table_name AS text) FROM information_schema.tables WHERE table_schema = 'public' \
        AND table_name NOT IN ('seaql_migrations', 'users') ORDER BY 1";
    let mariadb = "SELECT CAST(table_name AS char) FROM information_schema.tables WHERE table_schema = DATABASE() \
        AND table_name NOT IN ('seaql_migrations', 'users') ORDER BY 1";
    db.texts(db.by_kind(sqlite, postgres, mariadb)).await
}

#[databases(sqlite, postgres, mariadb)]
async fn renamed_legacy_table_does_not_break_duplicate_detection(kind: Kind) {
    let db = TestDb::empty(kind).await;
    db.run("CREATE TABLE outbox_events (id bigint PRIMARY KEY, published_at timestamp NULL)").await;
    db.run("ALTER TABLE outbox_events RENAME TO old_outbox").await;
    db.migrate().await;
    fixtures::create_tables(&db).await;
    let mut tally = Tally::open(1, 0);
    tally.save(&db.conn).await.unwrap();
    // The row stays the same, so that only the event identifies the duplicate.
    tally.close();
    let duplicate = tally.clone();
    tally.save(&db.conn).await.unwrap();
    // On PostgreSQL, the renamed table keeps the default name of the primary key constraint, so duplicate detection
    // cannot rely on that name.
    let result = transact(&db.conn, async |tx| -> Result<(), Failed> {
        duplicate.clone().save(tx).await?;
        Ok(())
    })
    .await;
    assert!(matches!(result, Err(Failed::Save(SaveError::AlreadyCommitted { .. }))), "{result:?}");
    duplicate.discard();
}

#[databases(sqlite, postgres, mariadb)]
async fn tables_can_be_dropped_and_recreated(db: TestDb) {
    let created = library_tables(&db).await;
    admin::drop_tables(&db.conn, Schema::Inbox).await.unwrap();
    assert_eq!(MigrateOptions::default().pending(&db.conn).await.unwrap(), [Schema::Inbox]);
    for _ in 0..2 {
        admin::drop_tables(&db.conn, Schema::Outbox).await.unwrap();
        assert_eq!(library_tables(&db).await, Vec::<String>::new());
    }
    db.migrate().await;
    assert_eq!(library_tables(&db).await, created);
    assert_eq!(db.stored("outbox_lanes").await, [64, 0, 0, 0]);
}

#[databases(sqlite, postgres, mariadb)]
async fn application_migrator_is_unaffected(kind: Kind) {
    let db = TestDb::empty(kind).await;
    Migrator::up(&db.conn, None).await.unwrap();
    db.run("INSERT INTO users VALUES (1)").await;
    db.migrate().await;
    Migrator::up(&db.conn, None).await.unwrap();
    assert_eq!((db.rows("users").await, db.rows("seaql_migrations").await), (1, 1));
    let created = library_tables(&db).await;
    Migrator::down(&db.conn, None).await.unwrap();
    assert_eq!(library_tables(&db).await, created);
}

async fn assert_migrated_once(db: &TestDb, pools: [DatabaseConnection; 3]) {
    let changed = try_join_all(pools.iter().map(|pool| MigrateOptions::default().run(pool))).await.unwrap();
    assert_eq!(changed.concat(), [Schema::Outbox, Schema::Inbox]);
    assert_eq!(db.rows("outbox_lanes").await, 64);
    // This needs the lock, so none of the pools has kept it.
    within(admin::drop_tables(&db.conn, Schema::Inbox)).await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn replicas_with_one_connection_start_together(kind: Kind) {
    let db = TestDb::empty(kind).await;
    assert_migrated_once(&db, [db.connect_with(1).await, db.connect_with(1).await, db.connect_with(1).await]).await;
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn replicas_start_together_behind_a_pooler() {
    let db = TestDb::empty(Kind::Postgres).await;
    let pooler = Pooler::in_transaction_mode(&db, 2);
    let pools = [pooler.connect(&db, 1).await, pooler.connect(&db, 1).await, pooler.connect(&db, 1).await];
    assert_migrated_once(&db, pools).await;
}

#[databases(sqlite, postgres, mariadb)]
#[ignore = "arms a process-wide fault"]
async fn cancelled_migration_finishes_and_releases_the_lock(kind: Kind) {
    let db = TestDb::empty(kind).await;
    let pool = db.connect_with(1).await;
    let mut fault = arm(FaultPoint::DuringMigration, Fault::Delay(Duration::from_millis(100)), 3);
    tokio::select! {
        biased;
        () = fault.reached() => {}
        result = migrate(&pool) => panic!("not cancelled: {result:?}"),
    }
    assert!(within(MigrateOptions::default().run(&db.conn)).await.unwrap().is_empty());
    within(admin::drop_tables(&db.conn, Schema::Inbox)).await.unwrap();
    within(migrate(&pool)).await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn up_to_date_schema_is_only_read(db: TestDb) {
    let (pool, statements) = db.connect_recording().await;
    migrate(&pool).await.unwrap();
    let sql = statements.try_iter().map(|statement| statement.sql);
    let (checks, sql): (Vec<_>, Vec<_>) = sql.partition(|sql| sql == "SHOW VARIABLES LIKE 'autocommit'");
    assert_eq!(checks.len(), if db.kind == Kind::MariaDb { 2 } else { 0 });
    assert!(sql.iter().all(|sql| sql.starts_with("SELECT")), "{sql:?}");
    let (modes, sql): (Vec<_>, Vec<_>) = sql.into_iter().partition(|sql| sql.contains("sql_mode"));
    assert_eq!(modes.len(), usize::from(db.kind == Kind::MariaDb));
    let catalog = db.by_kind("pragma_table_xinfo", "pg_attribute", "information_schema.columns");
    let (columns, sql): (Vec<_>, Vec<_>) = sql.into_iter().partition(|sql| sql.contains(catalog));
    assert_eq!(columns.len(), 2);
    let tables: Vec<_> =
        sql.iter().filter_map(|sql| sql.trim_end_matches(" /* outbox */").rsplit(' ').next()).collect();
    assert_eq!(tables, ["outbox_meta", "outbox_consumer_meta", "outbox_aggregates", "outbox_local_types"]);
}

async fn assert_conflict(db: &TestDb, expected: &str) {
    let before = library_tables(db).await;
    let error = migrate(&db.conn).await.unwrap_err();
    assert_error!(error, MigrateError::Refused, &format!("`{expected}` already exists"));
    let message = DbErr::from(error).to_string();
    assert!(message.contains(expected) && message.contains("rename"), "{message}");
    assert_eq!(library_tables(db).await, before);
}

#[databases(sqlite, postgres, mariadb)]
async fn unrelated_table_is_reported_until_it_is_renamed(kind: Kind) {
    let db = TestDb::empty(kind).await;
    db.run("CREATE VIEW outbox_status AS SELECT 1 AS state").await;
    assert_conflict(&db, "outbox_status").await;
    db.run("DROP VIEW outbox_status").await;
    for table in ["outbox_consumer_processed", "outbox_consumer_meta", "outbox_consumer_effects"] {
        db.run(&format!("CREATE TABLE {table} (revision integer)")).await;
        db.run(&format!("INSERT INTO {table} VALUES (1)")).await;
        assert_conflict(&db, table).await;
        admin::drop_tables(&db.conn, Schema::Inbox).await.unwrap_err();
        db.run(&format!("ALTER TABLE {table} RENAME TO old_{table}")).await;
    }
    db.migrate().await;
    assert_eq!((db.rows("old_outbox_consumer_processed").await, db.rows("outbox_consumer_processed").await), (1, 0));
}

#[databases(sqlite, postgres, mariadb)]
async fn printed_sql_creates_an_up_to_date_schema(kind: Kind) {
    let first = TestDb::empty(kind).await;
    let second = TestDb::empty(kind).await;
    let dialect = first.by_kind("sqlite", "postgres", "mysql");
    let mut unreachable = first.share();
    unreachable.url = String::new();
    let sql = outbox_ok(&unreachable, &["migrate", "--sql", dialect, "--lanes", "8"]).await.stdout;
    assert_eq!(sql, MigrateOptions::default().lanes(8).sql(first.conn.get_database_backend()).unwrap());
    for db in [&first, &second] {
        db.run(&sql).await;
        assert!(MigrateOptions::default().run(&db.conn).await.unwrap().is_empty());
        fixtures::create_tables(db).await;
        Tally::open(1, 0).save(&db.conn).await.unwrap();
        assert_eq!((db.rows("outbox_lanes").await, db.rows("outbox_events").await), (8, 1));
    }
    assert_ne!(
        admin::unstable::producer_id(&first.conn).await.unwrap(),
        admin::unstable::producer_id(&second.conn).await.unwrap()
    );
}

#[databases(sqlite, postgres, mariadb)]
async fn invalid_lane_count_is_rejected_without_creating_tables(kind: Kind) {
    let db = TestDb::empty(kind).await;
    for lanes in [0, 1025, u16::MAX] {
        let options = MigrateOptions::default().lanes(lanes);
        let error = options.run(&db.conn).await.unwrap_err();
        assert!(error.to_string().contains("between 1 and 1024"), "{error}");
        assert_error!(options.sql(db.conn.get_database_backend()), Err(MigrateError::InvalidConfig), "lane count");
        assert_eq!(library_tables(&db).await, Vec::<String>::new());
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn lane_count_is_stored_and_lanes_start_at_zero(kind: Kind) {
    let db = TestDb::empty(kind).await;
    for lanes in [1, 16, 1024, 7] {
        admin::drop_tables(&db.conn, Schema::Outbox).await.unwrap();
        MigrateOptions::default().lanes(lanes).run(&db.conn).await.unwrap();
        let lanes = i64::from(lanes);
        assert_eq!(db.count("SELECT CAST(lanes AS bigint) FROM outbox_meta").await, lanes);
        assert_eq!(db.rows("outbox_lanes").await, lanes);
        assert_eq!(db.count("SELECT CAST(min(lane) AS bigint) FROM outbox_lanes").await, 0);
        assert_eq!(db.count("SELECT CAST(max(lane) AS bigint) FROM outbox_lanes").await, lanes - 1);
    }
    fixtures::create_tables(&db).await;
    for id in 0..50 {
        Tally::open(id, 0).save(&db.conn).await.unwrap();
    }
    for event in db.log().await {
        let lane = outbox_runtime::relay::lane_of("tally", &event.aggregate_id, 7).map(i32::from);
        assert_eq!(event.lane, lane);
    }
}

/// Transaction IDs lose their meaning when a dump is restored into another cluster. `database_transport::feed` tests
/// that feed writers tolerate a foreign `sweep_xid`.
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn schema_stores_no_transaction_ids_or_snapshots() {
    let db = TestDb::new(Kind::Postgres).await;
    let types = db
        .texts(
            "SELECT DISTINCT CAST(udt_name AS text) FROM information_schema.columns WHERE table_schema = 'public' \
             AND table_name LIKE 'outbox%' AND column_name <> 'sweep_xid' \
             ORDER BY 1",
        )
        .await;
    assert!(types.contains(&"uuid".into()));
    // A dump has the name of a `regclass` value, which the restore resolves to the new table.
    let portable =
        ["bool", "bytea", "int2", "int4", "int8", "int8multirange", "jsonb", "regclass", "text", "timestamptz", "uuid"];
    assert!(types.iter().all(|found| portable.contains(&found.as_str())), "{types:?}");
    let defaults = db
        .count(
            "SELECT count(*) FROM information_schema.columns WHERE table_schema = 'public' \
             AND column_default LIKE '%txid%' \
            OR table_schema = 'public' AND column_default LIKE '%xact_id%' OR table_schema = 'public' \
            AND column_default LIKE '%snapshot%'",
        )
        .await;
    assert_eq!(defaults, 0);
}

#[tokio::test]
#[ignore = "requires MariaDB; arms a process-wide fault"]
async fn resumed_migration_does_not_adopt_an_unrelated_table_on_mariadb() {
    let db = TestDb::empty(Kind::MariaDb).await;
    let _fault = arm(FaultPoint::DuringMigration, Fault::Error, 3);
    let failed = db.connect_with(1).await;
    migrate(&failed).await.unwrap_err();
    db.run("CREATE TABLE outbox_audit (id integer)").await;
    within(assert_conflict(&db, "outbox_audit")).await;
    db.run("ALTER TABLE outbox_audit RENAME TO old_audit").await;
    db.migrate().await;
    assert_eq!(db.count("SELECT count(audit_id) FROM outbox_audit").await, 0);
}

#[tokio::test]
#[ignore = "requires MariaDB"]
async fn rerun_with_another_lane_count_keeps_lanes_consistent_on_mariadb() {
    let db = TestDb::new(Kind::MariaDb).await;
    // Simulate a crash after the lanes were inserted. The first run that completes fixes the count.
    db.run("DELETE FROM outbox_meta").await;
    for lanes in [16, 32, 8] {
        MigrateOptions::default().lanes(lanes).run(&db.conn).await.unwrap();
        assert_eq!(db.count("SELECT CAST(lanes AS bigint) FROM outbox_meta").await, 16);
        assert_eq!(db.rows("outbox_lanes").await, 16);
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn dropped_tables_are_recreated_despite_leftover_view(db: TestDb) {
    let tables = library_tables(&db).await;
    // Like `Migrator::fresh`, which Loco uses to reset a database, this leaves the view except on PostgreSQL.
    for table in tables.iter().filter(|name| *name != "outbox_status") {
        db.run(&format!("DROP TABLE {table} {}", db.by_kind("", "CASCADE", "CASCADE"))).await;
    }
    migrate(&db.conn).await.unwrap();
    assert_eq!(library_tables(&db).await, tables);
    assert_eq!(db.rows("outbox_status").await, 0);
}

#[databases(sqlite, postgres, mariadb)]
async fn schema_only_dump_is_not_reported_as_a_name_conflict(db: TestDb) {
    db.run("DELETE FROM outbox_lanes").await;
    for meta in ["outbox_consumer_meta", "outbox_meta"] {
        db.run(&format!("DELETE FROM {meta}")).await;
        if !matches!(db.kind, Kind::MariaDb) {
            let error = migrate(&db.conn).await.unwrap_err();
            assert_error!(error, MigrateError::Refused, &format!("`{meta}` is empty"));
        }
    }
    // MySQL resumes it like an interrupted migration.
    assert_eq!(migrate(&db.conn).await.is_ok(), matches!(db.kind, Kind::MariaDb));
}

#[databases(sqlite, postgres, mariadb)]
async fn existing_sequences_never_get_a_new_producer_id(db: TestDb) {
    db.run("INSERT INTO outbox_sequences VALUES ('order', '1', 1, 'shop', NULL)").await;
    db.run("DELETE FROM outbox_meta").await;
    assert_error!(migrate(&db.conn).await, Err(MigrateError::Refused), "is empty", "`outbox_meta`");
}

#[tokio::test]
#[ignore = "requires MariaDB"]
async fn missing_database_name_is_not_reported_as_a_timeout() {
    let server = server_address("OUTBOX_TEST_MARIADB");
    let error = migrate(&sea_orm::Database::connect(server).await.unwrap()).await.unwrap_err();
    assert!(format!("{error:?}").contains("No database selected"), "{error:?}");
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn unrelated_type_is_reported_until_it_is_renamed() {
    let db = TestDb::empty(Kind::Postgres).await;
    db.run("CREATE TYPE outbox_status AS ENUM ('pending')").await;
    assert_conflict(&db, "outbox_status").await;
    db.run("ALTER TYPE outbox_status RENAME TO old_status").await;
    db.migrate().await;
}

#[databases(sqlite, postgres, mariadb)]
async fn every_table_view_and_function_has_the_prefix(kind: Kind) {
    let db = TestDb::empty(kind).await;
    migrate(&db.conn).await.unwrap();
    // Where indexes and sequences share a namespace with tables, they need the prefix too.
    let sql = match kind {
        Kind::Sqlite => "SELECT name FROM sqlite_master WHERE name NOT LIKE 'sqlite_%'",
        Kind::Postgres => {
            "SELECT CAST(relname AS text) FROM pg_class WHERE relnamespace = 'public'::regnamespace
             UNION ALL SELECT CAST(proname AS text) FROM pg_proc WHERE pronamespace = 'public'::regnamespace"
        }
        Kind::MariaDb => {
            "SELECT CAST(table_name AS CHAR) FROM information_schema.tables WHERE table_schema = DATABASE()
             UNION ALL
             SELECT CAST(routine_name AS CHAR) FROM information_schema.routines WHERE routine_schema = DATABASE()"
        }
    };
    let (prefixed, others): (Vec<_>, Vec<_>) =
        db.texts(sql).await.into_iter().partition(|name| name.starts_with("outbox_"));
    assert!(others.is_empty(), "{others:?}");
    for name in ["outbox_events", "outbox_status", "outbox_consumer_parked"] {
        assert!(prefixed.contains(&name.to_owned()), "{prefixed:?}");
    }
}
