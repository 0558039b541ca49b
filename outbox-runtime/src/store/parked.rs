//! Lists and counts the outbox's quarantined events and a consumer's parked events.
//!
//! These queries never read a payload, and they truncate every text whose length a sender controls.
//!
//! Each row records its event type and a hash of its error without IDs, and the database groups by those. A bulk skip
//! takes the count that the operator saw, with its latest `changed_at`. It leaves out later rows, and is refused if a
//! late commit makes it find more rows than that count.

use chrono::{DateTime, Utc};
use sea_orm::{DatabaseConnection, QueryResult, Value};
use uuid::Uuid;

use super::parked_event::{Count, Group, ParkedEvent, Reason, RepairFilter};
pub(super) use crate::event::error_group;
use crate::{
    db::{
        Dialect, FromRow, Params, StoreError,
        autocommit::{self, Plan},
    },
    event::{StoredError, headers::tenant_prefix},
};

/// Returns the [redacted](StoredError::redacted) form of a publisher's or timer's error.
///
/// Such an error is never the library's explanation, so it is stored without a kind.
pub fn redacted_error(event_type: Option<&str>, error: &str) -> String {
    StoredError::without_kind(error).redacted(event_type)
}

/// SQL for [`ParkedEvent::aggregate_type`] in the outbox.
pub(super) const TRACKED_TYPE: &str =
    "CASE WHEN sequence_name LIKE 'outbox.shared.%' THEN aggregate_type ELSE sequence_name END";

/// A set of events.
#[derive(Clone, Debug, Default)]
pub(crate) struct Selection<'a> {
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

impl Selection<'_> {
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
                h.attempt_count, h.last_error, h.error_group, h.since, h.changed_at, h.sequence_id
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
    fn revision(&self) -> &'static str {
        if self.consumer.is_some() {
            "(SELECT count(*) FROM outbox_consumer_repairs a WHERE a.consumer_name = q.consumer_name AND a.event_id = q.event_id)"
        } else {
            "(SELECT count(*) FROM outbox_audit a WHERE a.event_id = q.event_id)"
        }
    }

    async fn query<T: FromRow + Send>(
        &self,
        db: &DatabaseConnection,
        columns: &str,
        clauses: &str,
    ) -> Result<Vec<T>, StoreError> {
        let dialect = Dialect::of(db)?;
        let (condition, values) = self.condition(dialect);
        let sql = format!("SELECT {columns} FROM {} WHERE {condition} {clauses}", self.table());
        let statement = dialect.statement(sql, values);
        let decode = |row: &QueryResult| T::from_row(row).map_err(StoreError::from);
        autocommit::query_map(Plan::Custom(db), || statement.clone(), decode).await
    }
}

/// Returns up to `limit` events, ordered by ID.
pub(crate) async fn list(
    db: &DatabaseConnection,
    selection: &Selection<'_>,
    limit: u32,
) -> Result<Vec<ParkedEvent>, StoreError> {
    let own = if selection.consumer.is_some() {
        "substr(aggregate_type, 1, 255) AS tracked_type, ordering_key AS sequence_id,
         (SELECT p.last_sequence FROM outbox_consumer_positions p
          WHERE p.consumer_name = q.consumer_name AND p.ordering_key = q.ordering_key) AS last_applied_sequence"
    } else {
        &format!("{TRACKED_TYPE} AS tracked_type, sequence_id, NULL AS last_applied_sequence")
    };
    let columns = format!(
        "event_id, substr(aggregate_id, 1, 255) AS aggregate_id, aggregate_sequence, reason, attempt_count, since,
         COALESCE(event_type, '') AS type_name, substr(last_error, 1, {}) AS last_error, {own}, {} AS revision",
        StoredError::MAX_STORED_CHARS,
        selection.revision()
    );
    let mut rows: Vec<ParkedEvent> = selection.query(db, &columns, &format!("ORDER BY event_id LIMIT {limit}")).await?;
    if selection.consumer.is_some() {
        // An inbox stores the sequence's ID only as a part of the ordering key.
        for row in &mut rows {
            row.sequence_id = crate::event::OrderingKey::parse(&row.sequence_id).map_or("", |key| key.id).to_owned();
        }
    }
    Ok(rows)
}

/// Returns the ID and revision of every event, ordered by ID.
pub(crate) async fn revisions(
    db: &DatabaseConnection,
    selection: &Selection<'_>,
) -> Result<Vec<(Uuid, i64)>, StoreError> {
    selection.query(db, &format!("event_id, {} AS revision", selection.revision()), "ORDER BY event_id").await
}

const COUNT: &str = "count(*) AS total, max(changed_at) AS last_change";

/// Returns the number of events, and the time at which the last of them changed.
pub(crate) async fn count(db: &DatabaseConnection, selection: &Selection<'_>) -> Result<Count, StoreError> {
    let (events, last_change) =
        selection.query::<(u64, Option<DateTime<Utc>>)>(db, COUNT, "").await?.pop().unwrap_or_default();
    Ok(Count { events, as_of: last_change.unwrap_or(DateTime::UNIX_EPOCH) })
}

/// Returns the `limit` largest groups.
pub(crate) async fn groups(
    db: &DatabaseConnection,
    selection: &Selection<'_>,
    limit: u32,
) -> Result<Vec<Group>, StoreError> {
    let columns = format!(
        "reason, COALESCE(event_type, '') AS type_name, COALESCE(error_group, 'none') AS group_name,
         min(substr(last_error, 1, {})) AS last_error, min(since) AS oldest, {COUNT}",
        StoredError::MAX_STORED_CHARS
    );
    selection.query(db, &columns, &format!("GROUP BY 1, 2, 3 ORDER BY total DESC, 1, 2, 3 LIMIT {limit}")).await
}
