//! Checks that this build can use the tables, without a lock and without changing them.

use std::collections::BTreeSet;

use sea_orm::{DatabaseConnection, QueryResult};

use super::{
    columns::{self, ColumnMismatch, Columns},
    format_0,
    schema::Schema,
    script::REVISION,
};
use crate::{
    db::{
        Dialect, FromRow, Row as _, StoreError, autocommit, copy, is_permission_denied, may_be_missing_table,
        mysql_number,
    },
    store::sql_mode,
};

/// The content of a meta table that decides which builds can use the schema.
#[derive(Clone, Copy, Debug, FromRow)]
pub(super) struct Revisions {
    #[row("revision")]
    pub(super) current: i32,
    /// The oldest revision whose builds can use the schema.
    #[row("compatible_revision")]
    compatible: i32,
}

impl Revisions {
    pub(super) const COLUMNS: &'static str = "revision, compatible_revision";

    pub(super) fn check(self, schema: Schema) -> Result<(), StoreError> {
        let (Self { current, compatible }, expected) = (self, i32::from(REVISION));
        if !(compatible..=current).contains(&expected) {
            return Err(StoreError::SchemaVersion { schema: schema.name(), found: current, compatible, expected });
        }
        Ok(())
    }
}

/// Checks that `schema` is fully migrated and that this build can use its revision. Reads only the meta table.
pub(crate) async fn check_revision(db: &DatabaseConnection, schema: Schema) -> Result<(), StoreError> {
    read_meta(db, schema).await.map(drop)
}

/// Like [`check_revision`], but also compares the columns with the database's catalog.
pub(crate) async fn check_tables(db: &DatabaseConnection, schema: Schema) -> Result<(), StoreError> {
    check_columns(db, schema, &read_meta(db, schema).await?).await
}

/// Checks that a component may start on the outbox, and returns the number of lanes.
pub(crate) async fn check_outbox(db: &DatabaseConnection) -> Result<u16, StoreError> {
    let lanes: i32 = check_at_startup(db, Schema::Outbox).await?.get("lanes")?;
    sql_mode::check_producer(db).await?;
    u16::try_from(lanes).map_err(|_| StoreError::Corrupt { table: "outbox_meta", found: format!("lanes = {lanes}") })
}

/// Checks that a consumer may start on the inbox, and returns the inbox ID.
pub(crate) async fn check_inbox(db: &DatabaseConnection) -> Result<String, StoreError> {
    Ok(check_at_startup(db, Schema::Inbox).await?.get("inbox_id")?)
}

/// Checks the inbox schema revision and returns the inbox ID.
pub(crate) async fn read_inbox_id(db: &DatabaseConnection) -> Result<String, StoreError> {
    Ok(read_meta(db, Schema::Inbox).await?.get("inbox_id")?)
}

pub(crate) async fn is_copy(db: &DatabaseConnection, schema: Schema) -> Result<bool, StoreError> {
    Ok(read_meta(db, schema).await?.get("is_copy")?)
}

/// Returns the schemas that are among the existing `tables`, in any format.
pub(crate) async fn find_schemas(
    db: &DatabaseConnection,
    tables: &BTreeSet<String>,
) -> Result<Vec<Schema>, StoreError> {
    let mut schemas: Vec<_> = Schema::ALL.into_iter().filter(|schema| tables.contains(schema.main_table())).collect();
    // On MySQL, this can also be the view of an upgrade, for a role whose grants still have the old names.
    if !schemas.contains(&Schema::Inbox)
        && tables.contains(format_0::INBOX_META)
        && read_columns(db, Schema::Inbox).await?.has(format_0::INBOX_META, "only_row")
    {
        schemas.push(Schema::Inbox);
    }
    Ok(schemas)
}

async fn read_columns(db: &DatabaseConnection, schema: Schema) -> Result<Columns, StoreError> {
    Ok(Columns::new(autocommit::fetch_all(db, &columns::query(schema, Dialect::of(db)?)).await?))
}

/// Also checks the mark of a copy, which does not restrict administration. Returns the row of the meta table.
async fn check_at_startup(db: &DatabaseConnection, schema: Schema) -> Result<QueryResult, StoreError> {
    let meta = read_meta(db, schema).await?;
    check_columns(db, schema, &meta).await?;
    copy::check_mark(meta.get("is_copy")?)?;
    Ok(meta)
}

/// Returns the row of the schema's meta table after checking its revision.
///
/// Every component starts with this, so it also refuses a pool that would not commit the component's writes.
async fn read_meta(db: &DatabaseConnection, schema: Schema) -> Result<QueryResult, StoreError> {
    autocommit::check_enabled(db).await?;
    let dialect = Dialect::of(db)?;
    let table = schema.meta_table();
    // An unrelated table of the same name may have a revision column too, but it has no `only_row`.
    let columns = match schema {
        Schema::Outbox => "only_row, lanes, is_copy",
        Schema::Inbox => "only_row, inbox_id, is_copy",
    };
    // Query the table before the catalog. MySQL's catalog would make a missing privilege look like a missing table.
    let select = dialect.statement(format!("SELECT {columns}, {} FROM {table}", Revisions::COLUMNS), []);
    let row = match autocommit::query_one(db, &select).await {
        Ok(Some(row)) => row,
        Ok(None) => return schema.check_settings(db).await.and(Err(StoreError::NotMigrated)),
        // SQLite has no specific error code for a missing table.
        Err(error) if error.database_error().is_some_and(may_be_missing_table) => {
            let exists = autocommit::query_one(db, &dialect.table_exists(table)).await?.is_some();
            return Err(if exists { error } else { StoreError::NotMigrated });
        }
        Err(error) => return Err(error),
    };
    Revisions::from_row(&row)?.check(schema)?;
    Ok(row)
}

async fn check_columns(db: &DatabaseConnection, schema: Schema, meta: &QueryResult) -> Result<(), StoreError> {
    // A later migration may drop a column that this build's scripts create, but that it no longer uses.
    if Revisions::from_row(meta)?.current > i32::from(REVISION) {
        return Ok(());
    }
    let dialect = Dialect::of(db)?;
    let found = read_columns(db, schema).await?;
    let refuse = |problem| Err(StoreError::Tables { schema: schema.name(), problem });
    if format_0::has_inbox(&found) {
        return refuse("an inbox of format 0 (`consumer_*`) exists too".to_owned());
    }
    let mut mismatches = found.compare(&columns::expected(schema, dialect, REVISION));
    if dialect == Dialect::MySql {
        mismatches = confirm(db, mismatches).await?;
    }
    columns::describe(&mismatches).map_or(Ok(()), refuse)
}

/// Omits the tables and columns that MySQL's catalog only hides, because the role has no privilege on them.
async fn confirm(db: &DatabaseConnection, mismatches: Vec<ColumnMismatch>) -> Result<Vec<ColumnMismatch>, StoreError> {
    let mut confirmed = Vec::new();
    // MySQL denies such a role the access to a missing table too, so one denial answers for all tables.
    let mut is_restricted = false;
    for mismatch in mismatches {
        let (table, column) = match &mismatch {
            ColumnMismatch::MissingTable(_) if is_restricted => continue,
            ColumnMismatch::MissingTable(table) => (table, "1"),
            ColumnMismatch::MissingColumn(table, column) => (table, column.as_str()),
            ColumnMismatch::RequiredColumn(..) => {
                confirmed.push(mismatch);
                continue;
            }
        };
        let select = Dialect::MySql.statement(format!("SELECT {column} FROM {table} WHERE 1 = 0"), []);
        match autocommit::query_one(db, &select).await {
            Err(StoreError::Db(error)) if is_permission_denied(&error) => is_restricted = true,
            // `ER_BAD_FIELD_ERROR` and `ER_NO_SUCH_TABLE`.
            Err(StoreError::Db(error)) if matches!(mysql_number(&error), Some(1054 | 1146)) => confirmed.push(mismatch),
            result => drop(result?),
        }
    }
    Ok(confirmed)
}
