//! Emit and save: events wait on the aggregate root until row, sequence and outbox rows commit together.

mod connection;
mod descriptor;
mod error;
mod flat;
mod key;
mod load;
mod once;
mod pending;
mod request;
mod root;
mod row;
mod save;
mod transact;
mod watched;
mod within;

pub use connection::{OutboxConnection, OutboxTransaction};
pub use descriptor::AggregateDescriptor;
pub use error::{LoadError, SaveError};
pub use once::transact_once;
pub use pending::PendingEvent;
pub use request::{IdempotencyError, IdempotencyKey, MAX_IDEMPOTENCY_KEY, MAX_STORED_RESPONSE};
pub use root::{Aggregate, RootState};
pub use save::{Deleted, Saved, StoredEvent, save_all};
pub use transact::{TxPolicy, transact};

/// What generated code calls.
pub(crate) mod generated {
    pub use super::{
        flat::Flat,
        load::{find, find_locked, load, load_locked},
        row::{
            Hooked, VersionNumber, Write, WriteError, current_version, delete_row, delete_versioned_row, lock_row,
            next_version, write_row, write_versioned_row,
        },
        save::{delete, save},
        watched::Watched,
    };
}
