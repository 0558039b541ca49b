//! The registry of event types linked into the program.

use schemars::{
    JsonSchema, Schema,
    generate::{Contract, SchemaSettings},
};

use super::{
    envelope::{COMPATIBLE_VERSION_HEADER, Envelope},
    error::DecodeError,
    payload::{MAX_PAYLOAD_BYTES, Payload},
};

/// Metadata about an event type, registered by `#[derive(DomainEvent)]`.
///
/// The registry is used for redaction, repairs and schema locking. Consumers dispatch events without it.
///
/// ```
/// use outbox_runtime::{event::EventDescriptor, prelude::*};
///
/// #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
/// #[event(type = "stock.counted", version = 1)]
/// struct StockCounted {
///     pieces: u32,
/// }
/// let found = EventDescriptor::all().find(|event| event.event_type == "stock.counted");
/// assert!(found.is_some_and(|event| event.latest_version == 1 && !event.retired));
/// ```
#[non_exhaustive]
#[derive(derive_more::Debug)]
#[debug("EventDescriptor({event_type:?}, {oldest_version}..={latest_version}, {rust_path:?})")]
pub struct EventDescriptor {
    /// The event type, such as `order.placed`.
    pub event_type: &'static str,
    /// Former names of the event type.
    pub formerly: &'static [&'static str],
    /// The oldest schema version for which this declaration provides a struct.
    pub oldest_version: u16,
    /// The schema version of the declared struct.
    pub latest_version: u16,
    /// The oldest schema version whose readers can read `latest_version`.
    pub compatible_version: u16,
    /// The path of the Rust type, for diagnostics.
    pub rust_path: &'static str,
    /// Whether the event is retired: it can be decoded but not emitted.
    pub retired: bool,
    /// Whether the event is withheld from brokers.
    pub local: bool,
    /// The largest payload that can be saved, in bytes of JSON.
    pub max_bytes: usize,
    /// The redaction rule of each version, oldest first. Empty if no version has redacted fields.
    pub redactions: &'static [Redaction],
    /// The JSON names of the secret fields of each version, oldest first. Empty if no version has any.
    pub secrets: &'static [&'static [&'static str]],
    /// Returns the default of each redacted field in any version, if its type has one.
    pub defaults: fn() -> Vec<Option<serde_json::Value>>,
    /// `shape_of` for each version, oldest first. Empty if no version has redacted fields.
    pub shapes: &'static [fn(&Envelope) -> Shape],
    // These function pointers force code generation for every version, which only the schema lock and catalogue need.
    /// Generates the JSON Schema of each version, oldest first.
    #[cfg(feature = "_schemas")]
    pub schemas: &'static [fn(Contract) -> Schema],
    /// Returns the Rust name of the struct of each version, oldest first.
    #[cfg(feature = "_schemas")]
    pub type_names: &'static [fn() -> &'static str],
    /// Formats the decoded fields of each version, oldest first.
    #[cfg(feature = "_schemas")]
    pub show: &'static [super::show::ShowFields],
    /// Decodes an event and serializes its latest version. Returns `None` for a retired event.
    #[cfg(feature = "_schemas")]
    pub upcast: fn(&Envelope) -> Result<Option<serde_json::Value>, DecodeError>,
    /// Decodes JSON text as the latest version and serializes it again. Returns `None` on failure, or if it is retired.
    #[cfg(feature = "_schemas")]
    pub rewrite: fn(&str) -> Option<String>,
    /// The fields with nested changes: the version of the struct, the version of the change and the name in `show`.
    #[cfg(feature = "_schemas")]
    pub edited: &'static [(u16, u16, &'static str)],
    /// The declared removals: the version of the change and the dotted JSON path in the version before it. The path
    /// omits map keys, and is empty for a flattened field.
    #[cfg(feature = "_schemas")]
    pub removed: &'static [(u16, &'static str)],
    /// The added fields whose values call a function such as `now()`: the version of the change and the path.
    #[cfg(feature = "_schemas")]
    pub clock_reads: &'static [(u16, &'static str)],
    /// Decodes an event and discards the result.
    pub check: fn(&Envelope) -> Result<(), DecodeError>,
}

inventory::collect!(EventDescriptor);

impl EventDescriptor {
    /// The value whose fields generated code overwrites, because another crate cannot use a struct literal.
    pub const __EMPTY: Self = Self {
        event_type: "",
        formerly: &[],
        oldest_version: 1,
        latest_version: 1,
        compatible_version: 1,
        rust_path: "",
        retired: false,
        local: false,
        max_bytes: MAX_PAYLOAD_BYTES,
        redactions: &[],
        secrets: &[],
        defaults: Vec::new,
        shapes: &[],
        #[cfg(feature = "_schemas")]
        schemas: &[],
        #[cfg(feature = "_schemas")]
        type_names: &[],
        #[cfg(feature = "_schemas")]
        show: &[],
        #[cfg(feature = "_schemas")]
        upcast: |_| Ok(None),
        #[cfg(feature = "_schemas")]
        rewrite: |_| None,
        #[cfg(feature = "_schemas")]
        edited: &[],
        #[cfg(feature = "_schemas")]
        removed: &[],
        #[cfg(feature = "_schemas")]
        clock_reads: &[],
        check: |_| Ok(()),
    };

    /// Returns whether `event_type` is the current or a former name of this event type.
    pub fn matches_type(&self, event_type: &str) -> bool {
        self.event_type == event_type || self.formerly.contains(&event_type)
    }

    /// Finds a descriptor by its current or former type name. If several match, returns the one with the highest
    /// version.
    pub fn find(event_type: &str) -> Option<&'static Self> {
        Self::all()
            .filter(|descriptor| descriptor.matches_type(event_type))
            .max_by_key(|descriptor| descriptor.latest_version)
    }

    /// Returns the descriptors of all structs of an event type. Matches on the current name, because a handwritten
    /// older struct may not list the former names.
    pub(super) fn all_of(event_type: &str) -> impl Iterator<Item = &'static Self> + use<> {
        let current = Self::find(event_type).map(|latest| latest.event_type);
        Self::all().filter(move |event| Some(event.event_type) == current)
    }

    /// Finds the descriptor and version of the struct with this `type_name`, which may be in a `Box`.
    #[cfg(all(feature = "_database", feature = "testing"))]
    pub(crate) fn of_struct(type_name: &str) -> Option<(&'static Self, u16)> {
        let unboxed =
            type_name.strip_suffix('>').and_then(|name| name.split_once("Box<")).map_or(type_name, |(_, inner)| inner);
        Self::all().find_map(|event| {
            let mut versions = (event.oldest_version..=event.latest_version).zip(event.type_names);
            versions.find(|(_, name)| name() == unboxed).map(|(version, _)| (event, version))
        })
    }

    /// Returns the redaction rule for `version`, or `None` if this descriptor does not cover that version.
    ///
    /// [`redacted`](crate::event::redacted) additionally applies the rule of the latest version.
    pub fn redaction(&self, version: u16) -> Option<Redaction> {
        let index = version.checked_sub(self.oldest_version).filter(|_| version <= self.latest_version)?;
        Some(self.redactions.get(usize::from(index)).copied().unwrap_or(Redaction::NONE))
    }

    /// Returns all registered descriptors in unspecified order.
    pub fn all() -> impl Iterator<Item = &'static Self> {
        inventory::iter::<Self>.into_iter()
    }

    /// Returns each version with the JSON Schema of its serialized form, oldest first. Requires `schema-lock` or
    /// `catalogue`.
    #[cfg(feature = "_schemas")]
    pub fn schemas(&self) -> impl Iterator<Item = (u16, Schema)> {
        (self.oldest_version..).zip(self.schemas.iter().map(|schema| schema(Contract::Serialize)))
    }
}

/// The fields to redact in one version of a payload, identified by their JSON names.
///
/// ```
/// use outbox_runtime::{
///     event::{EventDescriptor, Redaction},
///     prelude::*,
/// };
///
/// #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
/// #[event(type = "guest.arrived", version = 1, redact(passport))]
/// struct GuestArrived {
///     #[serde(rename = "passportNumber")]
///     passport: String,
/// }
/// let found = EventDescriptor::find("guest.arrived").and_then(|event| event.redaction(1));
/// assert_eq!(found, Some(Redaction::Fields(&["passportNumber"])));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Redaction {
    /// Redacts the listed fields.
    Fields(&'static [&'static str]),
    /// Redacts all fields except those listed. Used when the names to redact are unknown, as with a flattened field.
    AllExcept(&'static [&'static str]),
}

impl Redaction {
    pub(super) const NONE: Self = Self::Fields(&[]);
}

/// The registry entry of an event set.
#[doc(hidden)]
#[derive(Debug)]
pub struct EventSetDescriptor {
    /// Decodes an event and discards the result.
    pub check: fn(&Envelope) -> Result<(), DecodeError>,
}

inventory::collect!(EventSetDescriptor);

/// Corrects the [`COMPATIBLE_VERSION_HEADER`] of an event whose version a repair has changed. If this program does not
/// declare the new version, the event claims no compatibility.
pub(crate) fn reset_compatible_version(event: &mut Envelope) {
    let declared = EventDescriptor::all()
        .filter(|known| known.latest_version == event.schema_version && known.matches_type(&event.event_type))
        .map(|known| known.compatible_version)
        .min();
    match declared.filter(|version| *version < event.schema_version) {
        Some(version) => event.context.headers.insert(COMPATIBLE_VERSION_HEADER.to_owned(), version.to_string()),
        None => event.context.headers.remove(COMPATIBLE_VERSION_HEADER),
    };
}

/// Checks that at least one registered event set can decode and upcast `event`. If no set contains its type,
/// uses the event's struct, which a handler can take directly.
pub(crate) fn check_decodable(event: &Envelope) -> Result<(), DecodeError> {
    let mut result = Err(DecodeError::UnknownType { event_type: event.event_type.clone() });
    for set in inventory::iter::<EventSetDescriptor> {
        match (set.check)(event) {
            Err(DecodeError::UnknownType { .. }) => {}
            Ok(()) => return Ok(()),
            Err(error) => result = Err(error),
        }
    }
    if matches!(result, Err(DecodeError::UnknownType { .. }))
        && let Some(descriptor) = EventDescriptor::find(&event.event_type)
    {
        return (descriptor.check)(event);
    }
    result
}

/// Serializes a decoded event.
///
/// # Errors
/// Returns the error of `loaded`.
#[cfg(feature = "_schemas")]
pub fn upcast_to_json<T: serde::Serialize>(
    loaded: Result<T, DecodeError>,
) -> Result<Option<serde_json::Value>, DecodeError> {
    Ok(serde_json::to_value(loaded?).ok())
}

/// Decodes and serializes `text` without a `Value` in between, which may sort the keys.
#[cfg(feature = "_schemas")]
pub fn rewrite_json<T: serde::Serialize + serde::de::DeserializeOwned>(text: &str) -> Option<String> {
    serde_json::to_string(&serde_json::from_str::<T>(text).ok()?).ok()
}

pub(super) type Shape = (Schema, bool);

/// Returns the JSON Schema of `T`, and whether `raw` decodes as `T`.
pub fn shape_of<T: Payload + JsonSchema>(raw: &Envelope) -> Shape {
    (payload_schema::<T>(Contract::Serialize), T::load(raw).is_ok())
}

/// Generates the JSON Schema of the stored payloads of `T`, whose nested types may have changed since.
pub fn payload_schema<T: Payload + JsonSchema>(contract: Contract) -> Schema {
    let mut schema = schema_of::<T>(contract.clone());
    if let Some(revert) = T::__REVERT {
        revert(&mut schema, contract);
    }
    schema
}

/// Generates the JSON Schema of `T` with subschemas inlined.
///
/// The serialize contract reflects `skip_serializing_if`; the deserialize contract reflects `default`.
pub fn schema_of<T: JsonSchema>(contract: Contract) -> Schema {
    let settings = SchemaSettings::draft2020_12().with(|settings| {
        settings.contract = contract;
        settings.inline_subschemas = true;
        settings.meta_schema = None;
    });
    settings.into_generator().into_root_schema_for::<T>()
}
