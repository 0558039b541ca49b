//! What a held aggregate costs with many events behind its head.

use std::time::Duration;

use outbox_runtime::{Envelope, PublishError};

use super::{Filling, fill, scale, tell, until};
use crate::{
    relay::quick,
    support::{
        Kind, TestDb,
        proxy::Wiretap,
        publisher::{Failing, Recorder},
    },
};

fn refusing() -> Failing<impl Fn(&Envelope) -> Result<(), PublishError> + Clone> {
    let judge = |event: &Envelope| {
        if event.context.aggregate_id == "1" { Err(PublishError::rejected("poison")) } else { Ok(()) }
    };
    Failing { recorder: Recorder::new(), judge }
}

/// Writes down each change of a row of the queue.
async fn count_touches(db: &TestDb) {
    db.run("CREATE TABLE touches (event_id char(36))").await;
    match db.kind {
        Kind::Postgres => {
            db.run(
                "CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS \
                 $$ BEGIN INSERT INTO touches VALUES (NEW.event_id); RETURN NULL; END $$",
            )
            .await;
            db.run("CREATE TRIGGER touch AFTER UPDATE ON outbox_pending FOR EACH ROW EXECUTE FUNCTION touch()").await;
        }
        Kind::Sqlite => {
            db.run(
                "CREATE TRIGGER touch AFTER UPDATE ON outbox_pending \
                 BEGIN INSERT INTO touches VALUES (NEW.event_id); END",
            )
            .await;
        }
        Kind::MariaDb => {
            db.run(
                "CREATE TRIGGER touch AFTER UPDATE ON outbox_pending FOR EACH ROW \
                 INSERT INTO touches VALUES (NEW.event_id)",
            )
            .await;
        }
    }
}

async fn each_event_behind_a_held_head_is_touched_once(kind: Kind, events: i64) {
    let db = TestDb::with_one_lane(kind).await;
    fill(&db, Filling::new(1, 1, events)).await;
    count_touches(&db).await;
    let publisher = refusing();
    let relay = quick(&db.conn, publisher.clone()).start().await.unwrap();
    relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
    let all = Duration::from_mins(1);
    until(&db, all, "SELECT count(*) FROM outbox_pending WHERE NOT held", |free| free == 0).await;
    // Others go on, and cost the waiting ones nothing.
    fill(&db, Filling::new(2, 100, 5)).await;
    publisher.recorder.wait_for(500).await;
    relay.status().wait_for(|status| status.caught_up).await.unwrap();
    relay.stop().await.unwrap();
    let again = quick(&db.conn, publisher.clone()).start().await.unwrap();
    again.status().wait_for(|status| status.caught_up).await.unwrap();
    again.stop().await.unwrap();
    assert_eq!(db.rows("touches").await, events, "each once");
    assert_eq!(db.count("SELECT count(DISTINCT event_id) FROM touches").await, events);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn each_event_behind_a_held_head_is_touched_once_on_postgres() {
    each_event_behind_a_held_head_is_touched_once(Kind::Postgres, 100_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "load test"]
async fn each_event_behind_a_held_head_is_touched_once_on_sqlite() {
    each_event_behind_a_held_head_is_touched_once(Kind::Sqlite, scale(10_000, 100_000)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn each_event_behind_a_held_head_is_touched_once_on_mariadb() {
    each_event_behind_a_held_head_is_touched_once(Kind::MariaDb, scale(10_000, 100_000)).await;
}

/// A start sweeps all flagged rows in one statement, which must not take longer than the lease.
const SWEEP: Duration = Duration::from_secs(30);

/// Rows and pages that `reads` reads of an idle relay have looked at in the queue, as the server counts them.
async fn cost_of_polling(db: &TestDb, tap: &Wiretap, reads: usize) -> [i64; 2] {
    const FIGURES: [&str; 2] = [
        "SELECT CAST(sum(idx_tup_read) AS bigint) FROM pg_stat_user_indexes WHERE relname = 'outbox_pending'",
        "SELECT heap_blks_hit + heap_blks_read + idx_blks_hit + idx_blks_read FROM pg_statio_user_tables \
         WHERE relname = 'outbox_pending'",
    ];
    let mut before = [0; 2];
    for (figure, before) in FIGURES.iter().zip(&mut before) {
        *before = db.count(figure).await;
    }
    let pool = tap.pool(db, 2).await;
    let relay = quick(&pool, refusing()).lease(SWEEP).start().await.unwrap();
    relay.status().wait_for(|status| status.caught_up).await.unwrap();
    tap.take();
    let is_read = |sql: &&String| sql.contains("AS known (event_id)");
    tap.wait_until(|statements| statements.iter().filter(is_read).count() >= reads).await;
    relay.stop().await.unwrap();
    // A server process hands in what it has counted when it ends.
    pool.close().await.unwrap();
    let others = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid() \
        AND backend_type = 'client backend'";
    until(db, Duration::from_secs(10), others, |others| others == 0).await;
    let mut after = [0; 2];
    for (figure, after) in FIGURES.iter().zip(&mut after) {
        *after = db.count(figure).await;
    }
    [after[0] - before[0], after[1] - before[1]]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn a_held_aggregate_with_100_000_waiting_events_adds_nothing_to_the_poll() {
    let mut db = TestDb::with_one_lane(Kind::Postgres).await;
    // One connection, so that all others are the relay's.
    db.conn = db.connect_with(1).await;
    // The server's own cleaning reads pages too, which are counted with ours.
    db.run("ALTER TABLE outbox_pending SET (autovacuum_enabled = false)").await;
    let tap = Wiretap::start(db.address().to_owned()).await;
    // What a start costs comes off: the sweep of its lanes looks at each flagged row once.
    let polls = async || {
        cost_of_polling(&db, &tap, 1).await;
        let (few, many) = (cost_of_polling(&db, &tap, 20).await, cost_of_polling(&db, &tap, 80).await);
        [many[0] - few[0], many[1] - few[1]]
    };
    let empty = polls().await;
    fill(&db, Filling::new(1, 1, 100_000)).await;
    let pool = db.connect_with(4).await;
    let relay = quick(&pool, refusing()).lease(SWEEP).start().await.unwrap();
    let all = Duration::from_mins(1);
    until(&db, all, "SELECT count(*) FROM outbox_pending WHERE NOT held", |free| free == 0).await;
    relay.stop().await.unwrap();
    pool.close().await.unwrap();
    db.run("VACUUM outbox_pending").await;
    let held = polls().await;
    tell(&format!("60 polls (rows of indexes, pages): {empty:?} of an empty queue, {held:?} beside 100,000 that wait"));
    assert!(held[0] <= empty[0] + 60, "{held:?} index rows, {empty:?} without");
    assert!(held[1] <= empty[1] + 60 * 6, "{held:?} pages, {empty:?} without");
}
