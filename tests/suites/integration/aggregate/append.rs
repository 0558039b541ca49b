//! Events that are stored without a root.

use outbox_runtime::{
    TxError,
    aggregate::{NotCancelSafe, SaveError},
    correlated,
    event::CORRELATION_HEADER,
    prelude::*,
    relay::lane_of,
};
use outbox_test_support::{
    Failed, Kind, TestDb, assert_error, drop_after,
    fixtures::{
        self,
        seat::{Seat, SeatTaken},
        tally::{self, Paid, Tally},
    },
};
use sea_orm::{
    ConnectionTrait as _, DbErr, EntityTrait as _, TransactionSession as _, TransactionTrait as _, sea_query::Expr,
};

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "login.failed", version = 1)]
pub struct LoginFailed {
    reason: String,
}

#[aggregate(name = "login", key = String, events(LoginFailed))]
pub struct Login;

#[aggregate(name = "score", formerly = "points", events(Paid))]
#[derive(Clone, Debug)]
pub struct Score {
    row: tally::Model,
}

#[aggregate(name = "rating", formerly = "stars", events(Paid))]
#[derive(Clone, Debug)]
pub struct Rating {
    row: tally::Model,
}

#[aggregate(name = "rating", key = i64, events(Paid))]
pub struct RatingWithoutFormerly;

fn failed(reason: &str) -> LoginFailed {
    LoginFailed { reason: reason.into() }
}

#[databases(sqlite, postgres, mariadb)]
async fn append_shares_sequence_and_lane_with_save_after_rename(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut score = Score::new(tally::Model { id: 1, total: 0, paid: false });
    score.emit(Paid { total: 1 });
    score.save(&db.conn).await.unwrap();
    for commit in [false, true] {
        let tx = db.begin().await;
        assert_eq!(Score::append(&NotCancelSafe(&tx), 1, Paid { total: 2 }).await.unwrap().aggregate_sequence, 2);
        let ended = if commit { tx.commit().await } else { tx.rollback().await };
        ended.unwrap();
    }
    score.emit(Paid { total: 3 });
    assert_eq!(score.save(&db.conn).await.unwrap().events[0].aggregate_sequence, 3);
    assert_eq!(db.stored("tallies").await, [1, 3, 3, 1]);
    let lane = lane_of("points", "1", 64).map(i32::from);
    assert!(db.log().await.iter().all(|event| event.aggregate_type == "score" && event.lane == lane));

    let tx = db.begin().await;
    Seat::take("a/b", 7, "Ada").save(&NotCancelSafe(&tx)).await.unwrap();
    let stored = Seat::append(&NotCancelSafe(&tx), ("a/b".to_owned(), 7), SeatTaken { by: "Bo".into() }).await.unwrap();
    assert_eq!(stored.aggregate_sequence, 2);
}

#[databases(sqlite, postgres, mariadb)]
async fn append_all_accompanies_update_many(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_all(&mut [Tally::open(1, 0), Tally::open(2, 0)], &db.conn).await.unwrap();
    let pool = db.conn.clone();
    let task = tokio::spawn(async move {
        transact(&pool, async |tx: &Tx| {
            tally::Entity::update_many().col_expr(tally::Column::Paid, Expr::value(true)).exec(tx).await?;
            let ids = [2_i64, 1, 2];
            Ok::<_, DbErr>(Tally::append_all(tx, ids.iter().map(|id| (*id, Paid { total: 0 }))).await?)
        })
        .await
    });
    let stored = task.await.unwrap().unwrap();
    assert_eq!(stored.iter().map(|event| event.aggregate_sequence).collect::<Vec<_>>(), [2, 2, 3]);
    assert_eq!(db.stored("tallies").await, [2, 5, 5, 2]);
}

#[databases(sqlite, postgres, mariadb)]
async fn event_without_entity_is_stored_with_headers(db: TestDb) {
    let tx = db.begin().await;
    correlated("request-1", Login::append(&NotCancelSafe(&tx), "ada".to_owned(), failed("password"))).await.unwrap();
    tx.commit().await.unwrap();
    let event = db.log().await.remove(0);
    assert_eq!((&*event.aggregate_type, &*event.aggregate_id, event.sequence), ("login", "ada", 1));
    assert!(matches!(&event.decode::<LoginEvent>()[0], LoginEvent::LoginFailed(it) if it.reason == "password"));
    let headers = db.texts("SELECT CAST(headers AS text) FROM outbox_events").await.remove(0);
    assert_eq!(serde_json::from_str::<serde_json::Value>(&headers).unwrap()[CORRELATION_HEADER], "request-1");
}

#[tokio::test]
async fn rootless_name_cannot_fork_renamed_aggregate() {
    let db = TestDb::new(Kind::Sqlite).await;
    let tx = db.begin().await;
    let error = RatingWithoutFormerly::append(&tx, 1, Paid { total: 0 }).await.unwrap_err();
    assert_error!(error, SaveError::Refused, "::Rating` has the same `name`");
    assert!(Rating::append(&tx, 1, Paid { total: 0 }).await.is_err());
    tx.commit().await.unwrap();
    assert_eq!(db.rows("outbox_sequences").await, 0);
}

#[databases(sqlite, postgres, mariadb)]
async fn ignored_append_error_prevents_commit(db: TestDb) {
    fixtures::create_tables(&db).await;
    for (user, reason, in_savepoint) in [("\0", "", false), ("ada", "\0", false), ("ada", "", true)] {
        let outcome = transact(&db.conn, async |tx: &Tx| -> Result<(), Failed> {
            tx.execute_unprepared("INSERT INTO tallies VALUES (1, 0, false)").await?;
            let savepoint = if in_savepoint { Some(tx.begin().await?) } else { None };
            assert!(Login::append_all(tx, [("bo", failed("")), (user, failed(reason))]).await.is_err());
            if let Some(savepoint) = savepoint {
                savepoint.rollback().await?;
            }
            Ok(())
        })
        .await;
        assert!(matches!(outcome, Err(Failed::Tx(TxError::Aborted))), "{outcome:?}");
        assert_eq!(db.stored("tallies").await, [0; 4]);
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn cancelled_append_prevents_commit(db: TestDb) {
    fixtures::create_tables(&db).await;
    let pool = db.connect_with(1).await;
    for polls in 1..200 {
        let outcome = transact(&pool, async |tx: &Tx| -> Result<(), Failed> {
            tx.execute_unprepared("INSERT INTO tallies VALUES (1, 0, false)").await?;
            drop_after(polls, false, Tally::append(tx, 1, Paid { total: 0 })).await.transpose()?;
            Ok(())
        })
        .await;
        if outcome.is_ok() {
            break;
        }
        assert!(matches!(outcome, Err(Failed::Tx(TxError::Unfinished))), "{outcome:?}");
        assert_eq!(db.stored("tallies").await, [0; 4]);
    }
    assert_eq!(db.stored("tallies").await, [1; 4]);
}
