//! Loads the `#[children]` fields, and writes their differences from the loaded copy.
//!
//! The root's row guards its children. An update or delete locks that row and checks its version before it writes any
//! child. A load reads it before the children, so a concurrent change causes a conflict. Children are written by key,
//! because SeaORM's nested save also deletes rows that were never loaded.

#[cfg(feature = "testing")]
pub(super) mod changed_fields;
#[cfg(feature = "testing")]
pub(super) mod deleted;
pub(super) mod fields;
mod foreign_key;
pub(super) mod ignored;
pub(super) mod plan;
mod position;
#[cfg(feature = "testing")]
pub(super) mod preview;
pub(super) mod relation;
pub(super) mod reparenting;
pub(super) mod write;
