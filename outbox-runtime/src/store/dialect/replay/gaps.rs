//! What is missing in the log, where an aggregate may stand under several names.

use sea_orm::Statement;

use super::Built;
use crate::store::{
    dialect::Dialect,
    outbox::replays::{Place, Selected},
};

impl Built {
    /// Values with commas between them; there is always one.
    fn list(self, names: &[String]) -> Self {
        names.iter().fold(self.value(""), |built, name| built.text(", ").value(&**name))
    }

    /// The event `f` was counted by the sequence `s`: under its name, or under another one that counts nothing itself, since
    /// an aggregate that is renamed with `formerly` goes on counting under its former name.
    fn counted_by_s(self, names: &[String]) -> Self {
        self.text("f.aggregate_type IN (").list(names).text(
            ") AND f.aggregate_id = s.aggregate_id AND (f.aggregate_type = s.aggregate_type OR NOT EXISTS ( \
               SELECT 1 FROM outbox_sequences o WHERE o.aggregate_type = f.aggregate_type AND o.aggregate_id = f.aggregate_id))",
        )
    }
}

impl Dialect {
    /// The first name of aggregates behind this one that the log has, or null.
    pub(crate) fn next_name(self, after: &str) -> Statement {
        Built::new(self, "SELECT MIN(aggregate_type) AS name FROM outbox_events WHERE aggregate_type > ")
            .value(after)
            .done()
    }

    /// One selected aggregate of which the log does not have the first event wanted, and the first that it has. Aggregates
    /// are asked for one by one: in a join each would be looked for under all names.
    pub(crate) fn history_gap(self, of: &Selected, after: Option<&Place>, names: &[String]) -> Statement {
        let wanted = of.first_sequence.unwrap_or(1);
        let built = Built::new(
            self,
            "SELECT s.aggregate_type, s.aggregate_id, (SELECT MIN(f.aggregate_sequence) FROM outbox_events f WHERE ",
        )
        .counted_by_s(names)
        .text(") AS first_found FROM outbox_sequences s WHERE s.last_sequence >= ")
        .value(wanted)
        .and("s.aggregate_type = ", of.aggregate_type.as_deref())
        .and("s.aggregate_id = ", of.aggregate_id.as_deref());
        let built = match after {
            Some(Place { aggregate_type, aggregate_id, .. }) => built
                .text(" AND (s.aggregate_type > ")
                .value(&**aggregate_type)
                .text(" OR s.aggregate_type = ")
                .value(&**aggregate_type)
                .text(" AND s.aggregate_id > ")
                .value(&**aggregate_id)
                .text(")"),
            None => built,
        };
        built
            .text(
                " AND CASE WHEN (SELECT f.aggregate_sequence FROM outbox_events f WHERE f.aggregate_type = s.aggregate_type \
                    AND f.aggregate_id = s.aggregate_id AND f.aggregate_sequence = ",
            )
            .value(wanted)
            .text(" LIMIT 1) IS NOT NULL THEN 0 WHEN (SELECT f.aggregate_sequence FROM outbox_events f WHERE ")
            .counted_by_s(names)
            .text(" AND f.aggregate_sequence = ")
            .value(wanted)
            .text(" LIMIT 1) IS NOT NULL THEN 0 ELSE 1 END = 1 LIMIT 1")
            .done()
    }

    /// A row, if the aggregate has counted so far and the log has no event of the number, under whatever name.
    pub(crate) fn is_missing(self, place: &Place, names: &[String]) -> Statement {
        Built::new(self, "SELECT s.last_sequence FROM outbox_sequences s WHERE s.aggregate_type = ")
            .value(&*place.aggregate_type)
            .and("s.aggregate_id = ", Some(&*place.aggregate_id))
            .and("s.last_sequence >= ", Some(place.sequence))
            .text(" AND NOT EXISTS (SELECT 1 FROM outbox_events f WHERE ")
            .counted_by_s(names)
            .and("f.aggregate_sequence = ", Some(place.sequence))
            .text(")")
            .done()
    }

    /// Whether the event before this one stands under another name of the aggregate, and whether that is read later. No row:
    /// the log does not have it.
    pub(crate) fn before(self, place: &Place, names: &[String]) -> Statement {
        let (ty, id) = (&*place.aggregate_type, &*place.aggregate_id);
        Built::new(self, "SELECT f.aggregate_type <> ")
            .value(ty)
            .text(" AS is_renamed, f.aggregate_type > ")
            .value(ty)
            .text(" AS is_later FROM outbox_events f WHERE f.aggregate_type IN (")
            .list(names)
            .text(")")
            .and("f.aggregate_id = ", Some(id))
            .and("f.aggregate_sequence = ", Some(place.sequence - 1))
            .text(" AND (f.aggregate_type = ")
            .value(ty)
            .text(" OR NOT EXISTS (SELECT 1 FROM outbox_sequences s WHERE s.aggregate_type = ")
            .value(ty)
            .and("s.aggregate_id = ", Some(id))
            .text(")) LIMIT 1")
            .done()
    }
}
