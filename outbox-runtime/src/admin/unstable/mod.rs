//! Operations for `outbox-cli` and `outbox-dashboard`. They can change in any release.

#[cfg(feature = "_schemas")]
pub mod catalogue;
pub mod debezium;
pub mod events;
pub mod jobs;
pub mod spelling;
pub mod timers;

pub use super::{
    activity::{audit_log, throughput},
    consumers::{
        InboxPolicy, drop_event_type, failing_documents, pause_consumer, remove_consumer, resume_consumer,
        start_consumer,
    },
    consumption::consumptions,
    copy::set_copy,
    doctor::{Finding, Severity, examine, examine_quickly},
    local_types::publish_event_type,
    migrations::{check_schema, installed_schemas},
    names::{aggregate_types, has_tenant, tenant_types},
    owner::reset_owner,
    positions::{ResetPositions, reset_positions},
    producer::{producer_id, set_producer_id},
    rebuild::keep_tables,
    status::{Status, status},
    subscriptions::{retire_feed, retire_relay, subscriptions, unsubscribe},
};
pub use crate::{
    db::{is_behind_pooler, logged_error},
    event::{
        StoredError, chain, error_chain,
        headers::{MISSED_HEADER, tenant_of, tenant_prefix},
        redacted_error,
    },
    settings::parse_duration,
    store::{
        inbox::{
            attempts::{Attempt, attempts},
            documents::FailingDocument,
        },
        stats::{
            activity::{AuditEntry, Throughput},
            backlog::{Backlog, measure as backlog},
            database::database_name,
            names::consumers,
            overview::{LaneOwner, ParkedCount, RelayInfo},
            slots::{SlotInfo, SlotState},
            subscriptions::SubscriptionInfo,
        },
    },
    telemetry::{format_age, format_duration, shell_word},
};
