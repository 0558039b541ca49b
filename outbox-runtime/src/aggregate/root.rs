//! The aggregate root trait and the state that each root keeps between saves.

use std::{fmt, future::Future, pin::Pin};

use chrono::{DateTime, Utc};
use sea_orm::{ActiveModelTrait, ConnectionTrait, DbErr, EntityTrait, ModelTrait};
use uuid::Uuid;

use super::{
    children::{Contents, Relations},
    pending::{PendingEvent, PendingTimer},
    row::{VersionCheck, Write, WriteError},
};
use crate::{
    db::{ConnectionRef, Scope},
    event::EventOf,
};

/// A row together with its unsaved events. Generated for a SeaORM entity by [`aggregate`](macro@crate::aggregate).
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not an aggregate root",
    label = "not an aggregate root",
    note = "add `#[aggregate(entity = …, events(…))]` to a unit struct to make it a root"
)]
#[doc(alias("aggregate root", "AggregateRoot", "raise", "register_event", "add_domain_event"))]
#[doc(alias("schedule", "delayed message"))]
pub trait Aggregate: From<Self::SavedModel> + Sized + Send + Sync + 'static {
    /// The aggregate's type, stored in every outbox row.
    const NAME: &'static str;
    /// The aggregate's original name, which identifies its sequences across renames, or `outbox.shared.<name>`.
    const SEQUENCE_NAME: &'static str;
    #[doc(hidden)]
    const __ROOT_NAME: &'static str;
    #[doc(hidden)]
    const __SKIPS_HOOKS: bool = false;
    /// The SeaORM entity.
    type Entity: EntityTrait<Model = Self::Model>;
    /// The entity's model.
    type Model: ModelTrait<Entity = Self::Entity> + sea_orm::FromQueryResult + Send + Sync;
    /// The type that the root dereferences to: `ActiveModel`, or `ActiveModelEx` with `nested`.
    type Row: ActiveModelTrait<Entity = Self::Entity> + Send + Sync;
    /// The model that `save` returns and `emit_with` receives: `Model`, or `ModelEx` with `nested`.
    type SavedModel: ModelTrait<Entity = Self::Entity> + From<Self::Model> + Send + Sync;

    #[doc(hidden)]
    fn __parts(&self) -> (&Self::Row, &RootState<Self::SavedModel>);
    #[doc(hidden)]
    fn __parts_mut(&mut self) -> (&mut Self::Row, &mut RootState<Self::SavedModel>);
    #[doc(hidden)]
    fn __load<C: ConnectionTrait>(model: Self::Model, _: &C) -> LoadFuture<'_, Self> {
        Box::pin(std::future::ready(Ok(Some(Self::from(Self::SavedModel::from(model))))))
    }
    #[doc(hidden)]
    fn __relations(_: &Self::Row) -> Relations {
        Vec::new()
    }
    #[doc(hidden)]
    fn __advance_version(_: &mut Self::Row, _: Write) -> Result<VersionCheck, WriteError> {
        Ok(None)
    }
    #[doc(hidden)]
    fn __write(
        row: Self::Row,
        write: Write,
        tx: ConnectionRef<'_>,
    ) -> impl Future<Output = Result<(Self::Row, Self::SavedModel), WriteError>> + Send;
    #[doc(hidden)]
    fn __delete(row: Self::Row, tx: ConnectionRef<'_>) -> impl Future<Output = Result<u64, WriteError>> + Send;
}

/// Records which listed relations a root lacks when it is created, because `replace_all` erases that fact.
pub fn record_unloaded<A: Aggregate>(mut root: A) -> A {
    let (row, state) = root.__parts_mut();
    let unloaded = A::__relations(row).into_iter().filter(|(_, contents)| *contents == Contents::Unloaded);
    state.unloaded = unloaded.map(|(name, _)| name).collect();
    root
}

/// A future that reads the children of a row and returns the root.
pub type LoadFuture<'a, A> = Pin<Box<dyn Future<Output = Result<Option<A>, DbErr>> + Send + 'a>>;

/// The persistence state and unsaved events of a generated root.
pub struct RootState<M> {
    row_status: RowStatus,
    /// The status of the transaction that last set `row_status`.
    commit_status: CommitStatus,
    /// Whether a save was attempted since the last `emit`. Suppresses the warning on drop.
    save_attempted: bool,
    pending: Vec<PendingEvent<M>>,
    timers: Vec<PendingTimer>,
    /// Whether a timer was queued after the last event, so that a header belongs to it.
    is_timer_last: bool,
    /// The listed relations that were not loaded when the root was created.
    pub(super) unloaded: Vec<&'static str>,
}

/// Whether a root's row exists in the database.
#[derive(Clone, Copy, Debug)]
pub(super) enum RowStatus {
    New,
    Stored,
    Deleted,
}

/// The status of the transaction at the time a save returned.
#[derive(Clone, Debug)]
pub(super) enum CommitStatus {
    Committed,
    /// The save joined a [`Tx`](crate::Tx), whose scope records a later commit.
    Pending(Scope),
    /// The save joined a `DatabaseTransaction`, whose outcome cannot be observed.
    Unknown,
}

impl<M> RootState<M> {
    /// Creates the state of a root whose row is new, unless its key is `Unchanged`.
    pub fn fresh() -> Self {
        Self::new(RowStatus::New)
    }

    /// Creates the state of a root whose row was read from the database.
    pub fn loaded() -> Self {
        Self::new(RowStatus::Stored)
    }

    fn new(row_status: RowStatus) -> Self {
        Self {
            row_status,
            commit_status: CommitStatus::Committed,
            save_attempted: false,
            pending: Vec::new(),
            timers: Vec::new(),
            is_timer_last: false,
            unloaded: Vec::new(),
        }
    }

    /// Returns the unsaved events in the order they were emitted.
    pub fn pending(&self) -> &[PendingEvent<M>] {
        &self.pending
    }

    /// Queues an event of the root `R`.
    pub fn emit<R, E: EventOf<R>>(&mut self, event: &E) {
        (self.save_attempted, self.is_timer_last) = (false, false);
        self.pending.push(PendingEvent::ready(event));
    }

    /// Returns the unsaved changes to timers, with at most one per name.
    pub fn timers(&self) -> &[PendingTimer] {
        &self.timers
    }

    /// Queues a timer of the root `R`.
    pub fn schedule_timer<R, E: EventOf<R>>(&mut self, name: &str, due_at: DateTime<Utc>, event: &E) {
        self.push_timer(PendingTimer::scheduled(name, due_at, event));
    }

    /// Queues the cancellation of a timer.
    pub fn cancel_timer(&mut self, name: &str) {
        self.push_timer(PendingTimer::cancelled(name));
    }

    fn push_timer(&mut self, timer: PendingTimer) {
        (self.save_attempted, self.is_timer_last) = (false, true);
        self.timers.retain(|other| other.name() != timer.name());
        self.timers.push(timer);
    }

    /// Queues an event of the root `R` whose payload is built from the row as the database returns it.
    pub fn emit_with<R, E: EventOf<R>>(&mut self, build: impl Fn(&M) -> E + Send + Sync + 'static) {
        (self.save_attempted, self.is_timer_last) = (false, false);
        self.pending.push(PendingEvent::from_row(build));
    }

    /// Sets a custom header on the last unsaved event. Logs a warning if there is none.
    pub fn set_header(&mut self, name: String, value: String) {
        if let Some(event) = self.timers.last_mut().filter(|_| self.is_timer_last).and_then(PendingTimer::event_mut) {
            event.set_header(name, value);
        } else if let Some(event) = self.pending.last_mut() {
            event.set_header(name, value);
        } else {
            tracing::warn!(header = name, "header ignored because there is no unsaved event; call `emit` first");
        }
    }

    /// Removes an unsaved event. Returns `false` if no unsaved event has this ID.
    pub fn retract(&mut self, event_id: Uuid) -> bool {
        let before = self.pending.len();
        self.pending.retain(|event| event.event_id() != event_id);
        self.pending.len() < before
    }

    /// Removes all unsaved events and timers.
    pub fn clear(&mut self) {
        self.pending.clear();
        self.timers.clear();
    }

    /// Returns the row's status as seen from the `current` transaction, or `None` if the last save may have been
    /// rolled back.
    pub(super) fn row_status(&self, current: Option<&Scope>) -> Option<RowStatus> {
        let is_visible = match &self.commit_status {
            CommitStatus::Committed => true,
            CommitStatus::Pending(scope) => {
                scope.is_committed() || current.is_some_and(|current| current.is_same(scope))
            }
            CommitStatus::Unknown => false,
        };
        is_visible.then_some(self.row_status)
    }

    pub(super) fn mark_save_attempted(&mut self) {
        self.save_attempted = true;
    }

    /// Records a successful save or delete and clears the pending events.
    pub(super) fn mark_saved(&mut self, row_status: RowStatus, commit_status: CommitStatus) {
        self.clear();
        self.row_status = row_status;
        self.commit_status = commit_status;
    }
}

impl<M> Clone for RootState<M> {
    fn clone(&self) -> Self {
        Self {
            row_status: self.row_status,
            commit_status: self.commit_status.clone(),
            save_attempted: self.save_attempted,
            pending: self.pending.clone(),
            timers: self.timers.clone(),
            is_timer_last: self.is_timer_last,
            unloaded: self.unloaded.clone(),
        }
    }
}

impl<M> fmt::Debug for RootState<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RootState")
            .field("row_status", &self.row_status)
            .field("commit_status", &self.commit_status)
            .field("pending", &self.pending)
            .finish_non_exhaustive()
    }
}

impl<M> Drop for RootState<M> {
    fn drop(&mut self) {
        if (!self.pending.is_empty() || !self.timers.is_empty()) && !self.save_attempted && !std::thread::panicking() {
            tracing::warn!(
                events = ?self.pending,
                timers = ?self.timers,
                "aggregate root dropped with unsaved events; call `.save(&db).await?` or `.discard()`"
            );
        }
    }
}
