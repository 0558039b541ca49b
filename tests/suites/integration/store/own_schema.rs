//! The library's tables in a PostgreSQL schema of their own.

use outbox_runtime::{
    MigrateError, MigrateOptions,
    admin::{self, Schema, unstable::debezium},
    migrate,
    notify::Notifier,
    testing::reset,
};
use outbox_test_support::{
    Kind, TestDb, assert_error,
    cli::{outbox, outbox_ok},
    fixtures::{self, tally::Tally},
    notify::{next_payload, subscribe},
    projection::{catch_up, model, rebuild, seed, totals},
};
use sea_orm::{ConnectOptions, ConnectionTrait as _, Database, DbBackend, TransactionTrait as _};
use sea_orm_migration::MigratorTrait as _;

use super::migrations::{Migrator, library_tables};

const APPEND: &str =
    "SELECT outbox_declare_aggregate('note'); SELECT outbox_append('note', '1', 'note.added', 1, '{}')";

fn named() -> MigrateOptions<'static> {
    MigrateOptions::default().schema("outbox")
}

async fn with_options(db: &TestDb, options: &str, connections: u32) -> TestDb {
    let mut shared = db.share();
    shared.url = format!("{}?options={options}", db.url);
    shared.conn = shared.connect_with(connections).await;
    shared
}

pub(super) async fn with_path(db: &TestDb, connections: u32) -> TestDb {
    with_options(db, "-csearch_path%3Dpublic,outbox", connections).await
}

/// Returns the schemas that contain `table`.
pub(super) async fn schemas_of(db: &TestDb, table: &str) -> Vec<String> {
    db.texts(&format!("SELECT schemaname::text FROM pg_tables WHERE tablename = '{table}' ORDER BY 1")).await
}

#[databases(postgres)]
async fn recipe_keeps_the_tables_apart_from_those_of_the_application(kind: Kind) {
    let mut db = TestDb::empty(kind).await;
    let mut options = ConnectOptions::new(db.url.clone());
    options.set_schema_search_path("public,outbox").max_connections(1);
    db.conn = Database::connect(options).await.unwrap();
    assert_eq!(named().pending(&db.conn).await.unwrap(), [Schema::Outbox, Schema::Inbox]);
    assert_eq!(db.count("SELECT count(*) FROM pg_namespace WHERE nspname = 'outbox'").await, 0);
    assert_eq!(named().run(&db.conn).await.unwrap(), [Schema::Outbox, Schema::Inbox]);
    assert!(named().run(&db.conn).await.unwrap().is_empty());
    migrate(&db.conn).await.unwrap();
    assert_eq!(library_tables(&db).await, Vec::<String>::new());

    db.run(APPEND).await;
    Migrator::up(&db.conn, None).await.unwrap();
    assert_eq!(schemas_of(&db, "users").await, ["public"]);
    assert_eq!(db.rows("outbox.outbox_events").await, 1);
    reset(&db.conn).await.unwrap();
    assert_eq!(db.rows("outbox.outbox_events").await, 0);
}

#[databases(postgres)]
async fn projection_with_a_table_in_public_catches_up_and_rebuilds(kind: Kind) {
    let db = with_path(&TestDb::empty(kind).await, 12).await;
    named().run(&db.conn).await.unwrap();
    seed(&db, 2).await;
    catch_up(&db, totals(&db.conn)).await;
    assert_eq!(model(&db).await, (2, 2));
    rebuild(&db, totals(&db.conn)).await.unwrap();
    assert_eq!(model(&db).await, (2, 2));
    assert_eq!(schemas_of(&db, "totals").await, ["public"]);
}

#[databases(postgres)]
async fn commands_notifications_and_debezium_find_the_schema(kind: Kind) {
    let db = with_path(&TestDb::empty(kind).await, 12).await;
    outbox_ok(&db, &["migrate", "--schema", "outbox"]).await;
    let report = outbox(&db, &["doctor"]).await;
    assert!(report.stdout.contains("none is missing from this role's tables"), "{report:?}");

    fixtures::create_tables(&db).await;
    let mut notifications = subscribe(&db).await;
    let notifier = Notifier::start(&db.conn);
    Tally::open(1, 0).save(&db.conn).await.unwrap();
    assert_eq!(next_payload(&mut notifications).await, "committed");
    notifier.stop().await;

    reset(&db.conn).await.unwrap();
    debezium::enable(&db.conn, "own_schema").await.unwrap();
    db.run(APPEND).await;
    assert_eq!((db.rows("outbox_events").await, db.rows("outbox_pending").await), (1, 0));
    let config = debezium::connector_config(&db.conn, "events").await.unwrap();
    assert_eq!(config["table.include.list"], r"\Qoutbox.outbox_events\E");
}

#[databases(postgres)]
async fn process_without_the_path_creates_nothing_unless_it_names_public(kind: Kind) {
    let db = TestDb::empty(kind).await;
    named().run(&with_path(&db, 1).await.conn).await.unwrap();
    let both = MigrateOptions::default();
    for options in [both, both.outbox_only(), both.inbox_only()] {
        for result in [options.pending(&db.conn).await, options.run(&db.conn).await] {
            let error = result.unwrap_err();
            assert_error!(error, MigrateError::Refused, "schema `outbox` already has");
        }
    }
    assert_error!(named().run(&db.conn).await, Err(MigrateError::Refused), "lacks `USAGE`");
    assert_eq!(library_tables(&db).await, Vec::<String>::new());

    fixtures::create_tables(&db).await;
    let error = Tally::open(1, 0).save(&db.conn).await.map(drop).unwrap_err();
    assert!(error.to_string().contains("search_path"), "{error}");

    db.schema("tenant", 1).await;
    both.schema("public").run(&db.conn).await.unwrap();
    migrate(&db.conn).await.unwrap();
    assert_eq!(schemas_of(&db, "outbox_meta").await, ["outbox", "public", "tenant"]);
}

#[databases(postgres)]
async fn inbox_that_is_added_later_does_not_default_to_public(kind: Kind) {
    let db = with_path(&TestDb::empty(kind).await, 1).await;
    named().outbox_only().run(&db.conn).await.unwrap();
    assert_error!(migrate(&db.conn).await, Err(MigrateError::Refused), "cannot create tables");
    assert_eq!(named().run(&db.conn).await.unwrap(), [Schema::Inbox]);
    assert_eq!(schemas_of(&db, "outbox_consumer_meta").await, ["outbox"]);
}

#[databases(postgres)]
async fn schema_outside_the_path_is_not_created(kind: Kind) {
    let db = TestDb::empty(kind).await;
    for path in ["public", "public, outbox", "public,Outbox"] {
        let mut options = ConnectOptions::new(db.url.clone());
        options.set_schema_search_path(path);
        let result = named().run(&Database::connect(options).await.unwrap()).await;
        assert!(
            matches!(&result, Err(MigrateError::Refused(why)) if why.contains("lacks `USAGE`")),
            "{path}: {result:?}"
        );
    }
    assert_eq!(db.count("SELECT count(*) FROM pg_namespace WHERE nspname = 'outbox'").await, 0);
}

#[databases(postgres)]
async fn tables_in_public_are_a_conflict_until_they_are_dropped(db: TestDb) {
    let db = with_path(&db, 2).await;
    let error = named().run(&db.conn).await.unwrap_err();
    assert_error!(error, MigrateError::Refused, "uses the outbox or inbox in `public`");
    // Like `Migrator::fresh`, this leaves the functions in `public`.
    let tables = db.texts("SELECT tablename::text FROM pg_tables WHERE schemaname = 'public'").await;
    db.run(&format!("DROP TABLE {} CASCADE", tables.join(", "))).await;
    named().run(&db.conn).await.unwrap();
    db.run(APPEND).await;
    assert_eq!(db.rows("outbox.outbox_events").await, 1);
    admin::drop_tables(&db.conn, Schema::Outbox).await.unwrap();
    assert_eq!(schemas_of(&db, "outbox_events").await, Vec::<String>::new());
}

#[databases(postgres)]
async fn role_needs_privileges_only_on_the_schema(kind: Kind) {
    let db = TestDb::empty(kind).await;
    named().outbox_only().run(&with_path(&db, 1).await.conn).await.unwrap();
    let role = format!("migrator_{:x}", rand::random::<u64>());
    db.run(&format!("CREATE ROLE {role}; GRANT CREATE ON SCHEMA public TO {role}")).await;
    let client = with_options(&db, &format!("-csearch_path%3Dpublic,outbox%20-crole%3D{role}"), 1).await;
    assert_error!(migrate(&client.conn).await, Err(MigrateError::Refused), "cannot create tables");
    assert_error!(named().run(&client.conn).await, Err(MigrateError::Refused), "lacks `USAGE`");

    db.run(&format!("GRANT USAGE, CREATE ON SCHEMA outbox TO {role}")).await;
    assert_eq!(named().inbox_only().run(&client.conn).await.unwrap(), [Schema::Inbox]);
    db.run(&format!("DROP OWNED BY {role}; DROP ROLE {role}")).await;
}

/// Runs `loser` on `pool`. While it waits for the migration lock, `winner` creates the tables.
async fn lose_race(
    db: &TestDb,
    winner: MigrateOptions<'_>,
    pool: &TestDb,
    loser: MigrateOptions<'_>,
) -> Result<Vec<Schema>, MigrateError> {
    let tx = db.conn.begin().await.unwrap();
    let lock = format!("SELECT pg_advisory_xact_lock({})", i64::from_be_bytes(*b"outboxmg"));
    tx.execute_unprepared(&lock).await.unwrap();
    let finish = Box::pin(async {
        let sql =
            "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'";
        db.until(sql, 1).await;
        tx.execute_unprepared(&winner.sql(DbBackend::Postgres).unwrap()).await.unwrap();
        tx.commit().await.unwrap();
    });
    tokio::join!(loser.run(&pool.conn), finish).0
}

#[databases(postgres)]
async fn concurrent_migrations_create_one_outbox(kind: Kind) {
    let plain = MigrateOptions::default();
    let db = TestDb::empty(kind).await;
    let result = lose_race(&db, named(), &db, plain).await;
    assert_error!(result, Err(MigrateError::Refused), "cannot create tables");

    let pool = with_path(&db, 1).await;
    for loser in [named(), plain] {
        db.run("DROP SCHEMA outbox CASCADE").await;
        assert!(lose_race(&db, named(), &pool, loser).await.unwrap().is_empty());
    }

    db.run("DROP SCHEMA outbox CASCADE").await;
    let result = lose_race(&db, plain, &pool, named()).await;
    assert_error!(result, Err(MigrateError::Refused), "do not move tables");
    assert_eq!(schemas_of(&db, "outbox_meta").await, ["public"]);
}

#[databases(postgres)]
async fn printed_sql_selects_the_schema_and_restores_the_path(kind: Kind) {
    let db = TestDb::empty(kind).await;
    let tool = with_options(&db, "-csearch_path%3Dpublic", 1).await;
    tool.run(&outbox_ok(&db, &["migrate", "--sql", "postgres", "--schema", "outbox"]).await.stdout).await;
    Migrator::up(&tool.conn, None).await.unwrap();
    assert_eq!(schemas_of(&db, "users").await, ["public"]);

    let db = with_path(&db, 1).await;
    assert!(named().run(&db.conn).await.unwrap().is_empty());
    db.run(APPEND).await;
}

#[databases(sqlite, mariadb)]
async fn other_databases_refuse_the_option(db: TestDb) {
    assert_error!(named().run(&db.conn).await, Err(MigrateError::InvalidConfig), "cannot use schema");
    assert_error!(named().sql(db.conn.get_database_backend()), Err(MigrateError::InvalidConfig), "cannot use schema");
}

#[test]
fn name_must_be_a_plain_identifier() {
    for name in ["", "Outbox", "public,outbox", "a\"b", "a$$", "1st", "a".repeat(64).as_str()] {
        let result = MigrateOptions::default().schema(name).sql(DbBackend::Postgres);
        assert_error!(result, Err(MigrateError::InvalidConfig), "cannot use schema");
    }
}
