//! Aggregate roots, which buffer emitted events and save them in the same transaction as their row.
//!
//! [`#[aggregate]`](macro@crate::aggregate) generates a root for an entity. Change it with its `modify` method, or
//! load, change and save it inside [`transact()`]. Use [`transact_once`] if a client may repeat the request. A
//! [`Draft`] inserts a row that the database completes, and [`Append`] stores events without a root.

mod append;
mod change;
mod children;
mod connection;
mod draft;
mod erase;
mod error;
mod foreign_key;
mod history;
mod hook_connection;
mod idempotency;
pub(crate) mod key;
mod load;
mod locks;
mod modify;
mod pending;
mod root;
mod row;
mod save;
mod save_transaction;
mod timers;
mod transact;

pub use append::Append;
pub use children::{GeneratedKey, WithChildren};
pub use connection::{NotCancelSafe, OutboxConnection, OutboxTransaction};
pub use draft::Draft;
pub use erase::Erasure;
pub(crate) use erase::{EraseRequest, erase_aggregate};
pub use error::{LoadError, ModifyError, SaveError, find_cause};
pub use history::{History, HistoryEntry};
pub use idempotency::{IdempotencyError, IdempotencyKey, MAX_IDEMPOTENCY_KEY, MAX_STORED_RESPONSE, transact_once};
pub use modify::MethodResult;
pub use pending::{Emit, PendingEvent, PendingTimer};
pub use root::Aggregate;
#[cfg(feature = "testing")]
pub(crate) use root::adopt;
pub use save::{Save, Saved, StoredEvent, save_all};
pub use transact::{FromTxError, TxPolicy, transact};

pub use crate::{store::outbox::timers::Timer, telemetry::propagation::with_tenant};

/// Items used by the code that `#[aggregate]` generates.
pub(crate) mod generated {
    pub use super::{
        children::Children,
        draft::new_draft,
        history::history,
        load::{find, find_all, find_one, load, load_exclusive, read, read_all, read_one},
        modify::{find_or_create, modify},
        pending::{Emit, refused_event},
        root::RootState,
        row::{VersionCheck, VersionNumber, Write, WriteError, next_version},
        save::{delete, save},
    };
}
