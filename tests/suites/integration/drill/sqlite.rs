//! Concurrent writers and a relay on one SQLite file.

use std::{fs, path::Path};

use outbox_runtime::{aggregate::TxPolicy, transact_with};
use outbox_test_support::{
    Failed, Kind, TestDb,
    fixtures::{self, order::Order},
    load::scale,
    publisher::Recorder,
    relay::{long_lease_relay, pending, save_orders},
};

use super::assert_once_and_in_order;

const WRITERS: usize = 8;

/// Retries are disabled, so a single `SQLITE_BUSY` fails the test.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_writers_and_relay_get_no_busy_error() {
    let db = TestDb::new(Kind::Sqlite).await;
    fixtures::create_tables(&db).await;
    assert_eq!(db.texts("PRAGMA journal_mode").await, ["wal"]);
    let ids = save_orders(&db, WRITERS, 1).await;
    let recorder = Recorder::new();
    let relay = long_lease_relay(&db.conn, recorder.clone()).start().await.unwrap();
    let rounds = scale(40, 400);
    let mut writers = Vec::new();
    for index in 0..WRITERS {
        // Give each writer its own pool to simulate separate processes.
        let pool = db.connect_with(2).await;
        let ids = ids.clone();
        writers.push(tokio::spawn(async move {
            for round in 0..rounds {
                let id = ids[(index + round) % WRITERS];
                transact_with(&pool, TxPolicy::default().max_attempts(1), async |tx| {
                    // Reading before writing would require a lock upgrade in a deferred transaction.
                    let mut order = Order::load(tx, id).await?;
                    order.raise(1);
                    order.save(tx).await?;
                    Ok::<_, Failed>(())
                })
                .await
                .unwrap();
                Order::place(0).save(&pool).await.unwrap();
            }
        }));
    }
    for writer in writers {
        writer.await.unwrap();
    }
    recorder.wait_for(WRITERS + 2 * WRITERS * rounds).await;
    relay.status().wait_for(|status| status.caught_up).await.unwrap();
    let error = relay.status().borrow().last_error.clone();
    assert_eq!(error, None, "a relay statement failed");
    relay.stop().await.unwrap();
    assert_once_and_in_order(&recorder.log());
    assert_eq!(pending(&db).await, 0);
}

/// The library begins every transaction in one function, which uses `BEGIN IMMEDIATE` on SQLite.
#[test]
fn library_transactions_use_begin_immediate() {
    let mut begins = Vec::new();
    visit_sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../outbox-runtime"), &mut |file, text| {
        for line in text.lines().filter(|line| !line.trim_start().starts_with("//")) {
            if [".begin()", ".begin_with_config(", ".begin_with_options(", ".transaction("]
                .iter()
                .any(|call| line.split('`').step_by(2).any(|code| code.contains(call)))
            {
                begins.push(format!("{}: {}", file.file_name().unwrap().to_string_lossy(), line.trim()));
            }
        }
    });
    begins.sort();
    let guard_source =
        fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../outbox-runtime/src/db/transaction/guard.rs"))
            .unwrap();
    assert!(guard_source.contains("SqliteTransactionMode::Immediate"));
    // `guard.rs` contains that function. `mock.rs` has no database, and the other files create savepoints.
    const ALLOWED: [&str; 6] = ["guard.rs", "mock.rs", "atomic.rs", "sqlite.rs", "tx.rs", "hook_connection.rs"];
    begins.retain(|begin| !ALLOWED.iter().any(|file| begin.starts_with(file)));
    assert_eq!(begins, Vec::<String>::new());
}

fn visit_sources(path: &Path, visitor: &mut impl FnMut(&Path, &str)) {
    for entry in fs::read_dir(path).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            visit_sources(&path, visitor);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            visitor(&path, &fs::read_to_string(&path).unwrap());
        }
    }
}
