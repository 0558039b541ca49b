//! Erases every aggregate whose events have redacted fields, and finds the readers that ignore an erasure.

use std::collections::BTreeSet;

use super::{
    error::cannot_check,
    outbox::Outbox,
    problem::{Problem, ProblemKind},
    worker::Worker,
};
use crate::{
    admin::{
        AdminError,
        audit::Audit,
        erasure::{EraseOptions, erase, list},
    },
    aggregate::with_tenant,
    db::StoreError,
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

/// Returns a problem for each reader that may keep the values that an erasure in `outboxes` has cleared.
pub(super) async fn ignored_erasures(outboxes: &[Outbox], workers: &[Worker]) -> Result<Vec<Problem>, StoreError> {
    let mut cleared = BTreeSet::new();
    for outbox in outboxes {
        for entry in StoreError::unless_denied(list(outbox.db()).await)?.unwrap_or_default() {
            for event_type in entry.erasure.cleared.keys() {
                cleared.insert((entry.erasure.sequence_name.clone(), event_type.clone()));
            }
        }
    }
    let problem_of = |worker: &Worker| {
        let record = worker.stepper().record();
        let (_, event_type) = cleared.iter().find(|(sequence_name, event_type)| {
            record.coverage.reads(sequence_name) && record.keeps_erased_values(event_type)
        })?;
        let message = format!(
            "it may keep the erased values of `{event_type}`; add a handler for `Erased` that clears them, or call \
             `stores_no_personal_data()` on its builder"
        );
        Some(Problem { name: worker.name().to_owned(), kind: ProblemKind::IgnoresErasure, message })
    };
    Ok(workers.iter().filter_map(problem_of).collect())
}
