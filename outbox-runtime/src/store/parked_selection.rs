//! The SQL that selects the parked events to which an operator's filter applies.
//!
//! The outbox keeps its quarantined events in `outbox_holds`, and a consumer its parked ones in
//! `outbox_consumer_parked`. An operator lists, counts and repairs both with the same filters, and a repair must affect
//! the events that the list showed. A [`ParkedSelection`] therefore presents either table with the same columns, and
//! gives all of those statements one condition.

use chrono::{DateTime, Utc};
use sea_orm::Value;
use uuid::Uuid;

use super::parked_event::{Reason, RepairFilter};
use crate::{
    db::{Dialect, Params},
    event::{StoredError, headers::tenant_prefix},
};

/// SQL for `ParkedEvent::aggregate_type` in the outbox.
pub(super) const TRACKED_TYPE: &str =
    "CASE WHEN sequence_name LIKE 'outbox.shared.%' THEN aggregate_type ELSE sequence_name END";

/// A set of events.
#[derive(Clone, Debug, Default)]
pub(crate) struct ParkedSelection<'a> {
    /// `None` for the outbox.
    pub(crate) consumer: Option<&'a str>,
    pub(crate) filter: RepairFilter<'a>,
    /// The filter's aggregate type, which in the outbox is resolved to its sequence name.
    pub(crate) aggregate_type: Option<String>,
    pub(crate) changed_until: Option<DateTime<Utc>>,
    pub(crate) after: Option<Uuid>,
    /// Selects one event, which in the outbox may also be retrying.
    pub(crate) event_id: Option<Uuid>,
}

impl ParkedSelection<'_> {
    /// Returns a table named `q`. The outbox's has the same columns as `outbox_consumer_parked`.
    pub(super) fn table(&self) -> String {
        if self.consumer.is_some() {
            return "outbox_consumer_parked q".into();
        }
        let states = if self.event_id.is_some() { "'quarantined', 'retrying'" } else { "'quarantined'" };
        format!(
            "(SELECT h.event_id, h.sequence_name, COALESCE(e.aggregate_type, h.sequence_name) AS aggregate_type,
                COALESCE(e.aggregate_id, h.sequence_id) AS aggregate_id, h.aggregate_sequence, e.event_type,
                CASE WHEN r.event_id IS NULL THEN 'rejected' ELSE 'replacement_rejected' END AS reason,
                h.attempt_count, h.last_error, h.error_group, h.since, h.changed_at, h.sequence_id,
                CASE WHEN h.state = 'retrying' THEN h.retry_at END AS retry_at
              FROM outbox_holds h
              LEFT JOIN outbox_events e ON e.event_id = h.event_id
              LEFT JOIN outbox_repairs r ON r.event_id = h.event_id
              WHERE h.state IN ({states})) q"
        )
    }

    /// Returns a condition on the [table](Self::table) and its parameters. A consumer's name is `$1`.
    pub(super) fn condition(&self, dialect: Dialect) -> (String, Vec<Value>) {
        let RepairFilter { tenant, event_type, reason, error, error_group, .. } = self.filter;
        let mut params = Params::default();
        let aggregate_type = if self.consumer.is_some() { "aggregate_type =" } else { "sequence_name =" };
        let position = if dialect == Dialect::Postgres { "strpos" } else { "instr" };
        // A filter must not match the stored kind, which the operator does not see.
        let error_text = format!(
            "CASE WHEN {position}(last_error, '{}') = 1 THEN substr(last_error, {position}(last_error, ']') + 2)
             ELSE last_error END",
            StoredError::PREFIX
        );
        let has_error = |text: String| format!(" AND {position}({error_text}, {text}) > 0");
        let after_slash = |text: &str| format!("substr({text}, {position}({text}, '/') + 1)");
        // An inbox stores the sequence's ID only as the third part of the ordering key.
        let id = if self.consumer.is_some() { &after_slash(&after_slash("ordering_key")) } else { "sequence_id" };
        let has_tenant = |prefix: String| format!(" AND {}", dialect.is_of_tenant(id, &prefix));
        let conditions = [
            params.and("consumer_name =", self.consumer),
            params.and(aggregate_type, self.aggregate_type.as_deref()),
            tenant.map(|tenant| has_tenant(params.bind(tenant_prefix(tenant)))).unwrap_or_default(),
            params.and("COALESCE(event_type, '') =", event_type),
            params.and("reason =", reason.map(Reason::as_str)),
            error.map(|text| has_error(params.bind(text))).unwrap_or_default(),
            params.and("COALESCE(error_group, 'none') =", error_group),
            params.and("changed_at <=", self.changed_until.map(|time| dialect.timestamp(time))),
            params.and("event_id >", self.after.map(|id| dialect.uuid(id))),
            params.and("event_id =", self.event_id.map(|id| dialect.uuid(id))),
        ];
        (format!("reason <> 'behind_parked'{}", conditions.concat()), params.0)
    }

    /// Returns SQL for the number of repairs of the event in row `q`.
    pub(super) fn revision(&self) -> &'static str {
        if self.consumer.is_some() {
            "(SELECT count(*) FROM outbox_consumer_repairs a WHERE a.consumer_name = q.consumer_name AND a.event_id = q.event_id)"
        } else {
            "(SELECT count(*) FROM outbox_audit a WHERE a.event_id = q.event_id)"
        }
    }
}
