//! The columns of a root's or child's table, and which of them an insert leaves to the database.

use sea_orm::{
    ColumnTrait as _, ColumnType, EntityTrait, IdenStatic as _, Iterable as _, PrimaryKeyToColumn as _,
    PrimaryKeyTrait as _, Value,
};

use super::{
    placeholder::{Placeholders, is_epoch, is_generated_key},
    record::{Record, integer},
    row::WriteError,
};

#[derive(Debug)]
pub(super) struct Columns {
    pub(super) table: &'static str,
    pub(super) names: Vec<&'static str>,
    pub(super) key: Vec<usize>,
    /// The columns in `generated(…)`.
    pub(super) generated: Vec<usize>,
    nullable: Vec<usize>,
    is_auto_increment: bool,
}

impl Columns {
    pub(super) fn of<E: EntityTrait>(generated: &[&str]) -> Result<Self, &'static str> {
        let indices = |is_selected: fn(E::Column) -> bool| -> Vec<usize> {
            E::Column::iter().enumerate().filter(|(_, column)| is_selected(*column)).map(|(index, _)| index).collect()
        };
        let generated = generated.iter().map(|field| column_of_field::<E>(field)).collect::<Result<Vec<_>, _>>()?;
        let flags = indices(|column| *column.def().get_column_type() == ColumnType::Boolean && !column.def().is_null());
        if generated.iter().any(|column| flags.contains(column)) {
            return Err("a `bool` cannot be `generated`, because its placeholder would hide a real `false`; set the \
                        value in Rust, or make the field an `Option<bool>`");
        }
        Ok(Self {
            table: E::default().table_name(),
            names: E::Column::iter().map(|column| column.as_str()).collect(),
            key: indices(|column| E::PrimaryKey::from_column(column).is_some()),
            generated,
            nullable: indices(|column| column.def().is_null()),
            is_auto_increment: E::PrimaryKey::auto_increment(),
        })
    }

    pub(super) fn error(&self, problem: &'static str) -> WriteError {
        WriteError::Children { table: self.table, problem }
    }

    /// Returns the columns of a new row that hold a placeholder.
    pub(super) fn omitted(&self, row: &Record) -> Vec<usize> {
        let candidates = self.key.iter().chain(&self.generated).copied();
        candidates.filter(|&column| self.is_placeholder(column, &row.get(column))).collect()
    }

    pub(super) fn is_placeholder(&self, column: usize, value: &Value) -> bool {
        let is_default = || {
            *value == value.as_null()
                || is_epoch(value)
                || (!self.nullable.contains(&column) && *value == value.dummy_value())
        };
        is_generated_key(value) || (self.generated.contains(&column) && is_default())
    }

    /// Returns whether a new row would be inserted with an auto-increment key of 0, which only MySQL replaces.
    pub(super) fn has_zero_key(&self, row: &Record) -> bool {
        let &[key] = self.key.as_slice() else { return false };
        self.is_auto_increment && !self.generated.contains(&key) && integer(&row.get(key)) == Some(0)
    }

    /// Returns whether an integer key that the application assigns has a placeholder. SQLite would invent a value.
    pub(super) fn has_borrowed_key(&self, row: &Record) -> bool {
        let &[key] = self.key.as_slice() else { return false };
        let value = row.get(key);
        !self.is_auto_increment
            && !self.generated.contains(&key)
            && integer(&value).is_some()
            && is_generated_key(&value)
    }

    /// Names a column that would store a placeholder. Only those that differ from `loaded` are written.
    pub(super) fn find_copy(
        &self,
        placeholders: &Placeholders,
        row: &Record,
        loaded: Option<&Record>,
        is_replaced: impl Fn(usize) -> bool,
    ) -> Option<String> {
        let (_, (_, name)) = row.values().zip(&self.names).enumerate().find(|(column, (value, _))| {
            !is_replaced(*column)
                && placeholders.is_in_column(value)
                && loaded.is_none_or(|loaded| loaded.get(*column) != *value)
        })?;
        Some(format!("column `{}.{name}`", self.table))
    }
}

/// Finds a column by the name of its field, which SeaORM only keeps in the names of the variant and the column.
pub(super) fn column_of_field<E: EntityTrait>(field: &str) -> Result<usize, &'static str> {
    let variant = field.replace('_', "");
    E::Column::iter()
        .position(|column| format!("{column:?}").replace('_', "").eq_ignore_ascii_case(&variant))
        .or_else(|| E::Column::iter().position(|column| column.as_str() == field))
        .ok_or("a field in `position` or `generated` has no column of that name; remove its `ignore` or `enum_name`")
}
