//! Operations for `outbox-cli` and `outbox-dashboard`. They can change in any release.

#[cfg(feature = "_schemas")]
pub mod catalogue;
pub mod events;

pub use super::{
    activity::{audit_log, throughput},
    consumers::{InboxPolicy, remove_consumer},
    consumption::consumptions,
    doctor::{Finding, Severity, examine, examine_quickly},
    migrations::installed_schemas,
    names::{aggregate_types, has_tenant, tenant_types},
    positions::{ResetPositions, reset_positions},
    status::{Status, status},
};
pub use crate::{
    db::is_behind_pooler,
    event::headers::{MISSED_HEADER, tenant_of, tenant_prefix},
    settings::parse_duration,
    store::{
        inbox::attempts::{Attempt, attempts},
        parked::redacted_error,
        stats::{
            activity::{AuditEntry, Throughput},
            backlog::{Backlog, measure as backlog},
            database::database_name,
            names::consumers,
            overview::{LaneOwner, ParkedCount, RelayInfo},
            slots::{SlotInfo, SlotState},
        },
    },
    telemetry::{format_duration, shell_word},
};
