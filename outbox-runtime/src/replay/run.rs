//! One run of a replay: read a page, send it, save how far it is.

use std::{pin::pin, sync::Arc, time::Duration};

use tokio::{sync::watch, time::Instant};

use super::{
    Gaps, NamedEvent, Outcome, Progress, Replay, ReplayError, Selection,
    pace::Pace,
    start::take,
    target::{Beginning, Broken, Target},
};
use crate::{
    backoff::Backoff,
    db::StoreError,
    fault::{FaultPoint, reach},
    store::outbox::{
        replays,
        replays::{Checkpoint, DeferralChange, LogPosition, Predecessor, ReadScope, ReplayState},
    },
};

const PAGE: i64 = 200;

pub(super) struct Run<T> {
    pub(super) replay: Replay<T>,
    pub(super) taken: Checkpoint,
    pub(super) pace: Pace,
    stop: watch::Receiver<bool>,
    /// Until then nobody else takes the replay: by our clock from before the statement, so rather too early.
    ours_until: Instant,
    pub(super) named: Vec<NamedEvent>,
    pub(super) passed: Vec<NamedEvent>,
    held: Vec<(String, String, i64)>,
}

#[derive(PartialEq)]
pub(super) enum Goes {
    On,
    Stops,
}

enum Went {
    ToTheEnd,
    ToPending,
    ToHeld,
    Stopped,
}

pub(super) async fn run<T: Target>(replay: Replay<T>) -> Result<Outcome, ReplayError> {
    if replay.lease <= replay.publish_timeout.saturating_mul(2) {
        return Err(ReplayError::Lease);
    }
    let ours_until = Instant::now() + replay.lease;
    let taken = take(&replay).await?;
    let (pace, stop) = (Pace::new(replay.rate), replay.stop.subscribe());
    let (named, passed, held) = (Vec::new(), Vec::new(), Vec::new());
    let mut run = Run { replay, taken, pace, stop, ours_until, named, passed, held };
    let ended = match run.all().await {
        Err(Broken::Stopped) => Ok(Goes::Stops),
        Err(Broken::Error(error)) => Err(error),
        Ok(goes) => Ok(goes),
    };
    let state = match &ended {
        Ok(Goes::On) => ReplayState::Done,
        Ok(Goes::Stops) => ReplayState::Stopped,
        Err(_) => ReplayState::Failed,
    };
    if !matches!(ended, Err(ReplayError::TakenOver(_)))
        && let Err(error) = run.keep(state).await
    {
        // The first error says more.
        return Err(ended.err().unwrap_or(error));
    }
    let Progress { replay_id, sent, undecodable, rejected, .. } = run.progress();
    let was_stopped = ended? == Goes::Stops;
    let Run { named, passed, held, .. } = run;
    Ok(Outcome { replay_id, sent, undecodable, rejected, named, passed, held, was_stopped })
}

impl<T: Target> Run<T> {
    async fn all(&mut self) -> Result<Goes, Broken> {
        let target = Arc::clone(&self.replay.target);
        let selected = Selection(self.taken.spec.clone());
        let is_under_way = self.taken.sent > 0 || self.taken.pass > 0;
        let beginning =
            Beginning { id: self.taken.id, selected: &selected, is_under_way, instead_of: self.replay.instead_of };
        // Its end was reached, and could not be said.
        if !self.keeping(target.begin(beginning)).await? {
            return Ok(Goes::On);
        }
        // A rebuild has just cleared what was applied up to now, perhaps long after its beginning. What is committed later
        // is parked when it is delivered, or comes after the rebuild.
        if !is_under_way && !replays::refresh_bound(&self.replay.db, &self.taken).await.map_err(ReplayError::from)? {
            return Err(ReplayError::TakenOver(self.taken.id).into());
        }
        if self.log_and_stops().await? == Goes::Stops {
            return Ok(Goes::Stops);
        }
        let id = self.taken.id;
        self.keeping(target.end(id)).await?;
        Ok(Goes::On)
    }

    async fn log_and_stops(&mut self) -> Result<Goes, Broken> {
        if self.taken.pass == 0 {
            if self.log().await? == Goes::Stops {
                return Ok(Goes::Stops);
            }
            self.taken.pass = 1;
            self.keep(ReplayState::Running).await?;
        }
        let mut waits = Backoff::new(Duration::from_millis(20), Duration::from_secs(2));
        loop {
            self.held.clear();
            let (mut is_waiting, mut after) = (false, LogPosition::default());
            loop {
                let stops = replays::list_deferred(&self.replay.db, self.taken.id, &after, PAGE)
                    .await
                    .map_err(ReplayError::from)?;
                let Some(last) = stops.last() else { break };
                after = last.clone();
                for stop in stops {
                    match self.go_on(stop).await? {
                        Went::ToTheEnd | Went::ToHeld => {}
                        Went::ToPending => is_waiting = true,
                        Went::Stopped => return Ok(Goes::Stops),
                    }
                }
            }
            if !is_waiting {
                return Ok(Goes::On);
            }
            self.taken.pass += 1;
            self.keep(ReplayState::Running).await?;
            if self.wait(Instant::now() + waits.next()).await? == Goes::Stops {
                return Ok(Goes::Stops);
            }
        }
    }

    /// The whole selection, aggregate by aggregate, each up to its first pending event.
    async fn log(&mut self) -> Result<Goes, Broken> {
        let mut doubted = None;
        let names = replays::aggregate_types(&self.replay.db).await.map_err(ReplayError::from)?;
        let first = self.taken.spec.first_sequence.unwrap_or(1);
        'pages: loop {
            let after = self.taken.cursor.clone();
            let rows = replays::read(&self.replay.db, &self.taken, &after, ReadScope::All, PAGE)
                .await
                .map_err(ReplayError::from)?;
            let is_last = rows.len() < usize::try_from(PAGE).unwrap_or(usize::MAX);
            let mut left: Option<LogPosition> = None;
            for row in rows {
                if left.as_ref().is_some_and(|place| place.is_same_aggregate(&row.position)) {
                    continue;
                }
                let place = row.position.clone();
                let cursor = &self.taken.cursor;
                // The highest sequence says that the aggregate was left.
                if cursor.is_same_aggregate(&place)
                    && (1..i64::MAX).contains(&cursor.sequence)
                    && self.is_to_be_read_again(cursor.sequence + 1, &place, &mut doubted)?
                {
                    continue 'pages;
                }
                let is_begun = cursor.is_same_aggregate(&place) && cursor.sequence > 0;
                let mut waits = row.is_pending;
                if !is_begun && place.sequence > first {
                    match replays::find_predecessor(&self.replay.db, &place, &names).await.map_err(ReplayError::from)? {
                        // What it did under its former name goes first.
                        Predecessor::Renamed { sorts_later } => {
                            waits |= sorts_later && self.taken.spec.aggregate_type.is_none();
                        }
                        Predecessor::SameTypeOrMissing if self.is_to_be_read_again(first, &place, &mut doubted)? => {
                            continue 'pages;
                        }
                        Predecessor::SameTypeOrMissing => {}
                    }
                }
                if waits {
                    // Past the aggregate: what was behind the pending event may be published by the next look.
                    self.taken.cursor = LogPosition { sequence: i64::MAX, ..place.clone() };
                    self.taken.deferrals.push(DeferralChange::Set(place.clone()));
                    left = Some(place);
                } else {
                    if self.send(row).await? == Goes::Stops {
                        return Ok(Goes::Stops);
                    }
                    self.taken.cursor = place;
                }
            }
            self.keep(ReplayState::Running).await?;
            if is_last {
                return Ok(Goes::On);
            }
        }
    }

    /// One aggregate, from where it was stopped.
    async fn go_on(&mut self, stop: LogPosition) -> Result<Went, Broken> {
        let (mut next, mut doubted) = (stop, None);
        'pages: loop {
            let after = LogPosition { sequence: next.sequence - 1, ..next.clone() };
            let rows = replays::read(&self.replay.db, &self.taken, &after, ReadScope::Aggregate, PAGE)
                .await
                .map_err(ReplayError::from)?;
            let is_last = rows.len() < usize::try_from(PAGE).unwrap_or(usize::MAX);
            if rows.is_empty() {
                self.is_not_missing(&next).await?;
            }
            for row in rows {
                if self.is_to_be_read_again(next.sequence, &row.position, &mut doubted)? {
                    continue 'pages;
                }
                if row.is_pending {
                    if row.is_held {
                        self.held.push((row.position.aggregate_type, row.position.aggregate_id, row.position.sequence));
                    }
                    if self.taken.deferrals.is_empty() {
                        // The stop stands in the table as it is. There may be thousands of these: no more is written than the
                        // lease needs.
                        if self.wait(Instant::now()).await? == Goes::Stops {
                            return Ok(Went::Stopped);
                        }
                    } else {
                        self.keep(ReplayState::Running).await?;
                    }
                    return Ok(if row.is_held { Went::ToHeld } else { Went::ToPending });
                }
                let behind = LogPosition { sequence: row.position.sequence + 1, ..row.position.clone() };
                if self.send(row).await? == Goes::Stops {
                    return Ok(Went::Stopped);
                }
                // Saved with whatever is saved next, so that nothing is counted twice.
                self.taken.deferrals = vec![DeferralChange::Set(behind.clone())];
                next = behind;
            }
            let change = if is_last { DeferralChange::Remove } else { DeferralChange::Set };
            self.taken.deferrals = vec![change(next.clone())];
            self.keep(ReplayState::Running).await?;
            if is_last {
                return Ok(Went::ToTheEnd);
            }
        }
    }

    /// Whether a hole before this event may have been one of the read only, as on `MariaDB`, where an event can be seen before
    /// the one that it follows.
    fn is_to_be_read_again(
        &self,
        wanted: i64,
        found: &LogPosition,
        doubted: &mut Option<LogPosition>,
    ) -> Result<bool, ReplayError> {
        let may_have_holes = self.replay.gaps == Gaps::Accept || Selection(self.taken.spec.clone()).has_holes();
        if may_have_holes || found.sequence == wanted {
            return Ok(false);
        }
        let missing = Some(LogPosition { sequence: wanted, ..found.clone() });
        if *doubted == missing {
            return Err(gap(found, wanted, Some(found.sequence)));
        }
        *doubted = missing;
        Ok(true)
    }

    /// Whether there never was an event in this place.
    async fn is_not_missing(&self, place: &LogPosition) -> Result<(), ReplayError> {
        let selected = &self.taken.spec;
        let is_selected = selected.last_sequence.is_none_or(|last| place.sequence <= last);
        if is_selected
            && self.replay.gaps == Gaps::Refuse
            && !Selection(selected.clone()).has_holes()
            && replays::is_missing(&self.replay.db, place).await?
        {
            return Err(gap(place, place.sequence, None));
        }
        Ok(())
    }

    /// Does work that may take long, and keeps the replay ours meanwhile.
    pub(super) async fn keeping<O>(&mut self, work: impl Future<Output = O>) -> O {
        let mut work = pin!(work);
        let (db, lease) = (&self.replay.db, self.replay.lease);
        let mut renewal = self.ours_until.checked_sub(lease / 2).unwrap_or(self.ours_until);
        loop {
            if let Some(done) = unless_done(renewal, work.as_mut()).await {
                return done;
            }
            let ours_until = Instant::now() + lease;
            // Side by side: the work may have the pool's only connection. What fails is tried again soon.
            let mut renewing = pin!(replays::save(db, &mut self.taken, ReplayState::Running, lease));
            let (done, renewed) = tokio::select! {
                biased;
                done = work.as_mut() => (Some(done), renewing.await),
                renewed = renewing.as_mut() => (None, renewed),
            };
            if matches!(renewed, Ok(true)) {
                self.ours_until = ours_until;
            }
            if let Some(done) = done {
                return done;
            }
            renewal = Instant::now() + if matches!(renewed, Ok(true)) { lease / 2 } else { lease / 8 };
        }
    }

    /// Keeps the replay ours meanwhile, and for a send after it.
    pub(super) async fn wait(&mut self, until: Instant) -> Result<Goes, ReplayError> {
        loop {
            let needed = self.replay.publish_timeout + self.replay.publish_timeout / 2;
            if self.ours_until < Instant::now() + needed {
                self.keep(ReplayState::Running).await?;
            }
            let renewal = self.ours_until.checked_sub(needed).unwrap_or(until);
            if pause_unless_stopped(until.min(renewal), &mut self.stop).await {
                return Ok(Goes::Stops);
            }
            if until <= Instant::now() && self.ours_until > Instant::now() + self.replay.publish_timeout {
                return Ok(Goes::On);
            }
        }
    }

    async fn keep(&mut self, state: ReplayState) -> Result<(), ReplayError> {
        let ours_until = Instant::now() + self.replay.lease;
        reach(FaultPoint::DuringReplay).await.map_err(StoreError::from)?;
        if !replays::save(&self.replay.db, &mut self.taken, state, self.replay.lease).await? {
            return Err(ReplayError::TakenOver(self.taken.id));
        }
        self.ours_until = ours_until;
        self.tell();
        Ok(())
    }

    pub(super) fn tell(&self) {
        if let Some(listener) = &self.replay.listener {
            listener(&self.progress());
        }
    }

    fn progress(&self) -> Progress {
        let count = |count: i64| u64::try_from(count).unwrap_or(0);
        Progress {
            replay_id: self.taken.id,
            sent: count(self.taken.sent),
            undecodable: count(self.taken.undecodable),
            rejected: count(self.taken.rejected),
            pass: count(self.taken.pass),
        }
    }
}

fn gap(LogPosition { aggregate_type, aggregate_id, .. }: &LogPosition, wanted: i64, found: Option<i64>) -> ReplayError {
    let (aggregate_type, aggregate_id) = (aggregate_type.clone(), aggregate_id.clone());
    ReplayError::HistoryGap { aggregate_type, aggregate_id, wanted, found }
}

/// Until the deadline. `true`: somebody has asked to stop.
async fn pause_unless_stopped(deadline: Instant, stop: &mut watch::Receiver<bool>) -> bool {
    tokio::select! {
        biased;
        Ok(_) = stop.wait_for(|stop| *stop) => true,
        () = tokio::time::sleep_until(deadline) => false,
    }
}

/// The outcome of `work`, or `None` at the deadline: it may be waited for again.
async fn unless_done<F: Future + Unpin>(deadline: Instant, work: F) -> Option<F::Output> {
    tokio::time::timeout_at(deadline, work).await.ok()
}
