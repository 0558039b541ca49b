//! The stored form of a saga instance. It can be read and repaired without the saga's definition.
//!
//! A process without the `sagas` feature can share its database with one that has it, and must still erase, clean up
//! and diagnose its instances. This file is therefore always compiled.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use uuid::Uuid;

use crate::event::{ERASED_TEXT, Envelope, ErrorKind, StoredError};

/// The number of unhandled replies and unused events that an instance's history records.
const MAX_UNHANDLED_ENTRIES: usize = 16;

pub(super) const CORRUPT: &str =
    "the saga instance's `record` cannot be decoded; end it with `outbox saga abandon NAME KEY --reason TEXT`";

/// The direction or outcome of a saga instance. A stuck saga instance keeps its phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[strum(serialize_all = "snake_case")]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Phase {
    /// The saga instance is waiting for the reply to a step, or for an outside event.
    Running,
    /// The saga instance is waiting for the reply to a compensation.
    Compensating,
    /// All steps have succeeded.
    Completed,
    /// All steps that may have taken effect have been compensated.
    Compensated,
    /// An operator has [ended](Repair::Abandon) the saga instance.
    Abandoned,
}

impl Phase {
    /// Returns whether the phase is final.
    pub fn is_finished(self) -> bool {
        matches!(self, Self::Completed | Self::Compensated | Self::Abandoned)
    }
}

/// The reason why a saga instance is compensated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Cause {
    /// The named step received a failure reply.
    #[strum(to_string = "step `{0}` failed")]
    Failed(String),
    /// The named step received no reply in time.
    #[strum(to_string = "step `{0}` timed out")]
    TimedOut(String),
    /// An operator aborted the saga instance during the named step.
    #[strum(to_string = "aborted during step `{0}`")]
    Aborted(String),
}

/// The reason why no step uses an outside event. See [`on_unused`](super::SagaBuilder::on_unused).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, strum::Display)]
#[strum(serialize_all = "snake_case")]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum UnusedReason {
    /// The saga instance has passed the step, is compensating or has finished.
    NotNeeded,
    /// The saga instance has not waited for the event, because the step was disabled, missing or still a command.
    NoStep,
    /// The key is invalid, or no saga instance had it within the
    /// [`buffer_timeout`](super::SagaBuilder::buffer_timeout).
    NoInstance,
    /// The event and the saga instance have different tenants.
    OtherTenant,
    /// The buffer already has 16 events with this key and tenant.
    BufferFull,
}

/// An operator's intervention in a saga instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[strum(serialize_all = "snake_case")]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Repair {
    /// Sends the command or compensation of a stuck saga instance again, as a new event with a new timeout. A step
    /// without a command only gets a new timeout.
    Retry,
    /// Continues a stuck saga instance as if its command or compensation had succeeded. There is no reply, so
    /// [`done_with`](super::SagaBuilder::done_with) does not update the state. A wait cannot be resolved, because its
    /// event would then be reported as unused.
    Resolve,
    /// Compensates the current step and all earlier ones. Requires a running saga instance that has not reached an
    /// irreversible step.
    Abort,
    /// Ends an unfinished saga instance immediately, without a compensation or a final event. This needs no consumer,
    /// and works even if the stored record is corrupt.
    Abandon,
}

/// An entry in the history of a saga instance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HistoryEntry {
    /// The time of the change, by the clock of the process that made it.
    pub at: DateTime<Utc>,
    /// The phase in which the change occurred.
    pub phase: Phase,
    /// The step at which the change occurred.
    pub step: String,
    pub(super) change: HistoryChange,
}

impl HistoryEntry {
    /// Describes the change for an operator, for example `timed out`. Contains no payload data.
    pub fn description(&self) -> String {
        self.change.to_string()
    }
}

/// A change to a saga instance. Contains no payload data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "snake_case")]
pub(super) enum HistoryChange {
    /// The event with this ID started the saga instance.
    #[strum(to_string = "started by event {0}")]
    Started(Uuid),
    /// The event with this ID reported success.
    #[strum(to_string = "succeeded with event {0}")]
    Succeeded(Uuid),
    /// The event with this ID reported failure.
    #[strum(to_string = "failed with event {0}")]
    Failed(Uuid),
    /// A reply was not handled.
    #[strum(to_string = "unhandled event {event_id}: {reason}")]
    Unhandled {
        /// The ID of the reply.
        event_id: Uuid,
        /// `late_reply` or `unrelated_reply`.
        reason: String,
    },
    /// The outside event with this ID arrived before its step.
    #[strum(to_string = "buffered event {0}")]
    Buffered(Uuid),
    /// No step uses an outside event.
    #[strum(to_string = "unused event {event_id}: {reason}")]
    Unused { event_id: Uuid, reason: UnusedReason },
    /// No reply arrived in time.
    #[strum(to_string = "timed out")]
    TimedOut,
    /// The saga instance became stuck for this reason.
    #[strum(to_string = "stuck: {0}")]
    Stuck(String),
    /// An operator requested a repair.
    #[strum(to_string = "{repair} requested by {actor}: {reason}")]
    RepairRequested {
        /// The repair.
        repair: Repair,
        /// The person or process that requested it.
        actor: String,
        /// The reason that the actor gave.
        reason: String,
    },
    /// A consumer carried out the requested repair.
    #[strum(to_string = "{0} applied")]
    RepairApplied(Repair),
    /// The requested repair was not carried out, because a reply or another request came first.
    #[strum(to_string = "{0} discarded")]
    RepairDiscarded(Repair),
    /// The saga instance reached its final phase.
    #[strum(to_string = "finished")]
    Finished,
}

/// The application's state, in the schema version in which it was last written.
#[derive(Clone, derive_more::Debug, PartialEq, Serialize, Deserialize)]
#[debug("{:?}", self.to_event())]
pub(crate) struct StoredState {
    pub(super) event_type: String,
    pub(super) version: u16,
    pub(super) payload: Value,
}

impl StoredState {
    /// The event claims no compatibility with older readers, which would drop newer fields when they update the state.
    pub(super) fn to_event(&self) -> Envelope {
        Envelope::new(self.event_type.clone(), self.version, self.payload.clone())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum StepKind {
    Compensated,
    Irreversible,
    ReadOnly,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct PlannedStep {
    pub(super) name: String,
    pub(super) kind: StepKind,
    /// Whether the step waits for an outside event instead of sending a command.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_wait: bool,
    /// An event that had the type and key of a reply to this step, but not the ID of its command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) unrelated_reply: Option<Uuid>,
}

impl PlannedStep {
    /// Returns whether the step has an effect only if it uses an outside event. A wait that has replaced a command may
    /// have lost its event to the earlier deployment.
    pub(super) fn depends_on_event(&self) -> bool {
        self.is_wait && self.unrelated_reply.is_none()
    }
}

/// The current step, state and history of a saga instance.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Progress {
    pub(super) phase: Phase,
    /// The steps that were enabled when the instance started. Later deployments do not change them.
    pub(super) plan: Vec<PlannedStep>,
    /// The index of the current step in `plan`.
    pub(super) position: usize,
    pub(super) state: Option<StoredState>,
    /// The IDs of the current command and its retries, oldest first.
    pub(super) commands: Vec<Uuid>,
    pub(super) cause: Option<Cause>,
    pub(super) requested: Option<Repair>,
    pub(super) history: Vec<HistoryEntry>,
    /// Stored in its own column, which can be set even if the rest cannot be decoded.
    #[serde(skip)]
    pub(crate) stuck_reason: Option<StoredError>,
    /// Whether this is a [placeholder](Self::placeholder).
    #[serde(skip)]
    pub(crate) is_corrupt: bool,
}

impl Progress {
    /// Returns a substitute for an instance at `step` whose stored form is corrupt.
    pub(crate) fn placeholder(phase: Phase, step: String) -> Self {
        let plan =
            vec![PlannedStep { name: step, kind: StepKind::Irreversible, is_wait: false, unrelated_reply: None }];
        let stuck_reason = (!phase.is_finished()).then(|| StoredError::new(ErrorKind::Library, CORRUPT));
        Self { phase, stuck_reason, is_corrupt: true, ..Self::new(plan, None) }
    }

    /// Creates an instance at its first step.
    pub(super) fn new(plan: Vec<PlannedStep>, state: Option<StoredState>) -> Self {
        Self {
            phase: Phase::Running,
            plan,
            position: 0,
            state,
            commands: Vec::new(),
            cause: None,
            requested: None,
            history: Vec::new(),
            stuck_reason: None,
            is_corrupt: false,
        }
    }

    /// Returns the phase.
    pub fn phase(&self) -> Phase {
        self.phase
    }

    /// Returns the step that is being run or compensated, or the last such step of a finished saga instance.
    pub fn step(&self) -> &str {
        self.plan.get(self.position).map_or("", |step| &step.name)
    }

    /// Returns the names of all steps of this saga instance, in order.
    pub fn steps(&self) -> impl Iterator<Item = &str> {
        self.plan.iter().map(|step| step.name.as_str())
    }

    /// Returns the IDs of the command that awaits a reply and of its retries, oldest first.
    pub fn commands(&self) -> &[Uuid] {
        &self.commands
    }

    /// Returns why the saga instance cannot continue on its own, if it is stuck.
    pub fn stuck_reason(&self) -> Option<&str> {
        self.stuck_reason.as_ref().map(StoredError::text)
    }

    /// Returns the same reason with its kind, for the command line and the dashboard.
    #[doc(hidden)]
    pub fn stored_reason(&self) -> Option<&StoredError> {
        self.stuck_reason.as_ref()
    }

    /// Returns why the saga instance is being, or has been, compensated.
    pub fn cause(&self) -> Option<&Cause> {
        self.cause.as_ref()
    }

    /// Returns the repair that is waiting for a consumer.
    pub fn requested_repair(&self) -> Option<Repair> {
        self.requested
    }

    /// Returns the stored state, which [`Payload::load`](crate::Payload::load) decodes. A finished saga instance has
    /// none.
    pub fn state(&self) -> Option<Envelope> {
        self.state.as_ref().map(StoredState::to_event)
    }

    /// Returns all changes, oldest first.
    pub fn history(&self) -> &[HistoryEntry] {
        &self.history
    }

    /// Returns why `repair` is not allowed now, or `None` if it is.
    pub fn repair_obstacle(&self, repair: Repair) -> Option<String> {
        if self.phase.is_finished() {
            Some(format!("it is already {}", self.phase))
        } else if repair == Repair::Abandon {
            None
        } else if self.is_corrupt {
            Some(CORRUPT.to_owned())
        } else if repair == Repair::Resolve && self.is_waiting() {
            Some("it is waiting for an outside event; emit or repair that event, or retry or abort the step".to_owned())
        } else if repair != Repair::Abort {
            self.stuck_reason.is_none().then(|| "it is not stuck".to_owned())
        } else if self.phase == Phase::Compensating {
            Some("it is already compensating".to_owned())
        } else {
            self.irreversible_step(self.effective_steps()).map(|step| format!("step `{step}` is irreversible"))
        }
    }

    /// Records a repair that [`repair_obstacle`](Self::repair_obstacle) allows. The caller must make the deadline due,
    /// unless the repair has finished the instance.
    pub(crate) fn request(&mut self, repair: Repair, actor: &str, reason: &str, at: DateTime<Utc>) {
        self.discard_request(at);
        self.requested = Some(repair);
        self.record(at, HistoryChange::RepairRequested { repair, actor: actor.to_owned(), reason: reason.to_owned() });
        if repair == Repair::Abandon {
            self.finish(Phase::Abandoned, at);
        }
    }

    /// Enters a final phase and drops all payload data.
    pub(super) fn finish(&mut self, phase: Phase, at: DateTime<Utc>) {
        (self.phase, self.state, self.requested, self.stuck_reason) = (phase, None, None, None);
        self.commands.clear();
        self.record(at, HistoryChange::Finished);
    }

    /// Clears the free text of a finished instance, which has no state.
    pub(crate) fn erase(&mut self) {
        for entry in &mut self.history {
            if let HistoryChange::Stuck(reason) | HistoryChange::RepairRequested { reason, .. } = &mut entry.change {
                ERASED_TEXT.clone_into(reason);
            }
        }
    }

    /// Makes the instance wait for a late reply or a repair. `reason` must quote no state or payload.
    pub(super) fn mark_stuck(&mut self, reason: String, at: DateTime<Utc>) {
        self.stuck_reason = Some(StoredError::new(ErrorKind::Library, &reason));
        self.record(at, HistoryChange::Stuck(reason));
    }

    pub(super) fn discard_request(&mut self, at: DateTime<Utc>) {
        if let Some(repair) = self.requested.take() {
            self.record(at, HistoryChange::RepairDiscarded(repair));
        }
    }

    pub(super) fn record(&mut self, at: DateTime<Utc>, change: HistoryChange) {
        self.history.push(HistoryEntry { at, phase: self.phase, step: self.step().to_owned(), change });
    }

    /// Returns whether the history shows that the event has ended a step or was unused.
    pub(crate) fn has_settled(&self, id: Uuid) -> bool {
        self.history.iter().any(|entry| match entry.change {
            HistoryChange::Succeeded(event_id)
            | HistoryChange::Failed(event_id)
            | HistoryChange::Unused { event_id, .. } => event_id == id,
            _ => false,
        })
    }

    /// Records an unhandled reply or an unused event. Returns `false` if the history has no room for it.
    pub(super) fn record_unhandled(&mut self, at: DateTime<Utc>, change: HistoryChange) -> bool {
        let is_unhandled = |entry: &&HistoryEntry| {
            matches!(entry.change, HistoryChange::Unhandled { .. } | HistoryChange::Unused { .. })
        };
        let has_room = !self.is_corrupt && self.history.iter().filter(is_unhandled).count() < MAX_UNHANDLED_ENTRIES;
        if has_room {
            self.record(at, change);
        }
        has_room
    }

    /// Returns the number of steps that may have taken effect. A step that is still waiting for an outside event has
    /// not, whereas a command without a reply may have.
    pub(super) fn effective_steps(&self) -> usize {
        self.position + usize::from(!self.is_waiting())
    }

    fn is_waiting(&self) -> bool {
        self.phase == Phase::Running && self.plan.get(self.position).is_some_and(PlannedStep::depends_on_event)
    }

    /// Returns an irreversible step among the first `count` steps.
    pub(super) fn irreversible_step(&self, count: usize) -> Option<&str> {
        self.plan.iter().take(count).find(|step| step.kind == StepKind::Irreversible).map(|step| &*step.name)
    }
}
