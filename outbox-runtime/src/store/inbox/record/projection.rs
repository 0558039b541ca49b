//! The part of a record that concerns only a projection.
//!
//! A broker can deliver events from a producer whose log the projection does not read. A rebuild could not read those
//! events again, so it must know whether it needs any of them. Positions have no event types and processed rows expire,
//! so neither can answer that. The projection therefore records each such type in `unlogged_types` before it processes
//! the first event of that type.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use chrono::{DateTime, Utc};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{
    event::{Envelope, OrderingKey},
    store::inbox::states::{MissingLog, RebuildReason, Refusal, TableConflict},
};

/// A request to reset a projection. It remains afterwards, so that its caller can tell the result from a replacement.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RebuildRequest {
    pub(crate) id: Uuid,
    /// Any instance of this version serves the request.
    pub(crate) version: u32,
    pub(crate) requested_at: DateTime<Utc>,
    pub(crate) accepts_partial_history: bool,
    pub(crate) forgets_repairs: bool,
    pub(crate) is_pending: bool,
    pub(crate) refusal: Option<Refusal>,
    /// Why the instance that has served it could not rebuild in one transaction.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) obstacle: Option<String>,
}

impl RebuildRequest {
    pub(crate) fn new(version: u32, requested_at: DateTime<Utc>) -> Self {
        Self { id: Uuid::now_v7(), version, requested_at, is_pending: true, ..Self::default() }
    }

    /// A forgotten request must not clear the tables when its version returns days later.
    pub(crate) fn has_expired(&self, now: DateTime<Utc>) -> bool {
        self.requested_at + Duration::from_mins(10) < now
    }
}

/// The version, tables and rebuilds of a projection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ProjectionState {
    /// See [`version`](Self::version()).
    version: Option<u32>,
    was_reset: bool,
    /// Whether a projection had caught up before one of its resets.
    has_caught_up: bool,
    /// The latest request.
    rebuild: Option<RebuildRequest>,
    /// The event at which an atomic rebuild has rolled back. It is parked, although the old rows may include it.
    #[serde(skip_serializing_if = "Option::is_none")]
    failed_event: Option<Uuid>,
    /// When a rebuild last forgot the repairs.
    repairs_forgotten_at: Option<DateTime<Utc>>,
    /// The tables that a projection has ever declared, and whether each needs a rebuild.
    tables: BTreeMap<String, bool>,
    table_conflict: Option<TableConflict>,
    needs_rebuild: Vec<RebuildReason>,
    missing_log: Option<MissingLog>,
    /// By `<producer ID>/<name>`, the types that a projection's broker has delivered from producers whose log it had
    /// not read. Instances cache this, so it never shrinks.
    unlogged_types: BTreeMap<String, BTreeSet<String>>,
    /// The keys of `unlogged_types` that the last rebuild did not need. Their sequences are joined mid-stream.
    unneeded: BTreeSet<String>,
    /// Whether cleanup must keep the events of its logs for a rebuild.
    keeps_log: bool,
    /// Why the active instance of a projection does not use default batches.
    unbatched_reason: Option<String>,
}

impl ProjectionState {
    /// Returns the version that owns a projection's tables. Other readers have version 1.
    pub(crate) fn version(&self) -> u32 {
        self.version.unwrap_or(1)
    }

    /// Returns whether an instance of this version may claim the lease.
    pub(crate) fn is_claimable_by(&self, version: u32) -> bool {
        self.version() == version
    }

    /// Gives the tables, as they are, to this version, and withdraws a pending request.
    pub(crate) fn keep_tables(&mut self, version: u32) {
        self.version = Some(version);
        self.rebuild.take_if(|request| request.is_pending);
    }

    pub(super) fn set_version(&mut self, version: u32) {
        self.version = Some(version);
    }

    pub(crate) fn was_reset(&self) -> bool {
        self.was_reset
    }

    pub(crate) fn has_caught_up(&self) -> bool {
        self.has_caught_up
    }

    pub(crate) fn set_has_caught_up(&mut self, has_caught_up: bool) {
        self.has_caught_up = has_caught_up;
    }

    pub(crate) fn latest_request(&self) -> Option<&RebuildRequest> {
        self.rebuild.as_ref()
    }

    /// Returns the request that the instances of this version have yet to serve.
    pub(crate) fn pending_request(&self, version: u32) -> Option<&RebuildRequest> {
        self.rebuild.as_ref().filter(|request| request.is_pending && request.version == version)
    }

    /// Replaces any earlier request.
    pub(crate) fn request_rebuild(&mut self, request: RebuildRequest) {
        self.rebuild = Some(request);
        self.failed_event = None;
    }

    pub(crate) fn failed_event(&self) -> Option<Uuid> {
        self.failed_event
    }

    pub(crate) fn set_failed_event(&mut self, event_id: Uuid) {
        self.failed_event = Some(event_id);
    }

    /// Ends the request with this ID, unless it has been served or replaced.
    pub(crate) fn refuse_request(&mut self, id: Uuid, refusal: &Refusal) {
        if let Some(request) = self.rebuild.as_mut().filter(|request| request.is_pending && request.id == id) {
            (request.is_pending, request.refusal) = (false, Some(refusal.clone()));
        }
    }

    /// Records a reset by this version. Its `tables` are now correct, and those that it does not declare are outdated.
    pub(super) fn reset(
        &mut self,
        version: u32,
        tables: BTreeSet<String>,
        request: Option<&RebuildRequest>,
        now: DateTime<Utc>,
    ) {
        self.version = Some(version);
        self.was_reset = true;
        self.rebuild = request.map(|request| RebuildRequest { is_pending: false, ..request.clone() });
        self.failed_event = None;
        if let Some(request) = request.filter(|request| request.forgets_repairs) {
            // A later repair may be that of the event at which this rebuild has failed.
            self.repairs_forgotten_at = Some(request.requested_at.min(now));
        }
        for is_wrong in self.tables.values_mut() {
            *is_wrong = true;
        }
        self.tables.extend(tables.into_iter().map(|table| (table, false)));
        self.table_conflict = None;
        self.needs_rebuild.clear();
        self.missing_log = None;
    }

    pub(super) fn repairs_forgotten_at(&self) -> Option<DateTime<Utc>> {
        self.repairs_forgotten_at
    }

    pub(crate) fn has_declared(&self, table: &str) -> bool {
        self.tables.contains_key(table)
    }

    /// Returns whether it has declared this table, and could use it without a rebuild.
    pub(crate) fn is_intact(&self, table: &str) -> bool {
        self.tables.get(table) == Some(&false)
    }

    /// Returns whether exactly these tables are [intact](Self::is_intact).
    pub(crate) fn has_only_tables(&self, declared: &BTreeSet<String>) -> bool {
        self.tables.keys().filter(|table| self.is_intact(table)).eq(declared)
    }

    /// Makes every release that declares this table need a rebuild.
    pub(crate) fn invalidate_table(&mut self, table: String) {
        self.tables.insert(table, true);
    }

    pub(super) fn clear_tables(&mut self) {
        self.tables.clear();
    }

    /// Records the tables of a release. One that is added later needs a rebuild for as long as it is declared.
    pub(super) fn set_tables(&mut self, declared: &BTreeSet<String>, has_begun: bool) {
        for name in declared {
            self.tables.entry(name.clone()).or_insert(has_begun);
        }
        for (table, is_wrong) in self.tables.clone() {
            if is_wrong && declared.contains(&table) {
                self.require_rebuild(RebuildReason::AddedTable { table });
            } else {
                self.withdraw_rebuild(&RebuildReason::AddedTable { table });
            }
        }
    }

    pub(crate) fn table_conflict(&self) -> Option<&TableConflict> {
        self.table_conflict.as_ref()
    }

    pub(crate) fn set_table_conflict(&mut self, conflict: Option<TableConflict>) {
        self.table_conflict = conflict;
    }

    pub(crate) fn rebuild_reasons(&self) -> &[RebuildReason] {
        &self.needs_rebuild
    }

    pub(crate) fn require_rebuild(&mut self, reason: RebuildReason) {
        if !self.needs_rebuild.contains(&reason) {
            self.needs_rebuild.push(reason);
        }
    }

    pub(super) fn withdraw_rebuild(&mut self, reason: &RebuildReason) {
        self.needs_rebuild.retain(|stored| stored != reason);
    }

    /// Withdraws a reason for a rebuild, because an operator has chosen to keep the tables.
    pub(crate) fn waive_rebuild(&mut self, reason: &RebuildReason) {
        if let RebuildReason::AddedTable { table } = reason
            && self.needs_rebuild.contains(reason)
        {
            self.tables.insert(table.clone(), false);
        }
        self.withdraw_rebuild(reason);
    }

    pub(crate) fn missing_log(&self) -> Option<&MissingLog> {
        self.missing_log.as_ref()
    }

    pub(crate) fn set_missing_log(&mut self, missing: MissingLog) {
        self.missing_log = Some(missing);
    }

    pub(crate) fn unlogged_types(&self) -> &BTreeMap<String, BTreeSet<String>> {
        &self.unlogged_types
    }

    pub(super) fn has_unlogged_type(&self, event: &Envelope) -> bool {
        let types = self.unlogged_types.get(&prefix_of(event.context.ordering_key()));
        types.is_some_and(|types| types.contains(&event.event_type))
    }

    pub(crate) fn add_unlogged_type(&mut self, event: &Envelope) {
        let types = self.unlogged_types.entry(prefix_of(event.context.ordering_key())).or_default();
        types.insert(event.event_type.clone());
    }

    pub(crate) fn unneeded(&self) -> &BTreeSet<String> {
        &self.unneeded
    }

    pub(crate) fn is_unneeded(&self, key: OrderingKey<'_>) -> bool {
        !self.unneeded.is_empty() && self.unneeded.contains(&prefix_of(key))
    }

    pub(crate) fn set_unneeded(&mut self, prefixes: BTreeSet<String>) {
        self.unneeded = prefixes;
    }

    pub(crate) fn keeps_log(&self) -> bool {
        self.keeps_log
    }

    pub(crate) fn set_keeps_log(&mut self, keeps_log: bool) {
        self.keeps_log = keeps_log;
    }

    pub(crate) fn unbatched_reason(&self) -> Option<&str> {
        self.unbatched_reason.as_deref()
    }

    pub(crate) fn set_unbatched_reason(&mut self, reason: Option<String>) {
        self.unbatched_reason = reason;
    }
}

fn prefix_of(key: OrderingKey<'_>) -> String {
    format!("{}/{}", key.producer_id, key.name)
}
