//! Aggregate roots, which buffer emitted events and save them in the same transaction as their row.
//!
//! [`#[aggregate]`](macro@crate::aggregate) generates a root for an entity. Load, change and save it inside
//! [`transact()`], or inside [`transact_once`] if a client may repeat the request. [`Append`] stores events without a
//! root.

mod append;
mod children;
mod connection;
mod direct;
mod erase;
mod error;
mod hook_connection;
mod idempotency;
pub(crate) mod key;
mod load;
mod locks;
mod pending;
mod root;
mod root_row;
mod row;
mod save;
mod save_transaction;
mod timers;
mod transact;

pub use append::Append;
pub use connection::{NotCancelSafe, OutboxConnection, OutboxTransaction};
pub use erase::Erasure;
pub(crate) use erase::{EraseRequest, erase_aggregate};
pub use error::{LoadError, SaveError, find_cause};
pub use idempotency::{IdempotencyError, IdempotencyKey, MAX_IDEMPOTENCY_KEY, MAX_STORED_RESPONSE, transact_once};
pub use pending::{PendingEvent, PendingTimer};
pub use root::Aggregate;
pub use save::{Deleted, Saved, StoredEvent, save_all};
pub use transact::{FromTxError, TxPolicy, transact};

pub use crate::{store::outbox::timers::Timer, telemetry::propagation::with_tenant};

/// Items used by the code that `#[aggregate]` generates.
pub(crate) mod generated {
    pub use sea_orm::ActiveModelAction;

    pub use super::{
        children::{Children, Contents, RelatedCounts, Relations, check_saved},
        hook_connection::{HookConnection, NoSavepoints},
        load::{find, find_locked, load, load_locked},
        root::{LoadFuture, RootState, record_unloaded},
        root_row::{BuilderWithoutEvents, RootRow, WithoutEvents},
        row::{
            DenseEntity, VersionCheck, VersionNumber, Write, WriteError, current_version, delete_row, lock_row,
            next_version, require_dense_entity, write_row,
        },
        save::{delete, save},
    };
}
