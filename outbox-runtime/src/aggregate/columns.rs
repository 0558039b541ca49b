//! The columns of a root's or child's table, and which of them an insert leaves to the database.

use std::ops::Range;

use sea_orm::{
    ColumnDef, ColumnTrait as _, ColumnType, EntityTrait, IdenStatic as _, Iterable as _, PrimaryKeyToColumn as _,
    PrimaryKeyTrait as _, Value,
};

use super::{
    error::WriteError,
    placeholder::{Placeholders, is_generated_key, is_generated_time, is_zero},
    untyped::{UntypedRow, integer},
};

/// The names of a table and one of its columns.
pub(super) type TableColumn = (&'static str, &'static str);

#[derive(Debug, Default)]
pub(super) struct Columns {
    pub(super) table: &'static str,
    pub(super) names: Vec<&'static str>,
    pub(super) key: Vec<usize>,
    /// The columns in `generated(…)`.
    pub(super) generated: Vec<usize>,
    nullable: Vec<usize>,
    pub(super) decimals: Vec<DecimalColumn>,
    pub(super) is_auto_increment: bool,
    /// The names of the variants of the entity's `Column`.
    variants: Vec<String>,
    /// The columns of type `bool`.
    flags: Vec<usize>,
    /// The columns of dates and timestamps.
    times: Vec<usize>,
}

/// A column that may round its values.
#[derive(Clone, Copy, Debug)]
pub(super) struct DecimalColumn {
    pub(super) index: usize,
    pub(super) name: &'static str,
    /// The number of decimal places, if the entity declares it.
    pub(super) scale: Option<u32>,
}

impl Columns {
    pub(super) fn of<E: EntityTrait>() -> Self {
        let table = E::default().table_name();
        let mut columns = Self { table, is_auto_increment: E::PrimaryKey::auto_increment(), ..Self::default() };
        for column in E::Column::iter() {
            let is_key = E::PrimaryKey::from_column(column).is_some();
            columns.push(column.as_str(), format!("{column:?}"), &column.def(), is_key);
        }
        columns
    }

    fn push(&mut self, name: &'static str, variant: String, definition: &ColumnDef, is_key: bool) {
        let index = self.names.len();
        self.names.push(name);
        self.variants.push(variant);
        self.key.extend(is_key.then_some(index));
        self.nullable.extend(definition.is_null().then_some(index));
        match *definition.get_column_type() {
            ColumnType::Boolean if !definition.is_null() => self.flags.push(index),
            ColumnType::Decimal(size) => {
                self.decimals.push(DecimalColumn { index, name, scale: size.map(|(_, scale)| scale) });
            }
            ColumnType::Money(_) | ColumnType::Custom(_) => {
                self.decimals.push(DecimalColumn { index, name, scale: None });
            }
            ColumnType::Date | ColumnType::DateTime | ColumnType::Timestamp | ColumnType::TimestampWithTimeZone => {
                self.times.push(index);
            }
            _ => {}
        }
    }

    /// Marks the columns of the fields in `generated(…)`.
    pub(super) fn with_generated(mut self, fields: &[&str]) -> Result<Self, &'static str> {
        self.generated = fields.iter().map(|field| self.of_field(field)).collect::<Result<_, _>>()?;
        if self.generated.iter().any(|column| self.flags.contains(column)) {
            return Err("a `bool` cannot be `generated`, because its placeholder would hide a real `false`; set the \
                        value in Rust, or make the field an `Option<bool>`");
        }
        Ok(self)
    }

    /// Finds a column by the name of its field, which SeaORM only keeps in the names of the variant and the column.
    pub(super) fn of_field(&self, field: &str) -> Result<usize, &'static str> {
        let wanted = field.replace('_', "");
        let by_variant =
            self.variants.iter().position(|variant| variant.replace('_', "").eq_ignore_ascii_case(&wanted));
        by_variant.or_else(|| self.named(field)).ok_or(
            "a field in `order_column` or `generated` has no column of that name; remove its `ignore` or `enum_name`",
        )
    }

    pub(super) fn named(&self, name: &str) -> Option<usize> {
        self.names.iter().position(|other| *other == name)
    }

    pub(super) fn indices(&self) -> Range<usize> {
        0..self.names.len()
    }

    pub(super) fn error(&self, problem: &'static str) -> WriteError {
        WriteError::Children { table: self.table, problem }
    }

    /// Returns the columns of a new row that hold a placeholder.
    pub(super) fn omitted(&self, row: &UntypedRow) -> Vec<usize> {
        let candidates = self.key.iter().chain(&self.generated).copied();
        candidates.filter(|&column| self.is_placeholder(column, &row.get(column))).collect()
    }

    pub(super) fn is_placeholder(&self, column: usize, value: &Value) -> bool {
        let is_default = || {
            *value == value.as_null()
                || is_generated_time(value)
                || (!self.nullable.contains(&column) && is_zero(value))
        };
        is_generated_key(value) || (self.generated.contains(&column) && is_default())
    }

    /// Names a column in `generated(…)` that the insert of a new row would write. Keys may be supplied.
    pub(super) fn find_supplied(&self, is_replaced: impl Fn(usize) -> bool) -> Option<TableColumn> {
        let column = self.generated.iter().find(|&column| !self.key.contains(column) && !is_replaced(*column))?;
        Some((self.table, self.names.get(*column)?))
    }

    /// Returns whether a new row would be inserted with an auto-increment key of 0, which only MySQL replaces.
    pub(super) fn has_zero_key(&self, row: &UntypedRow) -> bool {
        let &[key] = self.key.as_slice() else { return false };
        self.is_auto_increment && !self.generated.contains(&key) && integer(&row.get(key)) == Some(0)
    }

    /// Returns whether an integer key that the application assigns has a placeholder. SQLite would invent a value.
    pub(super) fn has_borrowed_key(&self, row: &UntypedRow) -> bool {
        let &[key] = self.key.as_slice() else { return false };
        let value = row.get(key);
        !self.is_auto_increment
            && !self.generated.contains(&key)
            && integer(&value).is_some()
            && is_generated_key(&value)
    }

    /// Fails if `new` and `stored` have both changed the same column of `loaded`.
    pub(super) fn check_not_overwritten(
        &self,
        loaded: &UntypedRow,
        new: &UntypedRow,
        stored: &UntypedRow,
    ) -> Result<(), WriteError> {
        for (column, (value, name)) in loaded.values().zip(&self.names).enumerate() {
            if new.get(column) != value && stored.get(column) != value {
                return Err(WriteError::Overwrite { column: format!("{}.{name}", self.table) });
            }
        }
        Ok(())
    }

    /// Names a column that would store a placeholder. Only those that differ from `loaded` are written.
    pub(super) fn find_copy(
        &self,
        placeholders: &Placeholders,
        row: &UntypedRow,
        loaded: Option<&UntypedRow>,
        is_replaced: impl Fn(usize) -> bool,
    ) -> Option<String> {
        let (_, (_, name)) = row.values().zip(&self.names).enumerate().find(|(column, (value, _))| {
            // The types of the `time` crate are only available as SQL literals.
            let is_in_literal =
                || self.times.contains(column) && placeholders.is_in_text(value.to_string().trim_matches('\''));
            !is_replaced(*column)
                && (placeholders.is_in_column(value) || is_in_literal())
                && loaded.is_none_or(|loaded| loaded.get(*column) != *value)
        })?;
        Some(format!("column `{}.{name}`", self.table))
    }
}
