//! Checks that a rebuild reproduces the tables of a projection.

use sea_orm::{ConnectionTrait as _, DatabaseConnection, Statement};

use super::{error::TestError, pending::deliver_pending};
use crate::{
    consumer::{HandlerError, ProjectionBuilder},
    db::{Dialect, StoreError, Tx},
    store::inbox::{
        registry::{Entry, Registry},
        tables::Table,
    },
};

/// Applies the pending events of `db` to a projection, rebuilds it, and compares its declared tables.
///
/// This detects a handler that depends on the clock or on random values. Rows are compared as text, in any order. `db`
/// must hold the outbox and the projection. As for [`deliver_pending`], do not run a relay or a service on it.
///
/// ```
/// # include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/order.rs"));
/// use outbox_runtime::{prelude::*, testing::check_rebuild};
/// # async fn update_totals(_: OrderEvent, _: Delivery, _: &Tx) -> anyhow::Result<()> { Ok(()) }
///
/// async fn totals_can_be_rebuilt(db: &sea_orm::DatabaseConnection) -> anyhow::Result<()> {
///     Order::place(4_200).save(db).await?;
///     let totals = || Projection::builder(db.clone(), "order-totals").table("totals").on(update_totals);
///     check_rebuild(db, totals).await?;
///     Ok(())
/// }
/// # fn main() {}
/// ```
///
/// # Errors
///
/// Returns [`TestError::Mismatch`] with the rows that differ, or another variant if a step fails.
pub async fn check_rebuild(
    db: &DatabaseConnection,
    mut projection: impl FnMut() -> ProjectionBuilder,
) -> Result<(), TestError> {
    let tables = projection().tables_to_reset()?;
    let snapshots = Box::pin(apply_live(db, projection(), tables)).await?;
    Box::pin(projection().log(db.clone()).rebuild()).await?;
    compare(db, snapshots).await
}

/// Like [`check_rebuild`], but rebuilds with `reset` and compares `tables`. To leave out a column, such as a generated
/// key, name a view.
///
/// # Errors
///
/// Fails like [`check_rebuild`].
pub async fn check_rebuild_with<R>(
    db: &DatabaseConnection,
    mut projection: impl FnMut() -> ProjectionBuilder,
    reset: R,
    tables: &[&str],
) -> Result<(), TestError>
where
    R: for<'t> AsyncFnOnce(&'t Tx) -> Result<(), HandlerError>,
{
    let tables = tables.iter().copied().map(Table::parse).collect();
    let snapshots = Box::pin(apply_live(db, projection(), tables)).await?;
    projection().log(db.clone()).rebuild_with(reset).await?;
    compare(db, snapshots).await
}

/// Delivers the pending events, and returns the rows of each table.
async fn apply_live(
    db: &DatabaseConnection,
    projection: ProjectionBuilder,
    tables: Vec<Table>,
) -> Result<Vec<(Table, Vec<String>)>, TestError> {
    let name = projection.first_name().to_owned();
    Box::pin(deliver_pending(db, [projection])).await?;
    let mut snapshots = Vec::new();
    for table in tables {
        let rows = sorted_rows(db, &table).await?;
        snapshots.push((table, rows));
    }
    // Only a projection that has subscribed can be rebuilt, and `deliver_pending` has no source.
    let subscribe = |entry: &mut Entry| entry.record.subscription = entry.record.subscription.or(Some(0));
    Registry::of(db, &name)?.update(db, &subscribe).await?;
    Ok(snapshots)
}

async fn compare(db: &DatabaseConnection, snapshots: Vec<(Table, Vec<String>)>) -> Result<(), TestError> {
    for (table, mut only_live) in snapshots {
        let mut only_rebuilt = sorted_rows(db, &table).await?;
        only_live.retain(|row| only_rebuilt.binary_search(row).map(|index| only_rebuilt.remove(index)).is_err());
        if !only_live.is_empty() || !only_rebuilt.is_empty() {
            return Err(TestError::Mismatch { table: table.to_string(), only_live, only_rebuilt });
        }
    }
    Ok(())
}

/// The database formats the values, because the driver cannot decode every type.
async fn sorted_rows(db: &DatabaseConnection, table: &Table) -> Result<Vec<String>, StoreError> {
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
    let (mut names, mut values) = (Vec::new(), vec!["1".to_owned()]);
    for row in db.query_all_raw(dialect.statement(catalog, parameters)).await? {
        let name: String = row.try_get_by_index(0)?;
        let column = dialect.quote(&name);
        values.push(match dialect {
            Dialect::Postgres => format!("quote_nullable({column}::text)"),
            Dialect::MySql if row.try_get_by_index::<bool>(1)? => format!("QUOTE(HEX({column}))"),
            Dialect::MySql => format!("QUOTE(CAST({column} AS CHAR))"),
            Dialect::Sqlite => format!("quote({column})"),
        });
        names.push(name);
    }
    let sql = format!("SELECT {} FROM {}", values.join(", "), table.quoted(dialect));
    let mut rows = Vec::new();
    for row in db.query_all_raw(Statement::from_string(db.get_database_backend(), sql)).await? {
        let mut fields = Vec::new();
        for (index, name) in names.iter().enumerate() {
            fields.push(format!("{name} = {}", row.try_get_by_index::<String>(index + 1)?));
        }
        rows.push(fields.join(", "));
    }
    rows.sort_unstable();
    Ok(rows)
}
