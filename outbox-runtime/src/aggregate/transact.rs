//! Transactions that are retried after transient failures.

use std::time::Duration;

use sea_orm::{AccessMode, DatabaseConnection, IsolationLevel, TransactionOptions};

use crate::{
    backoff::Backoff,
    db::{Tx, TxError},
    fault::{FaultPoint, reach},
};

/// Transaction and retry options for [`transact`].
///
/// ```
/// use outbox_runtime::TxPolicy;
/// use sea_orm::IsolationLevel;
///
/// let policy = TxPolicy::default().isolation(IsolationLevel::Serializable).max_attempts(10);
/// ```
#[derive(Clone, Copy, Debug)]
pub struct TxPolicy {
    options: TransactionOptions,
    max_attempts: u32,
    initial_delay: Duration,
    max_delay: Duration,
}

impl Default for TxPolicy {
    /// Uses the database's default isolation level and up to 8 attempts, with a backoff of 5 ms to 500 ms.
    fn default() -> Self {
        Self {
            options: TransactionOptions::default(),
            max_attempts: 8,
            initial_delay: Duration::from_millis(5),
            max_delay: Duration::from_millis(500),
        }
    }
}

impl TxPolicy {
    /// Sets the isolation level. Defaults to the database's setting. SQLite ignores this option.
    pub fn isolation(mut self, level: IsolationLevel) -> Self {
        self.options.isolation_level = Some(level);
        self
    }

    /// Makes the transaction read-only or read-write. Defaults to the database's setting.
    pub fn access(mut self, mode: AccessMode) -> Self {
        self.options.access_mode = Some(mode);
        self
    }

    /// Sets the maximum number of attempts, including the first. Defaults to 8; 0 is treated as 1.
    pub fn max_attempts(mut self, attempts: u32) -> Self {
        self.max_attempts = attempts.max(1);
        self
    }

    /// Sets the initial and maximum delay between attempts. The delay doubles after each attempt, with jitter. Defaults
    /// to 5 ms and 500 ms.
    pub fn delays(mut self, initial: Duration, max: Duration) -> Self {
        self.initial_delay = initial;
        self.max_delay = max.max(initial);
        self
    }
}

/// Runs `work` in a transaction and commits if it returns `Ok`.
///
/// The closure is retried in a new transaction after a serialization failure, a deadlock, a lock timeout, a busy
/// database or a [`SaveError::Conflict`](crate::SaveError::Conflict). Create or load roots inside the closure, and make
/// sure that any side effect outside the transaction is safe to repeat.
///
/// # Cancel safety
///
/// Dropping this future rolls the transaction back, unless the commit has started. A running statement finishes first,
/// in the background.
///
/// # Errors
///
/// Returns the error from `work`, or a [`TxError`] if the transaction could not begin or commit (see [`Tx`]). After
/// [`TxError::Commit`] the outcome is unknown. After any other error, nothing was committed.
///
/// # Examples
///
/// ```
/// # include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/order.rs"));
/// use outbox_runtime::{SaveError, TxPolicy, transact};
/// # #[derive(Debug, thiserror::Error)]
/// # enum AppError {
/// #     #[error(transparent)] Save(#[from] SaveError),
/// #     #[error(transparent)] Load(#[from] outbox_runtime::LoadError),
/// #     #[error(transparent)] Tx(#[from] outbox_runtime::TxError),
/// # }
/// async fn raise(db: &sea_orm::DatabaseConnection, id: i64) -> Result<(), AppError> {
///     transact(db, TxPolicy::default(), async |tx| {
///         let mut order = Order::load(tx, id).await?; // locks the row
///         order.raise(100);
///         order.save(tx).await?;
///         Ok(())
///     })
///     .await
/// }
/// # fn main() {}
/// ```
#[doc(alias("unit of work", "UnitOfWork", "transactional"))]
pub async fn transact<T, E, F>(db: &DatabaseConnection, policy: TxPolicy, work: F) -> Result<T, E>
where
    // With `AsyncFn`, the compiler cannot prove that the future of a borrowing closure is `Send`, so callers could not
    // spawn it.
    F: for<'t> AsyncFnOnce(&'t Tx) -> Result<T, E> + Clone + Send,
    E: From<TxError>,
{
    let mut backoff = Backoff::new(policy.initial_delay, policy.max_delay);
    let mut attempt = 1;
    loop {
        let (error, retry) = match Tx::open(db, policy.options).await {
            Err(error) => {
                let retry = error.is_transient(db);
                (E::from(error), retry)
            }
            Ok(tx) => match tx.locks().enclose(work.clone()(&tx)).await {
                Ok(value) => {
                    let transient = tx.saw_transient_failure();
                    match commit(tx).await {
                        Ok(()) => return Ok(value),
                        Err(error) => {
                            let retry = error.is_transient(db)
                                || (transient && !matches!(error, TxError::Commit(_) | TxError::Rejected(_)));
                            (E::from(error), retry)
                        }
                    }
                }
                Err(error) => {
                    let retry = tx.saw_transient_failure();
                    tx.abort().await;
                    (error, retry)
                }
            },
        };
        if !retry || attempt >= policy.max_attempts {
            return Err(error);
        }
        attempt += 1;
        tokio::time::sleep(backoff.next()).await;
    }
}

async fn commit(tx: Tx) -> Result<(), TxError> {
    // The fault points apply only to transactions that appended events. Only those have a commit callback.
    if !tx.has_commit_callback() {
        return tx.finish().await;
    }
    reach(FaultPoint::BeforeCommit).await.map_err(TxError::Commit)?;
    tx.finish().await?;
    reach(FaultPoint::AfterCommit).await.map_err(TxError::Commit)
}
