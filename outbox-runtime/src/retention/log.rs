//! The retention settings of the event log, and the task that applies them in a service without a relay.

use std::time::Duration;

use sea_orm::DatabaseConnection;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use super::{
    config::CleanupConfig,
    policy::{Retention, is_forever},
    runner::CleanupRunner,
};
use crate::{
    db::{Dialect, StoreError, WatchProbe, tick, with_deadlines, with_timeout},
    store::{
        cleanup::{
            lease::CleanupTask,
            retentions::{advertise_retention, watch_retention},
        },
        quiet::PROMISE,
        stats::database,
    },
    telemetry::{chain, without_logging},
};

/// How often the advertisement is checked, because a failover can lose it.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const WRITE_TIMEOUT: Duration = Duration::from_secs(15);
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The settings that relays and services share.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogRetention {
    pub(crate) policy: Option<Retention>,
    pub(crate) cleanup: CleanupConfig,
}

impl LogRetention {
    pub(crate) fn validate(&self) -> Result<(), String> {
        if self.policy == Some(Retention::For(Duration::ZERO)) {
            Err("the retention must be greater than zero".into())
        } else {
            Ok(())
        }
    }

    pub(crate) fn is_finite(&self) -> bool {
        self.policy.is_some_and(|policy| !is_forever(policy.retention_ms()))
    }

    /// Returns the runner that deletes expired events, if the retention is finite.
    pub(crate) async fn runner(
        &self,
        db: &DatabaseConnection,
        task: CleanupTask,
    ) -> Result<Option<CleanupRunner>, StoreError> {
        let Some(retention_ms) = self.policy.map(Retention::retention_ms).filter(|ms| !is_forever(*ms)) else {
            return Ok(None);
        };
        let mut runner = CleanupRunner::new(task, retention_ms, self.cleanup);
        runner.database = without_logging(database::label(db)).await?;
        Ok(Some(runner))
    }

    /// Spawns a task that advertises `policy` and runs cleanup. Returns once the policy applies to other processes.
    /// Cleanup waits until `subscribed` is cancelled.
    ///
    /// The returned future stops the task, waiting briefly for a pass to release its lease. Dropping it aborts.
    pub(crate) async fn start(
        self,
        db: DatabaseConnection,
        policy: Retention,
        subscribed: CancellationToken,
    ) -> Result<impl Future<Output = ()>, StoreError> {
        let runner = self.runner(&db, CleanupTask::log(&db)?).await?;
        advertise(&db, policy).await?;
        let mut probe = WatchProbe::new(&db, CHECK_INTERVAL);
        probe.set(watch_retention(Dialect::of(&db)?, policy.retention_ms()));
        let shutdown = CancellationToken::new();
        let token = shutdown.clone();
        let task = crate::task::spawn(async move {
            let renew = token.run_until_cancelled(keep_advertised(probe, policy));
            let clean = async {
                if let Some(runner) = runner
                    && token.run_until_cancelled(subscribed.cancelled()).await.is_some()
                {
                    with_deadlines(Box::pin(runner.run(token.clone(), |_| {}))).await;
                }
            };
            tokio::join!(renew, clean);
        });
        let task = AbortOnDropHandle::new(task);
        Ok(async move {
            shutdown.cancel();
            let _ = timeout(STOP_TIMEOUT, task).await;
        })
    }
}

/// Renews the advertisement with the other chores, and whenever the watch cannot find it.
async fn keep_advertised(mut probe: WatchProbe, policy: Retention) {
    loop {
        probe.wait(Some(Instant::now() + tick::align_write(tick::CHORE_INTERVAL))).await;
        while let Err(error) = advertise(probe.db(), policy).await {
            tracing::warn!(error = chain(&error), "failed to renew the retention; retrying");
            sleep(CHECK_INTERVAL).await;
        }
    }
}

async fn advertise(db: &DatabaseConnection, policy: Retention) -> Result<(), StoreError> {
    with_timeout(WRITE_TIMEOUT, without_logging(Box::pin(advertise_retention(db, policy.retention_ms(), PROMISE))))
        .await
}
