//! Change events, which record the writes to the columns in `#[aggregate(changes(…))]`.
//!
//! One built-in event serves every aggregate. A generated struct for each entity would need a new version for each new
//! column, and the macro cannot see the columns of an entity in another module.
//!
//! A save has the row from before and after its write, so `diff` needs no SQL. `tracked` writes an `ActiveModel` in the
//! same way. `unexplained` lets a test find the writes that took neither path.

pub(super) mod diff;
pub(super) mod event;
pub(super) mod list;
mod optional_types;
pub(super) mod tracked;
#[cfg(feature = "testing")]
pub(crate) mod unexplained;
mod values;
