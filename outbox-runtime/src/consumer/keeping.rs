//! How long the inbox remembers, and taking away what is older.

use std::{sync::Arc, time::Duration};

use sea_orm::DatabaseConnection;
use uuid::Uuid;

use super::{ConsumeError, retry::Pauses, status::Counter};
use crate::{
    db::StoreError,
    retention::{
        CleanupConfig,
        cleanup::{Ended, Failure, Rest as _, Work, next_look, pass},
        policy::retention_millis,
    },
    store::cleanup::lease::Duty,
    telemetry,
    telemetry::chain,
};

/// What a consumer is told about its inbox.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Keeping {
    /// How late a duplicate may come.
    pub(super) window: Option<Duration>,
    /// How long an inbox row stays.
    pub(super) horizon: Option<Duration>,
    pub(super) pace: CleanupConfig,
}

impl Keeping {
    /// A horizon that is shorter than the window would let late duplicates in.
    pub(super) fn check(&self) -> Result<(), ConsumeError> {
        match (self.horizon, self.window) {
            (Some(horizon), Some(window)) if horizon < window => Err(ConsumeError::Setting(format!(
                "inbox rows are kept for {horizon:?}, but a duplicate may come after {window:?} (`redelivery_window`): keep them at least that long"
            ))),
            (Some(horizon), None) => Err(ConsumeError::Setting(format!(
                "inbox rows are kept for {horizon:?}, but nothing says how late a duplicate may come: declare it with `redelivery_window`"
            ))),
            _ => Ok(()),
        }
    }
}

/// The inbox of one consumer, seen by one of its runs.
pub(super) struct Cleaner {
    pub(super) db: DatabaseConnection,
    pub(super) consumer: Arc<str>,
    pub(super) horizon: Duration,
    pub(super) pace: CleanupConfig,
    pub(super) counter: Counter,
    pub(super) pauses: Pauses,
}

impl Cleaner {
    /// Until it is told to end.
    pub(super) async fn run(mut self) {
        // Of all runs of one name one cleans at a time.
        let me = Uuid::now_v7().to_string();
        let mut looks = 0;
        let mut mine = None;
        loop {
            looks += 1;
            let wait = match self.turn(&me, &mut mine, looks).await {
                Ok(wait) => wait,
                Err(error) => {
                    let cause = chain(&error);
                    telemetry::warning!(
                        consumer = &*self.consumer,
                        cause,
                        "the inbox could not be cleaned, trying again later"
                    );
                    drop(cause);
                    self.pace.every
                }
            };
            if self.pauses.rest(wait).await {
                return;
            }
        }
    }

    /// How long until the next look.
    async fn turn(&mut self, me: &str, mine: &mut Option<i64>, nth: u64) -> Result<Duration, StoreError> {
        let every = self.pace.every;
        let duty = Duty::inbox(&self.db, &self.consumer, me.to_owned(), LEASE)?;
        let look = duty.look().await?;
        let wait = look.due_in.max(look.held_for);
        if !wait.is_zero() {
            let is_mine = *mine == Some(look.fence);
            return Ok(if is_mine { wait } else { next_look(wait, every, look.live, me, nth) });
        }
        let Some(term) = duty.claim(&look).await? else { return Ok(next_look(every, every, look.live, me, nth)) };
        *mine = Some(term.fence);
        let work = Work::Inbox { consumer: self.consumer.to_string(), horizon_ms: retention_millis(self.horizon) };
        let mut before = 0;
        let counter = &self.counter;
        let ended = pass(&term, &work, self.pace, &mut self.pauses, |progress| {
            counter.cleaned(progress.deleted - before);
            before = progress.deleted;
        })
        .await;
        if !matches!(ended, Ok(Ended::Lost)) {
            term.finish(if matches!(ended, Ok(Ended::Stopped)) { Duration::ZERO } else { every }).await?;
        }
        match ended {
            Err(Failure::Store(error)) => Err(error),
            // There is no archive of an inbox.
            Ok(_) | Err(Failure::Sink(_)) => Ok(every),
        }
    }
}

/// As long as nobody can tell whether this one still lives.
const LEASE: Duration = Duration::from_secs(30);
