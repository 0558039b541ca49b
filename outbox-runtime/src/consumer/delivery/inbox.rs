//! The statements that run before and after a handler.
//!
//! [`InboxTx::plan`] takes the locks and completes any work item that needs no handler. Otherwise it returns the event
//! to apply, for [`InboxTx::record`]. The only shortcuts are PostgreSQL's fast path and batches, for events that are
//! next in sequence or are plain duplicates.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::BoxFuture;
use sea_orm::{DbErr, SqlErr};
use tokio::time::Instant;
use uuid::Uuid;

use super::erasure::{Rejection, classify, describe_halt};
use crate::{
    consumer::{
        base::{
            arrival::{self, Arrival, ArrivalKind, DeliveryDecision, RetryDecision},
            memory::Reservation,
            types::{
                Abort, AggregateKey, AttemptError, AttemptInfo, Continuity, FailedAttempt, Failure, Outcome,
                PriorAttempt, WorkItem, key_of,
            },
        },
        instance::{
            retry::{Circumstances, park_state_after},
            shared::{Instance, Turn},
        },
    },
    db::{StoreError, Tx},
    event::{
        Envelope, ErrorKind, SKIPPED_EVENT, StoredError, UNREADABLE_EVENT, is_erasure, secret, stands_for_erasure,
    },
    store::inbox::{
        Evidence, FastPath, Inbox, ParkReason, ParkState, ParkedEntry, aggregate_key_of, batch::EventRange, secrets,
        unhandled_type,
    },
    telemetry::chain,
};

const CONTENDED_LOCK_DELAY: Duration = Duration::from_millis(100);

/// Keeps a statement that parks several events well below MariaDB's `max_allowed_packet` of 16 MiB.
const MAX_PARKED_BYTES: usize = 2 << 20;
const MAY_HAVE_EXPIRED: &str = "this event is older than `inbox_retention`, so it may be a duplicate; retry it if it \
                                was never delivered before, and skip it otherwise";

/// The work that remains in a transaction after [`InboxTx::plan`].
pub(crate) enum Plan {
    Commit(Outcome),
    Apply(ReadyEvent),
    Retry(ParkedRetry),
    /// The failure of the prior attempt would quarantine the event, which has a handler of `on_give_up`.
    GiveUp(ReadyEvent),
    /// See [`DeliveryDecision::ReadLog`].
    ReadLog(Arc<Envelope>),
}

/// An event that can be passed to the handlers after [`InboxTx::record`]. Its position is locked.
pub(crate) struct ReadyEvent {
    pub(crate) event: Arc<Envelope>,
    pub(crate) attempt: u32,
    /// The aggregate's position before this event.
    position: i64,
    via: ReadyVia,
    /// Whether it precedes the first number of a filtered sequence, and so leaves the position unchanged.
    precedes_first: bool,
    /// Whether its row is inserted as unhandled.
    pub(crate) is_unhandled: bool,
}

impl ReadyEvent {
    pub(crate) fn continuity(&self, instance: &Instance) -> Continuity {
        if self.event.context.is_foreign() {
            return Continuity::Next;
        }
        if self.via == ReadyVia::Late {
            // Starting the sequence here would turn the events that were filtered out after this one into a gap.
            let is_next = self.position > 0 && arrival::is_next(self.position, self.event.context.aggregate_sequence);
            return if is_next { Continuity::Next } else { Continuity::OutOfOrder };
        }
        if self.precedes_first {
            return if self.position == 0 { Continuity::Next } else { Continuity::OutOfOrder };
        }
        arrival::continuity(
            self.position,
            self.event.context.aggregate_sequence,
            instance.turn_for(self.event.context.ordering_key()).joining,
        )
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
    Parked,
    /// Parked by an operator after the consumer had passed it without applying it.
    Late,
}

/// A parked event that is ready for another attempt.
pub(crate) struct ParkedRetry {
    pub(crate) ready: ReadyEvent,
    info: AttemptInfo,
    previous_reason: Option<ParkReason>,
    circumstances: Circumstances,
    _memory: Reservation,
}

impl ParkedRetry {
    /// Returns whether this failure of the attempt quarantines the event.
    pub(crate) fn is_ended_by(&self, failure: &Failure, instance: &Instance) -> bool {
        let state = park_state_after(failure, self.info.attempt, self.circumstances, &instance.config);
        state.reason == ParkReason::Quarantined
    }
}

/// The result of [`InboxTx::record`].
pub(crate) struct Recorded {
    pub(crate) is_duplicate: bool,
    pub(crate) more_due: bool,
}

/// A consumer's inbox, accessed through one transaction or savepoint.
#[derive(Clone, Copy)]
pub(crate) struct InboxTx<'a> {
    instance: &'a Instance,
    store: &'a Inbox,
    tx: &'a Tx,
    turn: Turn,
    may_give_up: bool,
}

impl<'a> InboxTx<'a> {
    pub(crate) fn new(instance: &'a Instance, tx: &'a Tx) -> Self {
        Self { instance, store: &instance.store, tx, turn: instance.turn(), may_give_up: false }
    }

    /// Sets whether [`plan`](Self::plan) gives the event up if the prior failure would quarantine it.
    pub(crate) fn giving_up(self, may_give_up: bool) -> Self {
        Self { may_give_up, ..self }
    }

    /// Locks the item's aggregate and decides how to proceed.
    ///
    /// A failure in `prior` is recorded in place of a new attempt, unless the event has been resolved in the meantime.
    /// `is_unhandled` tells that the item is a delivery without a handler.
    pub(crate) fn plan(
        mut self,
        item: &'a WorkItem,
        prior: &'a PriorAttempt,
        is_unhandled: bool,
    ) -> BoxFuture<'a, Result<Plan, AttemptError>> {
        self.turn = self.instance.turn_for(item.ordering_key());
        Box::pin(async move {
            self.check_generation(matches!(item, WorkItem::Parked(_))).await?;
            let plan = match item {
                WorkItem::Delivery(event) => self.plan_delivery(event, prior.failed(), false, is_unhandled).await?,
                WorkItem::Postponed(event) => self.plan_delivery(event, prior.failed(), true, is_unhandled).await?,
                WorkItem::Parked(key) => self.plan_parked(key, prior.failed()).await?,
            };
            // No lock was held since the attempt was planned, so another instance may have applied an erasure.
            // Finding one schedules an erasure pass for what the attempt has stored.
            if let Some(attempted) = prior.event().filter(|_| matches!(plan, Plan::Commit(_) | Plan::GiveUp(_))) {
                self.store.erasures.erased_copy(self.tx, attempted).await?;
                // Likewise, the attempt may have stored an error or a response after another one has cleared them.
                let event_id = attempted.context.event_id;
                if secret::is_secret(attempted) && self.store.processed.contains(self.tx, event_id).await? {
                    secrets::clear_copies(self.tx, &self.instance.name, event_id).await?;
                }
            }
            // A newer occurrence can also arrive between a failed attempt and the record of its failure.
            let event = match item {
                WorkItem::Delivery(event) | WorkItem::Postponed(event) => Some(&**event),
                WorkItem::Parked(_) => prior.failed().and_then(|failed| failed.info.event()),
            };
            if let Some(event) = event.filter(|event| self.instance.outdates_others(event)) {
                self.store.occurrences.make_outdated_due(self.tx, &event.context).await?;
            }
            Ok(plan)
        })
    }

    /// Records an event as processed, advances the position and unblocks the next parked event.
    ///
    /// This must precede the handler. If the handler ignored a failed statement, these statements would fail too, and
    /// the error would be attributed to the database.
    pub(crate) fn record(self, ready: &'a ReadyEvent) -> BoxFuture<'a, Result<Recorded, AttemptError>> {
        Box::pin(async move {
            if ready.via == ReadyVia::FastPath {
                return Ok(Recorded { is_duplicate: false, more_due: false });
            }
            let Self { instance, store, tx, .. } = self;
            let (key, event_id, sequence) = identify(&ready.event);
            let is_marker = ready.event.event_type == SKIPPED_EVENT;
            let unhandled = unhandled_type(&ready.event.event_type).filter(|_| ready.is_unhandled);
            let is_new = if ready.via == ReadyVia::Late {
                self.retry_if_duplicate(store.processed.resolve(tx, event_id, is_marker).await)?
            } else {
                self.retry_if_duplicate(store.processed.insert(tx, event_id, is_marker, unhandled).await)?
            };
            if matches!(ready.via, ReadyVia::Parked | ReadyVia::Late) {
                if is_marker && is_new {
                    store.processed.mark_skipped(tx, event_id).await?;
                }
                store.parked.remove(tx, event_id).await?;
            }
            if is_marker && is_new && instance.config.is_projection() {
                self.report_repeated_skip(&ready.event).await?;
            }
            // Without ordering, the position may already be past this event. A duplicate of a skipped foreign event
            // must not set one, because that would prevent rebuilds.
            let advances = sequence > ready.position
                && !ready.precedes_first
                && (is_new || !ready.event.context.is_foreign())
                && (ready.via != ReadyVia::Late || ready.continuity(instance) == Continuity::Next);
            if advances {
                store.positions.advance_to(tx, &key, &ready.event.context).await?;
            }

            let more_due = match ready.via {
                // Without ordering, any other parked event may be due.
                ReadyVia::Parked | ReadyVia::Late if !instance.config.is_key_ordered(&key) => true,
                ReadyVia::Parked | ReadyVia::Late | ReadyVia::Delivered { has_blocked_events: true } => {
                    store.parked.unblock_head(tx, &key, if advances { sequence } else { ready.position }).await?
                }
                ReadyVia::FastPath | ReadyVia::Delivered { has_blocked_events: false } => false,
            };
            Ok(Recorded { is_duplicate: !is_new, more_due })
        })
    }

    /// Lets verifications report a skip that a rebuild has repeated, unless an operator has dismissed it.
    async fn report_repeated_skip(self, marker: &Envelope) -> Result<(), DbErr> {
        let event_id = marker.context.event_id;
        if let Some(event_type) = marker.payload.get("event_type").and_then(|name| name.as_str())
            && event_type != UNREADABLE_EVENT
            && self.has_repair(event_id, "skip").await?
            && !self.has_repair(event_id, "dismiss").await?
        {
            self.store.processed.mark_unhandled(self.tx, event_type, event_id).await?;
        }
        Ok(())
    }

    async fn has_repair(self, event_id: Uuid, kind: &str) -> Result<bool, DbErr> {
        self.store.repeats.contains(self.tx, event_id, kind, self.turn.repairs_since).await
    }

    /// Records that an event of an erased aggregate is omitted. Without a `rejection`, only its effects are.
    pub(crate) fn omit(
        self,
        ready: &'a ReadyEvent,
        rejection: Option<&'a Failure>,
    ) -> BoxFuture<'a, Result<(), DbErr>> {
        Box::pin(async move {
            if let Some(failure) = rejection {
                self.record_attempt(ready, failure).await?;
            }
            let consumer = &*self.instance.name;
            let event_id = ready.event.context.event_id;
            let is_doubtful = rejection
                .and_then(classify)
                .is_some_and(|kind| kind == Rejection::IfRepeated || self.instance.config.keeps_feed_order());
            if is_doubtful && !self.has_repair(event_id, "dismiss").await? {
                // The error may have been transient, or later events may need the rows, so an operator must decide.
                self.store.processed.mark_unhandled(self.tx, &ready.event.event_type, event_id).await?;
            }
            let only_effects = rejection.is_none();
            tracing::warn!(consumer, %event_id, only_effects, "omitting an event of an erased aggregate");
            self.store.erasures.omit(self.tx, &ready.event, only_effects).await.map(drop)
        })
    }

    /// Claims the retry of a parked event whose effects are about to run. Fails if another instance is making it.
    ///
    /// The position lock ends with this transaction, and the event stays due until its result is stored. Another
    /// instance would otherwise repeat a call that has just failed, without a delay and without counting it.
    pub(crate) fn claim_retry(self, event_id: Uuid) -> BoxFuture<'a, Result<(), AttemptError>> {
        Box::pin(async move {
            let Instance { config, presence, .. } = self.instance;
            let journal = self.store.effects(event_id);
            // A running instance can abandon an attempt. A closure spends at most `handler_timeout` outside its steps.
            let limit = config.handler_timeout.saturating_add(config.lease);
            if let Some(claimant) = journal.claimant(self.tx, limit).await?
                && let Some(caller) = self.store.heartbeat.caller_in(self.tx, claimant).await?
            {
                let is_gone = caller.is_stopped || (caller.is_expired && presence.is_steady(Instant::now()));
                if !is_gone {
                    return Err(AttemptError::Contended(limit));
                }
            }
            Ok(journal.claim_retry(self.tx).await?)
        })
    }

    /// Ends the [claim](Self::claim_retry) of the `prior` attempt, whose result this transaction stores.
    pub(crate) fn release_retry(self, prior: &'a PriorAttempt) -> BoxFuture<'a, Result<(), DbErr>> {
        Box::pin(async move {
            let Some(event) = prior.event() else { return Ok(()) };
            self.store.effects(event.context.event_id).release_retry(self.tx).await
        })
    }

    /// Reschedules or quarantines a parked event after a failed attempt.
    pub(crate) fn record_failure(
        self,
        retry: ParkedRetry,
        failure: &'a Failure,
    ) -> BoxFuture<'a, Result<Outcome, AttemptError>> {
        let ParkedRetry { ready, info, previous_reason, circumstances, .. } = retry;
        let info = AttemptInfo::new(&ready.event, info.attempt);
        let mut state = park_state_after(failure, info.attempt, circumstances, &self.instance.config);
        state.error = describe_halt(self.instance, &ready.event, failure)
            .or(state.error)
            .map(|error| secret::mask(&ready.event, error));
        Box::pin(async move {
            self.store.parked.update(self.tx, info.event_id, &state).await?;
            self.record_attempt(&ready, failure).await?;
            // The attempt's clearing was rolled back, and an operator may now skip the marker.
            if is_erasure(&ready.event) {
                self.store.erasures.apply(self.tx, &ready.event).await?;
            }
            let is_failure = !matches!(state.reason, ParkReason::NewerVersion | ParkReason::Unavailable);
            if state.reason == ParkReason::NewerVersion && previous_reason == Some(ParkReason::NewerVersion) {
                return Ok(Outcome::Unchanged);
            }
            Ok(Outcome::Parked { info, reason: state.reason, is_new: false, is_failure, error: state.error })
        })
    }

    /// Keeps a projection from being reset or taken over until the transaction ends, and fails if it has been.
    /// Only a retry may proceed while the projection is halted.
    async fn check_generation(self, is_retry: bool) -> Result<(), AttemptError> {
        if self.instance.config.is_read_model() {
            self.tx.refuse_appends();
        }
        if !self.instance.config.is_projection() {
            return Ok(());
        }
        let may_overtake = is_retry || !self.instance.config.keeps_feed_order();
        match self.store.registry.share_generation(self.tx).await? {
            Some(fence) if fence.generation == self.turn.generation && (may_overtake || !fence.has_failure) => Ok(()),
            Some(_) => Err(AttemptError::Abort(Abort::Superseded)),
            None => Err(AttemptError::Contended(CONTENDED_LOCK_DELAY)),
        }
    }

    /// Sets the timeouts, and ends the turn after a failover. The new server may lack events that the consumer has
    /// buffered, and results that it has acknowledged.
    async fn check_server(self) -> Result<(), AttemptError> {
        let is_same = self.store.registry.begin_on(self.tx, self.turn.server).await?;
        if is_same { Ok(()) } else { Err(AttemptError::Abort(Abort::Superseded)) }
    }

    /// Records each group whose events continue their sequences as processed, and clears the other groups. Roll back if
    /// that leaves none, because the single group of a serial projection may have been recorded in part.
    pub(crate) fn record_batch(
        self,
        groups: &'a mut [Vec<Arc<Envelope>>],
        unhandled: &HashSet<Uuid>,
    ) -> BoxFuture<'a, Result<(), AttemptError>> {
        let mut ranges = BTreeMap::new();
        for (index, events) in groups.iter_mut().enumerate() {
            let is_consecutive = |event: &&Arc<Envelope>| {
                let (key, event_id, sequence) = identify(event);
                let after = sequence.saturating_sub(1);
                let new = |key: &String| {
                    (index, EventRange { key: key.clone(), after, last: after, latest_micros: 0, events: vec![] })
                };
                let (_, range) = ranges.entry(key).or_insert_with_key(new);
                let is_next = arrival::is_next(range.last, sequence);
                if is_next {
                    range.last = sequence;
                    range.latest_micros = range.latest_micros.max(event.context.occurred_at.timestamp_micros());
                    let event_type = unhandled_type(&event.event_type).filter(|_| unhandled.contains(&event_id));
                    range.events.push((event_id, event_type.unwrap_or_default().to_owned()));
                }
                is_next
            };
            events.truncate(events.iter().take_while(is_consecutive).count());
        }
        let (indexes, ranges): (Vec<usize>, Vec<EventRange>) = ranges.into_values().unzip();
        Box::pin(async move {
            self.check_generation(false).await?;
            if !self.store.positions.has_fast_path() {
                self.check_server().await?;
            }
            let recorded = self.store.batches.record(self.tx, &ranges, self.turn.server).await?;
            for (index, range) in indexes.into_iter().zip(&ranges) {
                if let Some(events) = groups.get_mut(index).filter(|_| !recorded.contains(&range.key)) {
                    events.clear();
                }
            }
            Ok(())
        })
    }

    /// Returns the number of leading duplicates in each group.
    ///
    /// An event that an operator has discarded does not count, because it must still advance the position.
    pub(crate) async fn count_duplicates(self, groups: &[Vec<Arc<Envelope>>]) -> Result<Vec<usize>, AttemptError> {
        self.check_generation(false).await?;
        self.check_server().await?;
        let (keys, ids): (Vec<_>, Vec<_>) =
            groups.iter().flatten().map(|event| (key_of(event), event.context.event_id)).unzip();
        let known = self.store.parked.find_known(self.tx, &ids).await?;
        let positions = self.store.batches.positions(self.tx, &keys).await?;
        let positions: HashMap<_, _> = keys.into_iter().zip(positions).collect();
        let is_duplicate = |event: &&Arc<Envelope>| {
            let (key, event_id, sequence) = identify(event);
            known.contains(&event_id) && positions.get(&key).is_some_and(|position| sequence <= *position)
        };
        Ok(groups.iter().map(|events| events.iter().take_while(is_duplicate).count()).collect())
    }

    async fn plan_delivery(
        mut self,
        event: &Arc<Envelope>,
        failed: Option<&FailedAttempt>,
        is_postponed: bool,
        is_unhandled: bool,
    ) -> Result<Plan, AttemptError> {
        let is_ordered = self.instance.config.is_ordered() && !event.context.is_foreign();
        let is_filtered_erasure = self.turn.was_filtered && stands_for_erasure(event);
        if is_filtered_erasure {
            // The consumer also needs the erasures from before it began to read the aggregate.
            self.turn.start = self.instance.turn().start;
        }
        if is_ordered
            && !is_filtered_erasure
            && failed.is_none()
            && !is_postponed
            && !self.turn.precedes_start(event)
            && event.event_type != SKIPPED_EVENT
            && let Some(plan) = self.try_fast_path(event, is_unhandled).await?
        {
            return Ok(plan);
        }
        let arrival = self.lock_arrival(event, is_ordered, failed).await?;
        let Arrival { position, sequence, head, .. } = arrival;
        let via = ReadyVia::Delivered { has_blocked_events: head.is_some() };
        let erasure_decision = if is_filtered_erasure { arrival::decide_filtered_erasure(&arrival) } else { None };
        let precedes_first = matches!(erasure_decision, Some(DeliveryDecision::Apply | DeliveryDecision::Blocked));
        if precedes_first {
            self.store.positions.join_after(self.tx, &key_of(event), sequence).await?;
        }
        let decision = erasure_decision.unwrap_or_else(|| arrival::decide(&arrival));
        // An erasure that has overtaken this event has advanced the position or the first number, or is parked.
        let may_be_erased =
            matches!(decision, DeliveryDecision::Apply | DeliveryDecision::Join | DeliveryDecision::Gap)
                && (sequence <= position || arrival.evidence.first_sequence > Some(sequence) || head.is_some());
        let erased = if may_be_erased { self.store.erasures.erased_copy(self.tx, event).await? } else { None };
        let copy = erased.map_or_else(|| Arc::clone(event), Arc::new);
        // The original's failure says nothing about an erased payload.
        let failed = failed.filter(|failed| failed.info.event().is_none_or(|tried| tried.payload == copy.payload));
        let ready = ReadyEvent { event: Arc::clone(&copy), attempt: 1, position, via, precedes_first, is_unhandled };
        let (reason, error) = match decision {
            DeliveryDecision::Apply if is_postponed && failed.is_none() => {
                let reason = ParkReason::BehindParked;
                let retry_after = Some(Duration::ZERO);
                let state = ParkState { reason, attempts: 0, retry_after, error: None };
                return Ok(Plan::Commit(self.park(event, state).await?));
            }
            DeliveryDecision::Apply => return self.first_attempt(ready, failed).await,
            DeliveryDecision::Join => {
                self.store.positions.join(self.tx, &key_of(event), sequence).await?;
                return self.first_attempt(ready, failed).await;
            }
            DeliveryDecision::ReadLog => return Ok(Plan::ReadLog(Arc::clone(event))),
            DeliveryDecision::Duplicate | DeliveryDecision::AlreadyParked => {
                return Ok(Plan::Commit(Outcome::DUPLICATE));
            }
            DeliveryDecision::BeforeStart => return Ok(Plan::Commit(Outcome::BeforeStart(AttemptInfo::new(event, 0)))),
            DeliveryDecision::MayHaveExpired => {
                (ParkReason::Quarantined, Some(StoredError::new(ErrorKind::Library, MAY_HAVE_EXPIRED)))
            }
            DeliveryDecision::Conflict => (ParkReason::SequenceConflict, None),
            DeliveryDecision::Blocked => (ParkReason::BehindParked, None),
            // The attempt quarantines the event for its producer, which is a more useful reason than a gap.
            DeliveryDecision::Gap if !self.instance.config.accepts_producer(&event.context.producer_id) => {
                return self.first_attempt(ready, failed).await;
            }
            DeliveryDecision::Gap if self.instance.config.quarantines_gaps() => {
                (ParkReason::Quarantined, Some(gap_error(position, sequence)))
            }
            DeliveryDecision::Gap => (ParkReason::Gap, None),
        };
        // Applying a predecessor makes a parked event due, so none of these needs a scheduled retry.
        Ok(Plan::Commit(self.park(event, ParkState { reason, attempts: 0, retry_after: None, error }).await?))
    }

    async fn try_fast_path(self, event: &Arc<Envelope>, is_unhandled: bool) -> Result<Option<Plan>, DbErr> {
        let (key, _, sequence) = identify(event);
        let unhandled = unhandled_type(&event.event_type).filter(|_| is_unhandled);
        let result =
            self.store.positions.try_fast_path(self.tx, &key, &event.context, unhandled, self.turn.server).await?;
        let plan = match result {
            FastPath::NotTaken => return Ok(None),
            FastPath::Duplicate => Plan::Commit(Outcome::DUPLICATE),
            FastPath::Recorded => {
                let position = sequence.saturating_sub(1);
                Plan::Apply(ReadyEvent {
                    event: Arc::clone(event),
                    attempt: 1,
                    position,
                    via: ReadyVia::FastPath,
                    precedes_first: false,
                    is_unhandled,
                })
            }
        };
        Ok(Some(plan))
    }

    /// Locks the aggregate's position and reads what [`arrival::decide`] needs.
    async fn lock_arrival(
        self,
        event: &Envelope,
        is_ordered: bool,
        failed: Option<&FailedAttempt>,
    ) -> Result<Arrival, AttemptError> {
        let Self { store, tx, .. } = self;
        let (key, event_id, sequence) = identify(event);
        self.check_server().await?;
        if is_ordered && store.positions.has_fast_path() {
            // Few deliveries miss the fast path, so the extra statement is cheap. Those that do often belong to an
            // aggregate that another instance is retrying.
            self.try_lock_position(&key, failed).await?;
        }
        // Without ordering, the lock only serializes instances that received the same event.
        let position = store.positions.lock(tx, &key).await?;
        let head = if is_ordered { store.parked.head(tx, &key).await? } else { store.parked.get(tx, event_id).await? };
        let head = head.map(|head| (head.event_id, head.sequence));
        let mut arrival = Arrival { is_ordered, ..self.arrival(event, position, head) };
        // The next event needs no evidence, because recording it detects a duplicate. One that has failed is parked
        // instead of recorded, and another instance may have applied it since.
        let is_next =
            arrival::is_next(position, sequence) || (event.context.is_foreign() && arrival.kind == ArrivalKind::Live);
        // In a filtered sequence, an erasure may have raised the first number without advancing the position.
        let may_precede_first = self.turn.was_filtered && (position == 0 || !is_ordered) && !event.context.is_foreign();
        if !is_next || may_precede_first || head.is_some() || (!is_ordered && failed.is_some()) {
            arrival.evidence = store.positions.evidence(tx, &key, &event.context).await?;
            let retention = self.instance.config.retention;
            // Age alone must not make an ordered consumer drop an event that has waited for it in the transport.
            if !is_ordered || arrival.kind == ArrivalKind::CatchUp {
                arrival.evidence.may_have_expired |= retention.may_have_expired(event.context.occurred_at);
            }
            // Rows may have expired by inheritance while the consumer was still ordered.
            if !is_ordered
                && !event.context.is_foreign()
                && retention.duration.is_none()
                && arrival.kind == ArrivalKind::Live
            {
                arrival.kind = ArrivalKind::Repeated;
            }
            // A duplicate only makes an index send its documents again.
            arrival.evidence.may_have_expired &= !self.instance.config.is_index();
        }
        Ok(arrival)
    }

    /// Describes an ordered event, without evidence.
    fn arrival(self, event: &Envelope, position: i64, head: Option<(Uuid, i64)>) -> Arrival {
        Arrival {
            event_id: event.context.event_id,
            sequence: event.context.aggregate_sequence,
            position,
            head,
            is_ordered: true,
            precedes_start: self.turn.precedes_start(event),
            kind: self.turn.arrival_kind(event),
            joining: self.turn.joining,
            evidence: Evidence::default(),
        }
    }

    /// Parks the leading events of one sequence that are merely behind its head, and returns their outcomes.
    pub(crate) async fn park_blocked(mut self, events: &[Arc<Envelope>]) -> Result<Vec<Outcome>, AttemptError> {
        let Self { instance, store, tx, .. } = self;
        let Some(first) = events.first() else { return Ok(Vec::new()) };
        let key = key_of(first);
        self.turn = instance.turn_for(first.context.ordering_key());
        self.check_generation(false).await?;
        self.check_server().await?;

        let position = store.positions.lock(tx, &key).await?;
        let head = store.parked.head_without_envelope(tx, &key).await?.map(|head| (head.event_id, head.sequence));
        let ids: Vec<_> = events.iter().map(|event| event.context.event_id).collect();
        let mut known = store.parked.find_known(tx, &ids).await?;

        let mut outcomes = Vec::new();
        let mut new = Vec::new();
        let mut bytes = 0;
        let mut previous = 0;
        // The numbers ascend, so one search for a later erasure covers all events of an aggregate.
        let mut searched = HashSet::new();
        for event in events {
            bytes += event.memory_size();
            let needs_evidence = self.turn.was_filtered && self.turn.precedes_start(event);
            let is_plain = bytes <= MAX_PARKED_BYTES
                && !needs_evidence
                && previous <= event.context.aggregate_sequence
                && !stands_for_erasure(event)
                && !instance.outdates_others(event)
                && !instance.is_for_another(event)
                && arrival::decide(&self.arrival(event, position, head)) == DeliveryDecision::Blocked;
            if !is_plain
                || (searched.insert(aggregate_key_of(&event.context)) && store.erasures.follows(tx, event).await?)
            {
                break;
            }
            previous = event.context.aggregate_sequence;
            if known.insert(event.context.event_id) {
                new.push(&**event);
                let info = AttemptInfo::new(event, 0);
                outcomes.push(Outcome::Parked {
                    info,
                    reason: ParkReason::BehindParked,
                    is_new: true,
                    is_failure: false,
                    error: None,
                });
            } else {
                outcomes.push(Outcome::DUPLICATE);
            }
        }
        store.parked.insert_blocked(tx, &new).await?;
        Ok(outcomes)
    }

    /// Plans the first attempt of a delivered event, or parks the event if that attempt has already failed.
    async fn first_attempt(self, ready: ReadyEvent, failed: Option<&FailedAttempt>) -> Result<Plan, AttemptError> {
        let Some(failed) = failed else { return Ok(Plan::Apply(ready)) };
        let mut state = park_state_after(&failed.failure, 1, Circumstances::default(), &self.instance.config);
        if self.may_give_up && state.reason == ParkReason::Quarantined {
            return Ok(Plan::GiveUp(ready));
        }
        state.error = describe_halt(self.instance, &ready.event, &failed.failure)
            .or(state.error)
            .map(|error| secret::mask(&ready.event, error));
        let outcome = self.park(&ready.event, state).await?;
        self.record_attempt(&ready, &failed.failure).await?;
        Ok(Plan::Commit(outcome))
    }

    /// Adds a failure to the event's history.
    pub(crate) async fn record_attempt(self, ready: &ReadyEvent, failure: &Failure) -> Result<(), DbErr> {
        *self.instance.last_failed() = Some((ready.event.context.event_id, failure.needs_upgrade()));
        if failure.needs_upgrade() {
            return Ok(());
        }
        if self.instance.is_supersedable(&ready.event) {
            self.store.occurrences.mark_failing(self.tx, &ready.event.context).await?;
        }
        let error = secret::mask(&ready.event, failure.describe());
        self.store.attempts.record(self.tx, &ready.event, ready.attempt, &error).await
    }

    async fn park(self, event: &Arc<Envelope>, state: ParkState) -> Result<Outcome, StoreError> {
        let Self { store, tx, .. } = self;
        // An erasure must not wait for the events that block it.
        if is_erasure(event) {
            store.erasures.apply(tx, event).await?;
        }
        let envelope = store.erasures.erased_copy(tx, event).await?.unwrap_or_else(|| Envelope::clone(event));
        if !self.retry_if_duplicate(store.parked.insert(tx, &envelope, &state).await)? {
            return Ok(Outcome::DUPLICATE);
        }
        let ParkState { reason, attempts, error, .. } = state;
        let info = AttemptInfo::new(event, attempts);
        Ok(Outcome::Parked { info, reason, is_new: true, is_failure: attempts > 0, error })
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
        self.check_server().await?;
        // The first read only avoids a needless lock. It must be repeated under the lock.
        if self.next_parked(key, failed).await?.is_none() {
            return Ok(Plan::Commit(Outcome::Unchanged));
        }
        self.try_lock_position(key, failed).await?;
        let position = self.store.positions.lock(self.tx, key).await?;
        let Some(entry) = self.next_parked(key, failed).await? else {
            return Ok(Plan::Commit(Outcome::Unchanged));
        };
        if self.instance.config.is_key_ordered(key) {
            return self.plan_head(key, entry, position, failed).await;
        }
        self.next_attempt(entry, position, failed).await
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
        position: i64,
        failed: Option<&FailedAttempt>,
    ) -> Result<Plan, AttemptError> {
        let Self { store, tx, .. } = self;
        // A late event is treated as the next one. Recording it detects a duplicate.
        let is_late = head.is_late || self.precedes_first(key, head.sequence).await?;
        let previous = if is_late { head.sequence.saturating_sub(1) } else { position };
        if !arrival::is_next(previous, head.sequence) && store.processed.contains(tx, head.event_id).await? {
            store.parked.remove(tx, head.event_id).await?;
            let more_due = store.parked.unblock_head(tx, key, position).await?;
            return Ok(Plan::Commit(Outcome::Duplicate { more_due }));
        }
        let outcome = match arrival::on_retry(previous, head.sequence, head.reason, head.is_due) {
            RetryDecision::Apply => return self.next_attempt(head, position, failed).await,
            RetryDecision::NotDue => Outcome::Unchanged,
            RetryDecision::Conflict => self.keep_parked(&head, ParkReason::SequenceConflict).await?,
            RetryDecision::Gap => {
                let info = AttemptInfo::parked(&head, head.attempts.saturating_add(1));
                let first = store.positions.first(tx, key).await?;
                let joins = arrival::joins_at(position, first, head.sequence, self.turn.joining);
                if joins {
                    store.positions.join(tx, key, head.sequence).await?;
                }
                if joins || !self.instance.config.accepts_producer(&info.producer_id) {
                    return self.next_attempt(head, position, failed).await;
                } else if self.instance.config.quarantines_gaps() {
                    self.quarantine(info, gap_error(position, head.sequence)).await?
                } else {
                    self.keep_parked(&head, ParkReason::Gap).await?
                }
            }
        };
        Ok(Plan::Commit(outcome))
    }

    /// Returns [`ReadyEvent::precedes_first`] for a parked event.
    async fn precedes_first(self, key: &str, sequence: i64) -> Result<bool, DbErr> {
        Ok(self.turn.was_filtered && self.store.positions.first(self.tx, key).await? > Some(sequence))
    }

    /// Plans the next attempt of a parked event, or records the failure if that attempt has already been made.
    async fn next_attempt(
        self,
        entry: ParkedEntry,
        position: i64,
        failed: Option<&FailedAttempt>,
    ) -> Result<Plan, AttemptError> {
        let attempt = entry.attempts.saturating_add(1);
        let info = AttemptInfo::parked(&entry, attempt);
        let envelope = match entry.envelope {
            Ok(envelope) => envelope,
            Err(found) => {
                let error = chain(&StoreError::Corrupt { table: "outbox_consumer_parked", found });
                // The message of the JSON parser may quote the envelope.
                let error = StoredError::new(ErrorKind::Other, &error);
                return Ok(Plan::Commit(self.quarantine(info, error).await?));
            }
        };
        let via = if entry.is_late { ReadyVia::Late } else { ReadyVia::Parked };
        let size = envelope.memory_size();
        let early_by = entry.due_in.filter(|delay| !delay.is_zero() && entry.reason == Some(ParkReason::Failing));
        let circumstances = Circumstances { age: entry.age, early_by };
        let event = Arc::new(envelope);
        let precedes_first = self.precedes_first(&key_of(&event), entry.sequence).await?;
        let ready = ReadyEvent { event, attempt, position, via, precedes_first, is_unhandled: false };
        let retry = ParkedRetry {
            ready,
            info,
            previous_reason: entry.reason,
            circumstances,
            _memory: self.instance.memory.reserve(size),
        };
        let Some(failed) = failed else { return Ok(Plan::Retry(retry)) };
        if !failed.info.matches(&retry.ready.event, attempt) {
            return Ok(Plan::Commit(Outcome::Unchanged));
        }
        if self.may_give_up && retry.is_ended_by(&failed.failure, self.instance) {
            return Ok(Plan::GiveUp(retry.ready));
        }
        Ok(Plan::Commit(self.record_failure(retry, &failed.failure).await?))
    }

    /// Updates a due event that cannot be applied because of a gap or a conflict.
    async fn keep_parked(self, head: &ParkedEntry, reason: ParkReason) -> Result<Outcome, DbErr> {
        let state = ParkState { reason, attempts: head.attempts, retry_after: None, error: None };
        self.store.parked.update(self.tx, head.event_id, &state).await?;
        if head.reason == Some(reason) {
            return Ok(Outcome::Unchanged);
        }
        let info = AttemptInfo::parked(head, head.attempts);
        Ok(Outcome::Parked { info, reason, is_new: false, is_failure: false, error: None })
    }

    /// Quarantines a parked event that must not be attempted. Uses no attempt and keeps the envelope.
    async fn quarantine(self, info: AttemptInfo, error: StoredError) -> Result<Outcome, DbErr> {
        let reason = ParkReason::Quarantined;
        let error = Some(error);
        let state = ParkState { reason, attempts: info.attempt.saturating_sub(1), retry_after: None, error };
        self.store.parked.update(self.tx, info.event_id, &state).await?;
        Ok(Outcome::Parked { info, reason, is_new: false, is_failure: false, error: state.error })
    }

    /// Fails if another instance holds the position lock. A parked event becomes due in all instances at once, and they
    /// should not all wait for one handler.
    ///
    /// Does nothing if there is a failure to record, so that the caller waits for the lock.
    async fn try_lock_position(self, key: &str, failed: Option<&FailedAttempt>) -> Result<(), AttemptError> {
        if failed.is_none() && !self.store.positions.try_lock(self.tx, key).await? {
            return Err(AttemptError::Contended(CONTENDED_LOCK_DELAY));
        }
        Ok(())
    }
}

/// Returns an event's ordering key, ID and sequence.
fn identify(event: &Envelope) -> (AggregateKey, Uuid, i64) {
    (key_of(event), event.context.event_id, event.context.aggregate_sequence)
}

fn gap_error(position: i64, sequence: i64) -> StoredError {
    let missing = position.saturating_add(1);
    let remedy =
        if position == 0 { "; replay the earlier events or set `ConsumerBuilder::join_mid_stream`" } else { "" };
    let text = format!("received sequence {sequence}, but sequence {missing} is missing{remedy}");
    StoredError::new(ErrorKind::Library, &text)
}
