//! Numbers placeholders, so that each value is written next to its use.

use std::time::Duration;

use sea_orm::{Statement, Value};

use super::dialect::{Dialect, millis};

#[derive(Default)]
pub(crate) struct Params(pub(crate) Vec<Value>);

impl Params {
    /// Adds `value` and returns its placeholder.
    pub(crate) fn bind(&mut self, value: impl Into<Value>) -> String {
        self.0.push(value.into());
        format!("${}", self.0.len())
    }

    pub(crate) fn and(&mut self, comparison: &str, value: Option<impl Into<Value>>) -> String {
        value.map_or_else(String::new, |value| format!(" AND {comparison} {}", self.bind(value)))
    }
}

/// The columns of one row, for an `INSERT` or an [`UPDATE`](Self::into_update).
pub(crate) struct Insert {
    dialect: Dialect,
    table: &'static str,
    columns: Vec<&'static str>,
    row: Vec<String>,
    /// The rows before the current one, each followed by a comma.
    earlier_rows: String,
    params: Params,
}

impl Insert {
    pub(crate) fn new(dialect: Dialect, table: &'static str) -> Self {
        Self {
            dialect,
            table,
            columns: Vec::new(),
            row: Vec::new(),
            earlier_rows: String::new(),
            params: Params::default(),
        }
    }

    pub(crate) fn value(self, column: &'static str, value: impl Into<Value>) -> Self {
        self.sql(column, |params| params.bind(value))
    }

    /// Sets `column` to an SQL expression without parameters.
    pub(crate) fn expr(self, column: &'static str, sql: &str) -> Self {
        self.sql(column, |_| sql.into())
    }

    /// Names a column whose default is the current time. A default cannot read a test's clock, so this then sets it.
    pub(crate) fn default_now(self, column: &'static str) -> Self {
        let now = self.dialect.now();
        if crate::clock::simulated().is_some() { self.expr(column, now) } else { self }
    }

    /// Sets `column` to the time `delay` from now by the database clock, or to null.
    pub(crate) fn after(self, column: &'static str, delay: Option<Duration>) -> Self {
        let dialect = self.dialect;
        self.sql(column, |params| dialect.after(&params.bind(delay.map(millis))))
    }

    /// Sets `column` to an SQL expression that binds parameters.
    pub(crate) fn sql(mut self, column: &'static str, sql: impl FnOnce(&mut Params) -> String) -> Self {
        self.columns.push(column);
        self.row.push(sql(&mut self.params));
        self
    }

    /// Begins another row for [`build`](Self::build), unless the current one is empty. All need the same columns.
    pub(crate) fn next_row(mut self) -> Self {
        if !self.row.is_empty() {
            self.earlier_rows.extend(["(", &self.row.join(", "), "), "]);
        }
        Self { columns: Vec::new(), row: Vec::new(), ..self }
    }

    pub(crate) fn build(mut self, on_conflict: &str) -> Statement {
        let earlier = std::mem::take(&mut self.earlier_rows);
        self.source(|row, _| format!("VALUES {earlier}({row}) {on_conflict}"))
    }

    /// Like [`build`](Self::build), but only for the rows `v` that meet `condition`. Requires PostgreSQL.
    pub(crate) fn build_where(mut self, condition: &str, on_conflict: &str) -> Statement {
        let earlier = std::mem::take(&mut self.earlier_rows);
        let columns = self.columns.join(", ");
        self.source(|row, _| {
            format!("SELECT * FROM (VALUES {earlier}({row})) v ({columns}) WHERE {condition} {on_conflict}")
        })
    }

    /// Overwrites the other columns if a row with the same `key` exists.
    pub(crate) fn upsert(self, key: &[&str]) -> Statement {
        let others: Vec<_> = self.columns.iter().copied().filter(|column| !key.contains(column)).collect();
        let on_conflict = self.dialect.upsert(&key.join(", "), &others);
        self.build(&on_conflict)
    }

    /// Inserts the row unless its `key` exists, which the [row count](Dialect::count_new) tells. On MySQL, only a
    /// concurrent insert causes a unique violation.
    pub(crate) fn unless_present(self, key: &[&str]) -> Statement {
        if self.dialect != Dialect::MySql {
            let on_conflict = self.dialect.count_new();
            return self.build(on_conflict);
        }
        let table = self.table;
        let key = self.equations(|column| key.contains(column)).join(" AND ");
        self.source(|row, _| format!("SELECT {row} FROM DUAL WHERE NOT EXISTS (SELECT 1 FROM {table} WHERE {key})"))
    }

    /// Returns an `UPDATE` of the other columns, in their order, for the row with this `key`.
    pub(crate) fn into_update(self, key: &[&str]) -> Statement {
        let assignments = self.equations(|column| !key.contains(column)).join(", ");
        let key = self.equations(|column| key.contains(column)).join(" AND ");
        self.dialect.statement(format!("UPDATE {} SET {assignments} WHERE {key}", self.table), self.params.0)
    }

    fn equations(&self, is_included: impl Fn(&&'static str) -> bool) -> Vec<String> {
        let pairs = self.columns.iter().zip(&self.row).filter(|(column, _)| is_included(column));
        pairs.map(|(column, value)| format!("{column} = {value}")).collect()
    }

    /// Ends the statement with the `SELECT` or `VALUES` that `source` makes from the row.
    pub(crate) fn source(mut self, source: impl FnOnce(&str, &mut Params) -> String) -> Statement {
        let source = source(&self.row.join(", "), &mut self.params);
        let sql = format!("INSERT INTO {} ({}) {source}", self.table, self.columns.join(", "));
        self.dialect.statement(sql, self.params.0)
    }
}
