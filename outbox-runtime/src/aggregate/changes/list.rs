//! The columns that an aggregate lists in `changes(…)`.

use sea_orm::{ColumnTrait, ColumnType};

/// A column whose changes are recorded.
#[derive(Debug)]
pub(in crate::aggregate) struct TrackedColumn {
    pub(in crate::aggregate) index: usize,
    pub(in crate::aggregate) name: &'static str,
    /// The type of its values, as the schema lock stores it. `None` if it is masked.
    pub(in crate::aggregate) value_type: Option<String>,
}

impl TrackedColumn {
    /// Returns the `listed` and `masked` columns in the order of their entity.
    pub(in crate::aggregate) fn all<C: ColumnTrait>(listed: &[C], masked: &[C]) -> Vec<Self> {
        let mut columns = Vec::new();
        for (index, column) in C::iter().enumerate() {
            let name = column.as_str();
            if masked.iter().any(|other| other.as_str() == name) {
                columns.push(Self { index, name, value_type: None });
            } else if listed.iter().any(|other| other.as_str() == name) {
                let definition = column.def();
                let nullable = if definition.is_null() { " nullable" } else { "" };
                columns.push(Self {
                    index,
                    name,
                    value_type: Some(type_name(definition.get_column_type()) + nullable),
                });
            }
        }
        columns
    }
}

/// Omits lengths, precisions and the variants of an enum, which do not affect how a value is stored in an event.
fn type_name(column_type: &ColumnType) -> String {
    match column_type {
        ColumnType::Array(element) => type_name(element) + "[]",
        ColumnType::Custom(name) => name.to_string(),
        ColumnType::Text | ColumnType::Char(_) => "String".to_owned(),
        other => format!("{other:?}").chars().take_while(char::is_ascii_alphanumeric).collect(),
    }
}
