//! Applying and reverting the library's migrations alongside those of the application.

use outbox_runtime::{SaveError, inbox_migrations, migrations, outbox_migrations, prelude::*};
use sea_orm::{ConnectionTrait as _, DbErr};
use sea_orm_migration::{MigrationName, MigrationTrait, MigratorTrait, SchemaManager};

use crate::{
    fixtures,
    fixtures::tally::Tally,
    support::{Failed, Kind, TestDb, each_database},
};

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

struct WithoutOutbox;
impl MigratorTrait for WithoutOutbox {
    fn migrations() -> Vec<Box<dyn MigrationTrait>> {
        vec![Box::new(CreateUsers)]
    }
}

/// Adds the library's migrations to the front of an existing list, as the book recommends.
struct WithOutbox;
impl MigratorTrait for WithOutbox {
    fn migrations() -> Vec<Box<dyn MigrationTrait>> {
        let mut all = migrations();
        all.push(Box::new(CreateUsers));
        all
    }
}

struct WithLanes<const LANES: u16>;
impl<const LANES: u16> MigratorTrait for WithLanes<LANES> {
    fn migrations() -> Vec<Box<dyn MigrationTrait>> {
        let mut all = outbox_migrations(LANES);
        all.extend(inbox_migrations());
        all
    }
}

/// Lists all tables and views except `seaql_migrations` and `users`.
async fn library_tables(db: &TestDb) -> Vec<String> {
    let sqlite = "SELECT name FROM sqlite_schema WHERE type IN ('table', 'view') AND name NOT LIKE 'sqlite%' \
        AND name NOT IN ('seaql_migrations', 'users') ORDER BY 1";
    let postgres = "SELECT CAST(table_name AS text) FROM information_schema.tables WHERE table_schema = 'public' \
        AND table_name NOT IN ('seaql_migrations', 'users') ORDER BY 1";
    let mariadb = "SELECT CAST(table_name AS char) FROM information_schema.tables WHERE table_schema = DATABASE() \
        AND table_name NOT IN ('seaql_migrations', 'users') ORDER BY 1";
    db.texts(db.by_kind(sqlite, postgres, mariadb)).await
}

each_database! {
    async fn renamed_legacy_table_does_not_break_duplicate_detection(kind: Kind) {
        let db = TestDb::empty(kind).await;
        db.run("CREATE TABLE outbox_events (id bigint PRIMARY KEY, published_at timestamp NULL)").await;
        db.run("ALTER TABLE outbox_events RENAME TO old_outbox").await;
        db.migrate().await;
        fixtures::create_tables(&db).await;
        let mut tally = Tally::open(1, 0);
        tally.save(&db.conn).await.unwrap();
        tally.raise(5);
        let duplicate = tally.clone();
        tally.save(&db.conn).await.unwrap();
        // On PostgreSQL, the renamed table keeps the default name of the primary key constraint, so duplicate detection
        // cannot rely on that name.
        let result = transact(&db.conn, TxPolicy::default(), async |tx| -> Result<(), Failed> {
            duplicate.clone().save(tx).await?;
            Ok(())
        })
        .await;
        assert!(matches!(result, Err(Failed::Save(SaveError::AlreadyCommitted { .. }))), "{result:?}");
        duplicate.discard();
    }
}

each_database! {
    async fn migrations_can_be_reverted_and_reapplied(kind: Kind) {
        let db = TestDb::empty(kind).await;
        WithLanes::<64>::status(&db.conn).await.unwrap();
        assert_eq!(WithLanes::<64>::get_pending_migrations(&db.conn).await.unwrap().len(), migrations().len());
        WithLanes::<64>::up(&db.conn, None).await.unwrap();
        let created = library_tables(&db).await;
        assert!(
            created.contains(&"outbox_events".into()) && created.contains(&"processed_events".into()),
            "{created:?}"
        );
        assert!(WithLanes::<64>::get_pending_migrations(&db.conn).await.unwrap().is_empty());
        WithLanes::<64>::up(&db.conn, None).await.unwrap();
        WithLanes::<64>::status(&db.conn).await.unwrap();
        fixtures::create_tables(&db).await;
        Tally::open(1, 0).save(&db.conn).await.unwrap();
        db.run("DROP TABLE tallies").await;

        WithLanes::<64>::down(&db.conn, Some(u32::try_from(inbox_migrations().len()).unwrap())).await.unwrap();
        assert!(!library_tables(&db).await.contains(&"processed_events".into()));
        assert!(library_tables(&db).await.contains(&"outbox_events".into()));
        WithLanes::<64>::down(&db.conn, None).await.unwrap();
        assert!(
            library_tables(&db)
                .await
                .iter()
                .all(|table| !table.starts_with("outbox") && !table.starts_with("consumer"))
        );
        WithLanes::<64>::up(&db.conn, None).await.unwrap();
        let recreated = library_tables(&db).await;
        assert!(created.iter().all(|table| recreated.contains(table)), "{recreated:?}");
        assert_eq!(db.stored("outbox_lanes").await, [64, 0, 0, 0]);
    }
}

each_database! {
    async fn migrations_can_be_listed_before_applied_ones(kind: Kind) {
        let db = TestDb::empty(kind).await;
        WithoutOutbox::up(&db.conn, None).await.unwrap();
        db.run("INSERT INTO users VALUES (1)").await;
        assert_eq!(WithOutbox::get_pending_migrations(&db.conn).await.unwrap().len(), migrations().len());
        WithOutbox::up(&db.conn, None).await.unwrap();
        assert!(WithOutbox::get_pending_migrations(&db.conn).await.unwrap().is_empty());
        assert_eq!((db.rows("users").await, db.rows("outbox_lanes").await), (1, 64));
        WithOutbox::down(&db.conn, None).await.unwrap();
        assert_eq!(library_tables(&db).await, Vec::<String>::new());
        WithOutbox::up(&db.conn, None).await.unwrap();
        assert_eq!((db.rows("users").await, db.rows("outbox_lanes").await), (0, 64));
    }
}

async fn assert_lane_count_rejected<M: MigratorTrait>(db: &TestDb) {
    let result = M::up(&db.conn, None).await;
    assert!(matches!(&result, Err(DbErr::Migration(text)) if text.contains("between 1 and 1024")), "{result:?}");
    assert_eq!(library_tables(db).await, Vec::<String>::new());
    assert_eq!(M::get_applied_migrations(&db.conn).await.unwrap().len(), 0);
}

each_database! {
    async fn invalid_lane_count_is_rejected_without_creating_tables(kind: Kind) {
        let db = TestDb::empty(kind).await;
        assert_lane_count_rejected::<WithLanes<0>>(&db).await;
        assert_lane_count_rejected::<WithLanes<1025>>(&db).await;
        assert_lane_count_rejected::<WithLanes<{ u16::MAX }>>(&db).await;
        WithLanes::<1>::up(&db.conn, None).await.unwrap();
        assert_eq!(db.rows("outbox_lanes").await, 1);
    }
}

each_database! {
    async fn lane_count_is_stored_and_lanes_start_at_zero(kind: Kind) {
        let db = TestDb::empty(kind).await;
        async fn assert_lanes<M: MigratorTrait>(db: &TestDb, lanes: i64) {
            M::up(&db.conn, None).await.unwrap();
            assert_eq!(db.count("SELECT CAST(lanes AS bigint) FROM outbox_meta").await, lanes);
            assert_eq!(db.rows("outbox_lanes").await, lanes);
            assert_eq!(db.count("SELECT CAST(min(lane) AS bigint) FROM outbox_lanes").await, 0);
            assert_eq!(db.count("SELECT CAST(max(lane) AS bigint) FROM outbox_lanes").await, lanes - 1);
            M::down(&db.conn, None).await.unwrap();
        }
        assert_lanes::<WithLanes<1>>(&db, 1).await;
        assert_lanes::<WithLanes<16>>(&db, 16).await;
        assert_lanes::<WithLanes<1024>>(&db, 1024).await;
        WithLanes::<7>::up(&db.conn, None).await.unwrap();
        fixtures::create_tables(&db).await;
        for id in 0..50 {
            Tally::open(id, 0).save(&db.conn).await.unwrap();
        }
        for event in db.log().await {
            let lane = outbox_runtime::lane_of("tally", &event.aggregate_id, 7).map(i32::from);
            assert_eq!(event.lane, lane);
        }
    }
}

/// O9: transaction IDs lose their meaning when a dump is restored into another cluster.
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn o9_schema_stores_no_transaction_ids_or_snapshots() {
    let db = TestDb::new(Kind::Postgres).await;
    let types = db
        .texts(
            "SELECT DISTINCT CAST(udt_name AS text) FROM information_schema.columns WHERE table_schema = 'public' \
             AND (table_name LIKE 'outbox%' OR table_name LIKE 'consumer%' OR table_name = 'processed_events') \
             ORDER BY 1",
        )
        .await;
    assert!(types.contains(&"uuid".into()));
    let portable = ["bool", "int2", "int4", "int8", "jsonb", "text", "timestamptz", "uuid"];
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

/// DDL commits immediately, so a crash can leave a migration applied but missing from the ledger.
#[tokio::test]
#[ignore = "requires MariaDB"]
async fn every_migration_can_be_repeated_on_mariadb() {
    let db = TestDb::empty(Kind::MariaDb).await;
    let manager = SchemaManager::new(&db.conn);
    for migration in migrations() {
        for _ in 0..2 {
            migration.up(&manager).await.unwrap_or_else(|error| panic!("{} up: {error}", migration.name()));
        }
    }
    for migration in migrations().iter().rev() {
        for _ in 0..2 {
            migration.down(&manager).await.unwrap_or_else(|error| panic!("{} down: {error}", migration.name()));
        }
    }
    assert!(library_tables(&db).await.is_empty());
}

#[tokio::test]
#[ignore = "requires MariaDB"]
async fn rerun_with_another_lane_count_keeps_lanes_consistent_on_mariadb() {
    let db = TestDb::new(Kind::MariaDb).await;
    let manager = SchemaManager::new(&db.conn);
    // Simulate a crash after the lanes were inserted. The first run that completes fixes the count.
    db.run("DELETE FROM outbox_meta").await;
    for lanes in [16, 32, 8] {
        outbox_migrations(lanes)[0].up(&manager).await.unwrap();
        assert_eq!(db.count("SELECT CAST(lanes AS bigint) FROM outbox_meta").await, 16);
        assert_eq!(db.rows("outbox_lanes").await, 16);
    }
}
