//! Reads the events at a range of positions from the log.

use std::{borrow::Cow, slice, sync::Arc};

use sea_orm::DatabaseConnection;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use super::buffer::{Entry, LOW_BYTES};
use crate::{
    db::StoreError,
    store::{
        migrations::Schema,
        outbox::{
            cursors::SLOTS,
            feed::{self, Batch, MAX_EVENTS},
            history,
        },
    },
};

/// Returns events from the position `start` up to at most the batch `last`, and the position after them. Returns
/// `None` if the feed no longer has that position. Omits the payloads of events above `max_event_bytes`.
pub(crate) async fn read(
    db: &DatabaseConnection,
    last: &Batch,
    start: i64,
    max_event_bytes: usize,
) -> Result<Option<(Vec<Entry>, i64)>, StoreError> {
    let batches = if start >= last.id.position {
        Cow::Borrowed(slice::from_ref(last))
    } else {
        Cow::Owned(feed::read(db, start, last.end.min(start.saturating_add_unsigned(MAX_EVENTS as u64))).await?)
    };
    let mut ids = Vec::new();
    let mut headers = Vec::new();
    let mut end = start;
    for batch in batches.iter() {
        for (position, id) in (batch.id.position..).zip(&batch.event_ids) {
            if position == end && ids.len() < MAX_EVENTS {
                ids.push(*id);
                headers.push(&batch.headers);
                end += 1;
            }
        }
    }
    if ids.is_empty() {
        return Ok(None);
    }
    let page = history::read_small(db, &ids, LOW_BYTES, max_event_bytes).await?;
    let mut rows = page.rows.into_iter().peekable();
    let read_at = Instant::now();
    let mut entries = Vec::new();
    let mut missing = Vec::new();
    for ((position, id), headers) in (start..).zip(ids).zip(headers) {
        if let Some(row) = rows.next_if(|row| row.event_id == id) {
            let mut event = row.into_envelope();
            event.context.headers.extend(headers.clone());
            let hash = xxh3_64(event.context.ordering_key().to_string().as_bytes());
            let slot = usize::try_from(hash % SLOTS as u64).unwrap_or(0);
            entries.push(Entry { position, slot, bytes: event.memory_size(), event: Arc::new(event), read_at });
        } else if page.is_truncated && rows.peek().is_none() {
            end = position;
            break;
        } else {
            missing.push(id);
        }
    }
    if let Some(event_id) = missing.first() {
        // Row-level security may only hide them.
        Schema::Outbox.check_settings(db).await?;
        tracing::warn!(%event_id, count = missing.len(), "events of the feed are missing from the log; skipping them");
    }
    Ok(Some((entries, end)))
}
