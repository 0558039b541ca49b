//! Writes bursts of `save` and `modify` that share transactions, and checks INV-1 and INV-2 for every call.

use std::{collections::HashSet, time::Duration};

use anyhow::{Context as _, Result, ensure};
use futures_util::future::join_all;
use sea_orm::{DatabaseConnection, DbBackend, FromQueryResult, Statement};
use tokio::time::{Instant, MissedTickBehavior};
use uuid::Uuid;

use crate::{database::connect_with, order::Order};

/// The number of new orders in a burst. The next burst modifies them.
const SAVES: usize = 8;

/// The total of a new order. It stays negative, because the other writers leave such orders alone.
const PLACED_CENTS: i64 = -2;

/// A call joins a group once this many others are in progress.
const CONNECTIONS: u32 = 2;

/// One statement has one snapshot, so a commit that is still in progress cannot separate a row from its event.
const STORED_SQL: &str = "SELECT (SELECT count(*) FROM bench_orders WHERE id = $1 AND cents = $3) AS changed, \
    count(*) AS events, max(CAST(xmin AS text)) AS transaction_id FROM outbox_events \
    WHERE sequence_name = 'bench_order' AND sequence_id = CAST($1 AS text) AND aggregate_sequence >= $2";

/// The stored results of one call.
#[derive(Debug, FromQueryResult)]
struct Stored {
    changed: i64,
    events: i64,
    transaction_id: Option<String>,
}

enum Call {
    Save(Box<Order>),
    Modify(Uuid),
}

impl Call {
    /// Returns the order's ID, and the sequence number of the call's event.
    fn event(&self) -> (Uuid, i64) {
        match self {
            Self::Save(order) => (order.id, 1),
            Self::Modify(id) => (*id, 2),
        }
    }

    /// Returns whether the call returned `Ok`. Terminated connections make some calls fail.
    async fn run(&mut self, db: &DatabaseConnection) -> bool {
        match self {
            Self::Save(order) => order.save(db).await.is_ok(),
            Self::Modify(id) => Order::modify(db, *id, |order| order.raise(1)).await.is_ok(),
        }
    }
}

async fn read_stored(db: &DatabaseConnection, id: Uuid, sequence: i64) -> Result<Stored> {
    let values = [id.into(), sequence.into(), (PLACED_CENTS + sequence - 1).into()];
    let statement = Statement::from_sql_and_values(DbBackend::Postgres, STORED_SQL, values);
    let mut stored = Stored::find_by_statement(statement.clone()).one(db).await;
    // A fault can terminate each connection of the pool during a query.
    for _ in 0..CONNECTIONS {
        if stored.is_err() {
            stored = Stored::find_by_statement(statement.clone()).one(db).await;
        }
    }
    stored?.context("query returned no rows")
}

/// Writes a burst every second from `started`, so that the faults coincide with bursts. Fails unless a `save` and a
/// `modify` have shared a transaction.
pub(super) async fn run(url: String, started: Instant, duration: Duration) -> Result<()> {
    let db = connect_with(&url, CONNECTIONS).await?;
    outbox_runtime::group_writes(&db).await;
    let mut ticks = tokio::time::interval_at(started, Duration::from_secs(1));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut placed: Vec<Uuid> = Vec::new();
    let (mut total, mut failed, mut shared) = (0, 0, 0);
    while started.elapsed() < duration {
        ticks.tick().await;
        let mut calls: Vec<Call> = (0..SAVES).map(|_| Call::Save(Box::new(Order::place(PLACED_CENTS)))).collect();
        calls.extend(placed.drain(..).map(Call::Modify));
        let running: Vec<_> = calls.iter_mut().map(|call| call.run(&db)).collect();
        let results = join_all(running).await;
        let mut with_save = HashSet::new();
        let mut with_modify = HashSet::new();
        for (call, is_ok) in calls.into_iter().zip(results) {
            let (id, sequence) = call.event();
            let stored = read_stored(&db, id, sequence).await?;
            ensure!(
                matches!((stored.changed, stored.events, is_ok), (1, 1, _) | (0, 0, false)),
                "call {sequence} of order {id} violates INV-1 or INV-2: is_ok={is_ok}, {stored:?}"
            );
            total += 1;
            failed += usize::from(!is_ok);
            let Some(transaction_id) = stored.transaction_id else { continue };
            if matches!(call, Call::Save(_)) {
                placed.push(id);
                with_save.insert(transaction_id);
            } else {
                with_modify.insert(transaction_id);
            }
        }
        shared += with_save.intersection(&with_modify).count();
    }
    println!("group_calls={total} failed_calls={failed} shared_transactions={shared}");
    ensure!(shared > 0, "no `save` shared a transaction with a `modify`");
    Ok(db.close().await?)
}
