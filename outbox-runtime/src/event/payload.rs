//! Traits for event payloads and event sets.

use schemars::{JsonSchema, Schema, generate::Contract};
use serde::Serialize;

use super::{
    envelope::{Envelope, EventContext},
    error::{BoxError, DecodeError},
    upcaster::ExternalStep,
};

/// The default limit of a payload's size, in bytes of JSON (4 MiB). `#[event(max_bytes = …)]` sets another limit.
pub const MAX_PAYLOAD_BYTES: usize = 4 << 20;

/// Edits a payload, and keeps the path of the current change in the second argument.
type Edit = fn(&mut serde_json::Value, &mut &'static str) -> Result<(), BoxError>;

/// A specific schema version of an event payload.
///
/// `#[derive(DomainEvent)]` implements this trait for the struct and for each older version that it generates.
///
/// ```
/// use outbox_runtime::prelude::*;
///
/// #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
/// #[event(type = "order.shipped", version = 1)]
/// struct OrderShipped {
///     carrier: String,
/// }
/// assert_eq!(OrderShipped::TYPE, "order.shipped");
/// assert_eq!(OrderShipped::VERSION, 1);
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not an event payload",
    label = "not an event payload",
    note = "add `#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]` and \
            `#[event(type = \"…\", version = 1)]` to `{Self}`"
)]
pub trait Payload: Sized {
    /// The event type, such as `order.placed`. When renaming it, add the old name to [`FORMERLY`](Self::FORMERLY).
    const TYPE: &'static str;
    /// The schema version, starting at 1.
    const VERSION: u16;
    /// Former values of [`TYPE`](Self::TYPE). Events stored under these names can still be decoded.
    const FORMERLY: &'static [&'static str] = &[];
    /// The oldest version whose readers can read this one, as declared by `#[changed(…, compatible)]`.
    const COMPATIBLE_VERSION: u16 = Self::VERSION;
    /// Whether the struct is marked `retired`, which `#[changed(from = …)]` requires.
    const RETIRED: bool = false;
    /// The largest payload that can be saved, in bytes of JSON, as declared by `#[event(max_bytes = …)]`.
    const MAX_BYTES: usize = MAX_PAYLOAD_BYTES;
    /// Gives the nested values of a payload of this version their current layout.
    #[doc(hidden)]
    const __EDIT: Option<Edit> = None;
    /// Reverts the nested changes of later versions in the schema of this struct.
    #[doc(hidden)]
    const __REVERT: Option<fn(&mut Schema, Contract)> = None;

    /// Decodes a stored event, upcasting it if it has an older version.
    ///
    /// # Errors
    /// Returns [`DecodeError::NewerVersion`] if the event's version exceeds [`VERSION`](Self::VERSION) and is not
    /// compatible with it, or another [`DecodeError`] if its type or payload does not match or an upcaster fails.
    fn load(raw: &Envelope) -> Result<Self, DecodeError>;

    /// Appends the `external` steps that lead to this version.
    #[doc(hidden)]
    fn external_steps(_: &mut Vec<ExternalStep>) {}
}

/// The constants of a [`Payload`], for code that is compiled once for all events.
#[derive(Clone, Copy)]
pub(crate) struct PayloadInfo {
    pub(crate) event_type: &'static str,
    pub(crate) formerly: &'static [&'static str],
    pub(crate) version: u16,
    pub(crate) compatible_version: u16,
    pub(super) edit: Option<Edit>,
}

impl PayloadInfo {
    pub(crate) const fn of<P: Payload>() -> Self {
        Self {
            event_type: P::TYPE,
            formerly: P::FORMERLY,
            version: P::VERSION,
            compatible_version: P::COMPATIBLE_VERSION,
            edit: P::__EDIT,
        }
    }
}

/// Allows large events to be boxed in the variants of an [`EventSet`].
///
/// ```
/// use outbox_runtime::{Envelope, prelude::*};
///
/// #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
/// #[event(type = "hall.measured", version = 1)]
/// struct HallMeasured {
///     metres: [u32; 32],
/// }
/// #[derive(Debug, EventSet)]
/// enum HallEvent {
///     Measured(Box<HallMeasured>),
/// }
/// let raw = Envelope::new("hall.measured", 1, serde_json::json!({ "metres": vec![7; 32] }));
/// let events = HallEvent::decode(&raw)?;
/// assert!(matches!(&events[..], [HallEvent::Measured(hall)] if hall.metres[0] == 7));
/// # Ok::<(), outbox_runtime::event::DecodeError>(())
/// ```
impl<P: Payload> Payload for Box<P> {
    const TYPE: &'static str = P::TYPE;
    const VERSION: u16 = P::VERSION;
    const FORMERLY: &'static [&'static str] = P::FORMERLY;
    const COMPATIBLE_VERSION: u16 = P::COMPATIBLE_VERSION;
    const RETIRED: bool = P::RETIRED;
    const MAX_BYTES: usize = P::MAX_BYTES;

    fn load(raw: &Envelope) -> Result<Self, DecodeError> {
        P::load(raw).map(Self::new)
    }

    fn external_steps(steps: &mut Vec<ExternalStep>) {
        P::external_steps(steps);
    }
}

/// Conversion from the previous version of a payload.
///
/// `#[changed(…)]` normally generates the implementation. To write it manually, declare the previous version as a
/// `retired` event of the same type and reference it with `from`:
///
/// ```
/// use outbox_runtime::{BoxError, Envelope, EventContext, event::UpcastFrom, prelude::*};
///
/// #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
/// #[event(type = "invoice.sent", version = 1, retired)]
/// struct InvoiceSentV1 {
///     lines: String,
/// }
///
/// #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
/// #[event(type = "invoice.sent", version = 2)]
/// #[changed(in = 2, from = InvoiceSentV1)]
/// struct InvoiceSent {
///     lines: Vec<String>,
/// }
///
/// impl UpcastFrom<InvoiceSentV1> for InvoiceSent {
///     fn upcast_from(old: InvoiceSentV1, _: &EventContext) -> Result<Self, BoxError> {
///         Ok(Self { lines: old.lines.split(';').map(str::to_owned).collect() })
///     }
/// }
///
/// let stored = Envelope::new("invoice.sent", 1, serde_json::json!({"lines": "a;b"}));
/// assert_eq!(InvoiceSent::load(&stored)?.lines, ["a", "b"]);
/// # Ok::<(), outbox_runtime::event::DecodeError>(())
/// ```
#[diagnostic::on_unimplemented(
    message = "no upcaster from `{Old}` to `{Self}`",
    label = "missing upcaster",
    note = "add `with = path` to the `#[changed(…)]` attribute, or implement `UpcastFrom<{Old}>` for `{Self}`"
)]
#[doc(alias("upcaster", "event versioning", "schema evolution"))]
pub trait UpcastFrom<Old>: Sized {
    /// Converts `old` to this version. Must be deterministic, because it runs every time the event is decoded.
    ///
    /// # Errors
    /// Any error is wrapped in [`DecodeError::Upcast`] and causes the consumer to quarantine the event.
    fn upcast_from(old: Old, context: &EventContext) -> Result<Self, BoxError>;
}

/// A payload that can be emitted.
///
/// Implement it with [`#[derive(DomainEvent)]`](macro@crate::DomainEvent). Retired events and generated older versions
/// implement [`Payload`] but not this trait.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be emitted",
    label = "does not implement `DomainEvent`",
    note = "add `#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]`; events marked `retired` can be decoded \
            but not emitted"
)]
#[doc(alias = "integration event")]
pub trait DomainEvent: Payload + Serialize + JsonSchema + Send + Sync + 'static {}

/// An event that the aggregate root `Root` can emit.
///
/// Implemented for each event in `#[aggregate(events(…))]`. Emitting any other event is a compile error:
///
/// ```compile_fail
/// use outbox_runtime::prelude::*;
///
/// #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
/// #[event(type = "stray", version = 1)]
/// struct Stray {}
/// struct Order;
/// fn emit<E: outbox_runtime::event::EventOf<Order>>(_: E) {}
/// emit(Stray {}); // `Stray` is not an event of the aggregate `Order`
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not an event of the aggregate `{Root}`",
    label = "`{Root}` cannot emit `{Self}`",
    note = "list it in the `#[aggregate(…, events({Self}))]` attribute of `{Root}`",
    note = "if this is the aggregate's event enum, pass the event inside it instead; only `emit` takes the enum"
)]
pub trait EventOf<Root>: DomainEvent {}

/// A set of events, such as those that an aggregate emits or a consumer handles.
///
/// `#[aggregate]` generates one set per root. Derive this trait on an enum to define your own. Each event struct is
/// also a set by itself, and [`Envelope`] is the set of all events.
///
/// ```
/// use outbox_runtime::prelude::*;
///
/// #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
/// #[event(type = "seat.taken", version = 1)]
/// struct SeatTaken {
///     by: String,
/// }
/// #[derive(Debug, EventSet)]
/// enum SeatEvent {
///     Taken(SeatTaken),
/// }
/// let raw = outbox_runtime::Envelope::new("seat.taken", 1, serde_json::json!({"by": "Ada"}));
/// let events = SeatEvent::decode(&raw)?;
/// assert!(matches!(&events[..], [SeatEvent::Taken(taken)] if taken.by == "Ada"));
/// # Ok::<(), outbox_runtime::event::DecodeError>(())
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not an event set",
    label = "not an event set",
    note = "use an event struct, `Envelope`, the enum that `#[aggregate]` generates, or `#[derive(EventSet)]`"
)]
pub trait EventSet: Sized {
    #[doc(hidden)]
    const __HAS_SPLIT: bool = false;

    /// Decodes a stored event. An event declared with `split` can yield zero or more values.
    ///
    /// # Errors
    /// Returns [`DecodeError::UnknownType`] if the event is not in this set. Otherwise fails like [`Payload::load`].
    fn decode(raw: &Envelope) -> Result<Vec<Self>, DecodeError>;

    /// Appends the `external` steps of all events in the set.
    #[doc(hidden)]
    fn required_upcasters(_: &mut Vec<ExternalStep>) {}

    /// Returns the Rust names of the payloads in a derived set.
    #[doc(hidden)]
    fn __type_names() -> Vec<&'static str> {
        Vec::new()
    }

    /// Appends the current and former types of all events in the set.
    ///
    /// Override this in a manual implementation, because the default appends none. During a rolling deployment, older
    /// instances of a consumer leave only the listed types to a new handler, and skip the others.
    fn event_types(types: &mut Vec<&'static str>) {
        let _ = types;
    }
}
