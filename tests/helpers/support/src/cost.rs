//! Measures database work without a clock.

use std::sync::{
    Arc,
    atomic::{AtomicI64, Ordering},
};

use sea_orm::{ConnectionTrait as _, DbBackend, Statement};

use crate::{Kind, TestDb};

/// Measures `work` on a pool of one connection: in instructions on SQLite, in buffers of `table` on PostgreSQL, and
/// in rows on MariaDB.
pub async fn cost(db: &TestDb, table: &str, work: impl Future) -> i64 {
    let instructions = Arc::new(AtomicI64::new(0));
    if db.kind == Kind::Sqlite {
        let counter = Arc::clone(&instructions);
        let mut session = db.conn.get_sqlite_connection_pool().acquire().await.unwrap();
        session.lock_handle().await.unwrap().set_progress_handler(10, move || {
            counter.fetch_add(10, Ordering::SeqCst);
            true
        });
    }
    let total = async || match db.kind {
        Kind::Sqlite => instructions.load(Ordering::SeqCst),
        Kind::Postgres => {
            db.run_and_flush("SELECT 1").await;
            db.buffers(table).await
        }
        Kind::MariaDb => {
            let status = Statement::from_string(DbBackend::MySql, "SHOW SESSION STATUS LIKE 'Handler_read%'");
            let rows = db.conn.query_all_raw(status).await.unwrap();
            rows.iter().map(|row| row.try_get_by_index::<String>(1).unwrap().parse::<i64>().unwrap()).sum::<i64>()
        }
    };
    let before = total().await;
    work.await;
    total().await - before
}
