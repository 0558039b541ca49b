//! Runs a saga in memory with a simulated clock.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt::Display,
    time::Duration,
};

use chrono::{DateTime, TimeDelta, Utc};
use uuid::Uuid;

use crate::{
    db::dialect::millis,
    event::{BoxError, CAUSATION_HEADER, DomainEvent, Envelope, EventSet, Payload, to_payload},
    saga::{Machine, Progress, Reaction, Repair, Saga, Transition, Trigger},
};

/// Tests a [`Saga`] without a database, a broker or real time. It computes the same transitions as a consumer.
///
/// Retention is ignored, and only `#[upcaster]` functions supply external steps. The guide's
/// chapter on sagas has an example.
#[derive(Debug)]
pub struct SagaTest {
    saga: Saga,
    now: DateTime<Utc>,
    instances: BTreeMap<String, (Progress, Option<DateTime<Utc>>)>,
    sent: VecDeque<Envelope>,
}

impl SagaTest {
    /// Creates a test without instances. The clock starts at the Unix epoch.
    pub fn new(saga: Saga) -> Self {
        Self { saga, now: DateTime::UNIX_EPOCH, instances: BTreeMap::new(), sent: VecDeque::new() }
    }

    /// Delivers a start event, or a reply to the last command of the instance with the event's key. Like a consumer,
    /// this ignores a repeated start and an unexpected reply.
    ///
    /// # Errors
    /// Returns an error if the saga does not read `E`, or if a key, state or command is invalid.
    pub fn deliver<E: DomainEvent>(&mut self, event: &E) -> Result<(), BoxError> {
        self.handle(event, |progress| progress.commands().last().copied())
    }

    /// Delivers an event that results from the command with this ID, or from no command.
    /// [`Progress::commands`] returns the IDs that an instance is waiting for.
    ///
    /// # Errors
    /// Returns the errors of [`deliver`](Self::deliver).
    pub fn deliver_caused_by<E: DomainEvent>(&mut self, command: Option<Uuid>, event: &E) -> Result<(), BoxError> {
        self.handle(event, |_| command)
    }

    fn handle<E: DomainEvent>(
        &mut self,
        event: &E,
        command: impl FnOnce(&Progress) -> Option<Uuid>,
    ) -> Result<(), BoxError> {
        let mut event = Envelope::new(E::TYPE, E::VERSION, to_payload(event)?);
        (event.context.event_id, event.context.occurred_at) = (Uuid::now_v7(), self.now);
        let saga = self.saga.clone();
        let machine = Machine::new(&saga, self.now);
        match saga.trigger(&event) {
            None => return Err(format!("saga `{}` does not read `{}`", saga.name(), E::TYPE).into()),
            Some(Trigger::Start(start)) => {
                let (key, transition) = machine.start(start, &event)?;
                if !self.instances.contains_key(&key) {
                    self.apply(key, transition);
                }
            }
            Some(Trigger::Reply(reply)) => {
                let Some(key) = reply.key(&event)? else { return Ok(()) };
                let Some(progress) = self.progress(&key).cloned() else { return Ok(()) };
                if let Some(id) = command(&progress) {
                    event.context.headers.insert(CAUSATION_HEADER.to_owned(), id.to_string());
                }
                match machine.reply(progress, reply, &event)? {
                    Reaction::Changed(transition) => self.apply(key, transition),
                    Reaction::Ignored(_, Some(progress)) => {
                        self.instances.entry(key).and_modify(|instance| instance.0 = progress);
                    }
                    Reaction::Ignored(_, None) => {}
                }
            }
        }
        Ok(())
    }

    /// Advances the clock by up to ten years, and handles the deadlines on the way in order.
    ///
    /// # Errors
    /// Returns an error if a state or command is invalid.
    pub fn advance(&mut self, duration: Duration) -> Result<(), BoxError> {
        let end = self.after(duration);
        loop {
            let deadlines = self.instances.iter().filter_map(|(key, (progress, at))| Some(((*at)?, key, progress)));
            let Some((at, key, progress)) = deadlines.filter(|(at, ..)| *at <= end).min_by_key(|(at, ..)| *at) else {
                self.now = end;
                return Ok(());
            };
            let (key, transition) = (key.clone(), Machine::new(&self.saga, at).deadline(progress.clone())?);
            self.now = at;
            self.apply(key, transition);
        }
    }

    /// Requests a repair and carries it out.
    ///
    /// # Errors
    /// Returns an error if there is no such instance, the repair is not allowed, or a state or command is invalid.
    pub fn repair(&mut self, key: impl Display, repair: Repair) -> Result<(), BoxError> {
        let key = key.to_string();
        let mut progress = self.progress(&key).ok_or_else(|| format!("no instance has the key `{key}`"))?.clone();
        if let Some(reason) = progress.repair_obstacle(repair) {
            return Err(format!("cannot {repair} the saga: {reason}").into());
        }
        progress.request(repair, "test", "test", self.now);
        let transition = if progress.phase().is_finished() {
            Transition { progress, message: None, timeout: None }
        } else {
            Machine::new(&self.saga, self.now).deadline(progress)?
        };
        self.apply(key, transition);
        Ok(())
    }

    /// Removes and returns the oldest command or final event that the saga has sent.
    ///
    /// # Errors
    /// Returns an error, and removes nothing, if there is none or it is not an `E`.
    pub fn next_sent<E: Payload>(&mut self) -> Result<E, BoxError> {
        let found = self.sent.front().map_or("nothing", |event| &event.event_type);
        let mismatch = format!("expected the saga to send `{}`, but it sent `{found}`", E::TYPE);
        let event = self.sent.front().and_then(|event| E::decode(event).ok()?.pop()).ok_or(mismatch)?;
        self.sent.pop_front();
        Ok(event)
    }

    /// Removes and returns all commands and final events that the saga has sent, oldest first.
    pub fn take_sent(&mut self) -> Vec<Envelope> {
        self.sent.drain(..).collect()
    }

    /// Returns the instance with this key.
    pub fn progress(&self, key: impl Display) -> Option<&Progress> {
        self.instances.get(&key.to_string()).map(|(progress, _)| progress)
    }

    /// Replaces the definition and keeps the instances, as a deployment does.
    pub fn redeploy(&mut self, saga: Saga) {
        self.saga = saga;
    }

    fn apply(&mut self, key: String, Transition { progress, message, timeout }: Transition) {
        if let Some(message) = message {
            let mut event = Envelope::new(message.event_type, message.version, message.payload);
            self.saga.name().clone_into(&mut event.context.aggregate_type);
            event.context.aggregate_id.clone_from(&key);
            (event.context.event_id, event.context.occurred_at) = (message.id, self.now);
            self.sent.push_back(event);
        }
        self.instances.insert(key, (progress, timeout.map(|timeout| self.after(timeout))));
    }

    fn after(&self, duration: Duration) -> DateTime<Utc> {
        self.now.checked_add_signed(TimeDelta::milliseconds(millis(duration))).unwrap_or(DateTime::<Utc>::MAX_UTC)
    }
}
