//! Checks that a rebuild reproduces the tables of a projection.

use sea_orm::{ConnectionTrait as _, DatabaseConnection, Statement};

use super::{error::TestError, pending::deliver_pending};
use crate::{
    consumer::{HandlerError, ProjectionBuilder},
    db::{Dialect, StoreError, Tx, autocommit},
    store::inbox::registry::{Entry, Registry},
};

/// Applies the pending events of `db` to a projection, rebuilds it, and compares `tables` before and after.
///
/// This detects a handler that depends on the clock or on random values, and a `reset` that leaves rows behind. `db`
/// must hold the outbox and the projection. As for [`deliver_pending`], do not run a relay on it.
///
/// Table names are unqualified and unquoted. Rows are compared as text, in any order. To leave out a column, such as a
/// generated key, pass a view.
///
/// ```
/// # include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/order.rs"));
/// use outbox_runtime::{prelude::*, testing::check_rebuild};
/// # async fn update_totals(_: OrderEvent, _: Delivery, _: &Tx) -> Result<(), HandlerError> { Ok(()) }
/// # async fn clear_totals(_: &Tx) -> Result<(), HandlerError> { Ok(()) }
///
/// async fn totals_can_be_rebuilt(db: &sea_orm::DatabaseConnection) -> Result<(), BoxError> {
///     Order::place(4_200).save(db).await?;
///     let totals = || Projection::builder(db.clone(), "order-totals").on(update_totals);
///     check_rebuild(db, totals, clear_totals, &["totals"]).await?;
///     Ok(())
/// }
/// # fn main() {}
/// ```
///
/// # Errors
///
/// Returns [`TestError::Mismatch`] with the rows that differ, or another variant if a step fails.
pub async fn check_rebuild<R>(
    db: &DatabaseConnection,
    mut projection: impl FnMut() -> ProjectionBuilder,
    reset: R,
    tables: &[&str],
) -> Result<(), TestError>
where
    R: for<'t> AsyncFnOnce(&'t Tx) -> Result<(), HandlerError>,
{
    Box::pin(deliver_pending(db, [projection()])).await?;
    let mut snapshots = Vec::new();
    for &table in tables {
        snapshots.push((table, sorted_rows(db, table).await?));
    }

    let projection = projection().log(db.clone());
    let name = projection.first_name().to_owned();
    // Only a projection that has subscribed can be rebuilt, and `deliver_pending` has no source.
    let subscribe = |entry: &mut Entry| entry.record.subscription = entry.record.subscription.or(Some(0));
    Registry::of(db, &name)?.update(db, &subscribe).await?;
    projection.rebuild(reset).await?;
    let reasons = parked_reasons(db, &name).await?;
    if !reasons.is_empty() {
        return Err(TestError::Parked { reasons });
    }

    for (table, mut only_live) in snapshots {
        let mut only_rebuilt = sorted_rows(db, table).await?;
        only_live.retain(|row| only_rebuilt.binary_search(row).map(|index| only_rebuilt.remove(index)).is_err());
        if !only_live.is_empty() || !only_rebuilt.is_empty() {
            return Err(TestError::Mismatch { table: table.to_owned(), only_live, only_rebuilt });
        }
    }
    Ok(())
}

async fn parked_reasons(db: &DatabaseConnection, name: &str) -> Result<Vec<String>, StoreError> {
    let sql = "SELECT COALESCE(last_error, reason) FROM consumer_parked WHERE consumer_name = $1 ORDER BY since";
    let statement = Dialect::of(db)?.statement(sql, [name.into()]);
    autocommit::query_map(db, || statement.clone(), |row| Ok(row.try_get_by_index(0)?)).await
}

/// The database formats the values, because the driver cannot decode every type.
async fn sorted_rows(db: &DatabaseConnection, table: &str) -> Result<Vec<String>, StoreError> {
    let dialect = Dialect::of(db)?;
    let catalog = match dialect {
        Dialect::Postgres => {
            "SELECT attname::text FROM pg_attribute
             WHERE attrelid = to_regclass(quote_ident($1)) AND attnum > 0 AND NOT attisdropped ORDER BY attnum"
        }
        Dialect::MySql => {
            "SELECT CAST(column_name AS CHAR), data_type REGEXP 'binary|blob|bit' FROM information_schema.columns
             WHERE table_schema = DATABASE() AND table_name = $1 ORDER BY ordinal_position"
        }
        Dialect::Sqlite => "SELECT name FROM pragma_table_info($1)",
    };
    let mark = if dialect == Dialect::MySql { "`" } else { "\"" };
    let quote = |name: &str| format!("{mark}{}{mark}", name.replace(mark, &mark.repeat(2)));
    // The constant keeps the query valid for a missing table, so that the database reports that.
    let (mut names, mut values) = (Vec::new(), vec!["1".to_owned()]);
    for row in db.query_all_raw(dialect.statement(catalog, [table.into()])).await? {
        let name: String = row.try_get_by_index(0)?;
        let column = quote(&name);
        values.push(match dialect {
            Dialect::Postgres => format!("quote_nullable({column}::text)"),
            Dialect::MySql if row.try_get_by_index::<bool>(1)? => format!("QUOTE(HEX({column}))"),
            Dialect::MySql => format!("QUOTE(CAST({column} AS CHAR))"),
            Dialect::Sqlite => format!("quote({column})"),
        });
        names.push(name);
    }
    let sql = format!("SELECT {} FROM {}", values.join(", "), quote(table));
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
