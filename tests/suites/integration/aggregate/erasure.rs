//! Erasing a root whose row predates the library and has no sequence, and an aggregate with a long history.

use chrono::{TimeDelta, Utc};
use outbox_runtime::{aggregate::NotCancelSafe, prelude::*};
use outbox_test_support::{
    TestDb,
    fixtures::{
        journal::{Sale, Sold},
        tally::{self, Tally},
    },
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

fn sold() -> Sold {
    Sold { buyer: "ada".into() }
}

/// Erases the first sale, and returns the number of its events and the number of statements.
async fn erase_sale(db: &TestDb) -> (u64, usize) {
    let (pool, statements) = db.connect_recording().await;
    let erasure = transact(&pool, async |tx: &Tx| anyhow::Ok(Sale::erase(tx, 1).await?)).await.unwrap();
    (erasure.events, statements.try_iter().count())
}

#[databases(sqlite, postgres, mariadb)]
async fn long_history_is_erased_in_a_few_statements_per_page(db: TestDb) {
    let tx = db.begin().await;
    let ids = std::iter::repeat_n(1_i64, 3_000).chain([2]);
    Sale::append_all(&NotCancelSafe(&tx), ids.map(|id| (id, sold()))).await.unwrap();
    tx.commit().await.unwrap();
    db.run(
        r#"INSERT INTO outbox_repairs (event_id, kind, payload, schema_version, actor, reason)
           SELECT event_id, 'replace', '{"buyer": "ada"}', 1, 'ops', 'ada' FROM outbox_events
           WHERE aggregate_sequence BETWEEN 151 AND 300"#,
    )
    .await;
    db.run(
        "INSERT INTO outbox_holds (sequence_name, sequence_id, lane, event_id, aggregate_sequence, state, last_error)
         SELECT sequence_name, sequence_id, 0, event_id, aggregate_sequence, 'quarantined', 'ada' FROM outbox_events
         WHERE aggregate_sequence = 250",
    )
    .await;

    let (events, statements) = erase_sale(&db).await;
    assert_eq!(events, 3_000);
    assert!(statements < 200, "{statements} statements");
    let log = db.log().await;
    let buyers: Vec<_> = log.iter().map(|event| event.payload["buyer"].as_str()).collect();
    assert_eq!(buyers, [vec![Some(""); 3_000], vec![None, Some("ada")]].concat());
    let erased = "SELECT count(*) FROM outbox_repairs
                  WHERE reason = '[erased]' AND REPLACE(CAST(payload AS text), ' ', '') LIKE '%:\"\"}'";
    assert_eq!(db.count(erased).await, 150);
    assert_eq!(db.texts("SELECT last_error FROM outbox_holds").await, ["[erased]"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn many_timers_are_erased_in_a_few_statements_per_page(db: TestDb) {
    let tx = db.begin().await;
    let due_at = Utc::now() + TimeDelta::days(1);
    for number in 0..250 {
        Sale::schedule_timer_for(&NotCancelSafe(&tx), 1_i64, &number.to_string(), due_at, sold()).await.unwrap();
    }
    tx.commit().await.unwrap();
    let (_, statements) = erase_sale(&db).await;
    assert!(statements < 40, "{statements} statements");
    let intact = "SELECT count(*) FROM outbox_timers WHERE CAST(payload AS text) LIKE '%ada%'";
    assert_eq!((db.rows("outbox_timers").await, db.count(intact).await), (250, 0));
}
