//! The upcasters that supply `#[changed(in = N, external)]` steps. Other steps never reach this module.
//!
//! Each external step implements a marker trait, so the compiler rejects an upcaster for any other step. A consumer
//! checks the steps of its own event sets at startup.

use std::{
    any::{Any, TypeId},
    sync::LazyLock,
};

use serde_json::Value;

use super::{
    envelope::EventContext,
    error::{BoxError, DecodeError},
};

/// An error returned when an `external` step does not have exactly one upcaster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UpcasterError {
    /// The step has no upcaster, possibly because the linker dropped a crate that the program does not reference.
    #[error(
        "no upcaster converts `{event_type}` from version {from} to version {}; add an `#[upcaster]` function; if \
         it is in another crate, add `use that_crate as _;` to this program so that it is linked",
        .from.saturating_add(1)
    )]
    #[non_exhaustive]
    Missing {
        /// The event type.
        event_type: &'static str,
        /// The schema version of the step's input.
        from: u16,
    },
    /// The step has several upcasters.
    #[error(
        "both `{first}` and `{second}` convert `{event_type}` from version {from} to version {}; remove one",
        .from.saturating_add(1)
    )]
    #[non_exhaustive]
    Duplicate {
        /// The event type.
        event_type: &'static str,
        /// The schema version of the step's input.
        from: u16,
        /// The path of one function.
        first: &'static str,
        /// The path of another.
        second: &'static str,
    },
}

impl UpcasterError {
    /// Returns the cause of `error` if decoding failed because no upcaster could be selected.
    pub(crate) fn cause_of(error: &DecodeError) -> Option<&Self> {
        if let DecodeError::Upcast { source, .. } = error { source.downcast_ref() } else { None }
    }
}

/// A payload that a registered upcaster produces from the struct `Old`.
///
/// Implemented by a `#[changed(in = N, …, external)]` attribute that lists field changes or has `from`.
#[doc(hidden)]
#[diagnostic::on_unimplemented(
    message = "there is no external step from `{Old}` to `{Self}`",
    label = "cannot register this upcaster",
    note = "an upcaster converts one version of an event to the next, and cannot skip a version or go backward",
    note = "the event must mark the step and list its field changes, as in `#[changed(in = 2, added(name), external)]`",
    note = "for a function on JSON, use `#[upcaster(event = Name, from = N)]`"
)]
pub trait ExternalFrom<Old>: 'static {
    const STEP: ExternalStep;
}

/// An event whose version `FROM` has no struct, and is converted as JSON by a registered upcaster.
///
/// Implemented by a `#[changed(in = N, external)]` attribute without field changes, where `N` is `FROM + 1`.
#[doc(hidden)]
#[diagnostic::on_unimplemented(
    message = "`{Self}` has no external JSON step from version {FROM}",
    label = "cannot register this upcaster",
    note = "the event must mark the next version with `#[changed(in = N, external)]`",
    note = "if that attribute lists field changes or has `from`, the upcaster must take and return structs"
)]
pub trait ExternalFromJson<const FROM: u16> {
    const STEP: ExternalStep;
}

/// Identifies a step that an event marks as `external`.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExternalStep {
    /// Distinguishes declarations of the same event type, such as a producer's and a consumer's.
    declaration: TypeId,
    event_type: &'static str,
    from: u16,
}

impl ExternalStep {
    pub const fn new<Declaration: 'static>(event_type: &'static str, from: u16) -> Self {
        Self { declaration: TypeId::of::<Declaration>(), event_type, from }
    }

    /// Calls the step's upcaster.
    ///
    /// # Errors
    /// Returns the upcaster's error, or an [`UpcasterError`] unless there is exactly one upcaster.
    pub fn run<Old: 'static, New: 'static>(self, old: Old, context: &EventContext) -> Result<New, BoxError> {
        let function: &Function<Old, New> = self.upcaster()?.function.downcast_ref().ok_or(self.missing())?;
        function(old, context)
    }

    /// Returns the step's upcaster, or an error unless there is exactly one.
    pub(crate) fn upcaster(self) -> Result<&'static Upcaster, UpcasterError> {
        let mut found = LINKED.iter().filter(|upcaster| upcaster.step == self);
        let first = found.next().ok_or(self.missing())?;
        let Some(second) = found.next() else { return Ok(first) };
        let Self { event_type, from, .. } = self;
        Err(UpcasterError::Duplicate { event_type, from, first: first.name, second: second.name })
    }

    fn missing(self) -> UpcasterError {
        UpcasterError::Missing { event_type: self.event_type, from: self.from }
    }
}

type Function<Old, New> = Box<dyn Fn(Old, &EventContext) -> Result<New, BoxError> + Send + Sync>;

/// A type-erased function for one step.
#[doc(hidden)]
#[derive(Debug)]
pub struct Upcaster {
    step: ExternalStep,
    name: &'static str,
    /// A [`Function`] with the types of the step.
    function: Box<dyn Any + Send + Sync>,
}

impl Upcaster {
    pub fn typed<Old: 'static, New: ExternalFrom<Old>, E: Into<BoxError>>(
        function: impl Fn(Old, &EventContext) -> Result<New, E> + Send + Sync + 'static,
    ) -> Self {
        Self::new(New::STEP, function)
    }

    pub fn json<Event: ExternalFromJson<FROM>, const FROM: u16, E: Into<BoxError>>(
        function: impl Fn(Value, &EventContext) -> Result<Value, E> + Send + Sync + 'static,
    ) -> Self {
        Self::new(Event::STEP, function)
    }

    fn new<Old: 'static, New: 'static, E: Into<BoxError>>(
        step: ExternalStep,
        function: impl Fn(Old, &EventContext) -> Result<New, E> + Send + Sync + 'static,
    ) -> Self {
        let name = std::any::type_name_of_val(&function);
        let function: Function<Old, New> = Box::new(move |old, context| function(old, context).map_err(Into::into));
        Self { step, name, function: Box::new(function) }
    }
}

/// The registry entry of an `#[upcaster]` function.
#[doc(hidden)]
#[derive(Debug)]
pub struct UpcasterDescriptor(pub fn() -> Upcaster);

inventory::collect!(UpcasterDescriptor);

static LINKED: LazyLock<Vec<Upcaster>> =
    LazyLock::new(|| inventory::iter::<UpcasterDescriptor>().map(|descriptor| descriptor.0()).collect());
