//! Parks a burst of events behind their aggregate's parked event.
//!
//! An aggregate may keep emitting events while an earlier one is parked. None of them can be applied, so one
//! transaction parks them all, instead of one transaction for each.

use std::sync::Arc;

use super::{
    bulk::{begin_bulk, store_unlogged_types},
    inbox::InboxTx,
};
use crate::{
    consumer::{base::types::Outcome, instance::shared::Instance},
    event::Envelope,
};

/// Parks the leading events of one aggregate behind its parked event, in one transaction. Returns their outcomes.
/// The caller must process all remaining events individually, which also reveals any error.
pub(crate) async fn park_blocked(instance: &Instance, events: &[Arc<Envelope>]) -> Vec<Outcome> {
    let Ok(()) = store_unlogged_types(instance, events).await else { return Vec::new() };
    let Ok(Some((_connection, tx))) = begin_bulk(instance).await else { return Vec::new() };
    let Ok(outcomes) = InboxTx::new(instance, &tx).park_blocked(events).await else {
        tx.abort().await;
        return Vec::new();
    };
    tx.finish().await.map(|()| outcomes).unwrap_or_default()
}
