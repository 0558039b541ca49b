//! Finds the consumers that still need the secrets of an event.
//!
//! A consumer's position in the feed proves nothing, because it may be catching up, or an older release may have passed
//! the event without a handler. Only a row in its inbox counts.

use std::collections::HashMap;

use sea_orm::DatabaseConnection;
use uuid::Uuid;

use crate::{
    db::{ConnectionRef, StoreError},
    store::{
        inbox::{
            lookup::{self, Recorded},
            record::Record,
            registry,
            secrets::{clear_copies, inbox_id},
        },
        outbox::secrets::{self, SecretEvent},
    },
};

/// The databases of consumers, by name. Any other consumer is sought in the database of the log.
pub(crate) type Inboxes = HashMap<String, DatabaseConnection>;

struct Recipient {
    name: String,
    db: DatabaseConnection,
    /// `None` if it cannot be read or has no types yet, so that the consumer may need any event.
    record: Option<Record>,
    rows: HashMap<Uuid, Recorded>,
}

impl Recipient {
    fn is_parked(&self, event: &SecretEvent) -> bool {
        self.rows.get(&event.event_id).is_some_and(|row| row.parked.is_some())
    }

    fn has(&self, event: &SecretEvent) -> bool {
        let is_finished = |row: &Recorded| row.is_processed && (row.is_skipped || !row.is_unhandled);
        // After a rollback, nothing else would clear the errors and responses of a parked event without the mark.
        (self.is_parked(event) && event.is_marked()) || self.rows.get(&event.event_id).is_some_and(is_finished)
    }

    fn needs(&self, event: &SecretEvent) -> bool {
        self.record.as_ref().is_none_or(|record| {
            record.receives_secrets(&event.event_type) && record.start().is_none_or(|start| start <= event.occurred_at)
        })
    }
}

/// The subscribers of a log, with their inbox rows for some events.
pub(crate) struct Recipients(Vec<Recipient>);

impl Recipients {
    pub(crate) async fn load(
        log: &DatabaseConnection,
        inboxes: &Inboxes,
        events: &[SecretEvent],
    ) -> Result<Self, StoreError> {
        let ids: Vec<Uuid> = events.iter().map(|event| event.event_id).collect();
        let local_id = inbox_id(log).await?;
        let mut all = Vec::new();
        for (name, expected_id) in secrets::subscribers(log).await? {
            let db = inboxes.get(&name).unwrap_or(log).clone();
            let found_id = if inboxes.contains_key(&name) { inbox_id(&db).await? } else { local_id.clone() };
            let mut recipient = Recipient { name, db, record: None, rows: HashMap::new() };
            let Recipient { name, db, .. } = &recipient;
            if found_id == Some(expected_id) {
                let record = StoreError::unless_denied(registry::find(db, name).await)?.flatten();
                let record =
                    record.map(|entry| entry.record).filter(|record| !record.coverage.event_types().is_empty());
                if record.as_ref().is_some_and(|record| events.iter().any(|e| record.receives_secrets(&e.event_type))) {
                    recipient.rows =
                        StoreError::unless_denied(lookup::find_all(db, name, &ids).await)?.unwrap_or_default();
                }
                recipient.record = record;
            }
            all.push(recipient);
        }
        Ok(Self(all))
    }

    /// Returns the names of the consumers that need the event and do not have it.
    pub(crate) fn lacking(&self, event: &SecretEvent) -> Vec<&str> {
        self.0.iter().filter(|one| one.needs(event) && !one.has(event)).map(|one| one.name.as_str()).collect()
    }

    /// Returns whether a consumer has the event and none lacks it. The first one may not be deployed yet.
    pub(super) fn have(&self, event: &SecretEvent) -> bool {
        self.0.iter().any(|one| one.needs(event) && one.has(event)) && self.lacking(event).is_empty()
    }

    /// Clears the errors and responses that remain if a release without the declaration has applied the event.
    pub(super) async fn clear_copies(&self, event: &SecretEvent) -> Result<(), StoreError> {
        for one in self.0.iter().filter(|one| one.has(event) && !one.is_parked(event)) {
            clear_copies(&ConnectionRef::pool(&one.db), &one.name, event.event_id).await?;
        }
        Ok(())
    }
}
