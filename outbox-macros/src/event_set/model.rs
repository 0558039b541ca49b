//! The intermediate representation of an event set.

use proc_macro2::{Ident, TokenStream};
use syn::{Generics, Path, Type};

/// A validated event set.
#[derive(Debug)]
pub(crate) struct EventSet {
    pub(crate) ident: Ident,
    /// Empty for a valid set.
    pub(crate) generics: Generics,
    pub(crate) entries: Vec<EventVariant>,
    pub(crate) splits: Vec<Split>,
    pub(crate) krate: TokenStream,
}

/// An enum variant and its event type.
#[derive(Debug)]
pub(crate) struct EventVariant {
    pub(crate) variant: Ident,
    pub(crate) ty: Type,
    /// The type that the variant contains, if `from` converts the event into it.
    pub(crate) view: Option<Type>,
}

/// `split(Old, with = path)`, which converts a stored `old` event into zero or more events of the set.
#[derive(Debug)]
pub(crate) struct Split {
    pub(crate) old: Path,
    pub(crate) with: Path,
}
