//! New aggregates whose row the database completes.

use chrono::{DateTime, Utc};
use sea_orm::ActiveModelTrait as _;
use uuid::Uuid;

use super::{
    change::Change,
    connection::OutboxConnection,
    error::SaveError,
    pending::{Emit, PendingEvent, PendingTimer},
    root::{Aggregate, CommitStatus, RootState},
    save::{Save, Saved, save},
};
use crate::{db::Tx, event::EventOf};

/// A new aggregate whose row has a generated key or column defaults. Created by the root's `new_draft`.
///
/// A draft can emit events, but its row is incomplete and cannot be read. [`save`](Self::save) returns the root.
///
/// ```
/// # include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/order.rs"));
/// # use outbox_runtime::aggregate::SaveError;
/// use sea_orm::{DatabaseConnection, Set};
///
/// async fn place(db: &DatabaseConnection) -> Result<Order, SaveError> {
///     let mut draft = Order::new_draft(order::ActiveModel { total_cents: Set(4_200), ..Default::default() });
///     draft.emit_with(|order| order::OrderPlaced { total_cents: order.total_cents });
///     Ok(draft.save(db).await?.into_inner())
/// }
/// # fn main() {}
/// ```
#[derive(Clone, Debug)]
#[must_use = "a draft is only stored by `save`"]
pub struct Draft<A: Aggregate> {
    row: A::Row,
    children: A::Children,
    state: RootState<A>,
}

/// Implements the generated `new_draft` method.
pub fn new_draft<A: Aggregate>(row: A::Row, children: A::Children) -> Draft<A> {
    Draft { row: row.reset_all(), children, state: RootState::fresh() }
}

#[allow(clippy::needless_pass_by_value, reason = "roots also take events by value")]
impl<A: Aggregate> Draft<A> {
    /// Queues an event. [`save`](Self::save) writes it in the same transaction as the row.
    pub fn emit<E: Emit<A>>(&mut self, event: E) -> &mut Self {
        self.state.emit(&event);
        self
    }

    /// Queues an event that is built from the inserted root, including generated keys, column defaults and children.
    pub fn emit_with<E: EventOf<A>>(&mut self, build: impl Fn(&A) -> E + Send + Sync + 'static) -> &mut Self {
        self.state.push_event(PendingEvent::from_row(build));
        self
    }

    /// Sets a custom header on the last queued event or timer.
    ///
    /// An invalid header makes `save` fail. Logs a warning if no event is queued.
    pub fn with_header(&mut self, name: impl Into<String>, value: impl Into<String>) -> &mut Self {
        self.state.set_header(name.into(), value.into());
        self
    }

    /// Returns the unsaved events in the order they were emitted.
    pub fn pending(&self) -> &[PendingEvent<A>] {
        self.state.pending()
    }

    /// Removes an unsaved event. Returns `false` if no unsaved event has this ID.
    pub fn retract(&mut self, event_id: Uuid) -> bool {
        self.state.retract(event_id)
    }

    /// Drops the draft, explicitly discarding its events.
    pub fn discard(mut self) {
        self.state.clear();
    }

    /// Queues a timer that appends `event` at `due_at`, by the database clock. Replaces this aggregate's timer of that
    /// `name`, which has 1 to 128 characters.
    pub fn schedule_timer<E: EventOf<A>>(&mut self, name: &str, due_at: DateTime<Utc>, event: E) -> &mut Self {
        self.state.schedule_timer(name, due_at, &event);
        self
    }

    /// Queues the cancellation of a timer.
    pub fn cancel_timer(&mut self, name: &str) -> &mut Self {
        self.state.cancel_timer(name);
        self
    }

    /// Returns the unsaved changes to timers, with at most one per name.
    pub fn pending_timers(&self) -> &[PendingTimer] {
        self.state.timers()
    }

    /// Inserts the row, its children and the queued events atomically, and returns the root.
    ///
    /// Joins `db` if it is a transaction, and starts a new transaction otherwise.
    ///
    /// # Errors
    ///
    /// See [`SaveError`]. On failure the draft keeps its events, so the save can be retried. After a successful save,
    /// another returns [`SaveError::Spent`].
    pub async fn save<C: OutboxConnection>(&mut self, db: &C) -> Result<Saved<A>, SaveError> {
        save(self, db).await
    }

    /// Returns a new root that has `model` as its row, and this draft's children, events and timers.
    #[cfg(feature = "testing")]
    pub(crate) fn into_root(mut self, model: A::Model) -> A {
        let mut root = A::__assemble(model, self.children, RootState::fresh());
        self.state.resolve(&root);
        *root.__parts_mut().1 = self.state;
        root
    }
}

impl<A: Aggregate> Save for Draft<A> {
    type Root = A;
    type Output = A;

    fn __state(&self) -> &RootState<A> {
        &self.state
    }

    fn __state_mut(&mut self) -> &mut RootState<A> {
        &mut self.state
    }

    fn __change(&self, _: Option<&Tx>) -> Result<Change<A>, SaveError> {
        Change::insert(self.row.clone(), self.children.clone()).check_placeholders(&self.state)
    }

    fn __finish(&mut self, stored: A) -> A {
        // Only the root follows the transaction, so the draft is spent whatever the outcome.
        self.state.mark_saved(CommitStatus::Unknown, None);
        stored
    }
}
