//! A request that comes more than once is done once, and answered alike.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use futures_util::future::join_all;
use outbox_runtime::{
    IdempotencyError, IdempotencyKey, MAX_STORED_RESPONSE, Tx, TxError,
    admin::{IDEMPOTENCY_KEY_RETENTION, delete_expired_idempotency_keys},
    prelude::*,
    transact_once,
};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, IsolationLevel};
use tokio::sync::Barrier;
use uuid::Uuid;

use crate::{
    fixtures,
    fixtures::order::Order,
    support::{Failed, Kind, TestDb, drop_after, each_database, proxy::Wiretap},
};

fn patient() -> TxPolicy {
    TxPolicy::default().max_attempts(100).delays(Duration::from_millis(1), Duration::from_millis(20))
}

/// Each time another id, so that an answer tells which work it is of.
async fn place(db: &DatabaseConnection, key: &str, cents: i64) -> Result<Uuid, Failed> {
    let request = IdempotencyKey::new(key, cents.to_string());
    transact_once(db, request, patient(), async |tx: &Tx| Ok(Order::place(cents).save(tx).await?.id)).await
}

each_database! {
    async fn a_repeat_is_given_the_stored_answer_and_another_request_is_refused(db: TestDb) {
        fixtures::create_tables(&db).await;
        let first = place(&db.conn, "a", 5).await.unwrap();
        assert_eq!(place(&db.conn, "a", 5).await.unwrap(), first);
        let refused = place(&db.conn, "a", 6).await;
        assert!(matches!(&refused, Err(Failed::Request(IdempotencyError::Reused { key })) if key == "a"), "{refused:?}");
        assert_eq!(db.stored("orders").await, [1; 4]);
        // Keys are compared byte by byte on every database.
        for key in ["A", "a ", "ä"] {
            assert_ne!(place(&db.conn, key, 5).await.unwrap(), first, "{key:?}");
        }
        assert_eq!(db.stored("orders").await, [4; 4]);
        // What was stored is not of the type that is asked for today.
        let changed = transact_once(&db.conn, IdempotencyKey::new("a", "5"), patient(), async |_: &Tx| Ok::<i32, Failed>(1)).await;
        assert!(matches!(changed, Err(Failed::Request(IdempotencyError::Changed { .. }))), "{changed:?}");
    }
}

each_database! {
    async fn sixteen_at_once_have_one_effect_and_one_answer(db: TestDb) {
        fixtures::create_tables(&db).await;
        let pool = db.connect_with(16).await;
        let levels = [None, Some(IsolationLevel::RepeatableRead), Some(IsolationLevel::Serializable)];
        for (nth, level) in levels.into_iter().enumerate() {
            let start = Arc::new(Barrier::new(16));
            let requests = (0..16).map(|_| {
                let (pool, start) = (pool.clone(), Arc::clone(&start));
                tokio::spawn(async move {
                    let policy = level.map_or(patient(), |level| patient().isolation(level));
                    let request = IdempotencyKey::new(format!("at once {nth}"), "5");
                    start.wait().await;
                    let place = async |tx: &Tx| Ok::<_, Failed>(Order::place(5).save(tx).await?.id);
                    transact_once(&pool, request, policy, place).await.unwrap()
                })
            });
            let answers: Vec<Uuid> = join_all(requests).await.into_iter().map(Result::unwrap).collect();
            assert!(answers.iter().all(|answer| *answer == answers[0]), "{level:?}: {answers:?}");
            assert_eq!(db.stored("orders").await, [i64::try_from(nth).unwrap() + 1; 4], "{level:?}");
        }
    }
}

each_database! {
    async fn when_the_first_fails_one_that_waits_does_the_work(db: TestDb) {
        fixtures::create_tables(&db).await;
        let (runs, pool) = (Arc::new(AtomicU32::new(0)), db.connect_with(4).await);
        let waiting = db.either(
            "SELECT 3",
            "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'",
            "SELECT count(*) FROM information_schema.innodb_trx t JOIN information_schema.processlist p \
                ON p.id = t.trx_mysql_thread_id WHERE p.db = DATABASE() AND t.trx_state = 'LOCK WAIT'",
        );
        let db = Arc::new(db);
        let requests = (0..4).map(|_| {
            let (pool, runs, db) = (pool.clone(), Arc::clone(&runs), Arc::clone(&db));
            tokio::spawn(async move {
                transact_once(&pool, IdempotencyKey::new("key", "5"), patient(), async move |tx: &Tx| {
                    let id = Order::place(5).save(tx).await?.id;
                    if runs.fetch_add(1, Ordering::SeqCst) == 0 {
                        db.until(waiting, 3).await;
                        return Err(Failed::OnPurpose);
                    }
                    Ok(id)
                })
                .await
            })
        });
        let answers: Vec<_> = join_all(requests).await.into_iter().map(Result::unwrap).collect();
        let ids: Vec<_> = answers.iter().filter_map(|answer| answer.as_ref().ok()).collect();
        assert_eq!((ids.len(), runs.load(Ordering::SeqCst)), (3, 2), "{answers:?}");
        assert!(ids.iter().all(|id| *id == ids[0]), "{answers:?}");
        assert_eq!(db.stored("orders").await, [1; 4]);
    }
}

each_database! {
    async fn a_program_that_ends_before_it_answers_leaves_nothing_or_all(db: TestDb) {
        fixtures::create_tables(&db).await;
        let (mut answered, mut done) = (0, 0);
        for step in 0..40 {
            let key = format!("cut off at {step}");
            // On MariaDB nothing may be dropped half-way: there the answer is lost behind the end.
            let first = if db.can_be_cut_off() {
                drop_after(step, step % 2 == 0, place(&db.conn, &key, 5)).await
            } else {
                Some(place(&db.conn, &key, 5).await)
            };
            answered += u32::from(first.is_some());
            // What its connection left open is undone before others see it.
            let placed = place(&db.connect_with(1).await, &key, 5).await.unwrap();
            if let Some(first) = first {
                assert_eq!(first.unwrap(), placed);
            }
            done += 1;
            assert_eq!(db.stored("orders").await, [done; 4], "cut off at {step}");
        }
        assert!(answered > 0);
    }
}

/// COMMIT has taken place, and the answer to it never arrives.
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn a_lost_answer_to_commit_is_made_good_by_the_repeat() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let (tap, pool) = Wiretap::on(&db).await;
    tap.keep_answers(Some("COMMIT"));
    let first = tokio::spawn(async move { place(&pool, "key", 5).await });
    tap.wait_for_kept(1).await;
    first.abort();
    assert!(first.await.unwrap_err().is_cancelled());
    let placed = db.texts("SELECT CAST(id AS text) FROM orders").await;
    assert_eq!(placed, [place(&db.conn, "key", 5).await.unwrap().to_string()]);
    assert_eq!(db.stored("orders").await, [1; 4]);
}

each_database! {
    async fn keys_and_answers_have_limits_and_nothing_is_stored_beyond_them(db: TestDb) {
        fixtures::create_tables(&db).await;
        for (key, fits) in [("🫖".repeat(255), true), ("k".repeat(256), false), (String::new(), false), ("a\0".into(), false)] {
            let outcome = place(&db.conn, &key, 5).await;
            assert_eq!(outcome.is_ok(), fits, "{outcome:?}");
            assert!(fits || matches!(outcome, Err(Failed::Request(IdempotencyError::Key { .. }))));
        }
        // A text has quotation marks around it.
        let answer = async |text: String| {
            let request = IdempotencyKey::new(format!("{} bytes", text.len()), "");
            transact_once(&db.conn, request, patient(), async |tx: &Tx| {
                Order::place(5).save(tx).await?;
                Ok::<_, Failed>(text.clone())
            })
            .await
        };
        let largest = "x".repeat(MAX_STORED_RESPONSE - 2);
        for _ in 0..2 {
            assert!(answer(largest.clone()).await.unwrap() == largest);
        }
        let refused = answer(largest + "x").await;
        let bytes = MAX_STORED_RESPONSE + 1;
        assert!(matches!(refused, Err(Failed::Request(IdempotencyError::TooLarge { bytes: found })) if found == bytes));
        // NaN becomes null, which is no number: better now than at the repeat.
        let lost = transact_once(&db.conn, IdempotencyKey::new("NaN", ""), patient(), async |tx: &Tx| {
            Order::place(5).save(tx).await?;
            Ok::<_, Failed>(f64::NAN)
        });
        assert!(matches!(lost.await, Err(Failed::Request(IdempotencyError::Response(_)))));
        assert_eq!((db.stored("orders").await, db.rows("outbox_idempotency_keys").await), ([2; 4], 2));
    }
}

each_database! {
    async fn a_swallowed_failure_is_told_as_by_transact(db: TestDb) {
        fixtures::create_tables(&db).await;
        let outcome = transact_once(&db.conn, IdempotencyKey::new("key", ""), patient(), async |tx: &Tx| {
            Order::place(5).save(tx).await?;
            let _ = tx.execute_unprepared("SELECT nothing FROM nowhere").await;
            Ok::<_, Failed>(())
        });
        let outcome = outcome.await;
        assert!(matches!(outcome, Err(Failed::Request(IdempotencyError::Tx(TxError::Aborted)))), "{outcome:?}");
        assert_eq!((db.stored("orders").await, db.rows("outbox_idempotency_keys").await), ([0; 4], 0));
    }
}

each_database! {
    async fn old_requests_are_forgotten_a_thousand_at_a_time_and_young_ones_kept(db: TestDb) {
        fixtures::create_tables(&db).await;
        let old = place(&db.conn, "old", 5).await.unwrap();
        let yesterday = db.either(
            "recorded_at - 86400000000 - 60000000",
            "recorded_at - interval '24 hours 1 minute'",
            "recorded_at - INTERVAL 1441 MINUTE",
        );
        let rows: Vec<String> = (0..1_000).map(|nth| format!("('{nth}', '', 'null')")).collect();
        let insert = "INSERT INTO outbox_idempotency_keys (idempotency_key, fingerprint, response)";
        db.run(&format!("{insert} VALUES {}", rows.join(", "))).await;
        db.run(&format!("UPDATE outbox_idempotency_keys SET recorded_at = {yesterday}")).await;
        let young = place(&db.conn, "young", 5).await.unwrap();
        let mut gone = Vec::new();
        for _ in 0..3 {
            gone.push(delete_expired_idempotency_keys(&db.conn, IDEMPOTENCY_KEY_RETENTION).await.unwrap());
        }
        assert_eq!((gone, db.rows("outbox_idempotency_keys").await), (vec![1_000, 1, 0], 1));
        assert_eq!(place(&db.conn, "young", 5).await.unwrap(), young);
        assert_ne!(place(&db.conn, "old", 5).await.unwrap(), old, "it is a new request again");
    }
}

each_database! {
    async fn works_in_a_spawned_task_with_a_borrowed_environment(db: TestDb) {
        fixtures::create_tables(&db).await;
        let conn = db.conn.clone();
        let task = tokio::spawn(async move {
            let (prices, name) = (vec![1, 2, 3], String::from("place"));
            let (borrowed, word) = (&prices, name.as_str());
            transact_once(&conn, IdempotencyKey::new("key", word), TxPolicy::default(), async |tx: &Tx| {
                for cents in borrowed {
                    Order::place(*cents).save(tx).await?;
                }
                Ok::<_, Failed>(word.len())
            })
            .await
        });
        assert_eq!(task.await.unwrap().unwrap(), 5);
        assert_eq!(db.stored("orders").await, [3; 4]);
    }
}
