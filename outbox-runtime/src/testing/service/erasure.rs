//! Erases every aggregate whose events have redacted fields.

use std::collections::BTreeSet;

use super::{error::cannot_check, outbox::Outbox};
use crate::{
    admin::{
        AdminError,
        erasure::{EraseOptions, erase},
        repair::Audit,
    },
    aggregate::with_tenant,
    event::TENANT_HEADER,
    telemetry::chain,
};

/// Omits running sagas and the `unchecked` aggregate types. Returns whether it has erased anything.
pub(super) async fn erase_all(outbox: &Outbox, unchecked: &[String]) -> anyhow::Result<bool> {
    let mut aggregates = BTreeSet::new();
    for message in outbox.redacted_events().await? {
        let context = &message.event.context;
        let name = context.aggregate_type.clone();
        if !message.event.is_erased() && !unchecked.contains(&name) {
            aggregates.insert((context.headers.get(TENANT_HEADER).cloned(), name, context.aggregate_id.clone()));
        }
    }
    let mut has_erased = false;
    for (tenant, name, id) in aggregates {
        // Events with the same ID and another tenant, or none, have their own entry.
        let options = EraseOptions { partial: true, ..EraseOptions::default() };
        let erasing = Box::pin(erase(outbox.db(), &name, &id, Audit::new("explore", "final checks"), options));
        let result = match tenant {
            Some(tenant) => with_tenant(tenant, erasing).await,
            None => erasing.await,
        };
        match result {
            Ok(_) => has_erased = true,
            Err(AdminError::InUse(_)) => {}
            Err(error) => {
                let reason = format!("failed to erase {name} {id}: {}", chain(&error));
                return Err(cannot_check(&name, &reason));
            }
        }
    }
    Ok(has_erased)
}
