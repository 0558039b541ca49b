//! The operations of the state machine test, and an in-memory model of their results.
//!
//! A consumer causes the effects and emitted events of each event after its start once, however the event arrives. A
//! projection has one row for each event, whenever it was added or rebuilt. These projections are ordered by
//! aggregate; [`journal_reference`](super::journal_reference) models the default order.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    mem,
};

use proptest::{
    sample::select,
    strategy::{BoxedStrategy, Strategy as _, Union},
};

pub const ORDERS: usize = 3;

/// The amount in a replaced payload.
pub const REPLACED_CENTS: i64 = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// A broker that retains messages for new consumers, and can lose them.
    Broker,
    /// Events are published whenever a consumer runs, and are never rejected.
    Database,
    /// The feed beside a relay. Billing and the ledger read the feed, and the others the broker.
    Fanout,
}

/// A consumer or projection. Each one has a read model of the events that it handles.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Emits a bill for each event of an order. Only the first event has an effect, so the others can be batched.
    Billing,
    /// Has an effect for each event of an order, or only for the first if it has a batch handler.
    Shipping,
    /// Has an effect for each bill.
    Mailing,
    /// A serial projection of orders and bills. A bill fails until the row of the event that caused it exists.
    Ledger,
    /// A concurrent projection of orders.
    Totals,
}

impl Role {
    const ALL: [Self; 5] = [Self::Billing, Self::Shipping, Self::Mailing, Self::Ledger, Self::Totals];

    fn is_projection(self) -> bool {
        matches!(self, Self::Ledger | Self::Totals)
    }

    fn handles(self, key: Key) -> bool {
        self == Self::Ledger || matches!(key, Key::Bill { .. }) == (self == Self::Mailing)
    }
}

/// An aggregate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    Order(usize),
    /// The bill for one event of an order. It must not get a second event.
    Bill {
        order: usize,
        sequence: usize,
    },
}

/// How a writer's transaction ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TxOutcome {
    Commit,
    /// The transaction fails after the save.
    Rollback,
    /// The future is dropped after the save.
    Cancel,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimerChange {
    /// The application moves the timer into the past.
    Advance,
    /// The application cancels the timer.
    Cancel,
    /// The application cancels the timer, but its transaction fails.
    CancelAndRollBack,
    OperatorCancel,
    OperatorFire,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repair {
    Retry,
    Replace,
    Skip,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Emits events in one transaction. An order's first event places it, and later events raise its total.
    Change {
        order: usize,
        events: usize,
        outcome: TxOutcome,
    },
    /// Changes every order concurrently on a pool that groups writes, and the first one twice if it exists. With
    /// `conflicts`, a duplicate key rolls the group back.
    Group {
        conflicts: bool,
    },
    /// Schedules the order's timer for next year, or postpones it until then.
    Schedule {
        order: usize,
    },
    ChangeTimer {
        order: usize,
        change: TimerChange,
    },
    /// Sets whether the transport rejects this order's events.
    SetRejecting {
        order: usize,
        rejects: bool,
    },
    /// Runs a relay until it has published everything that it can, including the events that handlers emit meanwhile.
    /// The broker acknowledges them, but loses them for `lost_for`. On the database transport, only fires timers.
    Relay {
        lost_for: Option<Role>,
    },
    /// Runs a relay until it detects that the transport is unavailable.
    Outage,
    /// Repairs the order's quarantined event in the outbox.
    Repair {
        order: usize,
        repair: Repair,
    },
    /// Erases an order, which removes a header from its events.
    Erase {
        order: usize,
    },
    Cleanup,
    /// Publishes the log again.
    Replay,
    /// Deploys a new consumer or projection.
    Join {
        role: Role,
        from_now: bool,
        batches: bool,
    },
    Stop(Role),
    Start {
        role: Role,
        batches: bool,
    },
    /// Pauses or resumes a consumer, which may be stopped.
    SetPaused {
        role: Role,
        paused: bool,
    },
    /// Sets whether the consumer's handler reports that its dependency is unavailable.
    SetUnavailable {
        role: Role,
        unavailable: bool,
    },
    /// Makes the consumer's handler fail permanently.
    Break(Role),
    /// Fixes the handler, and retries or skips the consumer's quarantined events.
    Fix {
        role: Role,
        skips: bool,
    },
    /// Rebuilds a running projection in place.
    Rebuild(Role),
}

/// The payload that the transport receives for an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Payload {
    Cents(i64),
    /// Replaces a skipped event.
    SkipMarker,
    /// Announces an erasure.
    Erased,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimerState {
    Waiting,
    /// The next relay fires the timer.
    Due,
}

/// An aggregate in the outbox.
#[derive(Clone, Debug, Default)]
pub struct Stream {
    /// The committed events. The first has sequence 1.
    pub events: Vec<Payload>,
    /// With [`Transport::Fanout`], the same events without repairs.
    originals: Vec<Payload>,
    pub total_cents: usize,
    pub published: usize,
    /// The number of leading events that cleanup has deleted.
    pub cleaned: usize,
    /// Whether the next event awaits a repair.
    pub is_quarantined: bool,
    pub timer: Option<TimerState>,
}

impl Stream {
    /// Returns the sequence of the latest erasure, or 0.
    pub fn erased_at(&self) -> usize {
        self.events.iter().rposition(|event| *event == Payload::Erased).map_or(0, |index| index + 1)
    }

    fn payloads(&self, is_local: bool) -> &[Payload] {
        if is_local { &self.originals } else { &self.events }
    }

    fn needs_relay(&self) -> bool {
        self.is_timer_due() || self.has_ready_event()
    }

    fn has_ready_event(&self) -> bool {
        !self.is_quarantined && self.published < self.events.len()
    }

    fn is_timer_due(&self) -> bool {
        self.timer == Some(TimerState::Due)
    }

    fn fire_timer(&mut self) {
        if self.is_timer_due() {
            self.timer = None;
            self.events.push(Payload::Cents(1));
        }
    }

    /// Returns the sequence of the event that is published next, or quarantines that event.
    fn publish(&mut self, rejects: bool) -> Option<usize> {
        if !self.has_ready_event() {
            return None;
        }
        if rejects && matches!(self.events[self.published], Payload::Cents(_)) {
            self.is_quarantined = true;
            return None;
        }
        self.published += 1;
        Some(self.published)
    }

    fn change_timer(&mut self, change: TimerChange) {
        match change {
            TimerChange::CancelAndRollBack => {}
            TimerChange::Advance | TimerChange::OperatorFire => self.timer = Some(TimerState::Due),
            TimerChange::Cancel | TimerChange::OperatorCancel => self.timer = None,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Message {
    key: Key,
    sequence: usize,
}

/// The result of calling a consumer's handler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Handler {
    Succeeds,
    /// A dependency is unavailable, or a row is missing.
    Retries,
    Broken,
}

/// A consumer's state for one aggregate. The sets contain sequences.
#[derive(Clone, Debug, Default)]
pub struct Inbox {
    pub position: usize,
    /// The sequence and amount of each row in the read model.
    pub rows: Vec<(usize, i64)>,
    /// Each payload as it first arrived. The outbox may be repaired after a catch-up has read a pending event.
    pub parked: BTreeMap<usize, Payload>,
    /// Whether the event after the position awaits a repair.
    pub is_quarantined: bool,
    /// The events whose effect has run, if they [have one](Reference::has_effect).
    pub effects: BTreeSet<usize>,
    skipped: BTreeSet<usize>,
}

impl Inbox {
    fn receive(&mut self, sequence: usize, payload: Payload) {
        if sequence > self.position {
            self.parked.entry(sequence).or_insert(payload);
        }
    }

    /// Applies parked events until one is missing or fails.
    fn advance(&mut self, role: Role, key: Key, handler: Handler) {
        while !self.is_quarantined
            && let Some(&payload) = self.parked.get(&(self.position + 1))
        {
            let sequence = self.position + 1;
            if let Payload::Cents(cents) = payload
                && role.handles(key)
                && !self.skipped.contains(&sequence)
            {
                // Effects precede the handler, so they also run if it fails.
                self.effects.insert(sequence);
                if handler != Handler::Succeeds {
                    self.is_quarantined = handler == Handler::Broken;
                    break;
                }
                self.rows.push((sequence, cents));
            }
            self.parked.remove(&sequence);
            self.position = sequence;
        }
    }
}

#[derive(Clone, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct Subscriber {
    pub is_running: bool,
    pub from_now: bool,
    /// Whether it reads the feed beside a relay. Its queue then includes the events that have yet to reach the feed.
    is_local: bool,
    /// The messages that wait in the transport.
    pub queue: Vec<Message>,
    pub inboxes: BTreeMap<Key, Inbox>,
    is_paused: bool,
    is_broken: bool,
    is_unavailable: bool,
    /// Whether the broker has lost messages that were not replayed since.
    has_lost: bool,
}

impl Subscriber {
    /// Returns whether the consumer processes events.
    pub fn is_active(&self) -> bool {
        self.is_running && !self.is_paused
    }

    fn handler(&self) -> Handler {
        match (self.is_broken, self.is_unavailable) {
            (true, _) => Handler::Broken,
            (false, true) => Handler::Retries,
            (false, false) => Handler::Succeeds,
        }
    }

    /// Receives the whole log, including pending events.
    fn catch_up(&mut self, streams: &BTreeMap<Key, Stream>) {
        for (key, stream) in streams {
            for (sequence, payload) in (1..).zip(stream.payloads(self.is_local)) {
                self.inboxes.entry(*key).or_default().receive(sequence, *payload);
            }
        }
    }

    /// Processes the queue and the parked events.
    fn consume(&mut self, role: Role, streams: &BTreeMap<Key, Stream>) {
        for Message { key, sequence } in mem::take(&mut self.queue) {
            let payload = streams[&key].payloads(self.is_local)[sequence - 1];
            self.inboxes.entry(key).or_default().receive(sequence, payload);
        }
        let handler = self.handler();
        let mut billable = BTreeSet::new();
        // Orders sort before bills.
        for (&key, inbox) in &mut self.inboxes {
            let lacks_row = role == Role::Ledger && matches!(key, Key::Bill { .. }) && !billable.contains(&key);
            inbox.advance(role, key, if lacks_row { Handler::Retries } else { handler });
            if let Key::Order(order) = key {
                billable.extend(inbox.rows.iter().map(|&(sequence, _)| Key::Bill { order, sequence }));
            }
        }
    }
}

#[derive(Clone, Debug)]
pub struct Reference {
    pub transport: Transport,
    /// Whether the consumers of orders use `on_batch`. Shipping can commit several events per call. Billing emits
    /// events, so such a call is rolled back and repeated for each event.
    pub has_batch_handlers: bool,
    pub streams: BTreeMap<Key, Stream>,
    pub subscribers: BTreeMap<Role, Subscriber>,
    /// The number of events that the last step published.
    pub sent: usize,
    /// The number of events that the last step quarantined in the outbox.
    pub quarantined: usize,
    rejects: [bool; ORDERS],
    /// Every message that was published.
    retained: Vec<Message>,
}

/// Returns every combination of two arguments.
pub fn pairs<A: Copy, B: Copy>(first: &[A], second: &[B]) -> Vec<(A, B)> {
    first.iter().flat_map(|&a| second.iter().map(move |&b| (a, b))).collect()
}

/// Returns an operation's weight and its step for each of the arguments.
pub fn operation<A: Copy, S>(weight: u32, arguments: &[A], step: impl Fn(A) -> S) -> (u32, Vec<S>) {
    (weight, arguments.iter().copied().map(step).collect())
}

/// Returns a strategy that picks an operation by weight, and then one of its allowed steps.
pub fn pick<S: Copy + Debug + 'static>(
    operations: impl IntoIterator<Item = (u32, Vec<S>)>,
    allows: impl Fn(S) -> bool,
) -> BoxedStrategy<S> {
    let allowed = operations.into_iter().filter_map(|(weight, mut steps)| {
        steps.retain(|step| allows(*step));
        (!steps.is_empty()).then(|| (weight, select(steps)))
    });
    Union::new_weighted(allowed.collect()).boxed()
}

impl Reference {
    pub fn new(transport: Transport, has_batch_handlers: bool) -> Self {
        Self {
            transport,
            has_batch_handlers,
            streams: (0..ORDERS).map(|order| (Key::Order(order), Stream::default())).collect(),
            subscribers: BTreeMap::new(),
            sent: 0,
            quarantined: 0,
            rejects: [false; ORDERS],
            retained: Vec::new(),
        }
    }

    pub fn next_step(&self) -> BoxedStrategy<Step> {
        let orders: Vec<usize> = (0..ORDERS).collect();
        let roles = Role::ALL;
        let flags = [false, true];
        let changes = pairs(&orders, &[1, 2, 3]);
        let timer_changes = [
            TimerChange::Advance,
            TimerChange::Cancel,
            TimerChange::CancelAndRollBack,
            TimerChange::OperatorCancel,
            TimerChange::OperatorFire,
        ];
        let repairs = pairs(&orders, &[Repair::Retry, Repair::Replace, Repair::Skip]);
        let aborted = pairs(&changes, &[TxOutcome::Rollback, TxOutcome::Cancel]);
        let with_flag = pairs(&roles, &flags);
        let operations = [
            operation(12, &changes, |(order, events)| Step::Change { order, events, outcome: TxOutcome::Commit }),
            operation(2, &aborted, |((order, events), outcome)| Step::Change { order, events, outcome }),
            operation(4, &flags, |conflicts| Step::Group { conflicts }),
            operation(3, &orders, |order| Step::Schedule { order }),
            operation(8, &pairs(&orders, &timer_changes), |(order, change)| Step::ChangeTimer { order, change }),
            operation(3, &pairs(&orders, &flags), |(order, rejects)| Step::SetRejecting { order, rejects }),
            operation(30, &[None], |lost_for| Step::Relay { lost_for }),
            operation(12, &roles, |role| Step::Relay { lost_for: Some(role) }),
            operation(3, &[Step::Outage], |step| step),
            operation(8, &repairs, |(order, repair)| Step::Repair { order, repair }),
            operation(3, &orders, |order| Step::Erase { order }),
            operation(1, &[Step::Cleanup], |step| step),
            operation(6, &[Step::Replay], |step| step),
            operation(16, &with_flag, |(role, batches)| Step::Join { role, from_now: false, batches }),
            operation(2, &with_flag, |(role, batches)| Step::Join { role, from_now: true, batches }),
            operation(4, &roles, Step::Stop),
            operation(4, &with_flag, |(role, batches)| Step::Start { role, batches }),
            operation(1, &roles, |role| Step::SetPaused { role, paused: true }),
            operation(4, &roles, |role| Step::SetPaused { role, paused: false }),
            operation(2, &roles, |role| Step::SetUnavailable { role, unavailable: true }),
            operation(4, &roles, |role| Step::SetUnavailable { role, unavailable: false }),
            operation(2, &roles, Step::Break),
            operation(4, &with_flag, |(role, skips)| Step::Fix { role, skips }),
            operation(8, &roles, Step::Rebuild),
        ];
        pick(operations, |step| self.allows(step))
    }

    pub fn allows(&self, step: Step) -> bool {
        let is = |role: Role, test: fn(&Subscriber) -> bool| self.subscribers.get(&role).is_some_and(test);
        let can_publish = self.transport != Transport::Database || self.has_feed_writer();
        let is_log_complete = self.streams.values().all(|stream| stream.cleaned == 0);
        match step {
            Step::SetRejecting { .. } | Step::Outage if self.transport == Transport::Database => false,
            Step::Change { .. } | Step::Group { .. } | Step::SetRejecting { .. } => true,
            Step::ChangeTimer { order, .. } => self.order(order).timer.is_some(),
            Step::Relay { lost_for: None } => can_publish && self.needs_relay(),
            // A consumer that joins mid-stream cannot detect that an aggregate's first events were lost.
            Step::Relay { lost_for: Some(role) } => {
                !self.reads_feed(role) && self.needs_relay() && is(role, |one| !one.from_now)
            }
            // A relay that stops at the outage may or may not have fired a due timer.
            Step::Outage => self.needs_relay() && !self.streams.values().any(Stream::is_timer_due),
            Step::Repair { order, repair } => {
                // The ledger would wait forever for the row of an event that was billed in a catch-up and then skipped.
                let bill = Key::Bill { order, sequence: self.order(order).published + 1 };
                let is_needed = self.streams.contains_key(&bill) && !self.reads_feed(Role::Ledger);
                self.order(order).is_quarantined && !(repair == Repair::Skip && is_needed)
            }
            Step::Erase { order } | Step::Schedule { order } => !self.order(order).events.is_empty(),
            // An unread event of the feed keeps all that were recorded after it, and the model has no clock.
            // Lost events could no longer be restored.
            Step::Cleanup => {
                let mut subscribers = self.subscribers.iter();
                self.published() > 0
                    && subscribers.all(|(role, one)| !one.has_lost && (one.queue.is_empty() || !self.reads_feed(*role)))
            }
            Step::Replay => self.published() > 0 && !self.needs_relay(),
            Step::Join { role, .. } if self.subscribers.contains_key(&role) => false,
            Step::Join { role, from_now, .. } if role.is_projection() => !from_now && is_log_complete,
            Step::Join { role, from_now, .. } => from_now || !self.reads_feed(role) || is_log_complete,
            Step::Stop(role) => is(role, |one| one.is_running),
            Step::Start { role, .. } => is(role, |one| !one.is_running),
            Step::SetPaused { role, paused } => self.subscribers.get(&role).is_some_and(|one| one.is_paused != paused),
            Step::SetUnavailable { role, unavailable } => {
                self.subscribers.get(&role).is_some_and(|one| one.is_active() && one.is_unavailable != unavailable)
            }
            Step::Break(role) => is(role, |one| one.is_active() && !one.is_broken),
            // A skip would leave the ledger without a row that it needs.
            Step::Fix { role, skips } => {
                is(role, |one| one.is_active() && one.is_broken) && !(skips && role == Role::Ledger)
            }
            Step::Rebuild(role) => {
                role.is_projection()
                    && is_log_complete
                    && is(role, |one| one.is_active() && one.handler() == Handler::Succeeds)
            }
        }
    }

    pub fn apply(&mut self, step: Step) {
        let published = self.published();
        let quarantined = self.quarantines();
        match step {
            Step::Change { order, events, outcome: TxOutcome::Commit } => {
                let stream = self.order_mut(order);
                stream.events.extend(vec![Payload::Cents(1); events]);
                stream.total_cents += events;
            }
            Step::Group { .. } => {
                for order in 0..ORDERS {
                    let stream = self.order_mut(order);
                    let events = if order == 0 && !stream.events.is_empty() { 2 } else { 1 };
                    stream.events.extend(vec![Payload::Cents(1); events]);
                    stream.total_cents += events;
                }
            }
            Step::Change { .. } | Step::Outage => {}
            Step::Schedule { order } => self.order_mut(order).timer = Some(TimerState::Waiting),
            Step::ChangeTimer { order, change } => self.order_mut(order).change_timer(change),
            Step::SetRejecting { order, rejects } => self.rejects[order] = rejects,
            Step::Relay { lost_for } => {
                self.streams.values_mut().for_each(Stream::fire_timer);
                self.consume();
                self.publish(lost_for);
            }
            Step::Repair { order, repair } => {
                let stream = self.order_mut(order);
                match repair {
                    Repair::Retry => {}
                    Repair::Replace => stream.events[stream.published] = Payload::Cents(REPLACED_CENTS),
                    Repair::Skip => stream.events[stream.published] = Payload::SkipMarker,
                }
                stream.is_quarantined = false;
            }
            Step::Erase { order } => self.order_mut(order).events.push(Payload::Erased),
            Step::Cleanup => self.streams.values_mut().for_each(|stream| stream.cleaned = stream.published),
            Step::Replay => {
                self.log().into_iter().for_each(|message| self.send(message, None));
                self.subscribers.values_mut().for_each(|one| one.has_lost = false);
            }
            Step::Join { role, from_now, .. } => self.join(role, from_now),
            Step::Stop(role) => self.subscriber(role).is_running = false,
            Step::Start { role, .. } => self.subscriber(role).is_running = true,
            Step::SetPaused { role, paused } => self.subscriber(role).is_paused = paused,
            Step::SetUnavailable { role, unavailable } => self.subscriber(role).is_unavailable = unavailable,
            Step::Break(role) => self.subscriber(role).is_broken = true,
            Step::Fix { role, skips } => {
                let subscriber = self.subscriber(role);
                subscriber.is_broken = false;
                for inbox in subscriber.inboxes.values_mut() {
                    if mem::take(&mut inbox.is_quarantined) && skips {
                        inbox.skipped.insert(inbox.position + 1);
                    }
                }
            }
            Step::Rebuild(role) => {
                let subscriber = self.subscribers.get_mut(&role).unwrap();
                // A rebuild repeats the skips.
                for inbox in subscriber.inboxes.values_mut() {
                    *inbox = Inbox { skipped: mem::take(&mut inbox.skipped), ..Inbox::default() };
                }
                subscriber.catch_up(&self.streams);
                subscriber.has_lost = false;
            }
        }
        self.consume();
        if self.has_feed_writer() {
            self.publish(None);
        }
        self.sent = self.published() - published;
        self.quarantined = self.quarantines().saturating_sub(quarantined);
    }

    /// Returns the next step of the documented repairs, or `None` once nothing is left to repair.
    pub fn next_repair(&self) -> Option<Step> {
        let mut steps = Vec::new();
        for order in 0..ORDERS {
            steps.extend(self.rejects[order].then_some(Step::SetRejecting { order, rejects: false }));
            steps.push(Step::Repair { order, repair: Repair::Retry });
            let is_waiting = self.order(order).timer == Some(TimerState::Waiting);
            steps.extend(is_waiting.then_some(Step::ChangeTimer { order, change: TimerChange::OperatorFire }));
        }
        if self.subscribers.is_empty() {
            steps.push(Step::Join { role: Role::Billing, from_now: true, batches: true });
        }
        for role in Role::ALL {
            steps.extend([
                Step::Start { role, batches: true },
                Step::SetPaused { role, paused: false },
                Step::SetUnavailable { role, unavailable: false },
                Step::Fix { role, skips: false },
            ]);
        }
        steps.push(Step::Relay { lost_for: None });
        steps.extend(self.subscribers.values().any(|one| one.has_lost).then_some(Step::Replay));
        steps.into_iter().find(|step| self.allows(*step))
    }

    /// Returns whether every event is published, and every consumer has processed those that concern it.
    pub fn is_drained(&self) -> bool {
        self.streams.iter().all(|(key, stream)| {
            let is_current = |subscriber: &Subscriber| {
                let position = subscriber.inboxes.get(key).map_or(0, |inbox| inbox.position);
                subscriber.queue.is_empty() && position == stream.published
            };
            let is_published = stream.timer.is_none() && stream.published == stream.events.len();
            is_published && self.subscribers.values().all(is_current)
        })
    }

    /// Returns whether a consumer has an effect for the events with this sequence. Such events are never batched.
    pub fn has_effect(&self, role: Role, sequence: usize) -> bool {
        match role {
            Role::Billing => sequence == 1,
            Role::Shipping => sequence == 1 || !self.has_batch_handlers,
            Role::Mailing => true,
            Role::Ledger | Role::Totals => false,
        }
    }

    pub fn reads_feed(&self, role: Role) -> bool {
        match self.transport {
            Transport::Broker => false,
            Transport::Database => true,
            Transport::Fanout => matches!(role, Role::Billing | Role::Ledger),
        }
    }

    pub fn order(&self, order: usize) -> &Stream {
        &self.streams[&Key::Order(order)]
    }

    fn order_mut(&mut self, order: usize) -> &mut Stream {
        self.streams.get_mut(&Key::Order(order)).unwrap()
    }

    fn subscriber(&mut self, role: Role) -> &mut Subscriber {
        self.subscribers.get_mut(&role).unwrap()
    }

    fn published(&self) -> usize {
        self.streams.values().map(|stream| stream.published).sum()
    }

    fn quarantines(&self) -> usize {
        self.streams.values().filter(|stream| stream.is_quarantined).count()
    }

    fn needs_relay(&self) -> bool {
        self.streams.values().any(Stream::needs_relay)
    }

    /// Returns whether events are published to the feed. A paused consumer also publishes them.
    fn has_feed_writer(&self) -> bool {
        self.transport == Transport::Database && self.subscribers.values().any(|one| one.is_running)
    }

    /// Returns a message for each published event in the log.
    fn log(&self) -> Vec<Message> {
        let mut log = Vec::new();
        for (&key, stream) in &self.streams {
            log.extend((stream.cleaned + 1..=stream.published).map(|sequence| Message { key, sequence }));
        }
        log
    }

    fn join(&mut self, role: Role, from_now: bool) {
        let is_local = self.transport == Transport::Fanout && self.reads_feed(role);
        let mut subscriber = Subscriber { is_running: true, from_now, is_local, ..Subscriber::default() };
        if from_now {
            for (key, stream) in &self.streams {
                subscriber.inboxes.entry(*key).or_default().position = stream.events.len();
            }
        } else if role.is_projection() || is_local || (self.transport == Transport::Database && self.published() > 0) {
            subscriber.catch_up(&self.streams);
        } else {
            subscriber.queue.clone_from(&self.retained);
        }
        self.subscribers.insert(role, subscriber);
    }

    fn publish(&mut self, lost_for: Option<Role>) {
        while self.streams.values().any(Stream::has_ready_event) {
            let mut messages = Vec::new();
            for (&key, stream) in &mut self.streams {
                let rejects = matches!(key, Key::Order(order) if self.rejects[order]);
                messages.extend(stream.publish(rejects).map(|sequence| Message { key, sequence }));
            }
            messages.into_iter().for_each(|message| self.send(message, lost_for));
            self.consume();
        }
    }

    fn send(&mut self, message: Message, lost_for: Option<Role>) {
        self.retained.push(message);
        for (role, subscriber) in &mut self.subscribers {
            if lost_for == Some(*role) {
                subscriber.has_lost = true;
            } else if !subscriber.is_local {
                subscriber.queue.push(message);
            }
        }
    }

    /// Queues the new events for the local subscribers. Returns whether there were any.
    fn extend_feed(&mut self) -> bool {
        let mut messages = Vec::new();
        for (&key, stream) in &mut self.streams {
            while let Some(&payload) = stream.events.get(stream.originals.len()) {
                stream.originals.push(payload);
                messages.push(Message { key, sequence: stream.originals.len() });
            }
        }
        for subscriber in self.subscribers.values_mut().filter(|one| one.is_local) {
            subscriber.queue.extend(&messages);
        }
        !messages.is_empty()
    }

    /// Lets the active consumers process everything that they can.
    fn consume(&mut self) {
        self.consume_queues();
        while self.transport == Transport::Fanout && self.extend_feed() {
            self.consume_queues();
        }
    }

    fn consume_queues(&mut self) {
        for (role, subscriber) in &mut self.subscribers {
            if subscriber.is_active() {
                subscriber.consume(*role, &self.streams);
            }
        }
        let Some(billing) = self.subscribers.get(&Role::Billing) else { return };
        for order in 0..ORDERS {
            for &(sequence, _) in billing.inboxes.get(&Key::Order(order)).into_iter().flat_map(|inbox| &inbox.rows) {
                let bill = || Stream { events: vec![Payload::Cents(1)], ..Stream::default() };
                self.streams.entry(Key::Bill { order, sequence }).or_insert_with(bill);
            }
        }
    }
}
