//! Erasing a root whose row predates the library, and therefore has no sequence.

use outbox_runtime::prelude::*;
use outbox_test_support::{
    TestDb,
    fixtures::tally::{self, Tally},
};
use sea_orm::EntityTrait as _;

use super::in_tx;

#[derive(Clone, Copy, Debug)]
enum Step {
    Clear,
    Delete,
    DeleteBySql,
    Erase,
}

async fn insert_tally(db: &TestDb, id: i64) {
    db.run(&format!("INSERT INTO tallies (id, total, paid) VALUES ({id}, 7, false)")).await;
}

/// Runs `steps` in one transaction.
async fn run(db: &TestDb, id: i64, steps: &[Step]) {
    let work = async |tx: &Tx| {
        for step in steps {
            match step {
                Step::Clear => {
                    let mut tally = Tally::load(tx, id).await?;
                    tally.total = 0;
                    tally.save(tx).await?;
                }
                Step::Delete => {
                    Tally::load(tx, id).await?.delete(tx).await?;
                }
                Step::DeleteBySql => {
                    tally::Entity::delete_by_id(id).exec(tx).await?;
                }
                // The row does not show its tenant, so it must not hide an erasure in the wrong one.
                Step::Erase => assert!(!Tally::erase(tx, id).await?.is_known),
            }
        }
        anyhow::Ok(())
    };
    in_tx(db, work).await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn root_without_events_gets_a_marker_in_any_order(db: TestDb) {
    use Step::{Clear, Delete, Erase};

    db.create_table(tally::Entity).await;
    for (id, steps) in [(1, [Delete, Erase]), (3, [Erase, Delete]), (5, [Clear, Erase]), (7, [Erase, Clear])] {
        insert_tally(&db, id).await;
        run(&db, id, &steps).await;
        insert_tally(&db, id + 1).await;
        for step in steps {
            run(&db, id + 1, &[step]).await;
        }
    }
    let markers = "SELECT aggregate_id FROM outbox_events WHERE event_type = 'outbox.erased' ORDER BY 1";
    assert_eq!(db.texts(markers).await, ["1", "2", "3", "4", "5", "6", "7", "8"]);
}

#[databases(sqlite, postgres, mariadb)]
async fn save_without_events_creates_no_sequence(db: TestDb) {
    db.create_table(tally::Entity).await;
    insert_tally(&db, 1).await;
    run(&db, 1, &[Step::Clear]).await;
    assert_eq!((db.rows("outbox_sequences").await, db.rows("outbox_events").await), (0, 0));
}

#[databases(sqlite, postgres, mariadb)]
async fn row_that_sql_has_deleted_gets_a_marker(db: TestDb) {
    db.create_table(tally::Entity).await;
    insert_tally(&db, 1).await;
    run(&db, 1, &[Step::DeleteBySql, Step::Erase]).await;
    assert_eq!(db.texts("SELECT event_type FROM outbox_events").await, ["outbox.erased"]);
}
