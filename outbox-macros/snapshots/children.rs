#[automatically_derived]
impl ::outbox_runtime::Payload for LineAdded {
    const TYPE: &'static str = "cart.line_added";
    const VERSION: u16 = 1u16;
    const FORMERLY: &'static [&'static str] = &[];
    #[inline]
    fn load(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<Self, ::outbox_runtime::event::DecodeError> {
        ::outbox_runtime::__private::parse(raw)
    }
}
#[automatically_derived]
impl ::outbox_runtime::DomainEvent for LineAdded {}
::outbox_runtime::__private::describe_event! {
    { event_type : "cart.line_added", formerly : & [], oldest_version : 1u16,
    latest_version : 1u16, compatible_version : < LineAdded as ::outbox_runtime::Payload
    > ::COMPATIBLE_VERSION, rust_path : ::core::concat!(::core::module_path!(), "::",
    ::core::stringify!(LineAdded)), retired : false, redactions : & [], check : | raw | <
    LineAdded as ::outbox_runtime::Payload > ::load(raw).map(::core::mem::drop), }
    schemas : & [::outbox_runtime::__private::schema_of:: < LineAdded >], type_names : &
    [::core::any::type_name:: < LineAdded >], show : & [| raw | < LineAdded as
    ::outbox_runtime::Payload > ::load(raw).map(| _event | ::std::vec::Vec::from([("sku",
    ::outbox_runtime::__private::Show::new(& _event.sku).show())]))], upcast : | raw |
    ::outbox_runtime::__private::upcast_to_json(< LineAdded as ::outbox_runtime::Payload
    > ::load(raw)), rewrite : ::outbox_runtime::__private::rewrite_json:: < LineAdded >,
}
#[derive(Clone, Debug)]
#[derive(::outbox_runtime::__private::SkipState)]
#[must_use = "an aggregate root does nothing until it is saved: call `.save(&db).await?`"]
pub struct Cart {
    row: Model,
    lines: Vec<line::Model>,
    /// The loaded rows and unsaved events. Added by `#[aggregate]`, and initialized by `new`.
    #[serde(skip)]
    __outbox_state: ::outbox_runtime::__private::RootState<Cart>,
}
#[automatically_derived]
impl ::core::ops::Deref for Cart {
    type Target = Model;
    fn deref(&self) -> &Self::Target {
        &self.row
    }
}
#[automatically_derived]
impl ::core::ops::DerefMut for Cart {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.row
    }
}
#[automatically_derived]
#[allow(clippy::all, clippy::pedantic)]
impl ::outbox_runtime::aggregate::Aggregate for Cart {
    const NAME: &'static str = "cart";
    const SEQUENCE_NAME: &'static str = "cart";
    type Model = Model;
    type Entity = <Model as ::outbox_runtime::__private::ModelTrait>::Entity;
    type Row = <Self::Entity as ::outbox_runtime::__private::EntityTrait>::ActiveModel;
    fn __table() -> &'static ::outbox_runtime::__private::Table {
        static TABLE: ::std::sync::OnceLock<::outbox_runtime::__private::Table> = ::std::sync::OnceLock::new();
        TABLE
            .get_or_init(|| {
                let __fields = {
                    ::std::vec::Vec::from([
                        ::outbox_runtime::__private::name_field(
                            "lines",
                            ::outbox_runtime::__private::ModelType::<
                                <Vec<
                                    line::Model,
                                > as ::outbox_runtime::__private::Children<
                                    Self::Model,
                                >>::Model,
                            >(::core::marker::PhantomData)
                                .equality(),
                            <Vec<
                                line::Model,
                            > as ::outbox_runtime::__private::Children<
                                Self::Model,
                            >>::table(
                                <Vec<
                                    line::Model,
                                > as ::outbox_runtime::__private::Children<
                                    Self::Model,
                                >>::relation(),
                                ::core::option::Option::None,
                                &[],
                            ),
                        ),
                    ])
                };
                ::outbox_runtime::__private::describe_root::<
                    Self,
                >(
                    &[],
                    ::outbox_runtime::__private::ModelType::<
                        Self::Model,
                    >(::core::marker::PhantomData)
                        .equality(),
                    __fields,
                )
            })
    }
    fn __new(
        __model: Self::Model,
        __state: ::outbox_runtime::__private::RootState<Self>,
    ) -> Self {
        Self {
            row: __model,
            lines: <Vec<
                line::Model,
            > as ::outbox_runtime::__private::Children<
                Self::Model,
            >>::from_nodes(::core::option::Option::None),
            __outbox_state: __state,
        }
    }
    fn __children(
        &self,
    ) -> ::std::vec::Vec<::std::vec::Vec<::outbox_runtime::__private::Node>> {
        ::std::vec::Vec::from([
            <Vec<
                line::Model,
            > as ::outbox_runtime::__private::Children<
                Self::Model,
            >>::to_nodes(&self.lines),
        ])
    }
    fn __set_children(
        &mut self,
        __fields: &[::std::vec::Vec<::outbox_runtime::__private::Node>],
    ) {
        let mut __fields = __fields.iter();
        {
            self.lines = <Vec<
                line::Model,
            > as ::outbox_runtime::__private::Children<
                Self::Model,
            >>::from_nodes(::core::iter::Iterator::next(&mut __fields));
        }
    }
    fn __parts(&self) -> (&Self::Model, &::outbox_runtime::__private::RootState<Self>) {
        (&self.row, &self.__outbox_state)
    }
    fn __parts_mut(
        &mut self,
    ) -> (&mut Self::Model, &mut ::outbox_runtime::__private::RootState<Self>) {
        (&mut self.row, &mut self.__outbox_state)
    }
    const __VERSION: ::core::option::Option<
        <Self::Entity as ::outbox_runtime::__private::EntityTrait>::Column,
    > = {
        let _ = |__model: &Self::Model| ::outbox_runtime::__private::check_version(
            &__model.revision,
        );
        ::core::option::Option::Some(
            <<Self::Entity as ::outbox_runtime::__private::EntityTrait>::Column>::Revision,
        )
    };
}
::outbox_runtime::__private::inventory::submit! {
    ::outbox_runtime::event::AggregateDescriptor::__new("cart", "cart",
    ::core::concat!(::core::module_path!(), "::", ::core::stringify!(Cart)),)
}
::outbox_runtime::__private::inventory::submit! {
    ::outbox_runtime::__private::LinkedTable(< Cart as
    ::outbox_runtime::aggregate::Aggregate > ::__table)
}
#[automatically_derived]
#[allow(dead_code, unreachable_pub, clippy::all, clippy::pedantic)]
impl Cart {
    /// Creates a root that `save` inserts. It has no children, and its transient fields have their defaults.
    ///
    /// The database supplies a key that holds `generated()`, and the columns that are listed in `generated(…)`.
    /// Every other column is written, even if the table has a default for it.
    pub fn new(model: Model) -> Self {
        ::outbox_runtime::__private::new_root::<Self>(model)
    }
    /// Queues an event. The next `save` or `delete` writes it in the same transaction as the row.
    ///
    /// Also accepts the aggregate's event enum. A variant from `reads(…)` makes the save fail.
    pub fn emit<__E: ::outbox_runtime::aggregate::Emit<Self>>(
        &mut self,
        event: __E,
    ) -> &mut Self {
        self.__outbox_state.emit(&event);
        self
    }
    /// Sets a custom header on the last queued event or timer: `root.emit(event).with_header("actor", "ada")`.
    ///
    /// An invalid header makes `save` fail. Logs a warning if no event is queued.
    pub fn with_header(
        &mut self,
        name: impl ::core::convert::Into<::std::string::String>,
        value: impl ::core::convert::Into<::std::string::String>,
    ) -> &mut Self {
        self.__outbox_state.set_header(name.into(), value.into());
        self
    }
    /// Returns the unsaved events in the order they were emitted.
    pub fn pending(&self) -> &[::outbox_runtime::aggregate::PendingEvent] {
        self.__outbox_state.pending()
    }
    /// Removes an unsaved event. Returns `false` if no unsaved event has this ID.
    pub fn retract(&mut self, event_id: ::outbox_runtime::__private::Uuid) -> bool {
        self.__outbox_state.retract(event_id)
    }
    /// Drops the root, explicitly discarding its unsaved changes and events.
    pub fn discard(mut self) {
        self.__outbox_state.clear();
    }
    /// Writes the changed columns and children and the queued events atomically, and refreshes the root.
    ///
    /// Joins `db` if it is a transaction, and starts a new transaction otherwise. If nothing has changed and
    /// nothing is queued, only checks that the root is current: no hook runs, and the version stays the same.
    ///
    /// # Errors
    /// See `SaveError`. On failure the root keeps its changes and events, so the save can be retried.
    pub async fn save<__C: ::outbox_runtime::aggregate::OutboxConnection>(
        &mut self,
        db: &__C,
    ) -> ::core::result::Result<
        ::outbox_runtime::aggregate::Saved<Model>,
        ::outbox_runtime::aggregate::SaveError,
    > {
        ::outbox_runtime::__private::save(self, db).await
    }
    /// Deletes the row and its children, cancels its saved timers, and writes the queued events and timers
    /// atomically. If you first delete or look for rows that refer to this one, begin with `load_exclusive`.
    ///
    /// # Errors
    /// See `SaveError`. On failure the root keeps its changes and events.
    pub async fn delete<__C: ::outbox_runtime::aggregate::OutboxConnection>(
        &mut self,
        db: &__C,
    ) -> ::core::result::Result<
        ::outbox_runtime::aggregate::Saved<()>,
        ::outbox_runtime::aggregate::SaveError,
    > {
        ::outbox_runtime::__private::delete(self, db).await
    }
    /// Requires that the root was loaded at `version`, such as the value of an `If-Match` header.
    ///
    /// Otherwise the next `save` or `delete` returns `SaveError::Conflict`, which `transact` and `modify` do
    /// not retry.
    pub fn expect_version(
        &mut self,
        version: impl ::core::convert::Into<::core::primitive::i128>,
    ) -> &mut Self {
        self.__outbox_state.expect_version(version.into());
        self
    }
    /// Queues an event that needs a value from the database, such as a generated key.
    ///
    /// `build` runs after the write, and again if the save is retried. It receives the row as it is at this call,
    /// with the database's values filled in. `Stored::child` completes the row of a child.
    pub fn emit_with<__E: ::outbox_runtime::event::EventOf<Self>>(
        &mut self,
        build: impl ::core::ops::Fn(
            &::outbox_runtime::aggregate::Stored<'_, Model>,
        ) -> __E + ::core::marker::Send + ::core::marker::Sync + 'static,
    ) -> &mut Self {
        self.__outbox_state.emit_with(&self.row, build);
        self
    }
    /// Queues a timer like `schedule_timer`. `build` returns its due time and event, and runs as for `emit_with`.
    pub fn schedule_timer_with<__E: ::outbox_runtime::event::EventOf<Self>>(
        &mut self,
        name: &::core::primitive::str,
        build: impl ::core::ops::Fn(
            &::outbox_runtime::aggregate::Stored<'_, Model>,
        ) -> (
                ::outbox_runtime::__private::chrono::DateTime<
                    ::outbox_runtime::__private::chrono::Utc,
                >,
                __E,
            ) + ::core::marker::Send + ::core::marker::Sync + 'static,
    ) -> &mut Self {
        self.__outbox_state.schedule_timer_with(name, &self.row, build);
        self
    }
    /// Queues a timer that appends `event` at `due_at`, by the database clock. It does not delay other events.
    ///
    /// The next `save` or `delete` stores it, and replaces this aggregate's timer of that `name`, which has 1 to
    /// 128 characters. Firing does not change the row, so the event should only say that the time has come.
    pub fn schedule_timer<__E: ::outbox_runtime::event::EventOf<Self>>(
        &mut self,
        name: &::core::primitive::str,
        due_at: ::outbox_runtime::__private::chrono::DateTime<
            ::outbox_runtime::__private::chrono::Utc,
        >,
        event: __E,
    ) -> &mut Self {
        self.__outbox_state.schedule_timer(name, due_at, &event);
        self
    }
    /// Queues the cancellation of a timer. After the save, `Saved::cancelled_timers` tells whether it was in time.
    pub fn cancel_timer(&mut self, name: &::core::primitive::str) -> &mut Self {
        self.__outbox_state.cancel_timer(name);
        self
    }
    /// Returns the unsaved changes to timers, with at most one per name.
    pub fn pending_timers(&self) -> &[::outbox_runtime::aggregate::PendingTimer] {
        self.__outbox_state.timers()
    }
    /// Locks the row until the transaction ends, and loads it with its children.
    ///
    /// `tx` is the `Tx` of `transact`, a handler or a savepoint. On any other connection, use `modify`.
    ///
    /// The lock blocks other loads and updates of this row, but not `read` or plain queries. On PostgreSQL it is
    /// `FOR NO KEY UPDATE`, so other rows can still refer to this one. SQLite has no row locks, so `transact`
    /// serializes whole transactions instead.
    ///
    /// # Errors
    /// Returns `LoadError::NotFound` if the row does not exist.
    pub async fn load<__C: ::outbox_runtime::aggregate::IsTx>(
        tx: &__C,
        id: <Self as ::outbox_runtime::aggregate::Append>::Key,
    ) -> ::core::result::Result<Self, ::outbox_runtime::aggregate::LoadError> {
        ::outbox_runtime::__private::load(
                ::outbox_runtime::aggregate::IsTx::__tx(tx),
                id,
            )
            .await
    }
    /// Loads the root like `load`, and also blocks new foreign key references to its row, with `FOR UPDATE`.
    ///
    /// Use it before deleting the rows that refer to this one. On MySQL, MariaDB and SQLite, `load` does the same.
    ///
    /// # Errors
    /// Returns `LoadError::NotFound` if the row does not exist.
    pub async fn load_exclusive<__C: ::outbox_runtime::aggregate::IsTx>(
        tx: &__C,
        id: <Self as ::outbox_runtime::aggregate::Append>::Key,
    ) -> ::core::result::Result<Self, ::outbox_runtime::aggregate::LoadError> {
        ::outbox_runtime::__private::load_exclusive(
                ::outbox_runtime::aggregate::IsTx::__tx(tx),
                id,
            )
            .await
    }
    /// Loads the root like `load`, but returns `None` if it does not exist.
    ///
    /// If two transactions then create it, one fails with a unique violation. `load_or_create` handles that race.
    ///
    /// # Errors
    /// See `LoadError`.
    pub async fn load_optional<__C: ::outbox_runtime::aggregate::IsTx>(
        tx: &__C,
        id: <Self as ::outbox_runtime::aggregate::Append>::Key,
    ) -> ::core::result::Result<
        ::core::option::Option<Self>,
        ::outbox_runtime::aggregate::LoadError,
    > {
        ::outbox_runtime::__private::load_optional(
                ::outbox_runtime::aggregate::IsTx::__tx(tx),
                id,
            )
            .await
    }
    /// Loads the first root that `query` selects, like `load`. The primary key breaks ties in the query's order.
    ///
    /// # Errors
    /// See `LoadError`.
    pub async fn load_one<__C: ::outbox_runtime::aggregate::IsTx>(
        tx: &__C,
        query: ::outbox_runtime::__private::Select<
            <Self as ::outbox_runtime::aggregate::Aggregate>::Entity,
        >,
    ) -> ::core::result::Result<
        ::core::option::Option<Self>,
        ::outbox_runtime::aggregate::LoadError,
    > {
        ::outbox_runtime::__private::load_one(
                ::outbox_runtime::aggregate::IsTx::__tx(tx),
                query,
            )
            .await
    }
    /// Loads every root that `query` selects, like `load_one`. Reads their children in batches.
    ///
    /// # Errors
    /// See `LoadError`.
    pub async fn load_all<__C: ::outbox_runtime::aggregate::IsTx>(
        tx: &__C,
        query: ::outbox_runtime::__private::Select<
            <Self as ::outbox_runtime::aggregate::Aggregate>::Entity,
        >,
    ) -> ::core::result::Result<
        ::std::vec::Vec<Self>,
        ::outbox_runtime::aggregate::LoadError,
    > {
        ::outbox_runtime::__private::load_all(
                ::outbox_runtime::aggregate::IsTx::__tx(tx),
                query,
            )
            .await
    }
    /// Reads the row and its children without a lock. Works in a read-only transaction and on a replica.
    ///
    /// On a pool, all rows come from one snapshot. In a transaction, its isolation level applies, so at
    /// `READ COMMITTED` the children can be newer than the row. Use `load` to make a decision there.
    ///
    /// Saving the root returns `SaveError::Conflict` if the row or its children have changed since.
    ///
    /// # Errors
    /// Returns `LoadError::NotFound` if the row does not exist.
    pub async fn read<__C: ::outbox_runtime::aggregate::OutboxConnection>(
        db: &__C,
        id: <Self as ::outbox_runtime::aggregate::Append>::Key,
    ) -> ::core::result::Result<Self, ::outbox_runtime::aggregate::LoadError> {
        ::outbox_runtime::__private::read(db, id).await
    }
    /// Reads the root like `read`, but returns `None` if it does not exist.
    ///
    /// # Errors
    /// See `LoadError`.
    pub async fn read_optional<__C: ::outbox_runtime::aggregate::OutboxConnection>(
        db: &__C,
        id: <Self as ::outbox_runtime::aggregate::Append>::Key,
    ) -> ::core::result::Result<
        ::core::option::Option<Self>,
        ::outbox_runtime::aggregate::LoadError,
    > {
        ::outbox_runtime::__private::read_optional(db, id).await
    }
    /// Reads the first root that `query` selects, like `read`. The primary key breaks ties in the query's order.
    ///
    /// # Errors
    /// See `LoadError`.
    pub async fn read_one<__C: ::outbox_runtime::aggregate::OutboxConnection>(
        db: &__C,
        query: ::outbox_runtime::__private::Select<
            <Self as ::outbox_runtime::aggregate::Aggregate>::Entity,
        >,
    ) -> ::core::result::Result<
        ::core::option::Option<Self>,
        ::outbox_runtime::aggregate::LoadError,
    > {
        ::outbox_runtime::__private::read_one(db, query).await
    }
    /// Reads every root that `query` selects, like `read_one`. Reads their children in batches.
    ///
    /// # Errors
    /// See `LoadError`.
    pub async fn read_all<__C: ::outbox_runtime::aggregate::OutboxConnection>(
        db: &__C,
        query: ::outbox_runtime::__private::Select<
            <Self as ::outbox_runtime::aggregate::Aggregate>::Entity,
        >,
    ) -> ::core::result::Result<
        ::std::vec::Vec<Self>,
        ::outbox_runtime::aggregate::LoadError,
    > {
        ::outbox_runtime::__private::read_all(db, query).await
    }
    /// Locks and loads the root that `query` selects. If there is none, first saves the root from `create`.
    ///
    /// Requires a unique index on the columns that `query` filters by, so that only one of several concurrent
    /// calls stores its row and events.
    ///
    /// # Errors
    /// See `SaveError`. Returns `SaveError::Key` if `query` does not select the created row.
    pub async fn load_or_create<__C: ::outbox_runtime::aggregate::IsTx>(
        tx: &__C,
        query: ::outbox_runtime::__private::Select<
            <Self as ::outbox_runtime::aggregate::Aggregate>::Entity,
        >,
        create: impl ::core::ops::FnOnce() -> Self + ::core::marker::Send,
    ) -> ::core::result::Result<Self, ::outbox_runtime::aggregate::SaveError> {
        ::outbox_runtime::__private::load_or_create(
                ::outbox_runtime::aggregate::IsTx::__tx(tx),
                query,
                create,
            )
            .await
    }
    /// Locks and loads the root, calls `method` and saves the root, in one transaction.
    ///
    /// `method` returns `()` or `Result<T, E>`. The result dereferences to the saved root, and its `returned` field
    /// has the `T`.
    ///
    /// Joins `db` if it is a transaction, which stays usable after a rejection. On a pool, retries like `transact`
    /// with a fresh load, so `method` may run more than once. It must therefore be `Clone`, so borrow values that
    /// are not.
    ///
    /// # Errors
    /// See `ModifyError`. If `method` fails, saves nothing and returns its error as `ModifyError::Rejected`.
    pub async fn modify<
        __C: ::outbox_runtime::aggregate::OutboxConnection,
        __O: ::outbox_runtime::aggregate::MethodResult,
    >(
        db: &__C,
        id: <Self as ::outbox_runtime::aggregate::Append>::Key,
        method: impl ::core::ops::FnOnce(
            &mut Self,
        ) -> __O + ::core::clone::Clone + ::core::marker::Send,
    ) -> ::core::result::Result<
        ::outbox_runtime::aggregate::Saved<Self, __O::Value>,
        ::outbox_runtime::aggregate::ModifyError<__O::Error>,
    > {
        ::outbox_runtime::__private::modify(db, id, method).await
    }
    /// Calls `method` on every root that `query` selects and saves it, with one transaction per page.
    ///
    /// Await the result to run it. `method` returns `()` or a `Result`, and an error rejects only that root.
    /// `query` must have no order, limit or offset. See `ModifyEach` for the options and errors.
    pub fn modify_each<'__a, __O: ::outbox_runtime::aggregate::MethodResult>(
        db: &'__a ::outbox_runtime::__private::DatabaseConnection,
        query: ::outbox_runtime::__private::Select<
            <Self as ::outbox_runtime::aggregate::Aggregate>::Entity,
        >,
        method: impl ::core::ops::Fn(
            &mut Self,
        ) -> __O + ::core::marker::Send + ::core::marker::Sync + '__a,
    ) -> ::outbox_runtime::aggregate::ModifyEach<'__a, Self>
    where
        __O::Error: ::core::convert::Into<::outbox_runtime::BoxError>,
    {
        ::outbox_runtime::__private::modify_each::<Self, _, __O>(db, query, method)
    }
}
#[automatically_derived]
impl ::outbox_runtime::event::EventOf<Cart> for LineAdded {}
::outbox_runtime::__private::inventory::submit!(
    ::outbox_runtime::__private::EmittedEvent::of:: < LineAdded > ("cart")
);
///An event of the `cart` aggregate.
///
///Generated by `#[aggregate]`.
#[derive(::core::fmt::Debug)]
#[allow(dead_code, private_interfaces, clippy::all, clippy::pedantic)]
pub enum CartEvent {
    ///The `LineAdded` event.
    LineAdded(LineAdded),
}
#[automatically_derived]
impl ::outbox_runtime::EventSet for CartEvent {
    fn required_upcasters(
        steps: &mut ::std::vec::Vec<::outbox_runtime::__private::ExternalStep>,
    ) {
        <LineAdded as ::outbox_runtime::Payload>::external_steps(steps);
    }
    #[inline]
    fn __type_names() -> ::std::vec::Vec<&'static ::core::primitive::str> {
        ::std::vec::Vec::from([::core::any::type_name::<LineAdded>()])
    }
    fn event_types(types: &mut ::std::vec::Vec<&'static ::core::primitive::str>) {
        types.push(<LineAdded as ::outbox_runtime::Payload>::TYPE);
        types.extend_from_slice(<LineAdded as ::outbox_runtime::Payload>::FORMERLY);
    }
    #[inline]
    fn decode(
        raw: &::outbox_runtime::Envelope,
    ) -> ::core::result::Result<
        ::std::vec::Vec<Self>,
        ::outbox_runtime::event::DecodeError,
    > {
        if ::outbox_runtime::__private::has_type(
            raw,
            <LineAdded as ::outbox_runtime::Payload>::TYPE,
            <LineAdded as ::outbox_runtime::Payload>::FORMERLY,
        ) {
            return <LineAdded as ::outbox_runtime::Payload>::load(raw)
                .map(|event| ::std::vec::Vec::from([Self::LineAdded(event)]));
        }
        ::core::result::Result::Err(
            ::outbox_runtime::event::DecodeError::unknown_type(&raw.event_type),
        )
    }
}
#[automatically_derived]
impl ::core::convert::From<LineAdded> for CartEvent {
    fn from(event: LineAdded) -> Self {
        Self::LineAdded(event)
    }
}
::outbox_runtime::__private::inventory::submit! {
    ::outbox_runtime::__private::EventSetDescriptor { check : | raw | < CartEvent as
    ::outbox_runtime::EventSet > ::decode(raw).map(::core::mem::drop), }
}
#[automatically_derived]
impl ::outbox_runtime::aggregate::Emit<Cart> for CartEvent {
    fn __pending(&self) -> ::outbox_runtime::aggregate::PendingEvent {
        match *self {
            Self::LineAdded(ref event) => {
                <LineAdded as ::outbox_runtime::aggregate::Emit<Cart>>::__pending(event)
            }
        }
    }
}
#[allow(dead_code, unreachable_pub, clippy::all, clippy::pedantic)]
impl Cart {
    /// Returns a page of the aggregate's stored events, upcast and newest first.
    ///
    /// Pass `None` as `before` for the first page, and then the page's `next`. `limit` counts stored events,
    /// and is clamped to between 1 and 1,000.
    ///
    /// # Errors
    /// See `LoadError`. An event that cannot be decoded is an error in its own entry.
    pub async fn history<__C: ::outbox_runtime::aggregate::OutboxConnection>(
        db: &__C,
        id: <Self as ::outbox_runtime::aggregate::Append>::Key,
        before: ::core::option::Option<::core::primitive::i64>,
        limit: ::core::primitive::u32,
    ) -> ::core::result::Result<
        ::outbox_runtime::aggregate::History<CartEvent>,
        ::outbox_runtime::aggregate::LoadError,
    > {
        ::outbox_runtime::__private::history::<
            Self,
            CartEvent,
            __C,
        >(db, id, before, limit)
            .await
    }
}
