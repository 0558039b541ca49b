//! Reports the events that the inbox has recorded as unhandled, skipped or given up.

use std::collections::BTreeMap;

use uuid::Uuid;

use super::{
    report::{EventState, MAX_CANDIDATES, MAX_RANGES, Report},
    sides::{Origin, Subject},
};
use crate::{
    db::StoreError,
    store::{
        inbox::{
            GIVEN_UP,
            registry::Registry,
            unhandled::{self, UnhandledRow},
        },
        stats::verify as store,
    },
};

/// `is_selected` filters by ordering key. The key of an event that is in no log is unknown, so the event always counts.
pub(super) async fn collect(
    subject: &Subject,
    origins: &[Origin],
    is_selected: &(dyn Fn(&str) -> bool + Sync),
    report: &mut Report,
) -> Result<(), StoreError> {
    let Subject { db, name, record, .. } = subject;
    let state = |row: &UnhandledRow| match row.is_skipped {
        true if row.unhandled_type == GIVEN_UP => EventState::GivenUp,
        true => EventState::Skipped,
        false => EventState::Unhandled,
    };
    let mut given_up = Vec::new();
    // The pages omit parked events, and an operator may queue or skip one meanwhile.
    let late = store::count_late(db, name).await?;
    let mut after = None;
    loop {
        let mut page = unhandled::page(db, name, record, after).await?;
        let Some(last) = page.last() else { break };
        after = Some(last.event_id);
        page.retain(|row| subject.selects_type(&row.unhandled_type, row.is_skipped));
        if page.is_empty() {
            continue;
        }
        let mut rows: BTreeMap<Uuid, UnhandledRow> = page.into_iter().map(|row| (row.event_id, row)).collect();
        let ids: Vec<Uuid> = rows.keys().copied().collect();
        let mut events = Vec::new();
        for origin in origins {
            events.extend(store::locate(&origin.db, &ids).await?);
        }
        events.sort();
        for event in events {
            if let Some(row) = rows.remove(&event.event_id)
                && subject.selects(event.recorded_at)
                && is_selected(&event.key)
            {
                match state(&row) {
                    EventState::GivenUp if given_up.len() < MAX_RANGES => given_up.push(event),
                    EventState::GivenUp => report.add_count(EventState::GivenUp, 1),
                    state => report.add_logged(state, event),
                }
            }
        }
        for row in rows.values().filter(|row| subject.selects(row.processed_at)) {
            report.add_count(state(row), 1);
            if state(row) != EventState::GivenUp && report.candidates.unlogged.len() < MAX_CANDIDATES {
                report.candidates.unlogged.push((row.event_id, row.processed_at));
            }
        }
    }
    // These ranges come last, so that they cannot displace those of lost events.
    for event in given_up {
        report.add_range(EventState::GivenUp, &event.key, event.sequence, event.sequence);
    }
    // Cleanup counts rows before it deletes them, so the record is read again after the pages.
    let current = Registry::of(db, name)?.load(db).await?.record;
    let expired = current.verification.expired_with_handler(&current.coverage);
    for (event_type, events) in expired.filter(|(_, events)| subject.selects(events.until)) {
        report.add_count(EventState::Unknown, events.count);
        report.candidates.expired += events.count;
        report.candidates.expired_unhandled.insert(event_type.clone(), *events);
    }
    report.add_count(EventState::Pending, late.max(store::count_late(db, name).await?));
    Ok(())
}
