//! A `Tx` refuses to commit while one of its roots has unsaved events or timer changes.

use chrono::Utc;
use outbox_runtime::{TxError, aggregate::SaveError, prelude::*};
use outbox_test_support::{
    TestDb,
    fixtures::{
        self,
        customer::Customer,
        tally::{self, Closed, Tally},
    },
};
use sea_orm::{EntityTrait as _, TransactionSession as _, TransactionTrait as _};

use super::in_tx;

async fn open_tallies(db: &TestDb) {
    fixtures::create_tables(db).await;
    save_all(&mut [Tally::open(1, 100), Tally::open(2, 100)], &db.conn).await.unwrap();
}

/// Asserts that the error names tally `id`, and that nothing was committed since [`open_tallies`].
async fn assert_refused(db: &TestDb, error: anyhow::Error, id: &str, case: &str) {
    let Some(TxError::Unsaved { aggregate, aggregate_id, .. }) = error.downcast_ref::<TxError>() else {
        panic!("{case}: {error:?}")
    };
    let aggregate_id = aggregate_id.as_deref().unwrap_or("new");
    assert_eq!(format!("{aggregate}/{aggregate_id}"), format!("tally/{id}"), "{case}");
    assert!(error.to_string().contains("tally"), "{case}: {error}");
    assert_eq!(db.stored("tallies").await, [2; 4], "{case}");
    assert_eq!(db.count("SELECT count(*) FROM tallies WHERE total = 100").await, 2, "{case}");
}

#[databases(sqlite, postgres, mariadb)]
async fn transfer_with_a_forgotten_save_commits_nothing(db: TestDb) {
    open_tallies(&db).await;
    for case in ["dropped", "returned"] {
        let work = in_tx(&db, async |tx: &Tx| {
            let mut from = Tally::load(tx, 1).await?;
            let mut to = Tally::load(tx, 2).await?;
            from.raise(-10);
            to.raise(10);
            from.save(tx).await?;
            Ok((case == "returned").then_some(to))
        });
        assert_refused(&db, work.await.expect_err(case), "2", case).await;
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn every_root_from_the_transaction_is_tracked(db: TestDb) {
    open_tallies(&db).await;
    for case in ["load_exclusive", "load_all", "read", "modify", "load_or_create", "save"] {
        let work = in_tx(&db, async |tx: &Tx| {
            let mut saved = Tally::open(3, 0);
            if case != "load_or_create" {
                saved.save(tx).await?;
            }
            let query = tally::Entity::find_by_id(3);
            let mut tally = match case {
                "load_exclusive" => Tally::load_exclusive(tx, 3).await?,
                "load_all" => Tally::load_all(tx, query).await?.remove(0),
                "read" => Tally::read(tx, 3).await?,
                "modify" => Tally::modify(tx, 3, Tally::pay).await?.into_inner(),
                "load_or_create" => Tally::load_or_create(tx, query, || saved).await?,
                _ => saved,
            };
            tally.close();
            Ok(())
        });
        assert_refused(&db, work.await.expect_err(case), "3", case).await;
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn timer_changes_must_be_saved(db: TestDb) {
    open_tallies(&db).await;
    for case in ["schedule", "cancel"] {
        let work = in_tx(&db, async |tx: &Tx| {
            let mut tally = Tally::load(tx, 1).await?;
            match case {
                "schedule" => tally.schedule_timer("close", Utc::now(), Closed { total: 0 }),
                _ => tally.cancel_timer("close"),
            };
            Ok(())
        });
        assert_refused(&db, work.await.expect_err(case), "1", case).await;
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn event_stays_unsaved_after_other_operations(db: TestDb) {
    open_tallies(&db).await;
    for case in ["save an older clone", "discard a clone", "retract another", "later savepoint", "failed save"] {
        let work = in_tx(&db, async |tx: &Tx| {
            let mut tally = Tally::load(tx, 1).await?;
            tally.raise(1);
            let mut older = tally.clone();
            tally.close();
            match case {
                "save an older clone" => drop(older.save(tx).await?),
                "discard a clone" => tally.clone().discard(),
                "retract another" => assert!(tally.retract(tally.pending()[0].event_id())),
                "later savepoint" => tx.begin().await?.rollback().await?,
                _ => {
                    tally.id = 7;
                    assert!(matches!(tally.save(tx).await, Err(SaveError::Key { .. })));
                }
            }
            older.discard();
            Ok(())
        });
        assert_refused(&db, work.await.expect_err(case), "1", case).await;
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn saved_and_withdrawn_events_allow_the_commit(db: TestDb) {
    open_tallies(&db).await;
    for case in ["discard", "retract", "save a clone", "keep a clone", "replace a timer", "undo a save", "delete"] {
        let work = in_tx(&db, async |tx: &Tx| {
            let mut tally = Tally::load(tx, 1).await?;
            tally.close();
            let clone = (case == "keep a clone").then(|| tally.clone());
            match case {
                "discard" => tally.discard(),
                "retract" => assert!(tally.retract(tally.pending()[0].event_id())),
                "save a clone" => drop(tally.clone().save(tx).await?),
                "keep a clone" => drop(tally.save(tx).await?),
                "replace a timer" => {
                    tally.schedule_timer("close", Utc::now(), Closed { total: 0 });
                    tally.cancel_timer("close").save(tx).await?;
                }
                "undo a save" => {
                    let savepoint = tx.begin().await?;
                    tally.save(&savepoint).await?;
                    savepoint.rollback().await?;
                }
                _ => drop(tally.delete(tx).await?),
            }
            Ok(clone)
        });
        drop(work.await.expect(case));
    }
    assert_eq!(db.stored("tallies").await, [1, 6, 6, 2]);
}

#[databases(sqlite, postgres, mariadb)]
async fn unsaved_events_of_a_savepoint_count_unless_it_rolls_back(db: TestDb) {
    open_tallies(&db).await;
    for ending in ["commit", "rollback", "drop"] {
        let work = in_tx(&db, async |tx: &Tx| {
            let savepoint = tx.begin().await?;
            Tally::load(&savepoint, 1).await?.close();
            match ending {
                "commit" => savepoint.commit().await?,
                "rollback" => savepoint.rollback().await?,
                _ => drop(savepoint),
            }
            Ok(())
        });
        match ending {
            "commit" => assert_refused(&db, work.await.unwrap_err(), "1", ending).await,
            _ => work.await.expect(ending),
        }
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn save_that_fails_on_a_savepoint_is_withdrawn_by_its_rollback(db: TestDb) {
    fixtures::create_tables(&db).await;
    let id = Customer::register("Ana").save(&db.conn).await.unwrap().id;
    let work = in_tx(&db, async |tx: &Tx| {
        let mut customer = Customer::load(tx, id).await?;
        customer.name = "late".into();
        customer.promote();
        let savepoint = tx.begin().await?;
        assert!(matches!(customer.save(&savepoint).await, Err(SaveError::Db { .. })));
        Ok(savepoint.rollback().await?)
    });
    work.await.unwrap();
    assert_eq!(db.stored("customers").await, [1; 4]);
}

#[databases(sqlite)]
async fn changes_without_an_event_are_not_detected(db: TestDb) {
    open_tallies(&db).await;
    let work = in_tx(&db, async |tx: &Tx| {
        Tally::load(tx, 2).await?.total = 0;
        Ok(())
    });
    work.await.unwrap();
    assert_eq!(db.stored("tallies").await, [2; 4]);
}

#[databases(sqlite, postgres, mariadb)]
async fn dropping_a_new_or_outside_root_with_events_commits_nothing(db: TestDb) {
    open_tallies(&db).await;
    for case in ["new", "read outside", "event after a failed save"] {
        let outside = Tally::read(&db.conn, 2).await.unwrap();
        let work = in_tx(&db, async move |tx: &Tx| {
            Tally::modify(tx, 1, |from| from.raise(-10)).await?;
            let mut to = if case == "read outside" { outside } else { Tally::open(2, 0) };
            if case == "event after a failed save" {
                let savepoint = tx.begin().await?;
                to.save(&savepoint).await.unwrap_err();
                savepoint.rollback().await?;
            }
            to.raise(10);
            Ok(())
        });
        let id = if case == "read outside" { "2" } else { "new" };
        assert_refused(&db, work.await.expect_err(case), id, case).await;
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn new_root_that_was_not_forgotten_allows_the_commit(db: TestDb) {
    open_tallies(&db).await;
    let cases = ["discard", "save a clone", "drop a clone", "failed save", "existing row", "savepoint", "return"];
    for (id, case) in (3..).zip(cases) {
        let work = in_tx(&db, async |tx: &Tx| {
            let mut tally = Tally::open(id, 0);
            match case {
                "discard" => tally.discard(),
                "save a clone" => drop(tally.clone().save(tx).await?),
                "drop a clone" => {
                    drop(tally.clone());
                    tally.save(tx).await?;
                }
                "failed save" => {
                    tally.id = 1;
                    let savepoint = tx.begin().await?;
                    tally.save(&savepoint).await.unwrap_err();
                    savepoint.rollback().await?;
                }
                "existing row" => drop(Tally::load_or_create(tx, tally::Entity::find_by_id(1), || tally).await?),
                "savepoint" => {
                    let savepoint = tx.begin().await?;
                    drop(tally);
                    savepoint.rollback().await?;
                }
                _ => return Ok(Some(tally)),
            }
            Ok(None)
        });
        work.await.expect(case);
    }
    assert_eq!(db.stored("tallies").await, [4; 4]);
}

#[databases(sqlite)]
async fn repeated_request_does_not_need_the_root_of_its_closure(db: TestDb) {
    open_tallies(&db).await;
    for _ in 0..2 {
        let mut tally = Tally::open(3, 0);
        let key = outbox_runtime::aggregate::IdempotencyKey::new("key", "");
        let open = async move |tx: &Tx| anyhow::Ok(tally.save(tx).await?.id);
        assert_eq!(outbox_runtime::transact_once(&db.conn, key, open).await.unwrap(), 3);
    }
}
