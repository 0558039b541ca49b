//! Procedural macros for [`outbox-runtime`](https://docs.rs/outbox-runtime). Use them through its re-exports.
//!
//! Each macro has three stages: `parse` reads the attribute syntax, `check` validates it, and `expand` generates code.
//! Errors are collected and reported together. Invalid input still expands as far as possible, to avoid follow-up
//! errors.

mod aggregate;
mod diagnostics;
mod event;
mod event_set;
mod keys;
mod names;
#[cfg(test)]
mod robustness;
mod row;
#[cfg(test)]
mod snapshots;
mod syntax;
mod upcaster;

use proc_macro::TokenStream;

/// Derives `Payload` and `DomainEvent` for a struct with named fields.
///
/// Payloads are stored as JSON, so the struct must also implement `Serialize`, `Deserialize` and `JsonSchema`.
///
/// ```ignore
/// /// An order was placed.
/// #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
/// #[event(type = "order.placed", version = 1)]
/// pub struct OrderPlaced {
///     pub total_cents: i64,
/// }
/// ```
///
/// # `#[event]` arguments
///
/// - `type = "…"` (required): the event type, which is stored with every event. It has 1 to 128 ASCII characters: a
///   letter followed by letters, digits, `.`, `_` or `-`. The prefix `outbox.` is reserved.
/// - `version = N` (required): the schema version, starting at 1.
/// - `since = N`: the oldest version that can be decoded. Only later versions need `#[changed]`. Defaults to 1.
/// - `retired`: the event can be decoded but no longer emitted.
/// - `local`: only consumers of the database transport receive the event. A broker gets a marker for its sequence
///   number, without the payload or custom headers. Anyone who can read the log still sees both.
/// - `max_bytes = N`: the largest payload that can be saved, in bytes of JSON. Defaults to 4 MiB. A stored event is
///   delivered regardless of its size. Allow for the limits of your broker, and for MySQL's `max_allowed_packet`.
/// - `formerly = "…"`: a former `type` under which stored events are still decoded. Can be repeated. It can also be
///   another producer's name for the event, so it may contain any characters except control characters.
/// - `redact(field, …)`: the fields to mask in diagnostics.
/// - `secret(field, …)`: the fields that only consumers receive, such as a sign-in link. They are cleared from the log
///   once those consumers have the event, or after a week. Implies `local` and `redact`.
/// - `crate = path`: the path of `outbox_runtime`, if it is renamed or re-exported.
///
/// # Redaction
///
/// Redacted fields appear as `[redacted]` in errors, logs, CLI output and the `Debug` output of library types such as
/// `Envelope`. Handlers, the database, brokers and the event's own `Debug` implementation still see the value.
///
/// Redaction covers a field's entire contents and follows it through renames into generated older versions. Removed
/// fields can be listed too. A handwritten older struct needs its own `redact`.
///
/// A misplaced value must not escape, so an event with a `redact` list also hides the values of undeclared keys, and
/// all values of a payload that does not decode. Its decoding errors contain only paths and types.
///
/// # Versioning
///
/// The struct defines the latest version. Each version after the first needs one `#[changed]` attribute. From this
/// changelog, the macro generates the older structs (`OrderPlacedV1`, …) and the upcasts between them. From version 2
/// on, the latest struct also gets a versioned alias, so upcasters keep compiling when you add a version.
///
/// ```ignore
/// #[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
/// #[event(type = "order.placed", version = 5)]
/// #[changed(in = 2, added(currency = Currency::Inr))]
/// #[changed(in = 3, renamed(amount => total))]
/// #[changed(in = 4, removed(coupon: Option<String>))]
/// #[changed(in = 5, retyped(total: i64, with = Money::from_minor))]
/// pub struct OrderPlaced {
///     pub total: Money,
///     pub currency: Currency,
/// }
/// ```
///
/// - `in = N` (required): the version that introduced the change.
/// - `added(field = default, …)`: new fields, with the values to use for older payloads. A value can read the previous
///   version, as in `old.address`, and the `EventContext`, as in `cx.occurred_at`. If it reads a redacted field, the
///   new field must be redacted too.
/// - `renamed(old => new, …)`: renamed fields.
/// - `removed(field: Type, …)`: removed fields, with their types and any serde attributes. Omit the type to declare
///   that a `json`, `external`, `from` or `retyped` conversion drops the data on purpose. Such an entry can also be a
///   path or a JSON key, as in `removed(field, field.key, "json-key")`.
/// - `retyped(field: Old)`: a field whose type changed. It is converted with `From<Old>`, unless you add `with = path`
///   for a `fn(Old) -> New` or `try_with = path` for a `fn(Old) -> Result<New, E>`.
/// - `with = path`: upcasts the whole payload with a `fn(NameV1, &EventContext) -> Result<NameV2, BoxError>`. The field
///   changes above still define the older struct.
/// - `from = Old`: uses a `retired` event, which has its own changelog, as the previous version. Add `with = path` or
///   implement `UpcastFrom<Old>`.
/// - `json = path`: upcasts a previous version that has no struct, with a
///   `fn(serde_json::Value, &EventContext) -> Result<serde_json::Value, E>`. The field changes of earlier versions are
///   then applied to the JSON.
/// - `external`: an [`macro@upcaster`] function supplies the step. It converts structs if the attribute has field
///   changes or `from`. Otherwise the previous version has no struct, as with `json`.
/// - `compatible`: declares that readers of the previous version can read this one, so they do not park it. The schema
///   lock verifies the claim. If the version adds a variant, they park only the events that contain it. Such a
///   version needs no other key; if the lock rejects that, write `retyped(field: Enum)` instead.
///
/// # Nested changes
///
/// Field changes also accept paths, which pass through lists and options. The first segment is a Rust field. All other
/// segments and variants are JSON names, which the schema lock checks. Quote a name that is not an identifier.
///
/// - `added(lines.sku = None)`, `renamed(lines.qty => quantity)`, `removed(lines.note: String)`: a nested field.
/// - `retyped(lines.qty: u16)`: keeps the JSON, unless you add `with` or `try_with`.
/// - `renamed(status::Open => Active)`: a variant. With `#[serde(tag = "type")]`, write `pay.type::Card => Credit`.
/// - `pay.Card.fee`, or `pay[type = Card].fee` with a tag: a field of one variant.
/// - `prices.*.minor`: a field of a map's values.
///
/// Older structs use the current nested types. Decode them with `Payload::load`, which first edits the JSON to fit.
///
/// - In a path, parents have the names that they have in version `in`. The first segment is a Rust field even if that
///   field is flattened.
/// - With `tag = "t", content = "c"`, write `pay[t = Card].c.fee` for a field and `pay.t::Card => Credit` for a
///   variant.
/// - Values and typed functions use the current nested types, even in the attribute of an older version. A `json`
///   function keeps writing the layout of its own version.
/// - A nested value is serialized by itself, without the serde attributes of its field. It cannot use `old` or `cx`,
///   and must name its type: write `u32::default()` instead of `Default::default()`.
/// - Next to `with` or `external`, nested changes run first. They cannot share an attribute with `json`.
/// - Before a `json` step, write an added value whose type changes later as `json!(…)`, in the layout of its own
///   version. A field and its copy from `old` must have the same later changes. The compiler checks both rules.
/// - A renamed variant may have been merged into another, so a schema that is derived from the changelog lists both
///   names.
/// - An erasure may write the current nested layout into an older event. Builds from before the change may then fail to
///   decode that event.
/// - If you add an optional field and omit one of the paths to its type, the lock passes and the field is `None` there.
///   The same applies to the inner levels of a recursive type.
///
/// A path cannot select one variant of an untagged enum, an element of a tuple, the keys of a map or the inner levels
/// of a recursive type, and a rename cannot move a field to another level. For these changes, keep the old type under
/// another name and use `retyped(field: OldType, with = path)`.
///
/// # Attributes of older versions
///
/// Generated structs inherit allowed lints and serde container attributes, except `crate`, `default`, `from`,
/// `try_from`, `into` and `remote`. They inherit `transparent` only if they have a single required field.
///
/// Fields inherit their attributes too, but a field whose type changed keeps only `rename`, `alias` and `flatten`.
/// Attributes written in `removed` or `retyped` replace all inherited ones:
///
/// - `removed(#[serde(default)] tags: Vec<String>)`: the field was optional.
/// - `retyped(#[serde(with = "ts_seconds")] #[schemars(with = "i64")] at: DateTime<Utc>)`: the field had a different
///   encoding.
/// - `retyped(#[serde()] at: DateTime<Utc>)`: the field had no attributes.
///
/// # Restrictions
///
/// Every emitted event must deserialize again, so:
///
/// - A field with `skip_serializing_if` must be an `Option` or have a `default`.
/// - A field must serialize and deserialize under the same name, or have a matching `alias`.
/// - Fields must own their data: use `String` instead of `&str`.
/// - A `u128` or `i128` field needs `#[serde(with = "…")]`, because payload numbers are limited to 64 bits.
#[proc_macro_derive(DomainEvent, attributes(event, changed))]
pub fn derive_domain_event(input: TokenStream) -> TokenStream {
    event::derive(input.into()).into()
}

/// Registers a function for a step that its event marks with `#[changed(in = N, external)]`.
///
/// The function is a deterministic `fn(Old, &EventContext) -> Result<New, E>`, where `E` converts into `BoxError`. If
/// it fails, a consumer quarantines the event.
///
/// ```ignore
/// #[upcaster]
/// fn parse_grams(old: ParcelWeighedV1, _: &EventContext) -> Result<ParcelWeighedV2, BoxError> {
///     Ok(ParcelWeighedV2 { grams: old.grams.parse()? })
/// }
/// ```
///
/// The function can be in any linked crate. If the program uses nothing else from it, add `use that_crate as _;`.
///
/// # Arguments
///
/// - `event = Name, from = N`: for a version `N` that has no struct. `Old` and `New` are then `serde_json::Value`.
/// - `crate = path`: the path of `outbox_runtime`, if it is renamed or re-exported.
#[proc_macro_attribute]
pub fn upcaster(args: TokenStream, item: TokenStream) -> TokenStream {
    upcaster::attribute(args.into(), &item.into()).into()
}

/// Derives `EventSet` for an enum of the events that a consumer handles.
///
/// Each variant must contain exactly one event, optionally boxed. No two events may share a `type` or `formerly` name.
/// `#[aggregate]` already generates such an enum for each aggregate.
///
/// ```ignore
/// #[derive(Debug, EventSet)]
/// #[event(split(CustomerDetailsChanged, with = split_details))]
/// pub enum CustomerEvent {
///     Renamed(CustomerRenamed),
///     Moved(CustomerMoved),
/// }
///
/// fn split_details(old: CustomerDetailsChanged, _: &EventContext) -> Result<Vec<CustomerEvent>, BoxError> {
///     let mut new = vec![CustomerRenamed { name: old.name }.into()];
///     new.extend(old.address.map(|address| CustomerMoved { address }.into()));
///     Ok(new)
/// }
/// ```
///
/// # `#[event]` arguments
///
/// - `split(Old, with = path)`: converts a stored `Old` into zero or more events of this set, with a
///   `fn(Old, &EventContext) -> Result<Vec<Self>, BoxError>`.
/// - `from = Event`: on a variant, decodes `Event` and converts it to the variant's type, as described below.
/// - `crate = path`: the path of `outbox_runtime`, if it is renamed or re-exported.
///
/// # Mapping to your own types
///
/// A variant marked `#[event(from = TheirEvent)]` can contain any type that implements `From<TheirEvent>` or
/// `TryFrom<TheirEvent>`. The conversion runs after upcasting. If it fails, a consumer quarantines the event.
#[proc_macro_derive(EventSet, attributes(event))]
pub fn derive_event_set(input: TokenStream) -> TokenStream {
    event_set::derive(input.into()).into()
}

/// Makes a struct an aggregate root, which holds a SeaORM row, its children and its unsaved events.
///
/// ```ignore
/// #[aggregate(name = "order", events(OrderPlaced, OrderPaid))]
/// #[derive(Debug, Serialize)]
/// pub struct Order {
///     row: order::Model,
///     #[children(order_column = rank)]
///     lines: Vec<line::Model>,
/// }
///
/// impl Order {
///     pub fn place(id: Uuid, total_cents: i64) -> Self {
///         let mut order = Order::new(order::Model { id, total_cents });
///         order.emit(OrderPlaced { total_cents });
///         order
///     }
/// }
/// ```
///
/// The macro adds a private field for its state, the constructor `new`, and methods such as `emit`, `load` and `save`.
/// It also generates the enum `OrderEvent`, which implements `EventSet`.
///
/// No derive is required. Put derives **below** `#[aggregate]`: above it, `Clone`, `Default` and `Deserialize` fail
/// with a missing field `__outbox_state…`. Serialization, comparisons and hashes ignore the state and its events.
///
/// # Fields
///
/// - The one field without a marker is the row, and can have any name. Its type is an entity's `Model`, which can
///   belong to another crate. The root dereferences to it. Write `self.row.total` while another field is borrowed.
/// - `#[children]` marks a `Vec` or an `Option` whose rows are loaded, saved and deleted with the root. An element is a
///   `Model` or a struct that derives [`macro@Child`], and its entity must implement `Related` for the parent. For
///   many-to-many, use the junction entity. The attribute accepts:
///   - `relation = Variant`: the variant of the child's `Relation` to use instead of `Related`, if it has several
///     foreign keys to the parent's table.
///   - `order_column = column`: the integer column that stores the order of a `Vec`. Without it, children are in key
///     order.
///   - `generated(a, b)`: the child's columns that the database supplies, as for the root.
/// - `#[transient]` marks a field that is not stored. Its type must be `Default + Send + Sync`. It has its default in a
///   new or loaded root, and keeps its value during a save.
///
/// A save fails if a `#[sea_orm(ignore)]` field of a model has another value than its default, unless `silent` lists it.
/// The save then resets it. Such a field is always loaded with its default, so a save cannot detect that you have
/// assigned the default.
///
/// # Hooks and triggers
///
/// `save` and `delete` run the entity's `ActiveModelBehavior` hooks before the commit, so an error in a hook rolls back
/// the row and its events. Hooks cannot emit events. In an update, only the changed columns are `Set`.
///
/// A save reads back the changes that its own hooks and triggers make to the root and its children. A change by any
/// other statement since the load fails the save, unless the column is in `generated(…)` and the save does not write
/// it.
///
/// # Short form for one table
///
/// `#[aggregate(root = Order, name = "order", …)]` on an entity's `Model` generates a root that has only the row, and
/// implements `Clone` and `Debug`. It can be above or below SeaORM's attributes. If the model has no `#[sea_orm(…)]`
/// attribute, put it above the derives.
///
/// # Arguments
///
/// - `key = Type` (required on a unit struct): the type of the ID, for events that have no entity. The struct then
///   supports only `history` and the methods of `Append`.
/// - `root = Name` (required on a `Model`): the name of the generated root.
/// - `name = "…"` (required): the aggregate type, which is stored with every event. It has 1 to 64 ASCII characters: a
///   letter followed by letters, digits, `.`, `_` or `-`.
/// - `events(A, path::B)`: the events that the root can emit.
/// - `reads(Retired, split(Old, with = path))`: additional events that the enum decodes. `split` converts an old event
///   into zero or more others, with a `fn(Old, &EventContext) -> Result<Vec<NameEvent>, BoxError>`.
/// - `event_derives(Clone, PartialEq)`: derives for the enum, in addition to `Debug`.
/// - `version = column`: an integer column that each save of a change increments, and that `expect_version` checks.
///   `load` still locks the row. A save leaves the column unchanged only if nothing changed and nothing is queued.
/// - `formerly = "…"`: the aggregate's original `name`, so that its sequences continue after a rename. With
///   `sequence`, repeat it for each former name, so that an erasure finds the events.
/// - `sequence = "…"`: numbers the events together with those of all aggregates that name this sequence, so that they
///   are published and applied in commit order. Transactions that write to a shared sequence run one at a time. The
///   name has up to 50 characters.
/// - `generated(a, b)`: columns that the database supplies at an insert, and that the save reads back. In a new row, give
///   each `Generated::generated()`, or the `Default` of a type that lacks it. Any other value fails the save, except
///   in a key. A key that holds `generated()` need not be listed. `emit_with` puts the stored values in an event.
/// - `changes(a, b, mask(c))`: stores the event `Changed` for each insert, delete, and update of a listed column, with the
///   old and new values. Of a column in `mask`, it stores only the name. The root then implements `Tracked`, which writes
///   an `ActiveModel`. The event never reaches a broker, so Debezium cannot publish this outbox. Children cannot be
///   listed, and a projection cannot save the root. For a column with an `enum_name`, list that name in snake case.
/// - `silent(…)`: the changes that need no event. Under a `TestService`, any other change to a stored root or child, and
///   any delete, fails the test unless its transaction has an event, a scheduled timer or an erasure of that aggregate.
///   `Changed` covers only a delete and the columns in `changes`. Each entry is one of these:
///   - A column, such as `last_seen_at`. Write `r#delete` for a column named `delete`.
///   - A `#[children]` field, such as `lines`, for all changes to those children.
///   - A path to a child's column or children, such as `lines.note`. The order column stands for reordering.
///   - A `#[sea_orm(ignore)]` field of the root or a child, whose value a save may discard. Only this entry has an effect
///     in production.
///   - `delete`, for deleting the root.
/// - `tenant`: gives each tenant its own aggregates, which can only be used inside `with_tenant`. With
///   `tenant = false`, an ID names the same aggregate for all tenants, and `with_tenant` is ignored. An aggregate with
///   neither is refused inside `with_tenant`. This applies to every aggregate with this `name` in the program.
/// - `crate = path`: the path of `outbox_runtime`, if it is renamed or re-exported.
#[proc_macro_attribute]
pub fn aggregate(args: TokenStream, item: TokenStream) -> TokenStream {
    aggregate::attribute(args.into(), &item.into()).into()
}

/// Derives `Child` for an element of a `#[children]` field that has children or methods of its own.
///
/// ```ignore
/// #[derive(Child)]
/// pub struct List {
///     row: list::Model,
///     #[children(order_column = rank)]
///     cards: Vec<card::Model>,
/// }
/// ```
///
/// The struct has a row and `#[children]` fields, as for [`macro@aggregate`], and dereferences to its row. Create it
/// with a struct literal. It cannot have `#[transient]` fields, because each save rebuilds the children.
///
/// The following sections apply to all children, including plain `Model`s.
///
/// # Order
///
/// Without `order_column`, children are sorted by key, and text keys by their bytes. With it:
///
/// - Stored children exchange the numbers that they had: 10, 20 and 30 remain 10, 20 and 30.
/// - A new child keeps its number if that fits. Otherwise it gets its predecessor's plus one, and its successors move
///   only as far as necessary.
/// - Removing a child leaves a gap. A child with `NULL` loads last.
///
/// # Saving
///
/// Hooks run only for the children that are written. `delete` first clears the root's nullable `belongs_to` to one of
/// its children. No other relation is touched, although foreign keys may cascade. If a child moves from a removed
/// parent to a new one, the old parent is deleted last, so the new one cannot reuse its unique values in the same save.
/// A key that you assign can pass to another root if no table refers to the child's.
///
/// | Operation | Statements for each table |
/// | --- | --- |
/// | Load | One for every 1,000 parents |
/// | Insert | One for the first row, then one for every 1,024 rows or about 1 MB |
/// | Update or delete | One for each row. From nine rows on, one for the first and then one for every 512 |
///
/// On MySQL and MariaDB, a `SELECT` follows each insert and update. Under a unique index, rows that change places first
/// move to unused positions, which runs no hooks.
///
/// Rows are written singly if their hooks run SQL. So are the updates and deletes of a table with a trigger or a policy,
/// and those that a constraint rejects when they share a statement.
///
/// # Limits
///
/// These cause an `Invalid` error:
///
/// - Self-relations, and relations with `via` or `on_condition`.
/// - A stored child whose foreign key was assigned another row than its parent.
/// - A change to a referenced column of a parent that has children, or a new child while that column is null.
/// - `None` or a default assigned to a `generated` column of a stored child, if that value is its placeholder.
/// - A newly built model that would overwrite a `generated` column of a stored child with a default.
/// - Duplicate keys, and several rows for an `Option`.
/// - An order column that is part of the primary key or the foreign key.
/// - Assigning stored children numbers that contradict their order in the `Vec`.
///
/// # `#[child]` arguments
///
/// - `crate = path`: the path of `outbox_runtime`, if it is renamed or re-exported.
#[proc_macro_derive(Child, attributes(child, children, transient))]
pub fn derive_child(input: TokenStream) -> TokenStream {
    aggregate::derive_child(input.into()).into()
}

/// Generates nothing. Makes `#[serde(skip)]` valid on the state field of a root that has none of serde's derives.
#[doc(hidden)]
#[proc_macro_derive(SkipState, attributes(serde))]
pub fn derive_skip_state(_: TokenStream) -> TokenStream {
    TokenStream::new()
}

/// Replaces `#[aggregate]` if `outbox-runtime` has no database feature, and reports that as an error.
#[doc(hidden)]
#[proc_macro_attribute]
pub fn aggregate_without_database(_args: TokenStream, item: TokenStream) -> TokenStream {
    let message = "`#[aggregate]` requires a database; enable the `sqlite`, `postgres` or `mysql` feature of \
                   `outbox-runtime`";
    let mut output = TokenStream::from(quote::quote!(::core::compile_error!(#message);));
    output.extend(item);
    output
}

/// Internal to `outbox-runtime`.
#[doc(hidden)]
#[proc_macro_derive(FromRow, attributes(row))]
pub fn derive_from_row(input: TokenStream) -> TokenStream {
    row::derive(input.into()).unwrap_or_else(syn::Error::into_compile_error).into()
}
