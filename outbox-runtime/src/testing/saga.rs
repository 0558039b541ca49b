//! Runs a saga in memory with a simulated clock.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt::Display,
    time::Duration,
};

use anyhow::{Context as _, bail};
use chrono::{DateTime, TimeDelta, Utc};
use uuid::Uuid;

use crate::{
    db::dialect::millis,
    event::{CAUSATION_HEADER, DomainEvent, Envelope, EventSet, Headers, Payload, to_payload},
    saga::{
        Decision, Machine, Message, Origin, OutsideEvent, Progress, Reaction, Repair, Saga, Transition, Trigger,
        has_used, settle, unreadable,
    },
};

/// Tests a [`Saga`] without a database, a broker or real time. It computes the same transitions as a consumer.
/// Requires the `sagas` feature.
///
/// Retention and tenants are ignored, and only `#[upcaster]` functions supply external steps. The guide's
/// chapter on sagas has an example.
#[derive(Debug)]
pub struct SagaTest {
    saga: Saga,
    now: DateTime<Utc>,
    instances: BTreeMap<String, (Progress, Option<DateTime<Utc>>)>,
    /// The buffered events of each key with their deadlines, in order of arrival.
    buffers: BTreeMap<String, Vec<(Envelope, DateTime<Utc>)>>,
    /// The key and the saga instance at the time of each command, oldest first.
    commands: Vec<(String, Progress)>,
    sent: VecDeque<Envelope>,
    /// The last reply type that was passed to `deliver`, until a linked reply of that type follows.
    unlinked_reply: Option<&'static str>,
}

impl SagaTest {
    /// Creates a test without saga instances. The clock starts at the Unix epoch.
    pub fn new(saga: Saga) -> Self {
        Self {
            saga,
            now: DateTime::UNIX_EPOCH,
            instances: BTreeMap::new(),
            buffers: BTreeMap::new(),
            commands: Vec::new(),
            sent: VecDeque::new(),
            unlinked_reply: None,
        }
    }

    /// Delivers an event that results from no command, such as a start event or the event of a webhook. As in a
    /// consumer, it does not count as a reply.
    ///
    /// # Errors
    /// Returns an error if the saga does not read `E`, or if a key, state or command is invalid.
    pub fn deliver<E: DomainEvent>(&mut self, event: &E) -> anyhow::Result<()> {
        let event = self.envelope(event)?;
        if matches!(self.saga.trigger(&event), Some(Trigger::Reply(_))) {
            self.unlinked_reply = Some(E::TYPE);
        }
        self.handle(event)
    }

    /// Delivers a reply with the ID of the last command that it can answer. Use this only for an event that is emitted
    /// in the command's handler, in a chain of handlers that follows it, or inside [`in_reply_to`](crate::in_reply_to).
    ///
    /// # Errors
    /// Returns an error if `E` is not a reply or its command has not been sent, and the errors of
    /// [`deliver`](Self::deliver).
    pub fn reply<E: DomainEvent>(&mut self, event: &E) -> anyhow::Result<()> {
        let envelope = self.envelope(event)?;
        let Some(Trigger::Reply(reply)) = self.saga.trigger(&envelope) else {
            bail!("`{}` is not a reply in saga `{}`; use `deliver`", E::TYPE, self.saga.name());
        };
        let key = reply.key(&envelope)?;
        let machine = Machine::new(&self.saga, self.now);
        let mut commands = self.commands.iter();
        let sent = commands.rfind(|(own, progress)| Some(own) == key.as_ref() && machine.is_current(progress, reply));
        let Some(command) = sent.and_then(|(_, progress)| progress.commands().last().copied()) else {
            bail!("cannot reply with `{}`: the saga has not sent its command for this key", E::TYPE);
        };
        self.reply_to(command, event)
    }

    /// Delivers an event that results from the command with this ID, such as an earlier attempt.
    /// [`Progress::commands`] returns the IDs that a saga instance is waiting for.
    ///
    /// # Errors
    /// Returns the errors of [`deliver`](Self::deliver).
    pub fn reply_to<E: DomainEvent>(&mut self, command: Uuid, event: &E) -> anyhow::Result<()> {
        let mut event = self.envelope(event)?;
        event.context.headers.insert(CAUSATION_HEADER.to_owned(), command.to_string());
        self.unlinked_reply.take_if(|name| *name == E::TYPE);
        self.handle(event)
    }

    fn envelope<E: DomainEvent>(&self, event: &E) -> anyhow::Result<Envelope> {
        let mut event = Envelope::new(E::TYPE, E::VERSION, to_payload(event)?);
        event.context.event_id = Uuid::now_v7();
        event.context.occurred_at = self.now;
        Ok(event)
    }

    fn handle(&mut self, event: Envelope) -> anyhow::Result<()> {
        let saga = self.saga.clone();
        let machine = Machine::new(&saga, self.now);
        match saga.trigger(&event) {
            None => bail!("saga `{}` does not read `{}`", saga.name(), event.event_type),
            Some(Trigger::Start(start)) => {
                let (key, transition) = machine.start(start, &event)?;
                if !self.instances.contains_key(&key) {
                    self.apply(&key, Some(transition), None)?;
                }
            }
            Some(Trigger::Reply(reply)) => {
                let Some(key) = reply.key(&event)? else { return Ok(()) };
                let Some(progress) = self.progress(&key).cloned() else { return Ok(()) };
                match machine.reply(progress, reply, &event, false)? {
                    Reaction::Changed(transition) => self.apply(&key, Some(transition), None)?,
                    Reaction::Unhandled(_, Some(progress)) => {
                        self.instances.entry(key).and_modify(|instance| instance.0 = progress);
                    }
                    Reaction::Unhandled(_, None) => {}
                }
            }
            Some(Trigger::Outside(reply)) => {
                let key = reply.key(&event)?;
                let origin = if key.is_some() { Origin::Delivered } else { Origin::InvalidKey };
                let key = key.unwrap_or_else(|| event.context.event_id.to_string());
                self.apply(&key, None, Some(OutsideEvent::new(event, origin)))?;
            }
        }
        Ok(())
    }

    /// Advances the clock by up to ten years, and handles the deadlines on the way in order.
    ///
    /// # Errors
    /// Returns an error if a state or command is invalid, or if the saga no longer reads a buffered event.
    pub fn advance(&mut self, duration: Duration) -> anyhow::Result<()> {
        let end = self.after(duration);
        loop {
            let steps = self.instances.iter().filter_map(|(key, (progress, at))| Some(((*at)?, key, Some(progress))));
            let buffers = self.buffers.iter().flat_map(|(key, all)| all.iter().map(move |(_, at)| (*at, key, None)));
            let deadlines = steps.chain(buffers);
            let Some((at, key, progress)) = deadlines.filter(|(at, ..)| *at <= end).min_by_key(|(at, ..)| *at) else {
                self.now = end;
                return Ok(());
            };
            let key = key.clone();
            let transition = progress.map(|due| Machine::new(&self.saga, at).deadline(due.clone())).transpose()?;
            self.now = at;
            self.apply(&key, transition, None)?;
        }
    }

    /// Requests a repair and carries it out.
    ///
    /// # Errors
    /// Returns an error if there is no such saga instance, the repair is not allowed, or a state or command is invalid.
    pub fn repair(&mut self, key: impl Display, repair: Repair) -> anyhow::Result<()> {
        let key = key.to_string();
        let mut progress =
            self.progress(&key).with_context(|| format!("no saga instance has the key `{key}`"))?.clone();
        if let Some(reason) = progress.repair_obstacle(repair) {
            bail!("cannot {repair} the saga: {reason}");
        }
        progress.request(repair, "test", "test", self.now);
        let transition = if progress.phase().is_finished() {
            Transition::idle(progress)
        } else {
            Machine::new(&self.saga, self.now).deadline(progress)?
        };
        self.apply(&key, Some(transition), None)
    }

    /// Removes and returns the oldest command or other event that the saga has sent.
    ///
    /// # Errors
    /// Returns an error, and removes nothing, if there is none or it is not an `E`.
    pub fn next_sent<E: Payload>(&mut self) -> anyhow::Result<E> {
        let found = self.sent.front().map_or("nothing", |event| &event.event_type);
        let hint = self.unlinked_reply.map_or_else(String::new, |name| {
            format!("; `deliver` did not link `{name}` to a command, so use `reply`, or `wait_for` for a webhook")
        });
        let mismatch = format!("expected the saga to send `{}`, but it sent `{found}`{hint}", E::TYPE);
        let event = self.sent.front().and_then(|event| E::decode(event).ok()?.pop()).context(mismatch)?;
        self.sent.pop_front();
        Ok(event)
    }

    /// Removes and returns all commands and other events that the saga has sent, oldest first.
    pub fn take_sent(&mut self) -> Vec<Envelope> {
        self.sent.drain(..).collect()
    }

    /// Returns the saga instance with this key.
    pub fn progress(&self, key: impl Display) -> Option<&Progress> {
        self.instances.get(&key.to_string()).map(|(progress, _)| progress)
    }

    /// Replaces the definition and keeps the saga instances, as a deployment does.
    pub fn redeploy(&mut self, saga: Saga) {
        self.saga = saga;
    }

    /// Settles the outside events of a key after a transition, an arrival or, with neither, an expiry.
    fn apply(
        &mut self,
        key: &str,
        transition: Option<Transition>,
        arrival: Option<OutsideEvent>,
    ) -> anyhow::Result<()> {
        let has_changed = transition.is_some();
        let is_expiry = !has_changed && arrival.is_none();
        let mut instance = transition.or_else(|| self.progress(key).cloned().map(Transition::idle));
        let mut events = Vec::new();
        let mut deadlines = Vec::new();
        for (event, deadline) in self.buffers.get(key).into_iter().flatten() {
            let origin = if *deadline <= self.now { Origin::Expired } else { Origin::Buffered };
            events.push(OutsideEvent::new(event.clone(), origin));
            deadlines.push(*deadline);
        }
        // The clock counts milliseconds, and `advance` would never pass a deadline that does not move.
        let renewed = self.after(self.saga.buffer_timeout().max(Duration::from_millis(1)));
        events.extend(arrival);
        deadlines.push(renewed);
        settle(Machine::new(&self.saga, self.now), instance.as_mut(), &Headers::new(), &mut events)?;
        if is_expiry && let Some(error) = unreadable(&events) {
            return Err(error.into());
        }
        if let Some(Transition { progress, message, timeout }) = instance {
            let deadline = if has_changed || has_used(&events) {
                timeout.map(|timeout| self.after(timeout))
            } else {
                self.instances.get(key).and_then(|(_, deadline)| *deadline)
            };
            if message.as_ref().is_some_and(|message| message.is_command) {
                self.commands.push((key.to_owned(), progress.clone()));
            }
            self.send(key, message);
            self.instances.insert(key.to_owned(), (progress, deadline));
        }
        let mut kept = Vec::new();
        for (event, deadline) in events.into_iter().zip(deadlines) {
            match event.decision {
                Decision::Keep if event.origin == Origin::Expired => kept.push((event.envelope, renewed)),
                Decision::Keep | Decision::UnknownType => kept.push((event.envelope, deadline)),
                Decision::Unused(_, message) => self.send(key, message),
                Decision::Used => {}
            }
        }
        self.buffers.insert(key.to_owned(), kept);
        Ok(())
    }

    fn send(&mut self, key: &str, message: Option<Message>) {
        let Some(message) = message else { return };
        let mut event = Envelope::new(message.event_type, message.version, message.payload);
        self.saga.name().clone_into(&mut event.context.aggregate_type);
        key.clone_into(&mut event.context.aggregate_id);
        event.context.event_id = message.id;
        event.context.occurred_at = self.now;
        self.sent.push_back(event);
    }

    fn after(&self, duration: Duration) -> DateTime<Utc> {
        self.now.checked_add_signed(TimeDelta::milliseconds(millis(duration))).unwrap_or(DateTime::<Utc>::MAX_UTC)
    }
}
