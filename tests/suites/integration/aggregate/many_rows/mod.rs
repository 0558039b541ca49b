//! Writes of many rows share statements, and have the results that single writes have.

mod children;
mod column_types;
mod roots;

use outbox_test_support::TestDb;
use sea_orm::DatabaseConnection;

/// The first number of rows is written singly and the second in batches, so a test of both compares the two.
const SIZES: [usize; 2] = [6, 40];

/// Runs `work` on a new pool, and asserts that it sends at most `limit` statements.
async fn with_statement_limit<T>(db: &TestDb, limit: usize, work: impl AsyncFnOnce(&DatabaseConnection) -> T) -> T {
    let (pool, statements) = db.connect_recording().await;
    let result = work(&pool).await;
    let starts: Vec<String> = statements.try_iter().map(|statement| statement.sql.chars().take(60).collect()).collect();
    assert!(
        (1..=limit).contains(&starts.len()),
        "{} statements: {:#?}",
        starts.len(),
        &starts[..limit.min(starts.len())]
    );
    result
}
