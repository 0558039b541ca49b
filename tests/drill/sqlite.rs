//! Many writers and a relay on one file.

use std::{fs, path::Path};

use outbox_runtime::{TxPolicy, transact};

use super::{assert_once_and_in_order, scale};
use crate::{
    fixtures,
    fixtures::order::Order,
    relay::{orders, patient, pending},
    support::{Failed, Kind, TestDb, publisher::Recorder},
};

const WRITERS: usize = 8;

/// C9: nothing is run again, so one BUSY would be seen.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn c9_eight_writers_and_a_relay_meet_no_busy_database() {
    let db = TestDb::new(Kind::Sqlite).await;
    fixtures::create_tables(&db).await;
    assert_eq!(db.texts("PRAGMA journal_mode").await, ["wal"]);
    let ids = orders(&db, WRITERS, 1).await;
    let recorder = Recorder::new();
    let relay = patient(&db.conn, recorder.clone()).start().await.unwrap();
    let rounds = scale(40, 400);
    let mut writers = Vec::new();
    for nth in 0..WRITERS {
        // Each with a pool of its own, as if it were a program of its own.
        let (pool, ids) = (db.connect_with(2).await, ids.clone());
        writers.push(tokio::spawn(async move {
            for round in 0..rounds {
                let id = ids[(nth + round) % WRITERS];
                transact(&pool, TxPolicy::default().max_attempts(1), async |tx| {
                    // Read, then write.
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
    assert_eq!(error, None, "no statement of the relay failed");
    relay.stop().await.unwrap();
    assert_once_and_in_order(&recorder.log());
    assert_eq!(pending(&db).await, 0);
}

/// Each transaction of the library begins in one function, which says IMMEDIATE on `SQLite`.
#[test]
fn c9_every_transaction_of_the_library_begins_as_a_writer() {
    let mut begins = Vec::new();
    visit(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../outbox-runtime/src"), &mut |file, text| {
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
    let immediate =
        fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../outbox-runtime/src/db/transaction/guard.rs"))
            .unwrap();
    assert!(immediate.contains("SqliteTransactionMode::Immediate"));
    // The first of these files has that function, the others savepoints.
    const KNOWN: [&str; 4] = ["guard.rs", "sqlite.rs", "tx.rs", "hook_connection.rs"];
    begins.retain(|begin| !KNOWN.iter().any(|file| begin.starts_with(file)));
    assert_eq!(begins, Vec::<String>::new());
}

fn visit(path: &Path, look: &mut impl FnMut(&Path, &str)) {
    for entry in fs::read_dir(path).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            visit(&path, look);
        } else if path.extension().is_some_and(|ending| ending == "rs") {
            look(&path, &fs::read_to_string(&path).unwrap());
        }
    }
}
