//! A default projection applies a backlog in batches, unless they could change its result.

use std::time::Duration;

use outbox_runtime::{
    admin::{self, repair::Reason},
    consumer::Next,
    prelude::*,
};
use outbox_test_support::{
    Kind, TestDb,
    cli::outbox,
    consumer::{fast_retries, until},
    database_transport::publish_to_feed,
    fixtures::unchecked::append_as,
    projection::{Joined, User, catch_up, caught_up, join, rebuild_running, start},
};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, TransactionSession as _, TransactionTrait as _};
use tokio::time::sleep;
use tracing_subscriber::util::SubscriberInitExt as _;

use super::journal::until_halted;

const EVENTS: i64 = 40;
const LARGEST_BATCH: &str = "SELECT count(*) FROM seen GROUP BY batch ORDER BY 1 DESC LIMIT 1";

async fn backlog(db: &TestDb) {
    db.run("CREATE TABLE seen (id bigint PRIMARY KEY, batch bigint NOT NULL)").await;
    join(db, 1..=EVENTS).await;
    publish_to_feed(db).await;
}

/// A transaction records all of its events before it handles them, so the size of the inbox identifies it.
async fn note(Joined { user }: Joined, _: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    tx.execute_unprepared(&format!(
        "INSERT INTO seen (id, batch) SELECT {user}, count(*) FROM outbox_consumer_processed"
    ))
    .await?;
    Ok(())
}

fn seen(db: &DatabaseConnection) -> ProjectionBuilder {
    Projection::builder(db.clone(), "seen").table("seen").retries(fast_retries())
}

fn slow(db: &DatabaseConnection, millis: u64) -> ProjectionBuilder {
    seen(db).on(async move |event: Joined, delivery: Delivery, tx: &Tx| {
        sleep(Duration::from_millis(millis)).await;
        note(event, delivery, tx).await
    })
}

async fn reason(db: &TestDb) -> Option<String> {
    admin::consumer_health(&db.conn).await.unwrap().remove(0).unbatched_reason
}

async fn assert_batched(db: &TestDb) {
    assert_eq!((db.rows("seen").await, reason(db).await), (EVENTS, None));
    assert!(db.count(LARGEST_BATCH).await > 1);
}

async fn assert_runs_singly(db: &TestDb, projection: ProjectionBuilder, expected: &str) {
    assert_eq!(catch_up(db, projection).await.failures, 0);
    assert_eq!((db.rows("seen").await, db.count(LARGEST_BATCH).await), (EVENTS, 1));
    let reason = reason(db).await.unwrap();
    assert!(reason.contains(expected), "{reason}");
    let text = outbox(db, &["consumers", "list"]).await.stdout;
    assert!(text.contains(&format!("`seen` does not batch, because {reason}.")), "{text}");
}

#[databases(sqlite, postgres, mariadb)]
async fn backlog_is_batched_with_one_connection_and_an_ordinary_foreign_key(db: TestDb) {
    backlog(&db).await;
    db.run("CREATE TABLE children (id bigint, FOREIGN KEY (id) REFERENCES seen (id))").await;
    let pool = db.connect_with(1).await;
    catch_up(&db, seen(&pool).table("children").on(note)).await;
    assert_batched(&db).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn backlog_that_a_rebuild_has_applied_is_dropped_in_batches(db: TestDb) {
    backlog(&db).await;
    catch_up(&db, seen(&db.conn).on(note)).await;
    join(&db, 41..=640).await;
    publish_to_feed(&db).await;

    let (pool, statements) = db.connect_recording().await;
    let rebuilt = start(&db, seen(&pool).on(note).version(2)).await;
    until(&mut rebuilt.status(), |status| status.duplicates >= 600).await;
    let lookups = statements.try_iter().filter(|statement| statement.sql.contains("outbox_consumer_positions")).count();
    assert!((1..600).contains(&lookups), "{lookups}");

    join(&db, 641..=641).await;
    db.until("SELECT count(*) FROM seen", 641).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn batch_never_spans_tenants(db: TestDb) {
    backlog(&db).await;
    for (tenant, users) in [("a", 101..=120), ("b", 201..=220)] {
        for user in users {
            append_as::<User>(&db, Some(tenant), user, Joined { user }).await;
        }
    }
    publish_to_feed(&db).await;
    catch_up(&db, seen(&db.conn).on(note).batch_key(|_| Some(String::new()))).await;
    let pairs = "SELECT count(*) FROM seen a JOIN seen b ON a.batch = b.batch";
    assert_eq!(db.count(&format!("{pairs} WHERE b.id > a.id + 50")).await, 0);
    assert!(db.count(&format!("{pairs} WHERE b.id > a.id AND a.id > 100")).await > 0);
}

#[databases(postgres)]
async fn middleware_prevents_batches(db: TestDb) {
    backlog(&db).await;
    let projection = seen(&db.conn).on(note).middleware(async |next: Next, _: Delivery, tx: &Tx| {
        tx.execute_unprepared("SET LOCAL app.tenant = 'a'").await?;
        next.run(tx).await
    });
    assert_runs_singly(&db, projection, "middleware").await;
}

#[databases(sqlite)]
async fn unmanaged_tables_prevent_batches(db: TestDb) {
    backlog(&db).await;
    assert_runs_singly(&db, seen(&db.conn).unmanaged_tables().on(note), "unmanaged tables").await;
}

#[databases(sqlite)]
async fn rate_limit_prevents_batches(db: TestDb) {
    backlog(&db).await;
    assert_runs_singly(&db, seen(&db.conn).rate_limit(10_000).on(note), "rate limit").await;
}

#[databases(extended(postgres, mariadb))]
async fn view_prevents_batches(db: TestDb) {
    backlog(&db).await;
    db.run("CREATE TABLE base (id bigint PRIMARY KEY)").await;
    db.run("CREATE VIEW shown AS SELECT id FROM base").await;
    assert_runs_singly(&db, seen(&db.conn).table("shown").on(note), "is a view").await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn setting_ends_batches_even_if_its_refusal_is_ignored(db: TestDb) {
    backlog(&db).await;
    let sql = db.by_kind("PRAGMA defer_foreign_keys = ON", "SELECT set_config('app.a', 'b', true)", "SET @a = 1");
    let projection = seen(&db.conn).on(async move |event: Joined, delivery: Delivery, tx: &Tx| {
        note(event, delivery, tx).await?;
        let _ = tx.execute_unprepared(sql).await;
        Ok(())
    });
    assert_runs_singly(&db, projection, "setting").await;
}

#[databases(extended(postgres, mariadb))]
async fn setting_inside_another_statement_ends_batches(db: TestDb) {
    backlog(&db).await;
    let sql = db.by_kind("", "/* /* */ */ SET LOCAL app.a = 'b'", "SELECT @a := 1");
    let projection = seen(&db.conn).on(async move |event: Joined, delivery: Delivery, tx: &Tx| {
        tx.execute_unprepared(sql).await?;
        note(event, delivery, tx).await
    });
    assert_runs_singly(&db, projection, "setting").await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn savepoint_ends_batches_even_if_its_refusal_causes_a_panic(db: TestDb) {
    backlog(&db).await;
    let projection = seen(&db.conn).on(async |event: Joined, delivery: Delivery, tx: &Tx| {
        let savepoint = tx.begin().await.unwrap();
        note(event, delivery, &savepoint).await?;
        savepoint.commit().await?;
        Ok(())
    });
    assert_runs_singly(&db, projection, "savepoint").await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn trigger_prevents_batches_until_it_is_dropped(db: TestDb) {
    backlog(&db).await;
    let action =
        db.by_kind("BEGIN SELECT 1; END", "EXECUTE FUNCTION suppress_redundant_updates_trigger()", "SET @a = 1");
    db.run(&format!("CREATE TRIGGER watch BEFORE UPDATE ON seen FOR EACH ROW {action}")).await;
    let instance = start(&db, seen(&db.conn).on(note)).await;
    caught_up(&instance).await;
    assert_eq!(db.count(LARGEST_BATCH).await, 1);
    assert_eq!(reason(&db).await.unwrap(), "table `seen` has a trigger");
    db.run(&format!("DROP TRIGGER watch {}", db.by_kind("", "ON seen", ""))).await;
    rebuild_running(&db, "seen").await.unwrap();
    assert_batched(&db).await;
}

#[databases(postgres)]
async fn row_security_of_a_child_table_prevents_batches(db: TestDb) {
    backlog(&db).await;
    db.run("CREATE TABLE part () INHERITS (seen)").await;
    db.run("ALTER TABLE part ENABLE ROW LEVEL SECURITY").await;
    assert_runs_singly(&db, seen(&db.conn).on(note), "row-level security").await;
}

#[databases(postgres)]
async fn explicit_size_overrides_the_rules(db: TestDb) {
    backlog(&db).await;
    db.run("ALTER TABLE seen ADD UNIQUE (id, batch) DEFERRABLE").await;
    let projection = seen(&db.conn).batch_size(8).on(async |event: Joined, delivery: Delivery, tx: &Tx| {
        tx.execute_unprepared("SET LOCAL app.tenant = 'a'").await?;
        note(event, delivery, tx).await
    });
    catch_up(&db, projection).await;
    assert_batched(&db).await;
}

#[databases(extended(sqlite, postgres))]
async fn deferred_constraint_halts_at_the_same_event_live_and_rebuilt(db: TestDb) {
    backlog(&db).await;
    db.run("CREATE TABLE children (id bigint REFERENCES seen (id) DEFERRABLE INITIALLY DEFERRED)").await;
    let projection = seen(&db.conn).table("children").on(async |event: Joined, delivery: Delivery, tx: &Tx| {
        if event.user == 45 {
            tx.execute_unprepared("INSERT INTO children VALUES (46)").await?;
        }
        note(event, delivery, tx).await
    });
    let instance = start(&db, projection).await;
    caught_up(&instance).await;
    join(&db, 41..=50).await;
    until_halted(&db, 45, Reason::Failing).await;
    assert_eq!(db.rows("seen").await, 44);
    let error = rebuild_running(&db, "seen").await.unwrap_err();
    assert!(matches!(error, admin::RebuildError::Halted { .. }), "{error:?}");
    assert_eq!(db.rows("seen").await, 44);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn failure_in_a_batch_halts_at_exactly_its_event(db: TestDb) {
    backlog(&db).await;
    let projection = seen(&db.conn).on(async |event: Joined, delivery: Delivery, tx: &Tx| {
        // Event 30 violates the primary key.
        let user = if event.user == 30 { 1 } else { event.user };
        note(Joined { user }, delivery, tx).await
    });
    let _instance = start(&db, projection).await;
    until_halted(&db, 30, Reason::Failing).await;
    assert_eq!((db.rows("seen").await, db.count("SELECT max(id) FROM seen").await), (29, 29));
}

#[databases(extended(sqlite))]
async fn saves_continue_between_short_batches_on_sqlite(db: TestDb) {
    backlog(&db).await;
    join(&db, 41..=600).await;
    publish_to_feed(&db).await;
    let pool = db.connect().await;
    let instance = start(&db, slow(&pool, 5)).await;
    until(&mut instance.status(), |status| status.applied >= 40).await;
    for user in 601..=605 {
        join(&db, user..=user).await;
        // Let the projection take the lock again.
        sleep(Duration::from_millis(40)).await;
    }
    assert!(db.rows("seen").await < 600);
    db.until("SELECT count(*) FROM seen", 605).await;
    let largest = db.count("SELECT count(*) FROM seen WHERE id > 40 GROUP BY batch ORDER BY 1 DESC LIMIT 1").await;
    assert!((2..=10).contains(&largest), "{largest}");
}

#[databases(extended(sqlite))]
async fn saves_continue_while_two_projections_batch_on_sqlite(db: TestDb) {
    backlog(&db).await;
    db.run("CREATE TABLE other (id bigint PRIMARY KEY)").await;
    join(&db, 41..=600).await;
    publish_to_feed(&db).await;
    let pool = db.connect().await;
    let other = Projection::builder(pool.clone(), "other").table("other").on(async |_: Joined, _: Delivery, _: &Tx| {
        sleep(Duration::from_millis(5)).await;
        Ok(())
    });
    let first = start(&db, slow(&pool, 5)).await;
    let second = start(&db, other).await;
    until(&mut first.status(), |status| status.applied >= 40).await;
    until(&mut second.status(), |status| status.applied >= 40).await;
    for user in 601..=605 {
        join(&db, user..=user).await;
        // Let the projections take the lock again.
        sleep(Duration::from_millis(40)).await;
    }
    assert!(db.rows("seen").await < 600);
}

#[databases(extended(postgres))]
async fn slow_handler_gets_single_events_and_keeps_its_connection(db: TestDb) {
    backlog(&db).await;
    let pool = db.connect_with(1).await;
    // Only this session has the setting.
    pool.execute_unprepared("SET app.session = 'first'").await.unwrap();
    assert_eq!(catch_up(&db, slow(&pool, 80)).await.failures, 0);
    assert_eq!(db.count("SELECT count(DISTINCT batch) FROM seen WHERE id > 20").await, 20);
    pool.execute_unprepared("SHOW app.session").await.unwrap();
}

/// Uses one thread, so that the subscriber sees every task.
#[stage(extended)]
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn slow_handler_causes_no_warnings() {
    let db = TestDb::new(Kind::Postgres).await;
    backlog(&db).await;
    let log = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).with_ansi(false);
    let _guard = subscriber.with_env_filter("outbox_runtime=warn").finish().set_default();
    catch_up(&db, slow(&db.connect_with(10).await, 80)).await;
    assert_eq!(db.rows("seen").await, EVENTS);
    assert_eq!(std::fs::read_to_string(log.path()).unwrap(), "");
}
