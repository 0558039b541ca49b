//! Sets the gauges.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, PoisonError},
};

use metrics::{Label, gauge};
use sea_orm::DatabaseConnection;

use super::backlog;
use crate::{db::StoreError, store::stats::overview, telemetry::metrics as names};

/// Looks at the tables and sets the gauges of [`metrics`](crate::metrics): what is pending, held, parked, and how large it is.
///
/// It does nothing by itself. Ask it before each scrape, or on a timer of yours; one program for each database is enough. It
/// works on a database with the tables of producers, of consumers, or both, and leaves out those on which its login has no right.
///
/// One sample costs about ten statements that read at most some 20,000 rows each, however much there is: see
/// [`backlog`](super::backlog()). It takes no lock.
///
/// ```
/// use outbox_runtime::admin::Sampler;
///
/// /// What `GET /metrics` answers; `render` is that of your recorder.
/// async fn scraped(sampler: &Sampler, render: impl Fn() -> String) -> Result<String, outbox_runtime::StoreError> {
///     sampler.sample().await?;
///     Ok(render())
/// }
/// ```
#[derive(Clone, Debug)]
pub struct Sampler {
    db: DatabaseConnection,
    /// What was set by the last sample: a gauge of which there is nothing any more goes to zero.
    set: Arc<Mutex<BTreeSet<Gauge>>>,
}

type Gauge = (&'static str, Vec<(&'static str, String)>);

impl Sampler {
    /// For the tables of this database.
    pub fn new(db: DatabaseConnection) -> Self {
        Self { db, set: Arc::default() }
    }

    /// Looks once. Gauges are set when all of it is known: a sample that fails changes none.
    ///
    /// # Errors
    /// [`StoreError`] if there are no tables of this library, or the database cannot be asked.
    pub async fn sample(&self) -> Result<(), StoreError> {
        let tables = overview::tables(&self.db).await?;
        let has = |name: &str| tables.iter().any(|table| table.name == name);
        if tables.is_empty() {
            return Err(StoreError::NotMigrated);
        }
        let (mut seen, mut pending) = (Vec::new(), 0);
        // A writer may write the queue and read little of it.
        if has("outbox_pending")
            && let Some((gauges, waiting)) = StoreError::unless_denied(self.outbox().await)?
        {
            seen.extend(gauges);
            pending = waiting;
        }
        if has("consumer_parked")
            && let Some(parked) = StoreError::unless_denied(overview::parked_groups(&self.db).await)?
        {
            for parked in parked {
                let labels = vec![("consumer", parked.consumer), ("reason", parked.reason)];
                seen.push(((names::PARKED, labels.clone()), float(parked.events)));
                seen.push(((names::OLDEST_PARKED_SECONDS, labels), parked.oldest.as_secs_f64()));
            }
        }
        for table in tables {
            let sizes = [
                (names::TABLE_BYTES, table.data_bytes),
                (names::INDEX_BYTES, table.index_bytes),
                (names::DEAD_ROWS, table.dead_rows),
            ];
            for (name, size) in sizes {
                let Some(size) = size else { continue };
                seen.push(((name, vec![("table", table.name.clone())]), float(unsigned(size))));
            }
        }
        self.set(seen, pending);
        Ok(())
    }

    /// With the number of pending events.
    async fn outbox(&self) -> Result<(Vec<(Gauge, f64)>, u64), StoreError> {
        let backlog = backlog(&self.db).await?;
        let (live, free) = overview::live_relays_and_free_lanes(&self.db).await?;
        let mut seen = vec![
            ((names::PENDING, Vec::new()), float(backlog.pending)),
            ((names::PENDING_IS_ESTIMATED, Vec::new()), f64::from(u8::from(backlog.is_estimated))),
            ((names::LIVE_RELAYS, Vec::new()), float(live)),
            ((names::FREE_LANES, Vec::new()), float(free)),
        ];
        for (aggregate_type, age) in backlog.oldest_by_type {
            let labels = vec![("aggregate_type", aggregate_type)];
            seen.push(((names::OLDEST_PENDING_SECONDS, labels), age.as_secs_f64()));
        }
        if let Some(age) = backlog.oldest_free {
            seen.push(((names::OLDEST_FREE_SECONDS, Vec::new()), age.as_secs_f64()));
        }
        let retrying = backlog.held.saturating_sub(backlog.scheduled + backlog.quarantined);
        let states = [("retrying", retrying), ("scheduled", backlog.scheduled), ("quarantined", backlog.quarantined)];
        for (state, held) in states {
            seen.push(((names::HELD, vec![("state", state.to_owned())]), float(held)));
        }
        if let Some(usage) = overview::notification_queue_usage(&self.db).await? {
            seen.push(((names::NOTIFY_QUEUE_USAGE, Vec::new()), usage));
        }
        Ok((seen, backlog.pending))
    }

    fn set(&self, seen: Vec<(Gauge, f64)>, pending: u64) {
        let mut set = self.set.lock().unwrap_or_else(PoisonError::into_inner);
        let before = std::mem::take(&mut *set);
        for (gauge, value) in seen {
            write(&gauge, value);
            set.insert(gauge);
        }
        for gone in before.difference(&set) {
            // Others may only stand before them.
            let is_oldest = [names::OLDEST_PENDING_SECONDS, names::OLDEST_FREE_SECONDS].contains(&gone.0);
            let is_known = !is_oldest || pending == 0;
            write(gone, if is_known { 0.0 } else { f64::NAN });
        }
    }
}

fn write((name, labels): &Gauge, value: f64) {
    let labels: Vec<Label> = labels.iter().map(|(key, value)| Label::new(*key, value.clone())).collect();
    gauge!(*name, labels).set(value);
}

fn unsigned(number: i64) -> u64 {
    u64::try_from(number).unwrap_or(0)
}

#[allow(clippy::cast_precision_loss, reason = "a gauge is a float")]
fn float(number: u64) -> f64 {
    number as f64
}
