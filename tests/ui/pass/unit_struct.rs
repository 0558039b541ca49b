//! Roots for entities in another module, without any of SeaORM's names in scope.

use outbox_runtime::aggregate;

/// The name defaults to `line`.
#[aggregate(entity = crate::nested::line, events(crate::nested::LineAdded))]
pub struct CartLine;

#[aggregate(entity = crate::nested, name = "trolley", nested)]
pub struct Trolley;

#[aggregate(entity = super::version, name = "purse", formerly = "wallet", version = row_version)]
pub struct Purse;
