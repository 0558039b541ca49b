//! Latency baselines: a PostgreSQL notification and a single read of the queue.

use std::time::Instant;

use anyhow::{Context as _, Result};
use sea_orm::{
    ConnectionTrait as _, DatabaseConnection, Statement,
    sqlx::{Executor as _, postgres::PgListener},
};

use super::{Pacer, micros};
use crate::order::Order;

/// Measures the time from sending `NOTIFY` until another connection receives it, in µs.
pub(super) async fn notify(db: &DatabaseConnection, mut pacer: Pacer) -> Result<Vec<f64>> {
    let pool = db.get_postgres_connection_pool();
    let mut listener = PgListener::connect_with(pool).await?;
    listener.listen("bench").await?;
    // Hold one connection so that the pool's health check is not measured.
    let mut connection = pool.acquire().await?;
    let mut latencies = Vec::new();
    pacer.reset();
    while pacer.next().await {
        let started = Instant::now();
        let (sent, received) = tokio::join!(connection.execute("NOTIFY bench"), listener.recv());
        received?;
        latencies.push(micros(started.elapsed()));
        sent?;
    }
    Ok(latencies)
}

/// Measures one read of a non-empty queue, in µs. This is the lower bound for a table-based outbox.
pub(super) async fn read(db: &DatabaseConnection, mut pacer: Pacer) -> Result<Vec<f64>> {
    let sql = "SELECT p.event_id, e.payload FROM outbox_pending p JOIN outbox_events e ON e.event_id = p.event_id \
        ORDER BY p.position LIMIT 1";
    let read = Statement::from_string(db.get_database_backend(), sql);
    let mut latencies = Vec::new();
    while pacer.next().await {
        Order::place(1).save(db).await?;
        let started = Instant::now();
        db.query_one_raw(read.clone()).await?.context("the queue is empty")?;
        latencies.push(micros(started.elapsed()));
        db.execute_unprepared("DELETE FROM outbox_pending").await?;
    }
    Ok(latencies)
}
