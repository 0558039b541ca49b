//! Builds the payload of a change event from the row before and after a write.

use sea_orm::Value;
use serde_json::{Map, Value as Json, json};

use super::{event::ChangeKind, list::TrackedColumn, values::encode};
use crate::{
    aggregate::{children::relation::Table, row::RowWriter, untyped::UntypedRow},
    event::{MAX_PAYLOAD_BYTES, check_json_size, is_storable},
};

/// The row as the database has held it before and after a write. Both are `None` if nothing is to be recorded.
#[derive(Clone, Debug, Default)]
pub(in crate::aggregate) struct Transition {
    pub(in crate::aggregate) before: Option<UntypedRow>,
    pub(in crate::aggregate) after: Option<UntypedRow>,
}

/// A changed column with its old and new value, which are `None` for `NULL`, a missing row and a masked column.
pub(super) type Difference = (&'static TrackedColumn, [Option<Json>; 2]);

impl Transition {
    pub(super) fn kind(&self) -> Option<ChangeKind> {
        match (&self.before, &self.after) {
            (None, None) => None,
            (None, Some(_)) => Some(ChangeKind::Created),
            (Some(_), Some(_)) => Some(ChangeKind::Updated),
            (Some(_), None) => Some(ChangeKind::Deleted),
        }
    }

    /// Returns the listed columns that have changed.
    pub(super) fn differences(&self, table: &'static Table) -> Vec<Difference> {
        let rows = [self.before.as_ref(), self.after.as_ref()];
        let mut found = Vec::new();
        for column in &table.changes {
            let values = rows.map(|row| row.map(|row| row.get(column.index)));
            let [old, new] = &values;
            if old != new && !self.has_equal_field(table, column, new.as_ref()) {
                found
                    .push((column, values.map(|value| value.filter(|_| column.value_type.is_some()).and_then(encode))));
            }
        }
        found
    }

    /// Each copy of a field such as a `HashSet` has other JSON. Comparing fields copies the rows, so only JSON pays.
    fn has_equal_field(&self, table: &Table, column: &TrackedColumn, new: Option<&Value>) -> bool {
        let (Some(Value::Json(_)), Some(before), Some(after), Ok((columns, _))) =
            (new, &self.before, &self.after, table.parts())
        else {
            return false;
        };
        RowWriter::new(columns, table.entity).has_equal_field(before, after, column.index)
    }

    /// Returns `None` if no listed column has changed.
    pub(in crate::aggregate) fn payload(&self, table: &'static Table) -> Option<Json> {
        let kind = self.kind()?;
        let differences = self.differences(table);
        if differences.is_empty() {
            return None;
        }
        let (mut columns, mut masked) = (Vec::new(), Vec::new());
        let mut sides = [Map::new(), Map::new()];
        for (TrackedColumn { name, value_type, .. }, values) in differences {
            columns.push(*name);
            masked.extend(value_type.is_none().then_some(*name));
            for (side, value) in sides.iter_mut().zip(values) {
                side.extend(value.map(|value| ((*name).to_owned(), value)));
            }
        }
        let mut fields = Map::new();
        fields.insert("kind".into(), json!(kind));
        fields.insert("table".into(), table.entity.table().to_string().into());
        fields.insert("columns".into(), columns.as_slice().into());
        fields.extend((!masked.is_empty()).then(|| ("masked".into(), masked.into())));
        for (name, side) in SIDES.into_iter().zip(sides).filter(|(_, side)| !side.is_empty()) {
            fields.insert(name.into(), side.into());
        }
        let mut payload = Json::Object(fields);
        if !(is_storable(&payload, 0) && fits(&payload)) {
            omit_values(&mut payload, columns);
        }
        Some(payload)
    }
}

const SIDES: [&str; 2] = ["old", "new"];

fn fits(payload: &Json) -> bool {
    check_json_size(payload, MAX_PAYLOAD_BYTES).is_ok()
}

/// Omits the values that cannot be stored, and then the largest ones until the payload fits. The write must not fail.
fn omit_values(payload: &mut Json, columns: Vec<&str>) {
    let weigh = |name| {
        let values = || SIDES.iter().filter_map(|side| payload.get(side)?.get(name));
        let is_invalid = values().any(|value| !is_storable(value, 2));
        (is_invalid, if is_invalid { 0 } else { values().map(|value| value.to_string().len()).sum() }, name)
    };
    let mut candidates: Vec<(bool, usize, &str)> = columns.into_iter().map(weigh).collect();
    candidates.sort_unstable();
    let mut omitted = Vec::new();
    while let Some((is_invalid, _, name)) = candidates.pop()
        && (is_invalid || !fits(payload))
        && let Some(fields) = payload.as_object_mut()
    {
        for side in SIDES {
            let Some(values) = fields.get_mut(side).and_then(Json::as_object_mut) else { continue };
            values.remove(name);
            if values.is_empty() {
                fields.remove(side);
            }
        }
        omitted.push(name);
        fields.insert("omitted".into(), omitted.as_slice().into());
    }
}
