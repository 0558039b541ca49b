//! The intermediate representation of an event's versions.

use syn::{Attribute, Expr, Ident, Path, Type, Visibility};

use super::changed::Conversion;

/// One schema version of an event.
#[derive(Debug)]
pub(super) struct Version {
    pub(super) number: u16,
    pub(super) ident: Ident,
    pub(super) shape: Shape,
    /// The conversion from the previous version. `None` for version 1.
    pub(super) step: Option<UpcastStep>,
}

#[derive(Debug)]
pub(super) enum Shape {
    /// The struct that the derive is applied to.
    Latest,
    Fields(Vec<PayloadField>),
    /// A version that has no struct and is upcast as JSON.
    Json,
}

/// A field of one version.
#[derive(Clone, Debug)]
pub(super) struct PayloadField {
    pub(super) attributes: Vec<Attribute>,
    pub(super) visibility: Visibility,
    pub(super) name: Ident,
    pub(super) ty: Type,
    pub(super) is_redacted: bool,
}

#[derive(Debug)]
pub(super) enum UpcastStep {
    Fields(Vec<FieldSource>),
    Function(Upcaster),
    Json(Upcaster),
    /// Converts from a handwritten struct, with the given function or the user's `UpcastFrom` impl.
    Handwritten(Path, Option<Upcaster>),
}

impl UpcastStep {
    pub(super) fn is_external(&self) -> bool {
        matches!(
            self,
            Self::Function(Upcaster::External)
                | Self::Json(Upcaster::External)
                | Self::Handwritten(_, Some(Upcaster::External))
        )
    }
}

/// A function that converts a whole payload.
#[derive(Debug)]
pub(super) enum Upcaster {
    Path(Path),
    /// Registered with `#[upcaster]` or on a consumer.
    External,
}

/// Describes how an upcast initializes one field.
#[derive(Debug)]
pub(super) struct FieldSource {
    pub(super) field: Ident,
    pub(super) ty: Type,
    pub(super) origin: FieldOrigin,
}

#[derive(Debug)]
pub(super) enum FieldOrigin {
    Default(Expr),
    /// The name and type of the field in the previous version, and the conversion to apply.
    Old(Box<(Ident, Type, Conversion)>),
}
