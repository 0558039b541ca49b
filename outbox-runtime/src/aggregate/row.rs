//! Prepares the rows that a save writes, and checks the stored ones.

use sea_orm::{
    ActiveValue, DbBackend, DbErr, ExprTrait as _, Value,
    sea_query::{Expr, LockType, ValueTuple},
};

use super::{
    columns::{Columns, DecimalColumn},
    entity::{ActiveRow, AnyEntity},
    error::WriteError,
    untyped::UntypedRow,
};
use crate::db::{ConnectionRef, Executor};

/// Some columns of a row, with their values.
pub(super) type Fields = Vec<(usize, Value)>;

/// The table of a root or child, with the methods that prepare its rows.
#[derive(Clone, Copy)]
pub(super) struct RowWriter<'a> {
    pub(super) columns: &'a Columns,
    pub(super) entity: &'static dyn AnyEntity,
    allows_rounding: bool,
}

/// The result of an insert or update.
pub(super) struct WriteOutcome {
    /// The row as the statement has stored it.
    pub(super) stored: UntypedRow,
    /// The row that `after_save` has returned.
    pub(super) row: UntypedRow,
    /// A hook has run SQL, or the table has a trigger.
    pub(super) has_side_effects: bool,
}

impl<'a> RowWriter<'a> {
    pub(super) fn new(columns: &'a Columns, entity: &'static dyn AnyEntity) -> Self {
        Self { columns, entity, allows_rounding: false }
    }

    /// Lets the database round decimals, for a write that has no event with the given values.
    pub(super) fn allow_rounding(self) -> Self {
        Self { allows_rounding: true, ..self }
    }

    pub(super) fn exact_decimals(self, row: &ActiveRow) -> Decimals {
        if self.allows_rounding { Decimals(Vec::new()) } else { Decimals::of(self.columns, row) }
    }

    /// Names a column whose `stored` value differs from the `loaded` one, unless it is `exempt`.
    pub(super) fn find_changed(
        self,
        loaded: &UntypedRow,
        stored: &UntypedRow,
        exempt: impl Fn(usize) -> bool,
    ) -> Option<String> {
        let is_changed = |&column: &usize| {
            loaded.get(column) != stored.get(column) && !exempt(column) && !self.has_equal_field(loaded, stored, column)
        };
        let name = self.columns.names.get(self.columns.indices().find(is_changed)?)?;
        Some(format!("{}.{name}", self.columns.table))
    }

    /// Equal fields can have different SQL values. For example, each copy of a `HashSet` has another order.
    pub(super) fn has_equal_field(self, left: &UntypedRow, right: &UntypedRow, column: usize) -> bool {
        let isolate = |row| {
            let mut row = self.entity.to_active(row).ok()?;
            self.columns.indices().filter(|&other| other != column).for_each(|other| row.omit(other));
            Some(row)
        };
        isolate(left).zip(isolate(right)).is_some_and(|(left, right)| left.is_equal(&right))
    }

    /// Returns a row to insert, in which all columns except the `omitted` ones are `Set`.
    pub(super) fn new_row(self, model: &UntypedRow, omitted: &[usize]) -> Result<ActiveRow, DbErr> {
        let mut row = self.diff(model, None)?;
        for &column in omitted {
            row.omit(column);
        }
        Ok(row)
    }

    /// Returns a row in which the columns that differ from `loaded` are `Set`. Without `loaded`, all columns are.
    pub(super) fn diff(self, model: &UntypedRow, loaded: Option<&UntypedRow>) -> Result<ActiveRow, DbErr> {
        let mut row = self.entity.to_active(model)?;
        for column in self.columns.indices() {
            if loaded.is_none_or(|loaded| loaded.get(column) != model.get(column)) {
                row.mark_changed(column);
            }
        }
        Ok(row)
    }

    /// Returns whether a column outside the primary key is set. Otherwise there is no `UPDATE` to send.
    pub(super) fn has_changes(self, row: &ActiveRow) -> bool {
        self.columns.indices().any(|column| !self.columns.key.contains(&column) && row.value(column).is_set())
    }

    /// Fails if the database would round a value to its column's declared scale, because an event may contain it.
    pub(super) fn check_scale(self, row: &ActiveRow) -> Result<(), WriteError> {
        for decimal in &self.columns.decimals {
            if let Some(scale) = decimal.scale
                && let ActiveValue::Set(value) = row.value(decimal.index)
                // The application chooses the decimal type, so only the SQL literal is available here.
                && let Some((_, fraction)) = value.to_string().split_once('.')
                && fraction.chars().skip(scale as usize).any(|digit| matches!(digit, '1'..='9'))
            {
                return Err(WriteError::Scale { column: decimal.name, scale });
            }
        }
        Ok(())
    }

    /// Fails if an insert would replace a value that the application may have chosen, such as `false`, with a `DEFAULT`.
    pub(super) async fn check_defaults(self, tx: ConnectionRef<'_>) -> Result<(), WriteError> {
        if self.columns.defaults_checked.get().is_none() {
            for name in self.columns.left_by_data() {
                if self.entity.table().has_default(name, &tx).await? {
                    return Err(WriteError::Default { column: format!("{}.{name}", self.columns.table) });
                }
            }
            self.columns.defaults_checked.get_or_init(|| ());
        }
        Ok(())
    }

    pub(super) fn name(self, column: usize) -> &'static str {
        self.columns.names.get(column).copied().unwrap_or_default()
    }

    pub(super) fn column(self, column: usize) -> Expr {
        Expr::col((self.columns.table, self.name(column)))
    }

    pub(super) fn key_fields(self, key: ValueTuple) -> Fields {
        self.columns.primary.iter().copied().zip(key).collect()
    }

    /// Returns the columns that the insert or update of `row` writes.
    pub(super) fn written_fields(self, row: &ActiveRow, is_insert: bool) -> Fields {
        let field = |column| match row.value(column) {
            ActiveValue::Set(value) | ActiveValue::Unchanged(value) if is_insert => Some((column, value)),
            ActiveValue::Set(value) if !self.columns.key.contains(&column) => Some((column, value)),
            _ => None,
        };
        self.columns.indices().filter_map(field).collect()
    }

    /// Returns the condition that `columns` have one of the `tuples`.
    pub(super) fn is_in(self, columns: &[usize], mut tuples: Vec<Vec<Value>>) -> Expr {
        // Each length would be another prepared statement, and MariaDB turns a list of 1,000 into a subquery.
        if let Some(last) = tuples.last().filter(|_| tuples.len() < 512).cloned() {
            tuples.resize(tuples.len().next_power_of_two(), last);
        }
        let bind = |(&column, value)| self.entity.save_as(column, Expr::val(value));
        let tuples = tuples.into_iter().map(|values| Expr::tuple(columns.iter().zip(values).map(bind)));
        Expr::tuple(columns.iter().map(|&column| self.column(column))).is_in(tuples)
    }
}

/// The decimals that a statement writes. An entity need not declare their scale, so only the stored row reveals it.
pub(super) struct Decimals(Vec<(DecimalColumn, Value)>);

impl Decimals {
    fn of(columns: &Columns, row: &ActiveRow) -> Self {
        let written = columns.decimals.iter().filter_map(|&column| {
            if let ActiveValue::Set(value) = row.value(column.index) { Some((column, value)) } else { None }
        });
        Self(written.collect())
    }

    pub(super) fn check_not_rounded(self, stored: &UntypedRow) -> Result<(), WriteError> {
        for (column, written) in self.0 {
            if let Some(scale) = rounded_scale(&written.to_string(), &stored.get(column.index).to_string()) {
                return Err(WriteError::Scale { column: column.name, scale });
            }
        }
        Ok(())
    }
}

/// Returns the decimal places of the literal `stored` if it is `written` after rounding, and not a trigger's value.
fn rounded_scale(written: &str, stored: &str) -> Option<u32> {
    let fraction = stored.split_once('.').map_or("", |(_, fraction)| fraction);
    // sqlx pads a `BigDecimal` from PostgreSQL to groups of four digits.
    let padding = if fraction.len().is_multiple_of(4) { 3 } else { 0 };
    let places = fraction.trim_end_matches('0').len().max(fraction.len().saturating_sub(padding));
    let has_lost_digits = written.split_once('.')?.1.trim_end_matches('0').len() > places;
    let scale = u8::try_from(places).ok()?;
    let difference = written.parse::<f64>().ok()? - stored.parse::<f64>().ok()?;
    (has_lost_digits && difference.abs() < 0.1_f64.powi(scale.into())).then_some(scale.into())
}

/// Returns the lock that an `UPDATE` takes. On PostgreSQL, it does not conflict with inserts that reference the row.
pub(super) fn update_lock(db: &dyn Executor) -> LockType {
    if db.get_database_backend() == DbBackend::Postgres { LockType::NoKeyUpdate } else { LockType::Update }
}

/// Returns the error for an update or delete that matched no row.
pub(super) fn no_match_error(versioned: bool, hook_ran_sql: bool) -> WriteError {
    if versioned { WriteError::Conflict { hook_ran_sql } } else { WriteError::NotFound { hook_ran_sql } }
}

/// An integer type that can be used as a version column.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be used as a version column",
    label = "the column named by `version = …` must be an integer",
    note = "use one of i16, i32, i64, u16, u32, u64"
)]
pub trait VersionNumber {}

impl VersionNumber for i16 {}
impl VersionNumber for i32 {}
impl VersionNumber for i64 {}
impl VersionNumber for u16 {}
impl VersionNumber for u32 {}
impl VersionNumber for u64 {}

/// Compiles only for an integer.
pub fn check_version<V: VersionNumber>(_: &V) {}

#[cfg(test)]
mod tests {
    use super::rounded_scale;

    #[test]
    fn rounding_differs_from_padding_and_from_the_value_of_a_trigger() {
        for (written, stored, scale) in [
            ("10.005", "10.01", Some(2)),
            ("10.005", "10.0100", Some(2)),
            ("10.5", "11", Some(0)),
            ("10.500", "10.50", None),
            ("10.005", "10.0050", None),
            ("0.5", "0.00", None),
            ("10.005", "12.00", None),
        ] {
            assert_eq!(rounded_scale(written, stored), scale, "{written} {stored}");
        }
    }
}
