//! The name of an entity's table, and the test for its triggers.

use sea_orm::{DbBackend, EntityName, sea_query::Expr};

use super::Dialect;

/// The column that [`TableId::has_triggers`] adds to a result.
pub(crate) const HAS_TRIGGERS: &str = "outbox_has_triggers";

/// Tells tables of one name in different schemas apart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct TableId {
    pub(crate) schema: Option<String>,
    pub(crate) name: &'static str,
}

impl TableId {
    pub(crate) fn of(entity: &impl EntityName) -> Self {
        Self { schema: entity.schema_name().map(str::to_owned), name: entity.table_name() }
    }

    /// Returns an entry for a `RETURNING` clause, which is true if a trigger may have effects that the clause omits.
    ///
    /// The clause includes the changes of PostgreSQL's `BEFORE` triggers to the row, so those only count if
    /// `reads_other_rows` is set. A trigger of MySQL cannot update its own table.
    pub(crate) fn has_triggers(&self, backend: DbBackend, reads_other_rows: bool) -> Option<Expr> {
        let (triggers, name) = match backend {
            DbBackend::Postgres => {
                let parts = self.schema.as_deref().into_iter().chain([self.name]);
                let name = parts.map(|part| Dialect::Postgres.quote(part)).collect::<Vec<_>>().join(".");
                // 2 is `TRIGGER_TYPE_BEFORE` in PostgreSQL's `catalog/pg_trigger.h`.
                let timing = if reads_other_rows { "" } else { " AND tgtype & 2 = 0" };
                (format!("pg_trigger WHERE tgrelid = to_regclass($1) AND NOT tgisinternal{timing}"), name)
            }
            DbBackend::Sqlite => {
                ("sqlite_schema WHERE type = 'trigger' AND tbl_name = ? COLLATE NOCASE".into(), self.name.to_owned())
            }
            _ => return None,
        };
        Some(Expr::cust_with_values(format!("EXISTS (SELECT 1 FROM {triggers}) AS {HAS_TRIGGERS}"), [name]))
    }
}
