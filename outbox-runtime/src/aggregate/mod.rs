//! Aggregate roots, which buffer emitted events and save them in the same transaction as their row.
//!
//! [`#[aggregate]`](macro@crate::aggregate) turns a struct into a root. Change it with its `modify` method, or
//! load, change and save it inside [`transact()`]. Use [`transact_once`] if a client may repeat the request.
//! [`Append`] stores events without a root. [`ModifyEach`] changes every root that a query selects.
//! [`Changed`] records the old and new values of a root with `changes(…)`, and [`Tracked`] writes its `ActiveModel`.

mod append;
mod bulk;
mod change;
pub(crate) mod changes;
mod children;
mod columns;
mod comparison;
mod each;
mod entity;
mod erase;
mod error;
mod ext;
mod group;
mod history;
mod hook_connection;
mod idempotency;
mod ignored;
pub(crate) mod key;
mod load;
#[cfg(feature = "testing")]
pub(crate) mod missing_events;
mod modify;
mod outgoing;
mod pages;
mod pending;
mod placeholder;
#[cfg(feature = "testing")]
pub(crate) mod races;
mod root;
mod row;
mod save;
mod save_transaction;
mod state;
mod stored;
mod timers;
mod transact;
mod untyped;

pub use append::Append;
pub(crate) use append::{Appended, build_appended};
#[cfg(feature = "testing")]
pub(crate) use change::preview;
pub use changes::{
    event::{ChangeKind, Changed, ColumnChange, ColumnError},
    tracked::Tracked,
};
pub use children::fields::Child;
#[cfg(feature = "schema-lock")]
pub(crate) use children::relation::describe_tracked_columns;
#[cfg(feature = "testing")]
pub(crate) use children::relation::linked_tables;
pub use each::{
    builder::ModifyEach,
    hook::PageHook,
    report::{ModifyEachError, Page, Progress, Rejection},
};
pub use erase::Erasure;
pub(crate) use erase::{EraseRequest, erase_aggregate};
pub use error::{LoadError, ModifyError, SaveError, find_cause};
pub use ext::AggregateExt;
pub use group::group_writes;
pub use history::{History, HistoryEntry};
pub use idempotency::{
    IdempotencyError, IdempotencyKey, MAX_IDEMPOTENCY_KEY, MAX_STORED_RESPONSE, transact_once, transact_once_with,
};
pub use load::KeyOf;
pub use modify::MethodResult;
pub use outbox_macros::Child;
pub use outgoing::StoredEvent;
pub(crate) use outgoing::check_timer_name;
pub use pending::{Emit, PendingEvent, PendingTimer};
pub use placeholder::Generated;
pub use root::Aggregate;
pub use save::{Saved, save_all};
pub use stored::Stored;
pub use transact::{FromTxError, TxPolicy, transact, transact_with};

pub(crate) use crate::db::ConnectionKind;
pub use crate::{
    db::{IsTx, NotCancelSafe, OutboxConnection, OutboxTransaction},
    store::outbox::timers::Timer,
    telemetry::propagation::with_tenant,
};

/// Items used by the code that `#[aggregate]` generates.
pub(crate) mod generated {
    pub use super::{
        children::{
            fields::{ChildOf, Children, check_position, select_relation},
            relation::{Field, LinkedTable, Table, name_field},
        },
        each::builder::modify_each,
        history::history,
        ignored::{Equality, ModelType},
        load::{load, load_all, load_exclusive, load_one, load_optional, read, read_all, read_one, read_optional},
        modify::{load_or_create, modify},
        pending::{Emit, refused_event},
        placeholder::{DefaultType, FieldType, OtherType},
        root::{RootState, describe_root, new_root},
        row::{VersionNumber, check_version},
        save::{delete, save},
        untyped::Node,
    };
}
