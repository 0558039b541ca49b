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
use xxhash_rust::xxh3::xxh3_64;

use super::parked_event::{Count, Group, ParkedEvent, Reason, RepairFilter};
use crate::{
    db::{
        Dialect, FromRow, Params, StoreError,
        autocommit::{self, Plan},
    },
    event::{ERASED_TEXT, LOCAL_EVENT, SKIPPED_EVENT, UNREADABLE_EVENT, headers::tenant_prefix, is_sensitive},
};

/// Starts a stored error that has safe text, which ends at the first `]`.
const SAFE_PREFIX: &str = "[safe: ";

/// A short number after one of these words is a status or error code, not an ID.
const PRECEDE_A_CODE: [&str; 11] = [
    "http",
    "status",
    "statuscode",
    "code",
    "errorcode",
    "error",
    "errno",
    "returned",
    "responded",
    "response",
    "with",
];

/// Returns the value of the `error_group` column, which is the same for errors that differ only in IDs.
///
/// An ID is any word with a digit or `@`, except a status or error code.
pub(super) fn error_group(error: &str) -> String {
    let words = error.split(|c: char| !c.is_alphanumeric() && !matches!(c, '-' | '_' | '@'));
    let mut pattern = String::new();
    let mut expects_code = false;
    for word in words.filter(|word| !word.is_empty()) {
        let is_code = expects_code && word.len() <= 5 && word.bytes().all(|byte| byte.is_ascii_digit());
        let is_id = !is_code && word.contains(|c: char| c.is_ascii_digit() || c == '@');
        // Adjacent IDs count as one, so that lists of different lengths match.
        if !(is_id && pattern.ends_with("# ")) {
            pattern.extend([if is_id { "#" } else { word }, " "]);
        }
        // Single digits may be the version in `HTTP/1.1 503`.
        expects_code = (is_code && word.len() == 1) || PRECEDE_A_CODE.contains(&&*word.replace('_', "").to_lowercase());
    }
    format!("{:016x}", xxh3_64(pattern.as_bytes()))
}

/// Returns the form of an event's stored error that is safe to show or log.
///
/// A handler, upcaster or publisher may quote the payload. Its error is therefore replaced by the name of its
/// [group](crate::admin::repair::Group::error_group) if the event type has redacted fields, is not linked into this
/// program, or is `None`. The library's explanations, such as a decoding error, quote no redacted value and are kept.
///
/// The group is followed by the kind of error and by any text that the handler marked as
/// [`safe`](crate::consumer::safe).
pub fn redacted_error(event_type: Option<&str>, error: &str) -> String {
    // Application code never receives these events. The type of a corrupt event is empty.
    let is_safe =
        |name: &str| matches!(name, "" | LOCAL_EVENT | SKIPPED_EVENT | UNREADABLE_EVENT) || !is_sensitive(name);
    if event_type.is_some_and(is_safe) || is_library_error(error) || error == ERASED_TEXT {
        error.to_owned()
    } else {
        let (safe, rest) = error.strip_prefix(SAFE_PREFIX).and_then(|rest| rest.split_once(']')).unwrap_or(("", error));
        format!("[redacted: error group {}, kind: {}] {safe}", error_group(error), error_kind(rest)).trim_end().into()
    }
}

/// Classifies a stored error. The result is a constant, so misleading text cannot disclose a value.
fn error_kind(error: &str) -> &'static str {
    const KINDS: [(&str, &[&str]); 7] = [
        ("panic", &["the handler panicked"]),
        ("write on the pool instead of `tx`", &["cannot write on the pool inside"]),
        ("unsaved root", &["has unsaved events or timers"]),
        ("permanent", &["permanent error"]),
        ("unavailable", &["dependency is unavailable"]),
        ("external call", &["step `"]),
        ("database", &["Execution Error", "Query Error", "Connection Error", "RecordNotFound", "from database"]),
    ];
    KINDS
        .iter()
        .find(|(_, phrases)| phrases.iter().any(|phrase| error.contains(*phrase)))
        .map_or("other", |kind| kind.0)
}

/// Returns the text to store for a handler's error, which must not pass for a library's explanation or safe text.
pub(crate) fn handler_error(text: String, safe: Option<&str>) -> String {
    if let Some(safe) = safe {
        let safe: String = safe.replace(']', ")").replace('[', "(").chars().take(200).collect();
        // Listings read this many characters, from which they must derive the same group.
        format!("{SAFE_PREFIX}{}] {text}", safe.replace(char::is_control, " ")).chars().take(2000).collect()
    } else if is_library_error(&text) || text.starts_with(SAFE_PREFIX) {
        format!("the handler failed: {text}")
    } else {
        text
    }
}

/// Recognizes the library's explanations. One that is missing here is merely hidden.
fn is_library_error(error: &str) -> bool {
    const STARTS: [&str; 12] = [
        "a procedure committed the handler's transaction",
        "event was not produced by an outbox",
        "received sequence ",
        "the consumer does not accept producer `",
        "the handler blocked its thread",
        "the handler did not finish within `handler_timeout`",
        "the process crashed ",
        "this deployment cannot read buffered event ",
        "this deployment cannot run or compensate step `",
        "this event is older than `inbox_retention`",
        "too many events are parked ",
        "unknown event type `",
    ];
    const DECODING: [&str; 3] = ["does not match its schema at `", "is newer than the", "is older than the"];
    let error = error.strip_prefix("cannot decode the saga's state: ").unwrap_or(error);
    let after_version = error.strip_prefix('`').and_then(|rest| rest.split_once('`')?.1.strip_prefix(" version "));
    let problem = after_version.and_then(|rest| rest.split_once(' ')).map_or("", |(_, problem)| problem);
    STARTS.iter().any(|start| error.starts_with(*start))
        || DECODING.iter().any(|start| problem.starts_with(*start))
        || (error.starts_with("event ") && error.ends_with(" instance; see `outbox parked list`"))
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
        let has_error = |text: String| format!(" AND {position}(last_error, {text}) > 0");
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
         COALESCE(event_type, '') AS type_name, substr(last_error, 1, 2000) AS last_error, {own}, {} AS revision",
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
         min(substr(last_error, 1, 2000)) AS example, min(since) AS oldest, {COUNT}"
    );
    selection.query(db, &columns, &format!("GROUP BY 1, 2, 3 ORDER BY total DESC, 1, 2, 3 LIMIT {limit}")).await
}

#[cfg(test)]
mod tests {
    use super::{error_group, handler_error, redacted_error};

    #[test]
    fn redacted_error_shows_only_its_kind_and_safe_text() {
        for (text, safe, end) in [
            ("permanent error: secret", Some("HTTP\n[503]"), "kind: permanent] HTTP (503)"),
            ("the handler panicked: secret", None, "kind: panic]"),
            ("Query Error: secret", None, "kind: database]"),
            ("this deployment cannot run or compensate step `secret`", None, "]"),
            ("cannot decode the saga's state: secret", None, "kind: other]"),
            ("[safe: secret] forged", None, "kind: other]"),
        ] {
            let shown = redacted_error(None, &handler_error(text.into(), safe));
            assert!(shown.ends_with(end) && !shown.contains("secret"), "{shown}");
        }
    }

    #[test]
    fn errors_are_grouped_by_status_but_not_by_id() {
        for (one, other) in [
            ("HTTP 503", "HTTP 402"),
            ("HTTP/1.1 503", "HTTP/1.1 402"),
            ("order 7: status_code=503", "order 7: status_code=402"),
            ("the bank responded with 503", "the bank responded with 402"),
            ("missing field `a`", "missing field `b`"),
        ] {
            assert_ne!(error_group(one), error_group(other), "{one}");
        }
        for (one, other) in [
            ("order 503 not found", "order 402 not found"),
            ("HTTP 503 from http://shop/orders/402", "HTTP 503 from http://shop/orders/7"),
            ("no user 01a28724-abcd-703b-8da1-aec946b7bcb9", "no user 01a28724-b7e8-703b-beef-aec946b7bcb8"),
            ("cannot mail ada@example.com", "cannot mail bob@example.com"),
            ("unknown items [1, 2, 3]", "unknown items [4]"),
        ] {
            assert_eq!(error_group(one), error_group(other), "{one}");
        }
    }
}
