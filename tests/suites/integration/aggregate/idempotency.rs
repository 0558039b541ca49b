//! `transact_once` applies a repeated request once and returns the same response each time.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use futures_util::future::join_all;
use outbox_runtime::{
    Tx, TxError,
    admin::{IDEMPOTENCY_KEY_RETENTION, delete_expired_idempotency_keys},
    aggregate::{IdempotencyError, IdempotencyKey, MAX_STORED_RESPONSE},
    prelude::*,
    transact_once, transact_once_with,
};
use outbox_test_support::{
    Failed, Kind, TestDb, drop_after,
    fixtures::{self, order::Order},
    proxy::Wiretap,
    retention::age,
};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, IsolationLevel};
use tokio::sync::Barrier;
use uuid::Uuid;

fn many_retries() -> TxPolicy {
    TxPolicy::default().max_attempts(100).backoff(Duration::from_millis(1), Duration::from_millis(20))
}

/// Places an order with a new ID, so the response identifies the execution that produced it.
async fn place(db: &DatabaseConnection, key: &str, cents: i64) -> Result<Uuid, Failed> {
    let request = IdempotencyKey::new(key, cents.to_string());
    transact_once_with(db, request, many_retries(), async |tx: &Tx| Ok(Order::place(cents).save(tx).await?.id)).await
}

fn cause<T>(result: &Result<T, Failed>) -> Option<&IdempotencyError> {
    let error = result.as_ref().err()?;
    outbox_runtime::aggregate::find_cause::<IdempotencyError>(error)
}

#[databases(sqlite, postgres, mariadb)]
async fn repeated_key_returns_stored_response_only_for_same_request(db: TestDb) {
    fixtures::create_tables(&db).await;
    let first = place(&db.conn, "a", 5).await.unwrap();
    assert_eq!(place(&db.conn, "a", 5).await.unwrap(), first);
    let result = place(&db.conn, "a", 6).await;
    assert!(matches!(cause(&result), Some(IdempotencyError::Reused { key, .. }) if key == "a"), "{result:?}");
    assert_eq!(db.stored("orders").await, [1; 4]);
    // Keys are compared byte by byte on every database.
    for key in ["A", "a ", "ä"] {
        assert_ne!(place(&db.conn, key, 5).await.unwrap(), first, "{key:?}");
    }
    assert_eq!(db.stored("orders").await, [4; 4]);
    // The stored response does not deserialize into the requested type.
    let changed = transact_once_with(&db.conn, IdempotencyKey::new("a", "5"), many_retries(), async |_: &Tx| {
        Ok::<i32, Failed>(1)
    })
    .await;
    assert!(matches!(cause(&changed), Some(IdempotencyError::Changed { .. })), "{changed:?}");
}

#[databases(sqlite, postgres, mariadb)]
async fn concurrent_duplicates_commit_once(db: TestDb) {
    fixtures::create_tables(&db).await;
    let pool = db.connect_with(16).await;
    let levels = [None, Some(IsolationLevel::RepeatableRead), Some(IsolationLevel::Serializable)];
    for (nth, level) in levels.into_iter().enumerate() {
        let start = Arc::new(Barrier::new(16));
        let requests = (0..16).map(|_| {
            let pool = pool.clone();
            let start = Arc::clone(&start);
            tokio::spawn(async move {
                let policy = level.map_or(many_retries(), |level| many_retries().isolation(level));
                let request = IdempotencyKey::new(format!("concurrent {nth}"), "5");
                start.wait().await;
                let place = async |tx: &Tx| Ok::<_, Failed>(Order::place(5).save(tx).await?.id);
                transact_once_with(&pool, request, policy, place).await.unwrap()
            })
        });
        let responses: Vec<Uuid> = join_all(requests).await.into_iter().map(Result::unwrap).collect();
        assert!(responses.iter().all(|response| *response == responses[0]), "{level:?}: {responses:?}");
        assert_eq!(db.stored("orders").await, [i64::try_from(nth).unwrap() + 1; 4], "{level:?}");
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn waiting_duplicate_runs_when_first_request_fails(db: TestDb) {
    fixtures::create_tables(&db).await;
    let runs = Arc::new(AtomicU32::new(0));
    let pool = db.connect_with(4).await;
    let waiting = db.by_kind(
        "SELECT 3",
        "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'",
        "SELECT count(*) FROM information_schema.innodb_trx t JOIN information_schema.processlist p \
            ON p.id = t.trx_mysql_thread_id WHERE p.db = DATABASE() AND t.trx_state = 'LOCK WAIT'",
    );
    let db = Arc::new(db);
    let requests = (0..4).map(|_| {
        let pool = pool.clone();
        let runs = Arc::clone(&runs);
        let db = Arc::clone(&db);
        tokio::spawn(async move {
            transact_once_with(&pool, IdempotencyKey::new("key", "5"), many_retries(), async move |tx: &Tx| {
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
    let responses: Vec<_> = join_all(requests).await.into_iter().map(Result::unwrap).collect();
    let ids: Vec<_> = responses.iter().filter_map(|response| response.as_ref().ok()).collect();
    assert_eq!((ids.len(), runs.load(Ordering::SeqCst)), (3, 2), "{responses:?}");
    assert!(ids.iter().all(|id| *id == ids[0]), "{responses:?}");
    assert_eq!(db.stored("orders").await, [1; 4]);
}

#[databases(sqlite, postgres, mariadb)]
async fn retry_after_cancellation_commits_once(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut completed = 0;
    let mut done = 0;
    for step in 0..40 {
        let key = format!("cancelled at {step}");
        let first = drop_after(step, step % 2 == 0, place(&db.conn, &key, 5)).await;
        completed += u32::from(first.is_some());
        // Retry on another connection. Any transaction left open by the first request must be rolled back.
        let placed = place(&db.connect_with(1).await, &key, 5).await.unwrap();
        if let Some(first) = first {
            assert_eq!(first.unwrap(), placed);
        }
        done += 1;
        assert_eq!(db.stored("orders").await, [done; 4], "cancelled at {step}");
    }
    assert!(completed > 0);
}

/// The transaction commits, but the proxy withholds the response to `COMMIT`.
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn retry_after_lost_commit_response_returns_stored_response() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let (tap, pool) = Wiretap::on(&db).await;
    tap.withhold_replies(Some("COMMIT"));
    let first = tokio::spawn(async move { place(&pool, "key", 5).await });
    tap.wait_for_withheld(1).await;
    first.abort();
    assert!(first.await.unwrap_err().is_cancelled());
    let placed = db.texts("SELECT CAST(id AS text) FROM orders").await;
    assert_eq!(placed, [place(&db.conn, "key", 5).await.unwrap().to_string()]);
    assert_eq!(db.stored("orders").await, [1; 4]);
}

#[databases(sqlite, postgres, mariadb)]
async fn invalid_key_or_response_stores_nothing(db: TestDb) {
    fixtures::create_tables(&db).await;
    for (key, is_valid) in
        [("🫖".repeat(255), true), ("k".repeat(256), false), (String::new(), false), ("a\0".into(), false)]
    {
        let outcome = place(&db.conn, &key, 5).await;
        assert_eq!(outcome.is_ok(), is_valid, "{outcome:?}");
        assert!(is_valid || matches!(cause(&outcome), Some(IdempotencyError::Key { .. })));
    }
    // A JSON string needs two extra bytes for its quotes.
    let respond_with = async |text: String| {
        let request = IdempotencyKey::new(format!("{} bytes", text.len()), "");
        transact_once_with(&db.conn, request, many_retries(), async |tx: &Tx| {
            Order::place(5).save(tx).await?;
            Ok::<_, Failed>(text.clone())
        })
        .await
    };
    let largest = "x".repeat(MAX_STORED_RESPONSE - 2);
    for _ in 0..2 {
        assert!(respond_with(largest.clone()).await.unwrap() == largest);
    }
    let result = respond_with(largest + "x").await;
    let bytes = MAX_STORED_RESPONSE + 1;
    assert!(matches!(cause(&result), Some(IdempotencyError::TooLarge { bytes: found, .. }) if *found == bytes));
    // NaN serializes as `null`, which cannot be read back. The first request must fail, not its retry.
    let unreadable = transact_once_with(&db.conn, IdempotencyKey::new("NaN", ""), many_retries(), async |tx: &Tx| {
        Order::place(5).save(tx).await?;
        Ok::<_, Failed>(f64::NAN)
    });
    assert!(matches!(cause(&unreadable.await), Some(IdempotencyError::Response(_))));
    assert_eq!((db.stored("orders").await, db.rows("outbox_idempotency_keys").await), ([2; 4], 2));
}

#[databases(sqlite, postgres, mariadb)]
async fn ignored_error_aborts_transaction(db: TestDb) {
    fixtures::create_tables(&db).await;
    let outcome = transact_once_with(&db.conn, IdempotencyKey::new("key", ""), many_retries(), async |tx: &Tx| {
        Order::place(5).save(tx).await?;
        let _ = tx.execute_unprepared("SELECT nothing FROM nowhere").await;
        Ok::<_, Failed>(())
    });
    let outcome = outcome.await;
    assert!(matches!(outcome, Err(Failed::Tx(TxError::Aborted))), "{outcome:?}");
    assert_eq!((db.stored("orders").await, db.rows("outbox_idempotency_keys").await), ([0; 4], 0));
}

#[databases(sqlite, postgres, mariadb)]
async fn expired_keys_are_deleted_in_batches(db: TestDb) {
    fixtures::create_tables(&db).await;
    let old = place(&db.conn, "old", 5).await.unwrap();
    let last_week = db.by_kind(
        "recorded_at - 7 * 86400000000 - 60000000",
        "recorded_at - interval '168 hours 1 minute'",
        "recorded_at - INTERVAL 10081 MINUTE",
    );
    let rows: Vec<String> = (0..1_000).map(|nth| format!("('{nth}', '', 'null')")).collect();
    let insert = "INSERT INTO outbox_idempotency_keys (idempotency_key, fingerprint, response)";
    db.run(&format!("{insert} VALUES {}", rows.join(", "))).await;
    db.run(&format!("UPDATE outbox_idempotency_keys SET recorded_at = {last_week}")).await;
    let recent = place(&db.conn, "recent", 5).await.unwrap();
    let mut deleted = Vec::new();
    for _ in 0..3 {
        deleted.push(delete_expired_idempotency_keys(&db.conn, IDEMPOTENCY_KEY_RETENTION).await.unwrap());
    }
    assert_eq!((deleted, db.rows("outbox_idempotency_keys").await), (vec![1_000, 1, 0], 1));
    assert_eq!(place(&db.conn, "recent", 5).await.unwrap(), recent);
    assert_ne!(place(&db.conn, "old", 5).await.unwrap(), old, "an expired key starts a new request");
}

#[databases(sqlite)]
async fn recommended_retention_outlasts_three_days_of_retries(db: TestDb) {
    fixtures::create_tables(&db).await;
    let first = place(&db.conn, "webhook", 5).await.unwrap();
    age(&db, "outbox_idempotency_keys", "recorded_at", 73, "1 = 1").await;
    assert_eq!(delete_expired_idempotency_keys(&db.conn, IDEMPOTENCY_KEY_RETENTION).await.unwrap(), 0);
    assert_eq!(place(&db.conn, "webhook", 5).await.unwrap(), first);
}

#[databases(sqlite, postgres, mariadb)]
async fn borrowing_closure_works_in_spawned_task(db: TestDb) {
    fixtures::create_tables(&db).await;
    let conn = db.conn.clone();
    let task = tokio::spawn(async move {
        let prices = vec![1, 2, 3];
        let name = String::from("place");
        let borrowed = &prices;
        let word = name.as_str();
        transact_once(&conn, IdempotencyKey::new("key", word), async |tx: &Tx| {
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

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn request_that_selects_another_outbox_fails_instead_of_repeating() {
    let db = TestDb::new(Kind::Postgres).await;
    let tenant = db.schema("tenant", 2).await;
    tenant.run("CREATE TABLE runs (id integer)").await;
    let key = || IdempotencyKey::new("key", "body");
    let work = async |tx: &Tx| -> Result<i32, Failed> {
        tx.execute_unprepared("SET LOCAL search_path = tenant; INSERT INTO runs VALUES (1)").await?;
        Ok(1)
    };
    for _ in 0..3 {
        let error = transact_once(&db.conn, key(), work).await.unwrap_err();
        assert!(format!("{:#}", anyhow::Error::from(error)).contains("search_path"));
        // From now on, the other table has a row with the same key.
        let other = transact_once(&tenant.conn, key(), async |_: &Tx| Ok::<_, Failed>(2));
        assert_eq!(other.await.unwrap(), 2);
    }
    assert_eq!((tenant.rows("runs").await, db.rows("outbox_idempotency_keys").await), (0, 0));
}

#[databases(sqlite)]
async fn response_that_would_become_none_is_refused(db: TestDb) {
    let respond = async |response: Option<()>| {
        let work = async move |_: &Tx| Ok::<_, Failed>(response);
        transact_once(&db.conn, IdempotencyKey::new("a", ""), work).await
    };
    let result = respond(Some(())).await;
    assert!(matches!(cause(&result), Some(IdempotencyError::Response(_))), "{result:?}");
    assert_eq!(respond(None).await.unwrap(), None);
}
