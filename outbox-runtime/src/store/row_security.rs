//! Detects tables whose rows PostgreSQL's row-level security hides, because a query just returns fewer of them.
//!
//! The library's tables must be fully visible. An application's table may deliberately show only the rows of the tenant
//! that a pool selects. Such a table is only reported if the pool has evidently selected none: it has none of the
//! settings that the policies read or, if they read none, it sees no row at all.

use std::{collections::BTreeSet, fmt};

use sea_orm::{DatabaseConnection, Value};

use crate::db::{Dialect, FromRow, StoreError, autocommit};

/// The policies that filter the table `c` for this role and the command `code`. `qual` is the condition of each.
const POLICIES: &str = "pg_policy, pg_get_expr(polqual, polrelid) AS qual
    WHERE polrelid = c.oid AND CAST(polcmd AS text) IN ('*', code) AND polqual IS NOT NULL
      AND EXISTS (SELECT FROM unnest(polroles) AS role
                  WHERE CASE role WHEN 0 THEN true ELSE pg_has_role(role, 'USAGE') END)";

/// Returns the condition that the [`POLICIES`] apply and do not unconditionally allow every row.
fn is_restricted() -> String {
    format!(
        "c.relrowsecurity AND row_security_active(c.oid)
         AND (SELECT bool_or(polpermissive AND qual = 'true') AND bool_and(polpermissive OR qual = 'true')
              FROM {POLICIES}) IS NOT TRUE"
    )
}

/// Returns those of the library's `tables` that are restricted for a command that the role may run.
pub(crate) async fn restricted_tables(
    db: &DatabaseConnection,
    tables: &[&str],
) -> Result<BTreeSet<String>, StoreError> {
    let sql = format!(
        "SELECT CAST(c.relname AS text) AS name
         FROM pg_class c, (VALUES ('r', 'SELECT'), ('w', 'UPDATE'), ('d', 'DELETE')) command (code, privilege)
         WHERE c.relname IN ('{}') AND pg_table_is_visible(c.oid) AND {}
           AND (has_table_privilege(c.oid, privilege) OR code <> 'd' AND has_any_column_privilege(c.oid,
                CASE code WHEN 'r' THEN 'SELECT' ELSE 'UPDATE' END))",
        tables.join("', '"),
        is_restricted()
    );
    Ok(autocommit::fetch_all::<String>(db, &Dialect::Postgres.statement(sql, [])).await?.into_iter().collect())
}

/// An application's table that may have rows, and whose policies read no setting that the connection has.
#[derive(Debug, FromRow)]
pub(crate) struct Restriction {
    name: String,
    /// The name as SQL.
    quoted: String,
    /// Whether the policies are those of `UPDATE`, which also filter a `SELECT` that locks.
    is_update: bool,
    policies: Option<String>,
    /// The settings that the policies read.
    settings: Option<String>,
}

impl Restriction {
    /// Returns the restrictions on reading any table.
    pub(crate) async fn on_reads(db: &DatabaseConnection) -> Result<Vec<Self>, StoreError> {
        Self::find(db, "code = 'r'", Vec::new()).await
    }

    /// Returns the restrictions on reading and updating one table.
    pub(crate) async fn on_updates(
        db: &DatabaseConnection,
        schema: Option<&str>,
        table: &str,
    ) -> Result<Vec<Self>, StoreError> {
        let filter = "c.oid = to_regclass(concat_ws('.', quote_ident($1), quote_ident($2)))";
        Self::find(db, filter, vec![schema.map(str::to_owned).into(), table.into()]).await
    }

    async fn find(db: &DatabaseConnection, filter: &str, values: Vec<Value>) -> Result<Vec<Self>, StoreError> {
        if Dialect::of(db)? != Dialect::Postgres {
            return Ok(Vec::new());
        }
        let sql = format!(
            "SELECT CAST(c.relname AS text) AS name, CAST(CAST(c.oid AS regclass) AS text) AS quoted,
               code = 'w' AS is_update, used.settings,
               (SELECT string_agg(CAST(polname AS text), '`, `' ORDER BY polname) FROM {POLICIES}) AS policies
             FROM pg_class c, (VALUES ('r'), ('w')) command (code), LATERAL (
               SELECT string_agg(DISTINCT setting[1], '`, `') AS settings,
                 bool_or(current_setting(setting[1], true) <> '') AS is_set
               FROM (SELECT qual FROM {POLICIES}) quals,
                 regexp_matches(qual, 'current_setting[(].([^'']+)', 'g') AS setting) used
             WHERE {filter} AND {} AND used.is_set IS NOT TRUE AND (c.relhassubclass OR pg_relation_size(c.oid) > 0)
             ORDER BY 2, 3",
            is_restricted()
        );
        autocommit::fetch_all(db, &Dialect::Postgres.statement(sql, values)).await
    }

    pub(crate) fn is_named_in(&self, sql: &str) -> bool {
        sql.split(|c: char| !c.is_alphanumeric() && c != '_').any(|word| word.eq_ignore_ascii_case(&self.name))
    }

    /// Describes the first of `restrictions` for which the pool has selected no tenant.
    pub(crate) async fn describe_hiding(
        db: &DatabaseConnection,
        restrictions: Vec<Self>,
    ) -> Result<Option<String>, StoreError> {
        for restriction in restrictions {
            let lock = if restriction.is_update { "FOR KEY SHARE" } else { "" };
            let any_row =
                Dialect::Postgres.statement(format!("SELECT 1 FROM {} LIMIT 1 {lock}", restriction.quoted), []);
            if restriction.settings.is_some() || autocommit::query_one(db, &any_row).await?.is_none() {
                return Ok(Some(restriction.to_string()));
            }
        }
        Ok(None)
    }
}

impl fmt::Display for Restriction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "row-level security hides rows of `{}` ", self.quoted)?;
        match &self.policies {
            Some(names) => write!(f, "through the policy `{names}`")?,
            None => write!(f, "because no policy allows `{}`", if self.is_update { "UPDATE" } else { "SELECT" })?,
        }
        f.write_str("; use a role with BYPASSRLS, or a pool whose connections ")?;
        match &self.settings {
            Some(names) => write!(f, "set `{names}`"),
            None => f.write_str("a policy allows"),
        }
    }
}
