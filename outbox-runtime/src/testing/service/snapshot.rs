//! Compares the rows of a projection's table before and after a rebuild.

use anyhow::bail;
use sea_orm::{ConnectionTrait as _, DatabaseConnection, Statement};

use super::error::list;
use crate::{
    db::{Dialect, StoreError},
    store::inbox::tables::Table,
};

#[derive(PartialEq, Eq)]
pub(super) struct Snapshot {
    table: String,
    columns: Vec<String>,
    /// Sorted. The database formats the values, because the driver cannot decode every type.
    rows: Vec<Vec<String>>,
}

impl Snapshot {
    /// Reads the columns that `excluded` does not list as `table.column`.
    pub(super) async fn read(db: &DatabaseConnection, table: &Table, excluded: &[String]) -> Result<Self, StoreError> {
        let dialect = Dialect::of(db)?;
        let catalog = match dialect {
            Dialect::Postgres => {
                "SELECT attname::text FROM pg_attribute
                 WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped ORDER BY attnum"
            }
            Dialect::MySql => {
                "SELECT CAST(column_name AS CHAR), data_type REGEXP 'binary|blob|bit' FROM information_schema.columns
                 WHERE table_schema = COALESCE($2, DATABASE()) AND table_name = $1 ORDER BY ordinal_position"
            }
            Dialect::Sqlite => "SELECT name FROM pragma_table_info($1)",
        };
        let parameters = match dialect {
            Dialect::Postgres => vec![table.quoted(dialect).into()],
            Dialect::MySql => vec![table.name.as_str().into(), table.schema.clone().into()],
            Dialect::Sqlite => vec![table.name.as_str().into()],
        };
        // The constant keeps the query valid for a missing table, so that the database reports that.
        let mut values = vec!["1".to_owned()];
        let mut columns = Vec::new();
        for row in db.query_all_raw(dialect.statement(catalog, parameters)).await? {
            let name: String = row.try_get_by_index(0)?;
            if excluded.contains(&format!("{table}.{name}")) {
                continue;
            }
            let column = dialect.quote(&name);
            values.push(match dialect {
                Dialect::Postgres => format!("quote_nullable({column}::text)"),
                Dialect::MySql if row.try_get_by_index::<bool>(1)? => format!("QUOTE(HEX({column}))"),
                Dialect::MySql => format!("QUOTE(CAST({column} AS CHAR))"),
                Dialect::Sqlite => format!("quote({column})"),
            });
            columns.push(name);
        }
        let sql = format!("SELECT {} FROM {}", values.join(", "), table.quoted(dialect));
        let mut rows = Vec::new();
        for row in db.query_all_raw(Statement::from_string(db.get_database_backend(), sql)).await? {
            let fields = (1..=columns.len()).map(|index| row.try_get_by_index::<String>(index));
            rows.push(fields.collect::<Result<Vec<_>, _>>()?);
        }
        rows.sort_unstable();
        Ok(Self { table: table.to_string(), columns, rows })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub(super) fn compare(&self, rebuilt: &Self) -> anyhow::Result<()> {
        if self.rows == rebuilt.rows {
            return Ok(());
        }
        let columns = self
            .find_columns(|index| self.values(index) != rebuilt.values(index))
            .or_else(|| self.find_columns(|index| self.other_values(index) == rebuilt.other_values(index)))
            .unwrap_or_else(|| self.columns.clone());
        let table = &self.table;
        bail!(
            "a rebuild has changed the columns {columns:?} of `{table}`; derive them only from the events, without \
             random values such as new UUIDs, the clock or other tables. If they held erased data, clear it in a \
             handler for `Erased`. If the projection has a custom reset, check that it restores them. If a handler \
             needs its own transaction, set `batch_size(1)`. If nothing refers to a generated value, exclude it as \
             \"{table}.COLUMN\"\nbefore:\n{}\nafter:\n{}",
            list(&self.without(rebuilt)),
            list(&rebuilt.without(self))
        )
    }

    fn find_columns(&self, is_selected: impl Fn(usize) -> bool) -> Option<Vec<String>> {
        let selected = self.columns.iter().enumerate().filter(|(index, _)| is_selected(*index));
        let names: Vec<_> = selected.map(|(_, name)| name.clone()).collect();
        (!names.is_empty()).then_some(names)
    }

    /// Returns the sorted rows without `column`.
    fn other_values(&self, column: usize) -> Vec<Vec<&String>> {
        let mut rows: Vec<Vec<_>> =
            self.rows.iter().map(|row| row.iter().take(column).chain(row.iter().skip(column + 1)).collect()).collect();
        rows.sort_unstable();
        rows
    }

    fn values(&self, column: usize) -> Vec<&String> {
        let mut values: Vec<_> = self.rows.iter().filter_map(|row| row.get(column)).collect();
        values.sort_unstable();
        values
    }

    /// Formats the rows that `other` lacks, including additional copies.
    fn without(&self, other: &Self) -> Vec<String> {
        let mut unmatched: Vec<_> = other.rows.iter().collect();
        let mut rows = Vec::new();
        for row in &self.rows {
            if let Ok(index) = unmatched.binary_search(&row) {
                unmatched.remove(index);
            } else {
                let fields: Vec<_> =
                    self.columns.iter().zip(row).map(|(name, value)| format!("{name} = {value}")).collect();
                rows.push(fields.join(", "));
            }
        }
        rows
    }
}
