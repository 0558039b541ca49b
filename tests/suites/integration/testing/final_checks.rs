//! The final checks of an exploration find mistakes that the test does not assert, and accept their corrections.

use anyhow::Result;
use outbox_runtime::{
    aggregate::with_tenant,
    consumer::{ExternalIndex, IndexWrite},
    event::Erased,
    now,
    prelude::*,
    testing::{TestError, TestService, explore, should_fail},
};
use outbox_test_support::{
    Kind, TestDb,
    fixtures::tally::{self, Opened, Tally, TallyEvent},
    test_service::{DAY, deploy, service},
};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, EntityTrait as _, QueryOrder as _};
use serde_json::{Value, json};

use super::{
    fixture::*,
    rebuilds::{Enrolled, Patron},
};

#[aggregate(name = "tenant_patron", key = i64, events(Enrolled), tenant)]
pub struct TenantPatron;

#[track_caller]
fn assert_fails(result: Result<(), TestError>, part: &str) {
    let error = result.unwrap_err();
    assert!(matches!(&error, TestError::Seed { failure, .. } if failure.contains(part)), "{error:?}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn reset_must_clear_each_unmanaged_table(kind: Kind) {
    async fn apply(event: Opened, delivery: Delivery, tx: &Tx) -> Result<()> {
        // Repeating this changes nothing, so the rebuilt rows are equal even without a reset.
        tx.execute_unprepared("DELETE FROM Latest").await?;
        tx.execute_unprepared("INSERT INTO Latest VALUES (1)").await?;
        note_id(event, delivery, tx).await
    }
    async fn test(kind: Kind, cleared: Vec<&str>) -> Result<TestDb> {
        let db = database(kind).await;
        db.run("CREATE TABLE Latest (id integer)").await;
        let mut projection = Projection::builder(db.conn.clone(), "report").unmanaged_tables().on(apply);
        let statements: Vec<_> = cleared.iter().map(|table| format!("DELETE FROM {table}")).collect();
        if !statements.is_empty() {
            projection = projection.reset(async move |tx: &Tx| {
                for sql in statements {
                    tx.execute_unprepared(&sql).await?;
                }
                Ok(())
            });
        }
        let _app = deploy(&db, [projection]).await?;
        open(&db, 1).await;
        Ok(db)
    }
    assert_fails(explore(|| test(kind, vec![])).await, "cannot check `report`");
    explore(|| test(kind, vec![])).unchecked("report").seeds(1).await.unwrap();
    assert_fails(explore(|| test(kind, vec!["notes"])).await, "leaves its rows in");
    explore(|| test(kind, vec!["notes", "Latest"])).seeds(3).await.unwrap();
}

#[databases(sqlite)]
async fn projection_that_writes_no_table_needs_an_exemption(kind: Kind) {
    async fn test(kind: Kind, reset: &'static str) -> Result<TestDb> {
        let db = database(kind).await;
        let projection = Projection::builder(db.conn.clone(), "cache")
            .unmanaged_tables()
            .on(async |_: Opened, _: Delivery, _: &Tx| Ok(()))
            .reset(async move |tx: &Tx| {
                tx.execute_unprepared(reset).await?;
                Ok(())
            });
        let _app = deploy(&db, [projection]).await?;
        open(&db, 1).await;
        Ok(db)
    }
    assert_fails(explore(|| test(kind, "SELECT 1")).await, "cannot check `cache`");
    explore(|| test(kind, "SELECT 1")).unchecked("cache").seeds(1).await.unwrap();
    explore(|| test(kind, "DELETE FROM notes")).seeds(1).await.unwrap();
}

struct Search;

impl ExternalIndex for Search {
    type Event = TallyEvent;
    type Id = i64;
    type Document = Value;

    async fn affected(&self, _: TallyEvent, delivery: &Delivery, _: &Tx) -> Result<Vec<i64>> {
        Ok(vec![delivery.aggregate_key()?])
    }

    async fn erased(&self, _: &Delivery, _: &Tx) -> Result<Vec<i64>> {
        Ok(Vec::new())
    }

    async fn ids(&self, after: Option<i64>, _: u64, db: &DatabaseConnection) -> Result<Vec<i64>> {
        let rows = tally::Entity::find().order_by_asc(tally::Column::Id).all(db).await?;
        Ok(rows.iter().map(|row| row.id).filter(|id| Some(*id) > after).collect())
    }

    async fn load(&self, ids: &[i64], db: &DatabaseConnection) -> Result<Vec<(i64, Value)>> {
        let rows = tally::Entity::find().all(db).await?;
        let document = |total: i64| json!({ "total": total, "at": now().to_string(), "nonce": rand::random::<u64>() });
        Ok(rows.iter().filter(|row| ids.contains(&row.id)).map(|row| (row.id, document(row.total))).collect())
    }

    async fn send(&self, _: Vec<IndexWrite<i64, Value>>) -> Result<()> {
        anyhow::ensure!(!should_fail("search"), "unavailable");
        Ok(())
    }
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn index_must_equal_a_fresh_load_apart_from_times_and_random_values(kind: Kind) {
    const UPDATE: &str = "UPDATE tallies SET total = 9 WHERE id = 1";
    async fn test(kind: Kind, change: &str) -> Result<TestDb> {
        let db = database(kind).await;
        let app = TestService::new(service(&db).index("search", Search)).await?;
        open(&db, 1).await;
        app.advance(DAY).await?;
        let _next = TestService::new(service(&db).index("search", Search)).await?;
        Tally::open(2, 7).save(&db.conn).await?;
        db.run(change).await;
        Ok(db)
    }
    explore(|| test(kind, "SELECT 1")).seeds(seeds(kind)).await.unwrap();
    assert_fails(explore(|| test(kind, "DELETE FROM tallies")).await, "`load` returns no document");
    assert_fails(explore(|| test(kind, "UPDATE tallies SET id = 3 WHERE id = 2")).await, "3: the index has no");
    assert_fails(explore(|| test(kind, UPDATE)).await, "\"total\":9");
    explore(|| test(kind, UPDATE)).exclude("search.total").seeds(1).await.unwrap();
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn rebuild_must_survive_the_erasure_of_every_tenant(kind: Kind) {
    async fn add(event: Enrolled, _: Delivery, tx: &Tx) -> Result<()> {
        tx.execute_unprepared(&format!("INSERT INTO emails VALUES ('{}')", event.email)).await?;
        Ok(())
    }
    async fn forget(_: Erased, _: Delivery, tx: &Tx) -> Result<()> {
        tx.execute_unprepared("DELETE FROM emails").await?;
        Ok(())
    }
    async fn test(kind: Kind, constraint: &str) -> Result<TestDb> {
        let db = database(kind).await;
        db.run(&format!("CREATE TABLE emails (email varchar(100) {constraint})")).await;
        let app = deploy(&db, [report(&db).table("emails").on(add).on(forget)]).await?;
        for id in [1_i64, 2] {
            let enrol = transact(&db.conn, async move |tx: &Tx| {
                TenantPatron::append(tx, id, Enrolled { email: format!("{id}@example.com") }).await?;
                anyhow::Ok(())
            });
            with_tenant(format!("tenant-{id}"), enrol).await?;
        }
        app.settle().await?;
        Ok(db)
    }
    assert_fails(explore(|| test(kind, "UNIQUE")).await, "empty values: failed to rebuild projection `report`");
    explore(|| test(kind, "")).seeds(2).await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn consumer_of_a_redacted_type_must_not_ignore_its_erasure(kind: Kind) {
    async fn test(kind: Kind, configure: fn(ConsumerBuilder) -> ConsumerBuilder) -> Result<TestDb> {
        let db = database(kind).await;
        let app = deploy(&db, [configure(consumer(&db, "welcome").on(note_id::<Enrolled>))]).await?;
        let enrol = transact(&db.conn, async |tx: &Tx| {
            Patron::append(tx, 1, Enrolled { email: "ana@example.com".into() }).await?;
            anyhow::Ok(())
        });
        enrol.await?;
        app.settle().await?;
        Ok(db)
    }
    assert_fails(explore(|| test(kind, |consumer| consumer)).await, "`welcome` ignores an erasure");
    explore(|| test(kind, |consumer| consumer)).unchecked("welcome").seeds(1).await.unwrap();
    explore(|| test(kind, ConsumerBuilder::stores_no_personal_data)).seeds(1).await.unwrap();
    explore(|| test(kind, |consumer| consumer.on(note_id::<Erased>))).seeds(1).await.unwrap();
}

#[databases(sqlite)]
async fn failing_projection_is_omitted_only_if_the_test_expects_it(kind: Kind) {
    async fn test(kind: Kind, is_expected: bool) -> Result<TestDb> {
        let db = database(kind).await;
        let projection = report(&db).on(async |_: Opened, _: Delivery, _: &Tx| Err(anyhow::anyhow!("broken")));
        let app = deploy(&db, [projection]).await?;
        open(&db, 1).await;
        if is_expected {
            app.expect_problem("report").settle().await?;
        }
        Ok(db)
    }
    assert_fails(explore(|| test(kind, false)).await, "broken");
    explore(|| test(kind, true)).await.unwrap();
}

#[tokio::test]
async fn injected_failure_of_an_index_postpones_no_document() {
    explore(async || {
        let db = database(Kind::Sqlite).await;
        let app = TestService::new(service(&db).index("search", Search)).await?;
        for id in 1..=2 {
            open(&db, id).await;
            let transcript = app.settle().await?.to_string();
            assert!(
                transcript.contains("returned true for `search`") && transcript.contains("search sent"),
                "{transcript}"
            );
        }
        Ok(db)
    })
    .seed(6)
    .await
    .unwrap();
}
