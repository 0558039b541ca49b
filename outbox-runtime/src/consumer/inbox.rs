//! The statements that run before and after a handler.
//!
//! [`InboxTx::plan`] takes the locks and completes any work item that needs no handler. Otherwise it returns the event
//! to apply. Deliveries, retries and rebuilds are all recorded by [`InboxTx::record`]. The only shortcuts are
//! PostgreSQL's fast path and batches, for live events that are next in sequence.

use std::{collections::HashSet, panic::AssertUnwindSafe, sync::Arc, time::Duration};

use futures_util::future::{BoxFuture, FutureExt as _};
use sea_orm::{DbErr, SqlErr, TransactionSession as _};
use tokio::time::timeout;
use uuid::Uuid;

use super::{
    config::{Config, Gap, GapAction, OrderPolicy},
    delivery::Delivery,
    error::{ConsumerError, permanent},
    instance::Instance,
    memory::Reservation,
    ordering::{self, Arrival, DeliveryDecision, RetryDecision},
    retry::{park_state_after, park_state_after_waiting, try_with_retry, with_retry},
    timeout::{timed_out, with_pool_hint},
    types::{
        AggregateKey, AttemptError, AttemptInfo, Continuity, DeliveryOrigin, FailedAttempt, Failure, Halt, Mode,
        Outcome, PriorAttempt, RebuildPass, WorkItem, is_history, key_of,
    },
};
use crate::{
    db::{HistoryScope, StoreError, Tx, default_options, is_outage},
    event::{
        BACKFILL, Envelope, EventContext, REDELIVERY_HEADER, REPLAY_HEADER, SKIPPED_EVENT, SPLIT_HEADER, is_erasure,
    },
    fault::{Mutation, is_mutated},
    notify::signal,
    store::{
        inbox::{
            FastPath, Inbox, ParkReason, ParkState, ParkedEntry, PositionLock,
            batch::EventRange,
            history::{Mark, Standing, Withheld, withhold},
            rebuild::SharedLock,
        },
        migrations::{Schema, check_inbox, check_outbox, pin_schemas},
        outbox::{
            append::{NewEvent, append},
            timers,
        },
        quarantine::INCOMPLETE_HISTORY,
        stats::{database, doctor},
    },
    telemetry::chain,
    transport::StartFrom,
};

const CONTENDED_LOCK_DELAY: Duration = Duration::from_millis(100);

const MAY_HAVE_EXPIRED: &str = "this event is older than `inbox_retention`, so it may be a duplicate; retry it if it \
                                was never delivered before, and skip it otherwise";

/// Makes an event due as soon as the rebuild ends. No event is eligible for a retry before then.
const BLOCKED_BY_REBUILD: ParkState =
    ParkState { reason: ParkReason::BehindParked, attempts: 0, retry_after: Some(Duration::ZERO), error: None };

/// The work that remains in a transaction after [`InboxTx::plan`].
pub(super) enum Plan {
    Commit(Outcome),
    Apply(ReadyEvent),
    Retry(ParkedRetry),
}

/// An event that can be passed to the handlers after [`InboxTx::record`]. Its position is locked.
pub(super) struct ReadyEvent {
    pub(super) event: Arc<Envelope>,
    pub(super) attempt: u32,
    pub(super) mode: Mode,
    /// Whether a rebuild applies the event.
    pub(super) is_rebuild: bool,
    /// The aggregate's position before this event.
    position: i64,
    via: ReadyVia,
    /// The live delivery of an event that a rebuild applies as history, to be parked again once that is recorded.
    live_copy: Option<Box<(Envelope, ParkState)>>,
}

impl ReadyEvent {
    pub(super) fn continuity(&self, join_mid_stream: bool) -> Continuity {
        if self.event.context.is_foreign() || self.mode == Mode::Completion {
            return Continuity::Next;
        }
        ordering::continuity(self.position, self.event.context.aggregate_sequence, join_mid_stream)
    }

    /// Returns whether an erasure's marker can be applied before this event. Otherwise, applying the marker clears the
    /// event's steps. With ordering, the position can pass an event through history, a reconciler or a join.
    pub(super) fn can_be_overtaken(&self, config: &Config) -> bool {
        let accepts_gap =
            matches!(config.order, OrderPolicy::Reconcile(_)) || (config.join_mid_stream && self.position == 0);
        // A parked event blocks the marker.
        let can_be_passed = accepts_gap && !matches!(self.via, ReadyVia::Parked { .. });
        (!config.is_ordered() || self.mode == Mode::Completion || can_be_passed) && !self.event.context.is_foreign()
    }

    /// With ordering, only a reconciler can admit an event that is out of order.
    fn is_reconciled(&self, config: &Config) -> bool {
        config.is_ordered() && self.continuity(config.join_mid_stream) == Continuity::OutOfOrder
    }
}

/// How an event became ready, which determines the statements needed to record it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadyVia {
    /// The event is already recorded.
    FastPath,
    Delivered {
        has_blocked_events: bool,
    },
    /// Only a parked event can be live although history has marked it, because a rebuild left it to the consumer.
    Parked {
        is_marked: bool,
    },
}

/// A parked event that is ready for another attempt.
pub(super) struct ParkedRetry {
    pub(super) ready: ReadyEvent,
    /// Whether the transaction contains a reconciler's writes, which must not commit unless the event is applied.
    pub(super) is_reconciled: bool,
    info: AttemptInfo,
    previous_reason: Option<ParkReason>,
    age: Duration,
    _memory: Reservation,
}

/// The result of [`InboxTx::record`].
pub(super) struct Recorded {
    pub(super) is_duplicate: bool,
    pub(super) more_due: bool,
}

/// Checks the schema, settings and privileges, and reschedules parked events that this deployment may be able to apply.
///
/// Returns the inbox ID.
pub(super) fn initialize(instance: &Instance, has_effects: bool) -> BoxFuture<'_, Result<String, Halt>> {
    Box::pin(async move {
        let Instance { db, store, .. } = instance;
        let inbox_id = with_retry(instance, || check_inbox(db)).await?;
        let _ = instance.schemas.set(with_retry(instance, || pin_schemas(db)).await?);
        instance.status.set_database(with_retry(instance, || database::label(db)).await?);
        with_retry(instance, || Schema::Inbox.check_settings(db)).await?;
        with_retry(instance, || doctor::check_consumer_privileges(db)).await?;
        with_retry(instance, || store.rebuild_lock.ensure_exists(db)).await?;
        if has_effects {
            let journal = store.effects(Uuid::nil());
            with_retry(instance, || journal.get(db, "")).await?;
        }
        for saga in &instance.sagas {
            let outbox = try_with_retry(instance, || check_outbox(db)).await?;
            outbox.map_err(|error| Halt::Fatal(ConsumerError::SagaOutbox(error)))?;
            with_retry(instance, || saga.initialize(db)).await?.map_err(Halt::Fatal)?;
        }
        if instance.config.join_mid_stream {
            with_retry(instance, || store.parked.reschedule_initial_gaps(db)).await?;
        }
        with_retry(instance, || store.parked.reschedule_on_startup(db)).await?;
        Ok(inbox_id)
    })
}

/// A consumer's inbox, accessed through one transaction or savepoint.
#[derive(Clone, Copy)]
pub(super) struct InboxTx<'a> {
    instance: &'a Instance,
    store: &'a Inbox,
    tx: &'a Tx,
}

impl<'a> InboxTx<'a> {
    pub(super) fn new(instance: &'a Instance, tx: &'a Tx) -> Self {
        Self { instance, store: &instance.store, tx }
    }

    /// Locks the item's aggregate and decides how to proceed.
    ///
    /// A failure in `prior` is recorded in place of a new attempt, unless the event has been resolved in the meantime.
    pub(super) fn plan(self, item: &'a WorkItem, prior: &'a PriorAttempt) -> BoxFuture<'a, Result<Plan, AttemptError>> {
        let failed = prior.failed();
        let planning: BoxFuture<'a, Result<Plan, AttemptError>> = match item {
            WorkItem::Delivery(event, DeliveryOrigin::Rebuild { id, accept_gaps, pass }) => {
                Box::pin(self.plan_rebuild(event, *id, *accept_gaps, *pass, failed))
            }
            WorkItem::Delivery(event, origin) => Box::pin(self.plan_delivery(event, *origin, failed)),
            WorkItem::Parked(key) => Box::pin(self.plan_parked(key, failed)),
        };
        let Some(attempted) = prior.event() else { return planning };
        Box::pin(async move {
            let plan = planning.await?;
            // No lock was held since the attempt was planned, so another instance may have applied an erasure.
            if matches!(plan, Plan::Commit(_)) {
                self.store.erasures.clear_attempt(self.tx, attempted).await?;
            }
            Ok(plan)
        })
    }

    /// Records an event as processed, advances the position and unblocks the next parked event.
    ///
    /// This must precede the handler. If the handler ignored a failed statement, these statements would fail too, and
    /// the error would be attributed to the database.
    pub(super) fn record(self, ready: &'a ReadyEvent) -> BoxFuture<'a, Result<Recorded, AttemptError>> {
        Box::pin(async move {
            if ready.via == ReadyVia::FastPath {
                return Ok(Recorded { is_duplicate: false, more_due: false });
            }
            let Self { instance, store, tx } = self;
            let (key, event_id, sequence) = identify(&ready.event);
            let is_marker = ready.event.event_type == SKIPPED_EVENT;
            let is_new = if ready.mode == Mode::Completion {
                true
            } else if is_mutated(Mutation::SeparateInboxCommit) {
                let separate = Tx::open(&instance.db, default_options(&instance.db)).await?;
                let is_new = store.processed.insert(&separate, event_id, is_marker).await?;
                separate.finish().await?;
                is_new
            } else {
                self.retry_if_duplicate(store.processed.insert(tx, event_id, is_marker).await)?
            };
            if matches!(ready.via, ReadyVia::Parked { .. }) {
                store.parked.remove(tx, event_id).await?;
            }
            if let Some((copy, state)) = ready.live_copy.as_deref() {
                self.retry_if_duplicate(store.parked.insert(tx, copy, state).await)?;
            }
            // Without ordering, the position may already be past this event. A duplicate of a skipped foreign event
            // must not set one, because that would prevent rebuilds.
            if sequence > ready.position && (is_new || !ready.event.context.is_foreign()) {
                store.positions.advance(tx, &key, sequence).await?;
            }
            if instance.config.is_ordered() && ready.continuity(instance.config.join_mid_stream) == Continuity::Joined {
                store.positions.join(tx, &key, sequence).await?;
            }
            let more_due = match ready.via {
                // Without ordering, any other parked event may be due.
                ReadyVia::Parked { .. } if !instance.config.is_key_ordered(&key) => true,
                ReadyVia::Parked { .. } | ReadyVia::Delivered { has_blocked_events: true } => {
                    store.parked.unblock_head(tx, &key, sequence.max(ready.position)).await?
                }
                ReadyVia::FastPath | ReadyVia::Delivered { has_blocked_events: false } => false,
            };
            Ok(Recorded { is_duplicate: !is_new, more_due })
        })
    }

    /// Updates the event's mark, and makes saves withhold their events if it is history. For a completion, stores the
    /// events that were withheld. For an erasure, clears the copies of earlier events.
    pub(super) fn before_handlers(
        self,
        ready: &'a ReadyEvent,
        delivery: &'a Delivery,
    ) -> BoxFuture<'a, Result<(), AttemptError>> {
        Box::pin(async move {
            let Self { instance, store, tx } = self;
            let event_id = ready.event.context.event_id;
            // If the erasure was parked, earlier events may have stored errors and responses since it arrived.
            if is_erasure(&ready.event) {
                store.erasures.apply(tx, &ready.event).await?;
            }
            if is_history(&ready.event)
                && !instance.config.emit_during_replay
                && !is_mutated(Mutation::HistoryEmitsEvents)
            {
                tx.enter_history(self.history_scope(event_id));
            }
            match ready.mode {
                Mode::History => {
                    let mark = (ready.event.event_type != SKIPPED_EVENT).then_some(Mark::Owed);
                    // A reconciled event is already marked, together with what the reconciler emitted.
                    if mark.is_none() || !ready.is_reconciled(&instance.config) {
                        store.history.set(tx, event_id, mark).await?;
                    }
                }
                Mode::Live if ready.via == (ReadyVia::Parked { is_marked: true }) => {
                    store.history.set(tx, event_id, None).await?;
                }
                Mode::Completion => {
                    if let Err(failure) = self.store_withheld(delivery).await {
                        return Err(AttemptError::failed(AttemptInfo::new(&ready.event, ready.attempt), failure));
                    }
                    store.history.set(tx, event_id, None).await?;
                }
                Mode::Live | Mode::Repeat | Mode::Duplicate => {}
            }
            Ok(())
        })
    }

    /// Records the responses that the handlers of history asked for too early.
    pub(super) fn after_handlers(
        self,
        ready: &'a ReadyEvent,
        delivery: &'a Delivery,
    ) -> BoxFuture<'a, Result<(), AttemptError>> {
        Box::pin(async move {
            let missed = if ready.mode == Mode::History { delivery.take_missed_responses() } else { Vec::new() };
            // The commit reports a transaction that is already known to have failed.
            if !missed.is_empty() && self.tx.check_committable().await.is_ok() {
                let scope = self.history_scope(ready.event.context.event_id);
                withhold(self.tx, &scope, &missed).await?;
            }
            Ok(())
        })
    }

    fn history_scope(self, event_id: Uuid) -> HistoryScope {
        HistoryScope { consumer: Arc::clone(&self.instance.name), event_id }
    }

    /// Appends the events that the handlers emitted for history. An error counts as theirs, like one from a save.
    async fn store_withheld(self, delivery: &Delivery) -> Result<(), Failure> {
        let withheld = self.store.history.withheld(self.tx, delivery.event_id()).await;
        let mut events = Vec::new();
        for item in withheld.map_err(|error| Failure::Handler(Box::new(error)))? {
            match item {
                Withheld::Timer(owner, change) => {
                    timers::apply(self.tx, &owner, &change).await.map_err(|error| Failure::Handler(Box::new(error)))?;
                }
                Withheld::Event(event) => events.push(NewEvent::from(*event)),
                Withheld::Response(step) if !delivery.has_response(&step) => {}
                Withheld::Response(..) | Withheld::TimerList | Withheld::Erasure => {
                    return Err(Failure::from_handler(permanent(INCOMPLETE_HISTORY)));
                }
            }
        }
        if !events.is_empty() {
            append(self.tx, &events).await.map_err(|error| Failure::Handler(Box::new(error)))?;
            self.tx.on_commit(signal::committed);
        }
        Ok(())
    }

    /// Reschedules or quarantines a parked event after a failed attempt.
    pub(super) fn record_failure(
        self,
        retry: ParkedRetry,
        failure: &'a Failure,
    ) -> BoxFuture<'a, Result<Outcome, AttemptError>> {
        let ParkedRetry { ready, info, previous_reason, age, .. } = retry;
        let info = AttemptInfo::new(&ready.event, info.attempt);
        let state = park_state_after_waiting(failure, info.attempt, age, &self.instance.config);
        Box::pin(async move {
            self.store.parked.update(self.tx, info.event_id, &state).await?;
            self.clear_late_error(&ready).await?;
            // The attempt's clearing was rolled back, and an operator may now skip the marker.
            if is_erasure(&ready.event) {
                Box::pin(self.store.erasures.apply(self.tx, &ready.event)).await?;
            }
            let is_failure = !matches!(state.reason, ParkReason::NewerVersion | ParkReason::Unavailable);
            if state.reason == ParkReason::NewerVersion && previous_reason == Some(ParkReason::NewerVersion) {
                return Ok(Outcome::Unchanged);
            }
            Ok(Outcome::Parked { info, reason: state.reason, is_new: false, is_failure, error: state.error })
        })
    }

    /// Records each group of consecutive events that continues its aggregate's sequence as processed, and clears the
    /// other groups. Clears all groups during a rebuild.
    pub(super) fn record_batch(self, groups: &'a mut [Vec<Arc<Envelope>>]) -> BoxFuture<'a, Result<(), StoreError>> {
        let range = |events: &Vec<Arc<Envelope>>| {
            let (first, last) = (events.first()?, events.last()?);
            Some(EventRange {
                key: key_of(first),
                after: first.context.aggregate_sequence.saturating_sub(1),
                last: last.context.aggregate_sequence,
                event_ids: events.iter().map(|event| event.context.event_id).collect(),
            })
        };
        let ranges: Vec<EventRange> = groups.iter().filter_map(range).collect();
        Box::pin(async move {
            let mut recorded = HashSet::new();
            if self.store.positions.has_fast_path() || self.try_share_rebuild_lock().await? {
                recorded = self.store.batches.record(self.tx, &ranges).await?;
            }
            if !recorded.is_empty() {
                self.instance.status.set_blocked_by_rebuild(None);
            }
            for (events, range) in groups.iter_mut().filter(|events| !events.is_empty()).zip(&ranges) {
                if !recorded.contains(&range.key) {
                    events.clear();
                }
            }
            Ok(())
        })
    }

    async fn plan_delivery(
        self,
        event: &Arc<Envelope>,
        origin: DeliveryOrigin,
        failed: Option<&FailedAttempt>,
    ) -> Result<Plan, AttemptError> {
        let is_ordered = self.instance.config.is_ordered() && !event.context.is_foreign();
        if origin == DeliveryOrigin::Source
            && is_ordered
            && failed.is_none()
            && !is_history(event)
            && event.event_type != SKIPPED_EVENT
            && !is_mutated(Mutation::SeparateInboxCommit)
            && let Some(plan) = self.try_fast_path(event).await?
        {
            return Ok(plan);
        }
        if !self.try_share_rebuild_lock().await? {
            return Ok(Plan::Commit(self.park(event, BLOCKED_BY_REBUILD).await?));
        }
        let arrival = self.lock_arrival(event, origin, is_ordered, failed).await?;
        let Arrival { position, sequence, mode, head, .. } = arrival;
        let via = ReadyVia::Delivered { has_blocked_events: head.is_some() };
        let decision = ordering::decide(&arrival);
        // An erasure that has overtaken this event has either advanced the position or is parked.
        let may_be_erased = matches!(decision, DeliveryDecision::Apply | DeliveryDecision::Gap)
            && (sequence <= position || head.is_some());
        let erased = if may_be_erased { self.store.erasures.erased_copy(self.tx, event).await? } else { None };
        let copy = erased.map_or_else(|| Arc::clone(event), Arc::new);
        let ready = ReadyEvent { event: copy, attempt: 1, mode, is_rebuild: false, position, via, live_copy: None };
        // A direct redelivery lists such events as stale instead.
        if is_ordered
            && origin == DeliveryOrigin::Source
            && mode != Mode::Completion
            && matches!(decision, DeliveryDecision::Apply | DeliveryDecision::Gap | DeliveryDecision::Conflict)
            && self.is_omitted(event, position, head.map(|(_, parked)| parked)).await?
        {
            return Ok(Plan::Commit(Outcome::Omitted { info: AttemptInfo::new(event, 0), more_due: false }));
        }
        let reason = match decision {
            DeliveryDecision::Apply => return self.first_attempt(ready, failed).await,
            DeliveryDecision::Duplicate => return Ok(Plan::Commit(Outcome::DUPLICATE)),
            DeliveryDecision::AlreadyParked => return Ok(Plan::Commit(self.merge_with_parked(event).await?)),
            DeliveryDecision::Stale => return Ok(Plan::Commit(Outcome::Stale)),
            DeliveryDecision::MayHaveExpired => ParkReason::Quarantined,
            DeliveryDecision::Conflict => ParkReason::SequenceConflict,
            DeliveryDecision::Blocked => ParkReason::BehindParked,
            DeliveryDecision::Gap => {
                match self.resolve_gap(AttemptInfo::new(event, 1), mode, position, failed).await? {
                    GapAction::Wait => ParkReason::Gap,
                    GapAction::Apply => return self.first_attempt(ready, failed).await,
                    GapAction::Quarantine => {
                        return Ok(Plan::Commit(
                            match self.park(event, gap_quarantine(position, sequence, 0)).await? {
                                Outcome::Parked { info, is_new, error, .. } => {
                                    Outcome::GapQuarantined { info, is_new, error }
                                }
                                duplicate => duplicate,
                            },
                        ));
                    }
                }
            }
        };
        // This retry exists to report the gap. Applying the missing event unblocks this one immediately.
        let retry_after = (reason == ParkReason::Gap).then_some(self.instance.config.gap_alert_after);
        let error = if reason == ParkReason::Quarantined {
            Some(MAY_HAVE_EXPIRED.to_owned())
        } else {
            split_hint(reason, &event.context)
        };
        Ok(Plan::Commit(self.park(event, ParkState { reason, attempts: 0, retry_after, error }).await?))
    }

    /// Returns whether an ordered consumer has chosen to do without an event that is not in its inbox.
    async fn is_omitted(self, event: &Envelope, position: i64, head: Option<i64>) -> Result<bool, DbErr> {
        let (config, sequence) = (&self.instance.config, event.context.aggregate_sequence);
        let is_replayed = is_history(event) || event.context.headers.contains_key(REDELIVERY_HEADER);
        if sequence > position {
            // A join is only recorded with its event, which may be parked.
            let joins_at = |head| ordering::continuity(position, head, config.join_mid_stream) == Continuity::Joined;
            return Ok(is_replayed && head.is_some_and(|head| sequence < head && joins_at(head)));
        }
        if is_history(event) {
            return Ok(true);
        }
        // Any other copy is late, unless the subscription began after the relay had first published it.
        let may_predate = is_replayed || config.start_from == StartFrom::Now;
        Ok(may_predate && self.store.positions.has_joined_after(self.tx, &key_of(event), sequence).await?)
    }

    async fn try_fast_path(self, event: &Arc<Envelope>) -> Result<Option<Plan>, DbErr> {
        let (key, event_id, sequence) = identify(event);
        let plan = match self.store.positions.try_fast_path(self.tx, &key, sequence, event_id).await? {
            FastPath::NotTaken => return Ok(None),
            FastPath::Duplicate => Plan::Commit(Outcome::DUPLICATE),
            FastPath::Recorded => {
                let position = sequence.saturating_sub(1);
                Plan::Apply(ReadyEvent {
                    event: Arc::clone(event),
                    attempt: 1,
                    mode: Mode::Live,
                    is_rebuild: false,
                    position,
                    via: ReadyVia::FastPath,
                    live_copy: None,
                })
            }
        };
        self.instance.status.set_blocked_by_rebuild(None);
        Ok(Some(plan))
    }

    /// Locks the aggregate's position and reads what [`ordering::decide`] needs.
    async fn lock_arrival(
        self,
        event: &Envelope,
        origin: DeliveryOrigin,
        is_ordered: bool,
        failed: Option<&FailedAttempt>,
    ) -> Result<Arrival, AttemptError> {
        let Self { store, tx, .. } = self;
        let (key, event_id, sequence) = identify(event);
        if is_ordered && store.positions.has_fast_path() {
            // Few deliveries miss the fast path, so the extra statement is cheap. Those that do often belong to an
            // aggregate that another instance is retrying.
            self.try_lock_position(&key, failed).await?;
        }
        // Without ordering, the lock only serializes instances that received the same event.
        let mut position = store.positions.lock(tx, &key).await?;
        let head = if is_ordered { store.parked.head(tx, &key).await? } else { store.parked.get(tx, event_id).await? };
        let head = head.map(|head| (head.event_id, head.sequence));
        if is_ordered && origin == (DeliveryOrigin::Redelivery { accept_gaps: true }) && position == 0 && sequence > 1 {
            // No parked event may end up at or below the position.
            position = head.map_or(sequence, |(_, parked)| parked.min(sequence)).max(1) - 1;
            store.positions.advance(tx, &key, position).await?;
            store.positions.join(tx, &key, position + 1).await?;
            store.parked.unblock_head(tx, &key, position).await?;
        }
        // Recording an event detects any other duplicate. One that has failed here is parked instead of recorded, and
        // another instance may have applied it since. One that follows a gap may have been discarded by an operator.
        let may_be_processed = (sequence <= position && !event.context.is_foreign())
            || sequence > position.saturating_add(1)
            || head.is_some_and(|(_, parked)| parked == sequence)
            || (!is_ordered && failed.is_some());
        let standing = if may_be_processed { store.history.standing(tx, event_id).await? } else { Standing::default() };
        let mode = ordering::mode(is_history(event), standing);
        let (config, headers) = (&self.instance.config, &event.context.headers);
        let is_redelivery = headers.contains_key(REDELIVERY_HEADER);
        // A consumer that subscribes again receives the whole log, including what it has forgotten or has joined after.
        let is_backfill = headers.get(REPLAY_HEADER).is_some_and(|replay| replay == BACKFILL);
        let may_be_forgotten = (is_redelivery || is_backfill) && sequence <= position && mode != Mode::Duplicate;
        let is_old = may_be_forgotten && self.may_have_expired(event).await?;
        let is_from_log = matches!(origin, DeliveryOrigin::Redelivery { .. })
            || (is_backfill && (is_old || (config.is_ordered() && config.join_mid_stream)));
        let is_old_redelivery = is_redelivery && is_old;
        Ok(Arrival { event_id, sequence, mode, position, head, is_ordered, is_from_log, is_old_redelivery })
    }

    /// Returns whether cleanup may have deleted the event's inbox row. Another instance, or an earlier release, may
    /// have a shorter retention than this one.
    async fn may_have_expired(self, event: &Envelope) -> Result<bool, DbErr> {
        let occurred_at = event.context.occurred_at;
        Ok(self.instance.config.retention.may_have_expired(occurred_at)
            || Box::pin(self.store.processed.has_expired_since(self.tx, occurred_at)).await?)
    }

    /// Plans an event of a rebuild, which reads the log in sequence and is the only writer of positions.
    ///
    /// A rebuild only applies history. It leaves an event to the running consumer if its live delivery is parked,
    /// unless other events may depend on it or the delivery may be a duplicate. The delivery then remains parked, for
    /// its effects.
    async fn plan_rebuild(
        self,
        event: &Arc<Envelope>,
        rebuild: Uuid,
        accept_gaps: bool,
        pass: RebuildPass,
        failed: Option<&FailedAttempt>,
    ) -> Result<Plan, AttemptError> {
        let Self { instance, store, tx } = self;
        let (key, event_id, sequence) = identify(event);
        let Some(former) = store.rebuild_lock.share_as_owner(tx, rebuild, &key, event_id).await? else {
            return Ok(Plan::Commit(Outcome::Superseded));
        };
        let position = store.positions.lock(tx, &key).await?;
        if sequence <= position {
            return Ok(Plan::Commit(Outcome::DUPLICATE));
        }
        let parked = store.parked.get(tx, event_id).await?;
        let is_from_log = pass == RebuildPass::Log;
        // Clearing reset all reasons, so any other reason comes from an attempt by this rebuild.
        if is_from_log && parked.as_ref().is_some_and(|entry| entry.reason != Some(ParkReason::BehindParked)) {
            return Ok(Plan::Commit(Outcome::DUPLICATE));
        }
        let head = store.parked.first_unprocessed(tx, &key).await?.map(|head| head.sequence);
        let is_blocked = head.is_some_and(|head| head < sequence);
        let mut standing = store.history.standing(tx, event_id).await?;
        let may_have_expired = former.may_have_expired(event);
        let was_omitted = instance.config.start_from == StartFrom::Now && sequence < former.joined_at;
        let parked_copy = parked.as_ref().and_then(|entry| entry.envelope.as_ref().ok());
        let mut live_copy = None;
        if let Some(copy) = parked_copy.filter(|copy| !is_history(copy) && standing.mark != Some(Mark::Delivered)) {
            let mut copy = former.replacement.as_ref().unwrap_or(copy).clone();
            copy.context.headers.remove(REPLAY_HEADER);
            let state = if may_have_expired {
                // If the history has to be parked, it replaces the copy, and this warning is the only record.
                let consumer = &*instance.name;
                tracing::warn!(consumer, %event_id, "parked event may be an expired duplicate; applying it as history");
                let error = Some(MAY_HAVE_EXPIRED.to_owned());
                ParkState { reason: ParkReason::Quarantined, attempts: 0, retry_after: None, error }
            } else if pass == RebuildPass::AllParked
                && ordering::is_next(position, sequence)
                && !is_blocked
                && failed.is_none()
                && !event.context.is_foreign()
            {
                BLOCKED_BY_REBUILD
            } else {
                if former.replacement.is_some() {
                    store.parked.set_envelope(tx, &copy).await?;
                }
                return Ok(Plan::Commit(Outcome::DUPLICATE));
            };
            live_copy = Some(Box::new((copy, state)));
        } else if (may_have_expired || was_omitted)
            && is_from_log
            && standing.mark.is_none()
            && instance.config.is_ordered()
        {
            // No first delivery is owed: the event predates the subscription or the redelivery window.
            standing.mark = Some(Mark::Delivered);
            store.history.set(tx, event_id, standing.mark).await?;
        }
        let event = Arc::new(as_history(former.replacement.unwrap_or_else(|| Envelope::clone(event)), rebuild));
        let predecessor = sequence.saturating_sub(1);
        if !is_blocked && !ordering::is_next(position, sequence) {
            if !accept_gaps {
                return Ok(Plan::Commit(Outcome::MissingPredecessor(position.saturating_add(1))));
            }
            store.positions.advance(tx, &key, predecessor).await?;
        }
        if parked.is_some() {
            store.parked.remove(tx, event_id).await?;
        }
        if is_blocked {
            return Ok(Plan::Commit(self.park(&event, BLOCKED_BY_REBUILD).await?));
        }
        let (mode, via) = (ordering::mode(true, standing), ReadyVia::Delivered { has_blocked_events: head.is_some() });
        let ready = ReadyEvent { event, attempt: 1, mode, is_rebuild: true, position: predecessor, via, live_copy };
        self.first_attempt(ready, failed).await
    }

    /// Plans the first attempt of a delivered event, or parks the event if that attempt has already failed.
    async fn first_attempt(self, ready: ReadyEvent, failed: Option<&FailedAttempt>) -> Result<Plan, AttemptError> {
        let Some(failed) = failed else { return Ok(Plan::Apply(ready)) };
        let state = park_state_after(&failed.failure, 1, &self.instance.config);
        let outcome = self.park(&ready.event, state).await?;
        self.clear_late_error(&ready).await?;
        Ok(Plan::Commit(outcome))
    }

    /// Clears the error that was just stored for an erased event. If the marker has overtaken the event, nothing
    /// else would.
    async fn clear_late_error(self, ready: &ReadyEvent) -> Result<(), DbErr> {
        if !ready.can_be_overtaken(&self.instance.config) {
            return Ok(());
        }
        Box::pin(self.store.erasures.clear_late_error(self.tx, &ready.event)).await
    }

    async fn park(self, event: &Arc<Envelope>, state: ParkState) -> Result<Outcome, StoreError> {
        let Self { store, tx, .. } = self;
        // An erasure must not wait for the events that block it.
        if is_erasure(event) {
            // During a rebuild, the caller does not hold the lock yet.
            store.positions.lock(tx, &key_of(event)).await?;
            store.erasures.apply(tx, event).await?;
        }
        let envelope = store.erasures.erased_copy(tx, event).await?.unwrap_or_else(|| Envelope::clone(event));
        if !self.retry_if_duplicate(store.parked.insert(tx, &envelope, &state).await)? {
            return self.merge_with_parked(event).await;
        }
        let ParkState { reason, attempts, error, .. } = state;
        let info = AttemptInfo::new(event, attempts);
        Ok(Outcome::Parked { info, reason, is_new: true, is_failure: attempts > 0, error })
    }

    /// Handles another copy of a parked event. A live copy turns parked history into a live delivery.
    async fn merge_with_parked(self, event: &Envelope) -> Result<Outcome, StoreError> {
        let Self { store, tx, .. } = self;
        let (key, event_id, _) = identify(event);
        let is_live = |entry: &ParkedEntry| !entry.envelope.as_ref().is_ok_and(is_history);
        if is_history(event) || store.parked.get(tx, event_id).await?.as_ref().is_some_and(is_live) {
            return Ok(Outcome::DUPLICATE);
        }
        // During a rebuild, the caller does not hold the lock yet, and the rebuild may be applying the parked copy.
        store.positions.lock(tx, &key).await?;
        let Some(entry) = store.parked.get(tx, event_id).await? else {
            tx.mark_transient();
            return Err(DbErr::RecordNotInserted.into());
        };
        // The parked envelope is kept, because it may have been repaired.
        if let Ok(mut envelope) = entry.envelope {
            envelope.context.headers.remove(REPLAY_HEADER);
            store.parked.set_envelope(tx, &envelope).await?;
        }
        Ok(Outcome::DUPLICATE)
    }

    /// On MySQL, another transaction can insert the same event concurrently, for example a foreign event that was sent
    /// twice with different subjects. A retry will see its row.
    fn retry_if_duplicate(self, inserted: Result<bool, DbErr>) -> Result<bool, DbErr> {
        if inserted.as_ref().is_err_and(|error| matches!(error.sql_err(), Some(SqlErr::UniqueConstraintViolation(_)))) {
            self.tx.mark_transient();
        }
        inserted
    }

    async fn plan_parked(self, key: &str, failed: Option<&FailedAttempt>) -> Result<Plan, AttemptError> {
        if !self.try_share_rebuild_lock().await? {
            return Ok(Plan::Commit(Outcome::Unchanged));
        }
        // The first read only avoids a needless lock. It must be repeated under the lock.
        if self.next_parked(key, failed).await?.is_none() {
            return Ok(Plan::Commit(Outcome::Unchanged));
        }
        self.try_lock_position(key, failed).await?;
        let position = self.store.positions.lock(self.tx, key).await?;
        let Some(entry) = self.next_parked(key, failed).await? else {
            return Ok(Plan::Commit(Outcome::Unchanged));
        };
        let standing = self.store.history.standing(self.tx, entry.event_id).await?;
        if self.instance.config.is_key_ordered(key) {
            return self.plan_head(key, entry, standing, position, failed).await;
        }
        // A delivery that a rebuild has blocked has not passed `ordering::decide`.
        if entry.reason == Some(ParkReason::BehindParked)
            && entry.sequence <= position
            && matches!(ordering::mode(false, standing), Mode::Live | Mode::Completion)
            && let Ok(event) = &entry.envelope
            && !is_history(event)
            && event.context.headers.contains_key(REDELIVERY_HEADER)
            && self.may_have_expired(event).await?
        {
            let info = AttemptInfo::parked(&entry, entry.attempts.saturating_add(1));
            return Ok(Plan::Commit(self.quarantine(info, MAY_HAVE_EXPIRED.to_owned()).await?));
        }
        self.next_attempt(entry, standing, position, failed).await
    }

    async fn next_parked(self, key: &str, failed: Option<&FailedAttempt>) -> Result<Option<ParkedEntry>, StoreError> {
        if self.instance.config.is_key_ordered(key) {
            self.store.parked.head(self.tx, key).await
        } else if let Some(failed) = failed {
            self.store.parked.get(self.tx, failed.info.event_id).await
        } else {
            self.store.parked.earliest_due(self.tx, key).await
        }
    }

    async fn plan_head(
        self,
        key: &str,
        head: ParkedEntry,
        standing: Standing,
        position: i64,
        failed: Option<&FailedAttempt>,
    ) -> Result<Plan, AttemptError> {
        let Self { store, tx, .. } = self;
        let mode = ordering::mode(head.envelope.as_ref().is_ok_and(is_history), standing);
        if !ordering::is_next(position, head.sequence) && mode == Mode::Duplicate {
            store.parked.remove(tx, head.event_id).await?;
            let more_due = store.parked.unblock_head(tx, key, position).await?;
            return Ok(Plan::Commit(Outcome::Duplicate { more_due }));
        }
        // A completion follows no position, so it only waits for its backoff.
        let follows = if mode == Mode::Completion { head.sequence.saturating_sub(1) } else { position };
        let outcome = match ordering::on_retry(follows, head.sequence, head.reason, head.is_due) {
            RetryDecision::Apply => return self.next_attempt(head, standing, position, failed).await,
            RetryDecision::NotDue => Outcome::Unchanged,
            RetryDecision::Conflict => self.resolve_conflict(key, &head, position).await?,
            RetryDecision::Gap => {
                let info = AttemptInfo::parked(&head, head.attempts.saturating_add(1));
                if let Some(failed) = failed
                    && (failed.info.event_id, failed.info.attempt) != (info.event_id, info.attempt)
                {
                    // Another instance or a repair has made the failure obsolete.
                    return Ok(Plan::Commit(Outcome::Unchanged));
                }
                match self.resolve_gap(info, mode, position, failed).await? {
                    GapAction::Apply => return self.next_attempt(head, standing, position, failed).await,
                    GapAction::Wait => self.keep_parked(&head, ParkReason::Gap).await?,
                    GapAction::Quarantine => {
                        let state = gap_quarantine(position, head.sequence, head.attempts);
                        store.parked.update(tx, head.event_id, &state).await?;
                        let info = AttemptInfo::parked(&head, head.attempts);
                        Outcome::GapQuarantined { info, is_new: false, error: state.error }
                    }
                }
            }
        };
        Ok(Plan::Commit(outcome))
    }

    /// Plans the next attempt of a parked event, or records the failure if that attempt has already been made.
    async fn next_attempt(
        self,
        entry: ParkedEntry,
        standing: Standing,
        position: i64,
        failed: Option<&FailedAttempt>,
    ) -> Result<Plan, AttemptError> {
        let attempt = entry.attempts.saturating_add(1);
        let info = AttemptInfo::parked(&entry, attempt);
        let mut envelope = match entry.envelope {
            Ok(envelope) => envelope,
            Err(found) => {
                let error = chain(&StoreError::Corrupt { table: "consumer_parked", found });
                return Ok(Plan::Commit(self.quarantine(info, error).await?));
            }
        };
        let (size, mode) = (envelope.memory_size(), ordering::mode(is_history(&envelope), standing));
        if mode == Mode::Repeat && !is_history(&envelope) {
            // This duplicate arrived during a rebuild, whose ID is no longer known.
            envelope = as_history(envelope, Uuid::nil());
        }
        let via = ReadyVia::Parked { is_marked: standing.mark.is_some() };
        let ready =
            ReadyEvent { event: Arc::new(envelope), attempt, mode, is_rebuild: false, position, via, live_copy: None };
        let is_reconciled = ready.is_reconciled(&self.instance.config);
        let retry = ParkedRetry {
            ready,
            is_reconciled,
            info,
            previous_reason: entry.reason,
            age: entry.age,
            _memory: self.instance.memory.reserve(size),
        };
        let Some(failed) = failed else { return Ok(Plan::Retry(retry)) };
        if !failed.info.matches(&retry.ready.event, attempt) {
            return Ok(Plan::Commit(Outcome::Unchanged));
        }
        Ok(Plan::Commit(self.record_failure(retry, &failed.failure).await?))
    }

    /// Handles a head at or below the position. An omitted event gets here if it was parked for a rebuild.
    async fn resolve_conflict(self, key: &str, head: &ParkedEntry, position: i64) -> Result<Outcome, StoreError> {
        if let Ok(event) = &head.envelope
            && head.attempts == 0
            && self.is_omitted(event, position, None).await?
        {
            self.store.parked.remove(self.tx, head.event_id).await?;
            let more_due = self.store.parked.unblock_head(self.tx, key, position).await?;
            return Ok(Outcome::Omitted { info: AttemptInfo::parked(head, 0), more_due });
        }
        Ok(self.keep_parked(head, ParkReason::SequenceConflict).await?)
    }

    /// Updates a due event that cannot be applied because of a gap or a conflict.
    async fn keep_parked(self, head: &ParkedEntry, reason: ParkReason) -> Result<Outcome, DbErr> {
        // A newly detected gap gets one retry, which reports it. Further retries could not make progress.
        let is_new_reason = head.reason != Some(reason);
        let retry_after = (is_new_reason && reason == ParkReason::Gap).then_some(self.instance.config.gap_alert_after);
        let error = head.envelope.as_ref().ok().and_then(|envelope| split_hint(reason, &envelope.context));
        let state = ParkState { reason, attempts: head.attempts, retry_after, error };
        self.store.parked.update(self.tx, head.event_id, &state).await?;
        let info = AttemptInfo::parked(head, head.attempts);
        Ok(match reason {
            _ if is_new_reason => {
                Outcome::Parked { info, reason, is_new: false, is_failure: false, error: state.error }
            }
            ParkReason::Gap => Outcome::GapOverdue(info),
            _ => Outcome::Unchanged,
        })
    }

    /// Quarantines a parked event that must not be attempted. Uses no attempt and keeps the envelope.
    async fn quarantine(self, info: AttemptInfo, error: String) -> Result<Outcome, DbErr> {
        let (reason, error) = (ParkReason::Quarantined, Some(error));
        let state = ParkState { reason, attempts: info.attempt.saturating_sub(1), retry_after: None, error };
        self.store.parked.update(self.tx, info.event_id, &state).await?;
        Ok(Outcome::Parked { info, reason, is_new: false, is_failure: false, error: state.error })
    }

    /// Applies the order policy to an event that follows a gap.
    async fn resolve_gap(
        self,
        info: AttemptInfo,
        mode: Mode,
        position: i64,
        failed: Option<&FailedAttempt>,
    ) -> Result<GapAction, AttemptError> {
        if ordering::continuity(position, info.sequence, self.instance.config.join_mid_stream) == Continuity::Joined {
            return Ok(GapAction::Apply);
        }
        if !self.instance.config.accepts_producer(&info.producer_id) {
            // The attempt quarantines the event for its producer, which is more useful than a gap.
            return Ok(GapAction::Apply);
        }
        let reconciler = match &self.instance.config.order {
            OrderPolicy::Ordered | OrderPolicy::Ignore => return Ok(GapAction::Wait),
            OrderPolicy::Reject => return Ok(GapAction::Quarantine),
            OrderPolicy::Reconcile(reconciler) => reconciler,
        };
        if failed.is_some_and(|failed| failed.info.event_id == info.event_id) {
            // The reconciler or the handler has already failed. Proceed, so that the caller records that attempt.
            return Ok(GapAction::Apply);
        }
        let gap = Gap {
            producer_id: info.producer_id.clone(),
            aggregate_type: info.aggregate_type.clone(),
            aggregate_id: info.aggregate_id.clone(),
            last_applied: position,
            found: info.sequence,
        };
        let savepoint = self.tx.savepoint().await?;
        if mode == Mode::History {
            self.store.history.set(&savepoint, info.event_id, Some(Mark::Owed)).await?;
        }
        if matches!(mode, Mode::History | Mode::Repeat) && !self.instance.config.emit_during_replay {
            savepoint.enter_history(self.history_scope(info.event_id));
        }
        // The async block also catches a panic that occurs before the callback returns its future.
        let call = async {
            let interrupted = savepoint.discard_on_interrupt();
            let result = savepoint.locks().enclose(reconciler.call(gap, &savepoint)).await;
            interrupted.disarm();
            result
        };
        let call = AssertUnwindSafe(call).catch_unwind();
        let _handler = self.instance.quota.handler_guard();
        let Ok(result) = timeout(self.instance.config.handler_timeout, call).await else {
            let failure = timed_out(self.instance, &info, Some(&savepoint)).await;
            return Err(AttemptError::failed(info, failure));
        };
        let action = match result {
            Ok(Ok(action)) => action,
            Ok(Err(error)) => {
                return Err(AttemptError::failed(info, with_pool_hint(self.instance, Failure::from_handler(error))));
            }
            Err(panic) => return Err(AttemptError::failed(info, Failure::from_panic(&*panic))),
        };
        // Detect an ignored statement error now, before it makes one of the consumer's own statements fail.
        if let Err(error) = savepoint.check_committable().await {
            return Err(AttemptError::failed(info, Failure::Handler(Box::new(error))));
        }
        let ended = if action == GapAction::Apply { savepoint.commit().await } else { savepoint.rollback().await };
        match ended {
            Ok(()) => Ok(action),
            // The reconciler may have exceeded the server's idle timeout.
            Err(error) if is_outage(&error) => {
                let failure = Failure::Handler(Box::new(error.clone()));
                Err(AttemptError::Disconnected(FailedAttempt { info, failure }, error.into()))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Returns `false` if a rebuild has requested the lock, in which case no event may be applied.
    async fn try_share_rebuild_lock(self) -> Result<bool, StoreError> {
        let lock = self.store.rebuild_lock.try_share(self.tx).await?;
        if lock == SharedLock::Missing {
            return Err(StoreError::RowMissing { table: "consumer_rebuild_locks" });
        }
        let rebuild = if let SharedLock::Rebuild(id) = &lock { Some(id.as_str()) } else { None };
        self.instance.status.set_blocked_by_rebuild(rebuild);
        Ok(rebuild.is_none())
    }

    /// Fails if another instance holds the position lock. A parked event becomes due in all instances at once, and they
    /// should not all wait for one handler.
    ///
    /// Does nothing if there is a failure to record, so that the caller waits for the lock.
    async fn try_lock_position(self, key: &str, failed: Option<&FailedAttempt>) -> Result<(), AttemptError> {
        if failed.is_none() && self.store.positions.try_lock(self.tx, key).await? == PositionLock::Contended {
            return Err(AttemptError::Contended(CONTENDED_LOCK_DELAY));
        }
        Ok(())
    }
}

/// Returns an event's ordering key, ID and sequence.
fn identify(event: &Envelope) -> (AggregateKey, Uuid, i64) {
    (key_of(event), event.context.event_id, event.context.aggregate_sequence)
}

/// Explains a gap that will not close if the missing event took another route.
fn split_hint(reason: ParkReason, context: &EventContext) -> Option<String> {
    let hint = "an earlier event is missing, and `Router::split_unordered` may have sent it elsewhere; use \
                `OrderPolicy::Ignore`, or route whole aggregates with `Router::when`";
    (reason == ParkReason::Gap && context.headers.contains_key(SPLIT_HEADER)).then(|| hint.to_owned())
}

fn gap_quarantine(position: i64, sequence: i64, attempts: u32) -> ParkState {
    let missing = position.saturating_add(1);
    let remedy =
        if position == 0 { "; replay the earlier events or set `ConsumerBuilder::join_mid_stream`" } else { "" };
    let error = Some(format!("received sequence {sequence}, but sequence {missing} is missing{remedy}"));
    ParkState { reason: ParkReason::Quarantined, attempts, retry_after: None, error }
}

fn as_history(mut event: Envelope, replay: Uuid) -> Envelope {
    event.context.headers.insert(REPLAY_HEADER.to_owned(), replay.to_string());
    event
}
