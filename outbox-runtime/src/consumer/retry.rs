//! Everything that waits: reruns, outages of database and source, and the time of parked events.

mod reader;

use std::{pin::pin, sync::Arc, time::Duration};

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};
use sea_orm::{ConnectionTrait as _, DatabaseConnection};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout_at},
};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

pub(super) use self::reader::Reader;
use super::{
    ConsumeError,
    deliver::Deliver,
    failure::Failure,
    handlers::Dispatch,
    line::Key,
    replayed::{Received, Strictness},
    run::AHEAD,
    settled::{Cause, Failed, Known, LOSSES, Matter, Settled},
    slot::Slot,
};
use crate::{
    backoff::Backoff,
    db::{PROBE, StoreError, is_connection_lost, is_outage, is_transient},
    store::{inbox::ParkReason, migrations::check_inbox},
    telemetry::chain,
};

/// How often a transaction is run again at once after a deadlock or serialization failure.
const RERUNS: usize = 5;
/// Parked events of one aggregate that are taken up before its deliveries have a turn: until then these stay in memory, and
/// too many of them keep the source from being read. More than these can be, or it would never catch up.
const IN_A_ROW: usize = 2 * AHEAD;
/// How many parked aggregates are taken up in one go, beside those in work.
const TAKE: u32 = 64;
/// How long to rely on signals: another program may have parked or released something.
const POLL: Duration = Duration::from_secs(1);
/// A database that says nothing for so long does not answer.
pub(super) const HANGS: Duration = Duration::from_secs(10);
/// The least wait after a look that found nothing although something was due.
const BREATH: Duration = Duration::from_millis(20);

/// The run is to end.
#[derive(Debug)]
pub(crate) enum Halt {
    /// It was asked to.
    Stopped,
    /// It cannot go on.
    Broken(ConsumeError),
}

/// What wakes those who wait.
#[derive(Clone, Debug)]
pub(super) struct Bell {
    stop: watch::Sender<bool>,
    parked: Arc<Notify>,
}

impl Bell {
    pub(super) fn new() -> Self {
        Self::stopped_by(watch::Sender::new(false))
    }

    /// Whoever else has the sender may stop the run.
    pub(super) fn stopped_by(stop: watch::Sender<bool>) -> Self {
        Self { stop, parked: Arc::default() }
    }

    /// Nobody waits any longer.
    pub(super) fn stop(&self) {
        self.stop.send_replace(true);
    }

    pub(super) fn is_stopped(&self) -> bool {
        *self.stop.borrow()
    }

    /// Something that waits for its time has changed.
    pub(super) fn parked(&self) {
        self.parked.notify_one();
    }

    /// Returns when the run is to end.
    pub(super) async fn stopped(&self) {
        // An error would say that the sender is gone, and it is ours.
        let _ = self.stop.subscribe().wait_for(|stop| *stop).await;
    }

    pub(super) async fn pause(&self, delay: Duration) -> Result<(), Halt> {
        tokio::select! {
            () = sleep(delay) => Ok(()),
            () = self.stopped() => Err(Halt::Stopped),
        }
    }
}

pub(super) fn reruns() -> ExponentialBackoff {
    let (first, longest) = (Duration::from_millis(5), Duration::from_millis(200));
    ExponentialBuilder::new().with_min_delay(first).with_max_delay(longest).with_max_times(RERUNS).with_jitter().build()
}

fn outage() -> Backoff {
    Backoff::new(Duration::from_millis(50), Duration::from_secs(5))
}

pub(super) fn refusals() -> Backoff {
    Backoff::new(Duration::from_millis(100), Duration::from_secs(30))
}

/// Asks until the database answers; an error that it gives while it takes other work is an answer.
pub(super) async fn answered<T, F>(
    db: &DatabaseConnection,
    bell: &Bell,
    work: impl Fn() -> F,
) -> Result<Result<T, StoreError>, Halt>
where
    F: Future<Output = Result<T, StoreError>>,
{
    let (mut rerun_delays, mut outage_delays) = (reruns(), outage());
    loop {
        let error = match work().await {
            Ok(done) => return Ok(Ok(done)),
            Err(error) => error,
        };
        let backend = db.get_database_backend();
        let is_transient = error.database_error().is_some_and(|error| is_transient(backend, error));
        if is_transient && let Some(delay) = rerun_delays.next() {
            bell.pause(delay).await?;
        } else if is_transient || error.database_error().is_some_and(is_outage) {
            wait_out(bell, &mut outage_delays, error).await?;
        } else {
            return Ok(Err(error));
        }
    }
}

/// The answer of a call, if it comes in time.
pub(super) async fn in_time<T>(until: Instant, call: impl Future<Output = T>) -> Option<T> {
    timeout_at(until, call).await.ok()
}

impl<H: Dispatch> Deliver<H> {
    /// Checks the schema version and the tables, and retries events that were parked for their newer version.
    pub(super) async fn open(&self, bell: &Bell) -> Result<(), Halt> {
        self.surely(bell, || check_inbox(&self.db)).await?;
        self.surely(bell, || self.inbox.rebuild_lock.ensure_exists(&self.db)).await?;
        if H::CALLS {
            let effects = self.inbox.effects(Uuid::nil());
            self.surely(bell, || effects.get(&self.db, (0, ""))).await?;
        }
        self.surely(bell, || self.inbox.parked.reschedule_on_startup(&self.db)).await
    }

    /// Does work of the consumer's own, however long the database takes to come back.
    pub(super) async fn surely<T, F>(&self, bell: &Bell, work: impl Fn() -> F) -> Result<T, Halt>
    where
        F: Future<Output = Result<T, StoreError>>,
    {
        answered(&self.db, bell, work).await?.map_err(|error| Halt::Broken(ConsumeError::Tables(error)))
    }

    /// Settles an event of the log. What would be parked as failed is given back instead, where the replay is strict.
    pub(super) async fn settle_replayed(
        &self,
        matter: &Matter,
        strict: Strictness,
        bell: &Bell,
    ) -> Result<Received, Halt> {
        let (mut rerun_delays, mut outage_delays) = (reruns(), outage());
        let (mut known, mut lost) = (Known::Nothing, 0);
        loop {
            let undone = match self.settle(matter, &mut known, bell).await {
                Ok(settled) => {
                    self.counter.count_replayed(&settled);
                    return Ok(Received::of(settled, known));
                }
                Err(undone) => undone,
            };
            if undone.is_transient
                && let Some(delay) = rerun_delays.next()
            {
                bell.pause(delay).await?;
                continue;
            }
            match undone.cause.judged(&mut lost) {
                Cause::Event(event) if event.failure.wants_upgrade() => known = Known::Failed(event),
                Cause::Event(Failed { failure: Failure::Decode(error), .. }) if strict.undecodable => {
                    return Ok(Received::Undecodable(error));
                }
                Cause::Event(Failed { failure: Failure::Handler(error), .. }) if strict.failed => {
                    return Ok(Received::Failed(error));
                }
                Cause::Event(event) => known = Known::Failed(event),
                Cause::Elsewhere(wait) => bell.pause(look_again(wait)).await?,
                Cause::Calls(_) => {}
                Cause::Halt(halt) => return Err(halt),
                Cause::Store(error) | Cause::Lost(_, error) => {
                    known = Known::Nothing;
                    if !undone.is_transient && !error.is_closed() && !error.database_error().is_some_and(is_outage) {
                        return Ok(Received::Refused(error));
                    }
                    wait_out(bell, &mut outage_delays, error).await?;
                }
            }
        }
    }

    /// Settles, however long the database takes to come back. What it refuses while it takes others waits aside.
    pub(super) async fn settle_surely(
        &self,
        matter: &Matter,
        bell: &Bell,
        slot: &mut Slot<'_>,
    ) -> Result<Settled, Halt> {
        let (mut rerun_delays, mut outage_delays, mut refusal_delays) = (reruns(), outage(), refusals());
        let (mut known, mut lost, mut hung_up) = (Known::Nothing, 0, 0);
        loop {
            let undone = match self.settle(matter, &mut known, bell).await {
                Ok(settled) => {
                    self.counter.count(&settled);
                    if matches!(settled, Settled::Parked { reason: ParkReason::Failing, .. }) {
                        bell.parked();
                    }
                    return Ok(settled);
                }
                Err(undone) => undone,
            };
            if undone.is_transient
                && let Some(delay) = rerun_delays.next()
            {
                bell.pause(delay).await?;
                continue;
            }
            match undone.cause.judged(&mut lost) {
                Cause::Event(event) => known = Known::Failed(event),
                Cause::Elsewhere(wait) => slot.step_aside(bell, bell.pause(look_again(wait))).await?,
                Cause::Calls(_) => {}
                Cause::Halt(halt) => return Err(halt),
                Cause::Store(error) | Cause::Lost(_, error) => {
                    // If the attempt could not be written down, the outage may have been its reason: none is burnt.
                    known = Known::Nothing;
                    let is_away = error.database_error().is_some_and(is_outage);
                    // One that hangs up and answers others at once does so because of this one: it may be too large for it.
                    let is_connection_lost = error.database_error().is_some_and(is_connection_lost);
                    hung_up = if is_connection_lost && self.answers().await { hung_up + 1 } else { 0 };
                    if undone.is_transient || error.is_closed() || is_away && hung_up < LOSSES {
                        wait_out(bell, &mut outage_delays, error).await?;
                    } else {
                        self.counter.refused(matter, &error);
                        drop(error);
                        slot.step_aside(bell, bell.pause(refusal_delays.next())).await?;
                    }
                }
            }
        }
    }

    async fn answers(&self) -> bool {
        self.db.execute_unprepared(PROBE).await.is_ok()
    }

    /// Applies what is parked of the aggregate as far as it is due and in sequence. `Some`: there is more.
    pub(super) async fn follow(&self, key: Key, bell: &Bell, slot: &mut Slot<'_>) -> Result<Option<Key>, Halt> {
        let matter = Matter::Parked(key.clone());
        // What is left at a stop is due in the table: the next run takes it up.
        for _ in 0..IN_A_ROW {
            if bell.is_stopped() || !self.settle_surely(&matter, bell, slot).await?.more() {
                return Ok(None);
            }
        }
        Ok(Some(key))
    }

    /// Waits until aggregates have a parked event whose time has come. `all_busy`: those found last time are in
    /// work already, so there is no hurry. `in_work`: so many may be found that are in work. Ends with none once `end` says so,
    /// after the statement under way: one that is cut off may leave its connection out of step, on `MariaDB`.
    pub(super) async fn due(&self, bell: &Bell, end: &CancellationToken, all_busy: bool, in_work: usize) -> Vec<Key> {
        let most = TAKE.saturating_add(u32::try_from(in_work).unwrap_or(u32::MAX));

        let mut wait = if all_busy { POLL } else { Duration::ZERO };
        // More may be due where something was. The time of the next costs a look at all that have one.
        let mut is_likely = true;
        loop {
            let is_over = tokio::select! {
                biased;
                () = end.cancelled() => true,
                () = sleep(wait) => false,
                () = bell.parked.notified() => false,
            };
            if is_over {
                return Vec::new();
            }
            let mut looking = pin!(self.look(BREATH, most, std::mem::take(&mut is_likely)));
            let looked = if let Some(looked) = in_time(Instant::now() + HANGS, &mut looking).await {
                looked
            } else {
                self.counter.cut_off(true);
                tokio::select! {
                    looked = looking => looked,
                    () = end.cancelled() => return Vec::new(),
                }
            };
            self.counter.cut_off(looked.is_err());
            wait = match looked {
                Ok(Look::Due(keys)) => return keys,
                Ok(Look::Wait(wait)) => wait.min(POLL),
                Err(error) => {
                    let cause = chain(&error);
                    tracing::warn!(cause, "parked events could not be read, trying again");
                    drop(cause);
                    POLL
                }
            };
        }
    }

    async fn look(&self, least: Duration, most: u32, is_likely: bool) -> Result<Look, StoreError> {
        if self.counter.is_kept_out() && self.inbox.rebuild_lock.requested_by(&self.db).await?.is_none() {
            self.counter.kept_out(None);
        }
        if is_likely {
            let keys = self.inbox.parked.due_aggregates(&self.db, most).await?;
            if !keys.is_empty() {
                return Ok(Look::Due(keys));
            }
        }
        let wait = match self.inbox.parked.next_due(&self.db).await? {
            Some(wait) if wait.is_zero() => Duration::ZERO,
            Some(wait) => return Ok(Look::Wait(wait)),
            None => return Ok(Look::Wait(POLL)),
        };
        let keys = self.inbox.parked.due_aggregates(&self.db, most).await?;
        Ok(if keys.is_empty() { Look::Wait(wait.max(least)) } else { Look::Due(keys) })
    }
}

/// When to look whether another run has come to its end, which may take it so long.
fn look_again(wait: Duration) -> Duration {
    wait.clamp(Duration::from_millis(10), Duration::from_millis(250))
}

enum Look {
    Due(Vec<Key>),
    Wait(Duration),
}

async fn wait_out(bell: &Bell, delays: &mut Backoff, error: StoreError) -> Result<(), Halt> {
    if error.is_closed() {
        return Err(Halt::Broken(ConsumeError::Closed(error)));
    }
    let cause = chain(&error);
    tracing::error!(cause, "the database refuses the consumer's work: nothing is acknowledged until it takes it");
    drop(cause);
    bell.pause(delays.next()).await
}
