//! Roots for entities in another module, without any of SeaORM's names in scope.

use outbox_runtime::aggregate;

/// The name defaults to `line`.
#[aggregate(entity = crate::nested::line, events(crate::nested::LineAdded))]
pub struct CartLine;

#[aggregate(entity = crate::nested, name = "trolley", nested(lines.cart))]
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
