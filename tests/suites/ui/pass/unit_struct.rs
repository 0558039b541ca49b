//! Roots for entities in another module, without any of SeaORM's names in scope.

use outbox_runtime::aggregate;

/// The name defaults to `line`.
#[aggregate(entity = crate::children::line, events(crate::children::LineAdded))]
pub struct CartLine;

/// The name of a child must not conflict with a generated parameter.
#[aggregate(entity = crate::children, name = "trolley", children(row: Option<crate::children::line::Model>))]
pub struct Trolley;

/// The future of a locking load must be `Send`, so that callers can spawn it.
pub fn load(
    tx: &outbox_runtime::Tx,
    id: sea_orm::prelude::Uuid,
) -> impl Future<Output = Result<Trolley, outbox_runtime::aggregate::LoadError>> + Send {
    Trolley::load(tx, id)
}

#[aggregate(entity = super::version, name = "purse", formerly = "wallet", version = row_version)]
pub struct Purse;
