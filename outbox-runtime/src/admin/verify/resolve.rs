//! Applies an action to the findings of a report. Each change checks again, under a lock, that it is still needed.

use futures_util::future::BoxFuture;
use sea_orm::DatabaseConnection;
use uuid::Uuid;

use super::{
    report::{Action, Candidates, Report},
    sides::Subject,
};
use crate::{
    admin::repair::Audit,
    db::{Dialect, StoreError, autocommit},
    store::{
        inbox::{
            registry::{Entry, Registry},
            repair::audit_statement,
            states::RebuildReason,
            unhandled,
        },
        outbox::history,
        stats::verify::Located,
    },
};

/// The budget for reading one event. A larger event takes a second query.
const READ_BYTES: usize = 16 * 1024 * 1024;

/// Returns the number of events that were changed.
pub(super) fn apply<'a>(
    subject: &'a Subject,
    outboxes: &'a [DatabaseConnection],
    report: &'a Report,
    action: Action,
    audit: Audit<'a>,
) -> BoxFuture<'a, Result<u64, StoreError>> {
    Box::pin(async move {
        let Subject { db, name, .. } = subject;
        let found = &report.candidates;
        let kind = match action {
            Action::Repair => "repair",
            Action::RunUnhandled => "run_unhandled",
            Action::Dismiss => "dismiss",
            Action::AcceptLoss => "accept_loss",
        };
        // The entry comes first, so that an interruption cannot lose it.
        let detail =
            report.rebuild_reason().map_or_else(|| format!("events: {}", report.affected(action)), str::to_owned);
        let fields = [kind, audit.actor, audit.reason];
        let entry = audit_statement(Dialect::of(db)?, name, Uuid::nil(), Some(&detail), fields);
        autocommit::execute(db, &entry).await?;
        match action {
            Action::Repair => enqueue(subject, outboxes, &found.missing, false).await,
            Action::RunUnhandled => enqueue(subject, outboxes, &found.unhandled, true).await,
            Action::Dismiss => dismiss(subject, found, fields).await,
            Action::AcceptLoss => match &found.rebuild_reason {
                Some(reason) => waive_rebuild(subject, reason).await,
                None => accept_loss(subject, found).await,
            },
        }
    })
}

async fn enqueue(
    subject: &Subject,
    outboxes: &[DatabaseConnection],
    events: &[Located],
    is_late: bool,
) -> Result<u64, StoreError> {
    let Subject { db, name, record, .. } = subject;
    let mut events: Vec<_> = events.iter().filter(|event| !is_late || subject.selects(event.recorded_at)).collect();
    events.sort();
    let mut queued = 0;
    for Located { event_id, .. } in events {
        for outbox in outboxes {
            // Reading each event just before its copy keeps a long action from outlasting an erasure.
            let Some(row) = history::read_ids(outbox, record.route(), &[*event_id], READ_BYTES).await?.rows.pop()
            else {
                continue;
            };
            let corrupt = |_| StoreError::Corrupt { table: "outbox_events", found: format!("event {event_id}") };
            let event = row.event.map_err(corrupt)?;
            queued += u64::from(unhandled::enqueue(db, name, record, &event, is_late).await?);
            break;
        }
    }
    Ok(queued)
}

async fn dismiss(subject: &Subject, found: &Candidates, audit: [&str; 3]) -> Result<u64, StoreError> {
    let mut events = found.unlogged.clone();
    events.extend(found.unhandled.iter().map(|event| (event.event_id, event.recorded_at)));
    let ids: Vec<Uuid> = events.into_iter().filter(|(_, time)| subject.selects(*time)).map(|(id, _)| id).collect();
    unhandled::dismiss(&subject.db, &subject.name, &ids, subject.record.is_projection().then_some(audit)).await
}

async fn waive_rebuild(subject: &Subject, reason: &RebuildReason) -> Result<u64, StoreError> {
    let Subject { db, name, .. } = subject;
    let waive = |entry: &mut Entry| entry.record.projection.waive_rebuild(reason);
    Registry::of(db, name)?.update(db, &waive).await?;
    Ok(1)
}

async fn accept_loss(subject: &Subject, found: &Candidates) -> Result<u64, StoreError> {
    let Subject { db, name, .. } = subject;
    let mut accepted = found.expired;
    for gap in &found.gaps {
        if unhandled::pass(db, name, &gap.ordering_key, gap.first, gap.last).await? {
            accepted += gap.count();
        }
    }
    let registry = Registry::of(db, name)?;
    let settle = |entry: &mut Entry| {
        entry.record.verification.settle(&found.clocks);
        entry.record.verification.accept_expired(&found.expired_unhandled);
    };
    if found.expired > 0 {
        registry.update(db, &settle).await?;
    }
    Ok(accepted)
}
