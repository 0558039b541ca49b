//! The columns of a root's or child's table, and which of them an insert leaves to the database.

use std::{ops::Range, sync::OnceLock};

use sea_orm::{
    ColumnDef, ColumnTrait as _, ColumnType, EntityTrait, IdenStatic as _, Iterable as _, PrimaryKeyToColumn as _,
    PrimaryKeyTrait as _, Value,
};

use super::{
    error::WriteError,
    placeholder::{Placeholder, Placeholders, is_generated, is_generated_key, is_issued},
    untyped::{UntypedRow, integer},
};

/// The name of a field in `generated(…)`, and the placeholder of its type.
pub(super) type ListedField = (&'static str, Placeholder);

pub(super) const DEFAULT_KEY: &str = "a generated key is 0, nil or empty, which is not a placeholder; use \
                                      `Generated::generated()`, or supply a real key";

#[derive(Debug, Default)]
pub(super) struct Columns {
    pub(super) table: &'static str,
    pub(super) names: Vec<&'static str>,
    pub(super) key: Vec<usize>,
    /// The columns of `key` in the order of a key's values.
    pub(super) primary: Vec<usize>,
    /// The columns in `generated(…)`.
    pub(super) generated: Vec<usize>,
    /// The columns in `generated(…)` whose placeholder is their type's `Default`, and that value.
    defaults: Vec<(usize, Value)>,
    /// Set once an insert has found that no column of [`Self::left_by_data`] has a `DEFAULT`.
    pub(super) defaults_checked: OnceLock<()>,
    /// The columns in `generated(…)` that no value can leave to the database.
    without_placeholder: Vec<usize>,
    pub(super) decimals: Vec<DecimalColumn>,
    pub(super) is_auto_increment: bool,
    /// The names of the variants of the entity's `Column`.
    variants: Vec<String>,
    nullable: Vec<usize>,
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
        for part in E::PrimaryKey::iter() {
            columns.primary.extend(columns.named(part.into_column().as_str()));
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
    pub(super) fn with_generated(mut self, fields: &[ListedField]) -> Result<Self, &'static str> {
        for &(field, placeholder) in fields {
            let column = self.of_field(field)?;
            self.generated.push(column);
            match placeholder {
                Placeholder::Generated => {}
                // A listed key may be supplied, so its default is data.
                _ if self.key.contains(&column) => {}
                Placeholder::Default(value) if self.nullable.contains(&column) => {
                    self.defaults.push((column, value().as_null()));
                }
                // Otherwise enabling the feature for decimals would change the meaning of zero.
                Placeholder::Default(value) if !(self.is_decimal(column) && value().to_string() == "0") => {
                    self.defaults.push((column, value()));
                }
                Placeholder::Default(_) | Placeholder::Missing => self.without_placeholder.push(column),
            }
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

    /// Reverses [`of_field`](Self::of_field). Only the column's name can show an underscore before a digit.
    #[cfg(feature = "testing")]
    pub(super) fn field_name(&self, column: usize) -> Option<String> {
        let (name, variant) = (self.names.get(column)?, self.variants.get(column)?);
        if name.replace('_', "") == variant.to_lowercase() && name.contains('_') {
            return Some((*name).to_owned());
        }
        let mut field = String::new();
        for letter in variant.chars() {
            field.extend((letter.is_uppercase() && !field.is_empty()).then_some('_'));
            field.extend(letter.to_lowercase());
        }
        Some(field)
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
        if !self.generated.contains(&column) {
            return if self.is_auto_increment { is_issued(value) } else { is_generated_key(value) };
        }
        is_generated(value)
            || (self.key.contains(&column) && is_issued(value))
            || self.default_of(column) == Some(value)
    }

    /// Returns the names of the columns whose placeholder could also be data, such as `false`.
    pub(super) fn left_by_data(&self) -> Vec<&'static str> {
        let columns = self.defaults.iter().filter(|(_, value)| value.is_some());
        columns.filter_map(|&(column, _)| self.names.get(column).copied()).collect()
    }

    fn default_of(&self, column: usize) -> Option<&Value> {
        self.defaults.iter().find(|(index, _)| *index == column).map(|(_, value)| value)
    }

    pub(super) fn is_time(&self, column: usize) -> bool {
        self.times.contains(&column)
    }

    pub(super) fn is_nullable(&self, column: usize) -> bool {
        self.nullable.contains(&column)
    }

    fn is_decimal(&self, column: usize) -> bool {
        self.decimals.iter().any(|decimal| decimal.index == column)
    }

    /// Describes a column in `generated(…)` that the insert of a new row would write, and the remedy. Keys may be
    /// supplied.
    pub(super) fn find_supplied(&self, is_replaced: impl Fn(usize) -> bool) -> Option<String> {
        let &column = self.generated.iter().find(|&column| !self.key.contains(column) && !is_replaced(*column))?;
        // Placeholders would let a stored row be inserted again, after its delete has cascaded.
        let has_stored_key = self.is_auto_increment && !self.key.iter().any(|&column| is_replaced(column));
        let warning = if has_stored_key {
            "if this row was loaded, load its root instead of inserting it again, and see the recipe \"Reparenting a \
             row between aggregates\" to move a child; "
        } else {
            ""
        };
        let remedy = if let Some(default) = self.default_of(column) {
            if default.is_some() { "set it to `Default::default()`" } else { "set it to `None`" }
        } else if !self.without_placeholder.contains(&column) {
            "set it to `Generated::generated()`"
        } else if self.is_time(column) {
            "convert `SystemTime::generated()`"
        } else if self.is_decimal(column) {
            "its type needs a placeholder, which the features `rust_decimal` and `bigdecimal` add for decimals"
        } else {
            "wrap `Generated::generated()` in a newtype, or implement `Default` for any other type and use that"
        };
        Some(format!(
            "`{}.{}` is listed in `generated`, but holds no placeholder; {warning}if the application chooses its value, remove \
             it from that list and always set it; if the database does, {remedy}; otherwise insert an `ActiveModel` \
             and call `append`",
            self.table,
            self.names.get(column)?
        ))
    }

    /// Returns whether a new row has 0, the nil UUID or empty text in a key that the database can generate.
    ///
    /// That is the result of `Default`, and hardly meant as a key. Only MySQL would replace it, and only an
    /// auto-increment 0. Otherwise the first insert would succeed, and the second would collide with it.
    pub(super) fn has_default_key(&self, row: &UntypedRow) -> bool {
        self.key.iter().any(|&column| {
            let value = row.get(column);
            let is_counted = self.is_auto_increment && self.key.len() == 1 && integer(&value).is_some();
            (is_counted || self.generated.contains(&column)) && value == value.dummy_value()
        })
    }

    /// Returns whether the key is a single integer that the database generates.
    pub(super) fn has_counted_key(&self, row: &UntypedRow) -> bool {
        let &[key] = self.key.as_slice() else { return false };
        (self.is_auto_increment || self.generated.contains(&key)) && integer(&row.get(key)).is_some()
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

    /// Names a column that would store a placeholder. Only those that differ from `loaded` are written.
    pub(super) fn find_copy(
        &self,
        placeholders: &Placeholders,
        row: &UntypedRow,
        loaded: Option<&UntypedRow>,
        is_replaced: impl Fn(usize) -> bool,
    ) -> Option<String> {
        let (_, (_, name)) = row.values().zip(&self.names).enumerate().find(|(column, (value, _))| {
            !is_replaced(*column)
                && loaded.is_none_or(|loaded| loaded.get(*column) != *value)
                && placeholders.is_in_column(value)
        })?;
        Some(format!("column `{}.{name}`", self.table))
    }
}
