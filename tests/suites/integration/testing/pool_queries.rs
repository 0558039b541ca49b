//! The pool of `testing::database` fails a query that is made inside one of its own transactions.

use anyhow::Result;
use outbox_runtime::{
    admin,
    prelude::*,
    testing::{self, TestError, TestService, explore},
};
use outbox_test_support::{
    TestDb,
    fixtures::tally::{self, Opened, Tally},
};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbErr, EntityTrait as _, Schema, TransactionTrait as _};

use super::fixture::Requests;

async fn create(server: &TestDb) -> Result<DatabaseConnection> {
    let db = testing::database(&server.url).await?;
    db.execute(&Schema::new(db.get_database_backend()).create_table_from_entity(tally::Entity)).await?;
    Tally::open(1, 5).save(&db).await?;
    Ok(db)
}

#[derive(Clone, Copy, Debug)]
enum Query {
    Read,
    /// Would wait for the lock of the enclosing transaction.
    Write,
    Begin,
}

async fn careless_helper(db: &DatabaseConnection, query: Query) -> Result<(), DbErr> {
    match query {
        Query::Read => tally::Entity::find().all(db).await.map(drop),
        Query::Write => db.execute_unprepared("UPDATE tallies SET total = 0").await.map(drop),
        Query::Begin => db.begin().await?.commit().await,
    }
}

#[track_caller]
fn assert_names_helper(result: Result<(), TestError>) {
    let error = result.unwrap_err();
    let TestError::Seed { seed: 0, failure, .. } = &error else { panic!("{error:?}") };
    assert!(failure.starts_with("a query used the pool inside") && failure.contains("careless_helper"), "{failure}");
}

#[databases(postgres, extended(mariadb))]
async fn query_inside_transact_fails_the_test_although_its_error_is_ignored(server: TestDb) {
    for (query, has_idle) in [(Query::Read, true), (Query::Write, true), (Query::Write, false), (Query::Begin, true)] {
        let outcomes = Requests::default();
        let result = explore(async || {
            let db = create(&server).await?;
            let _app = TestService::new(Service::builder(db.clone())).await?;
            // The pool opens a connection if the test holds all others, and reuses one that has been returned.
            let mut held = Vec::new();
            for _ in 0..6 {
                held.push(db.begin().await?);
            }
            if has_idle {
                for tx in held.drain(..) {
                    tx.commit().await?;
                }
            }
            transact(&db, async |tx: &Tx| {
                Tally::modify(tx, 1_i64, |tally| tally.raise(1)).await?;
                outcomes.add(careless_helper(&db, query).await.is_ok());
                anyhow::Ok(())
            })
            .await?;
            outcomes.add(Tally::read(&db, 1_i64).await?.total);
            Ok(())
        });
        assert_names_helper(result.await);
        assert_eq!(outcomes.all(), ["false", "6"], "{query:?}");
    }
}

#[databases(postgres, extended(mariadb))]
async fn query_inside_a_handler_fails_the_test(server: TestDb) {
    let result = explore(async || {
        let db = create(&server).await?;
        let pool = db.clone();
        let service = Service::builder(db).consumer("audit", |audit| {
            audit.start_from(StartFrom::Beginning).on(async move |_: Opened, _: Delivery, _: &Tx| {
                careless_helper(&pool, Query::Write).await?;
                Ok(())
            })
        });
        TestService::new(service).await?.settle().await?;
        Ok(())
    });
    assert_names_helper(result.await);
}

#[databases(postgres, extended(mariadb))]
async fn reads_of_the_library_and_other_databases_are_allowed(server: TestDb) {
    explore(async || {
        let (db, other) = (create(&server).await?, create(&server).await?);
        let _app = TestService::new(Service::builder(db.clone())).await?;
        transact(&db, async |tx: &Tx| {
            Tally::modify(tx, 1_i64, |tally| tally.raise(1)).await?;
            assert_eq!(Tally::read(&db, 1_i64).await?.total, 5);
            assert_eq!(Tally::history(&db, 1_i64, None, 10).await?.entries.len(), 1);
            admin::unstable::status(&db).await?;
            assert!(outside_transaction(careless_helper(&db, Query::Write)).await.is_err());
            anyhow::Ok(careless_helper(&other, Query::Write).await?)
        })
        .await?;
        Ok(careless_helper(&db, Query::Write).await?)
    })
    .seeds(1)
    .await
    .unwrap();
}
