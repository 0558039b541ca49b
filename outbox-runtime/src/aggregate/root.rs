//! The aggregate root trait, and the conversions between a root and its untyped rows.
//!
//! The application writes the root's struct, so that it can add its own fields and methods. Saving one means comparing
//! and ordering a tree of rows, which would be hard to read and slow to compile as generated code. The macro therefore
//! only adds a state field, describes the tables, and converts the children to and from untyped nodes. The runtime
//! compares those nodes with the loaded ones, and handles ordering and reparenting.

use std::{
    cmp::Ordering,
    fmt,
    hash::{Hash, Hasher},
    marker::PhantomData,
    ops::{Deref, DerefMut},
};

use chrono::{DateTime, Utc};
use sea_orm::{
    ActiveModelBehavior, EntityTrait, FromQueryResult, IdenStatic, IntoActiveModel, ModelTrait, TryIntoModel,
};

use super::{
    children::relation::{Field, Table},
    columns::{Columns, ListedField},
    entity::entity_of,
    error::LoadError,
    ignored::Equality,
    pending::{Emit, PendingEvent, PendingTimer},
    state::{Loaded, State},
    stored::Stored,
    untyped::{Node, UntypedRow},
};
use crate::event::EventOf;

/// A row with its children and unsaved events. Implemented by [`aggregate`](macro@crate::aggregate).
///
/// A root dereferences to its model and keeps the copy that it loaded. `save` writes the differences.
/// [`AggregateExt`](super::AggregateExt) loads and saves roots in generic code.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not an aggregate root",
    label = "not an aggregate root",
    note = "add `#[aggregate(name = …, events(…))]` to a struct that holds an entity's `Model`"
)]
#[doc(alias("aggregate root", "AggregateRoot", "raise", "register_event", "add_domain_event"))]
#[doc(alias("schedule", "delayed message"))]
pub trait Aggregate: DerefMut<Target = <Self as Aggregate>::Model> + Sized + Send + Sync + 'static {
    /// The aggregate's type, stored in every outbox row.
    const NAME: &'static str;
    /// The aggregate's original name, which identifies its sequences across renames, or `outbox.shared.<name>`.
    const SEQUENCE_NAME: &'static str;
    #[doc(hidden)]
    const __VERSION: Option<<Self::Entity as EntityTrait>::Column> = None;
    /// The SeaORM entity.
    type Entity: EntityTrait<Model = Self::Model>;
    /// The entity's model, to which the root dereferences.
    type Model: ModelTrait<Entity = Self::Entity> + FromQueryResult + IntoActiveModel<Self::Row> + Send + Sync;
    /// The entity's active model, which hooks receive.
    type Row: ActiveModelBehavior<Entity = Self::Entity> + TryIntoModel<Self::Model> + PartialEq + Send + Sync;
    #[doc(hidden)]
    fn __table() -> &'static Table;

    #[doc(hidden)]
    fn __new(model: Self::Model, state: RootState<Self>) -> Self;

    #[doc(hidden)]
    fn __children(&self) -> Vec<Vec<Node>> {
        Vec::new()
    }

    #[doc(hidden)]
    fn __set_children(&mut self, _: &[Vec<Node>]) {}
    #[doc(hidden)]
    fn __parts(&self) -> (&Self::Model, &RootState<Self>);
    #[doc(hidden)]
    fn __parts_mut(&mut self) -> (&mut Self::Model, &mut RootState<Self>);
}

/// Describes the aggregate `A`, given the names in its `generated(…)` and its `#[children]` fields.
pub fn describe_root<A: Aggregate>(generated: &[ListedField], equality: Equality, fields: Vec<Field>) -> Table {
    let version = A::__VERSION.as_ref().map(IdenStatic::as_str);
    let columns = Columns::of::<A::Entity>();
    let mut table = Table::new(A::NAME, A::SEQUENCE_NAME, entity_of::<A::Row>(), columns, version, generated, fields);
    table.equality = equality;
    table
}

/// Implements the generated `new` method.
pub fn new_root<A: Aggregate>(model: A::Model) -> A {
    let mut state = RootState::<A>::default();
    if A::__table().has_generated_columns() {
        state.set_initial(UntypedRow::new(model.clone()));
    }
    A::__new(model, state)
}

/// Creates the root of a stored row.
pub(super) fn adopt<A: Aggregate>(Loaded { node, state }: Loaded) -> Result<A, LoadError> {
    let model = node.row.model::<A::Model>().map_err(|source| LoadError::Db { aggregate: A::NAME, source })?;
    let mut root = A::__new(model.clone(), RootState(state, PhantomData));
    root.__set_children(&node.children);
    Ok(root)
}

/// A root of any aggregate.
pub(crate) trait AnyRoot: Send + Sync {
    fn state(&self) -> &State;
    fn state_mut(&mut self) -> &mut State;
    /// Copies the row and its children.
    fn to_node(&self) -> Node;
    /// Replaces the rows with the `stored` ones of the same aggregate. Transient fields keep their values.
    fn refresh(&mut self, stored: Node);
}

impl<A: Aggregate> AnyRoot for A {
    fn state(&self) -> &State {
        &self.__parts().1.0
    }

    fn state_mut(&mut self) -> &mut State {
        &mut self.__parts_mut().1.0
    }

    fn to_node(&self) -> Node {
        Node { row: UntypedRow::new(self.__parts().0.clone()), children: self.__children() }
    }

    fn refresh(&mut self, stored: Node) {
        self.__set_children(&stored.children);
        let (model, state) = self.__parts_mut();
        if let Ok(stored) = stored.row.model() {
            model.clone_from(stored);
        }
        state.set_loaded(stored);
    }
}

/// The persistence state and unsaved events of a root. The root's derived comparisons and hash ignore it.
#[derive(Clone)]
pub struct RootState<A: Aggregate>(State, PhantomData<fn() -> A>);

impl<A: Aggregate> RootState<A> {
    /// Queues an event.
    pub fn emit<E: Emit<A>>(&mut self, event: &E) {
        self.push_event(event.__pending());
    }

    /// Queues an event that is built after the write, from `row` as it is now.
    pub fn emit_with<E: EventOf<A>>(
        &mut self,
        row: &A::Model,
        build: impl Fn(&Stored<'_, A::Model>) -> E + Send + Sync + 'static,
    ) {
        let row = row.clone();
        self.push_event(PendingEvent::deferred(move |written| (None, build(&Stored::new(&row, written)))));
    }

    /// Queues a timer.
    pub fn schedule_timer<E: EventOf<A>>(&mut self, name: &str, due_at: DateTime<Utc>, event: &E) {
        self.push_timer(PendingTimer::scheduled(name, due_at, event));
    }

    /// Queues a timer whose due time and event are built after the write, from `row` as it is now.
    pub fn schedule_timer_with<E: EventOf<A>>(
        &mut self,
        name: &str,
        row: &A::Model,
        build: impl Fn(&Stored<'_, A::Model>) -> (DateTime<Utc>, E) + Send + Sync + 'static,
    ) {
        let row = row.clone();
        self.push_timer(PendingTimer::deferred(name, move |written| build(&Stored::new(&row, written))));
    }
}

impl<A: Aggregate> Default for RootState<A> {
    fn default() -> Self {
        Self(State::new(A::__table()), PhantomData)
    }
}

impl<A: Aggregate> Deref for RootState<A> {
    type Target = State;

    fn deref(&self) -> &State {
        &self.0
    }
}

impl<A: Aggregate> DerefMut for RootState<A> {
    fn deref_mut(&mut self) -> &mut State {
        &mut self.0
    }
}

impl<A: Aggregate> fmt::Debug for RootState<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<A: Aggregate> PartialEq for RootState<A> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl<A: Aggregate> Eq for RootState<A> {}

impl<A: Aggregate> PartialOrd for RootState<A> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<A: Aggregate> Ord for RootState<A> {
    fn cmp(&self, _: &Self) -> Ordering {
        Ordering::Equal
    }
}

impl<A: Aggregate> Hash for RootState<A> {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}
