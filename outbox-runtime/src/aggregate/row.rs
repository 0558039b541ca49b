//! Writes an aggregate's row through SeaORM and runs the entity's hooks.
#![allow(clippy::missing_errors_doc, reason = "documented on the generated methods")]

use sea_orm::{
    ActiveModelBehavior, ActiveModelTrait, ActiveValue, ColumnTrait as _, ColumnType, ConnectionTrait, DbBackend,
    DbErr, EntityTrait, IdenStatic as _, IntoActiveModel, Iterable as _, ModelTrait, PrimaryKeyToColumn as _,
    PrimaryKeyTrait, QueryFilter as _, QuerySelect as _, Value,
    sea_query::{FromValueTuple, LockType, SimpleExpr, ValueTuple},
};

use super::hook_connection::HookConnection;
use crate::db::ConnectionRef;

/// The statement with which `save` writes the row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Write {
    /// The root is new.
    Insert,
    /// The root was loaded or saved before.
    Update,
}

/// An error writing or deleting the row.
///
/// A hook can return any [`DbErr`], including `RecordNotUpdated`, even after the row was written. Hook errors are
/// therefore always [`WriteError::Db`], never [`WriteError::NotFound`] or [`WriteError::Conflict`].
#[derive(Debug)]
#[non_exhaustive]
pub enum WriteError {
    /// A statement or hook failed. Data may have been written.
    Db(DbErr),
    /// The row does not exist.
    NotFound {
        /// Whether a hook ran a statement and may therefore have written data.
        hook_ran_sql: bool,
    },
    /// No row has the key and version with which the root was loaded.
    Conflict {
        /// Whether a hook ran a statement and may therefore have written data.
        hook_ran_sql: bool,
    },
    /// The version column is not set or would overflow.
    Version,
    /// A hook changed the primary key of a stored row.
    KeyChanged,
    /// A value has more decimal places than its column.
    Scale {
        /// The column's name.
        column: &'static str,
        /// The number of decimal places that it stores.
        scale: u32,
    },
    /// The relation to a child is not supported, or the children do not fit it.
    Children {
        /// The children's table.
        table: &'static str,
        /// The cause.
        problem: &'static str,
    },
}

impl From<DbErr> for WriteError {
    fn from(error: DbErr) -> Self {
        Self::Db(error)
    }
}

pub(super) type ColumnOf<R> = <<R as ActiveModelTrait>::Entity as EntityTrait>::Column;
pub(super) type ModelOf<R> = <<R as ActiveModelTrait>::Entity as EntityTrait>::Model;

/// The condition that a row still has the version with which its root was loaded, if it has a version column.
pub type VersionCheck = Option<SimpleExpr>;

/// Inserts the row or updates it by primary key.
///
/// Mirrors `ActiveModelTrait::insert` and `update`, but adds the version check and distinguishes a missing row from a
/// hook's error.
pub(super) async fn write_row<R>(
    row: R,
    write: Write,
    version_check: VersionCheck,
    tx: ConnectionRef<'_>,
) -> Result<ModelOf<R>, WriteError>
where
    R: ActiveModelTrait + ActiveModelBehavior + Send,
    ModelOf<R>: IntoActiveModel<R>,
{
    let hooks = HookConnection::new(tx);
    let model = match write {
        Write::Insert => {
            let row = ActiveModelBehavior::before_save(row, &hooks, true).await?;
            hooks.check_usable().await?;
            let decimals = Decimals::of(&row);
            let model = insert_row(row, tx).await?;
            decimals.check_not_rounded(&model)?;
            R::after_save(model, &hooks, true).await?
        }
        Write::Update => {
            let key = row.get_primary_key_value();
            let row = ActiveModelBehavior::before_save(row, &hooks, false).await?;
            hooks.check_usable().await?;
            if row.get_primary_key_value() != key {
                return Err(WriteError::KeyChanged);
            }
            let is_changed = has_changes(&row);
            let decimals = Decimals::of(&row);
            let mut update = R::Entity::update(row).validate()?;
            let versioned = version_check.is_some();
            if let Some(version_check) = version_check {
                update = update.filter(version_check);
            }
            let model = if is_changed && tx.support_returning() {
                update.exec(&tx).await.map(Some)
            } else {
                // Without a lock, MySQL would return the row from the transaction's snapshot, and another transaction
                // could delete an unchanged row before the events are stored.
                match update.exec_without_returning(&tx).await {
                    Ok(_) => select_for_update::<R::Entity>(key, None, tx).await,
                    Err(error) => Err(error),
                }
            };
            let model = match model {
                Ok(None) | Err(DbErr::RecordNotUpdated) => return Err(no_match_error(versioned, hooks.was_used())),
                Ok(Some(model)) => model,
                Err(error) => return Err(error.into()),
            };
            decimals.check_not_rounded(&model)?;
            let stored_key = model.get_primary_key_value();
            let model = R::after_save(model, &hooks, false).await?;
            if model.get_primary_key_value() != stored_key {
                return Err(WriteError::KeyChanged);
            }
            model
        }
    };
    hooks.check_usable().await?;
    Ok(model)
}

/// Inserts a row whose `before_save` has run.
pub(super) async fn insert_row<R>(row: R, tx: ConnectionRef<'_>) -> Result<ModelOf<R>, DbErr>
where
    R: ActiveModelTrait + Send,
    ModelOf<R>: IntoActiveModel<R>,
{
    let is_single_increment = <R::Entity as EntityTrait>::PrimaryKey::auto_increment();
    let needs_returning = !tx.support_returning() && !is_single_increment && row.get_primary_key_value().is_none();
    R::Entity::insert(row).exec_with_returning(&tx).await.map_err(|error| match error {
        DbErr::UnpackInsertId | DbErr::RecordNotInserted if needs_returning => DbErr::Custom(
            "MySQL only returns a generated key that is a single auto-increment column; assign the key".into(),
        ),
        error => error,
    })
}

/// Deletes the row by primary key and returns the number of deleted rows.
///
/// Mirrors `ActiveModelTrait::delete`, but skips `after_delete` if no row was deleted.
pub(super) async fn delete_row<R>(row: R, version_check: VersionCheck, tx: ConnectionRef<'_>) -> Result<u64, WriteError>
where
    R: ActiveModelTrait + ActiveModelBehavior + Send,
{
    let hooks = HookConnection::new(tx);
    let key = row.get_primary_key_value();
    let row = ActiveModelBehavior::before_delete(row, &hooks).await?;
    hooks.check_usable().await?;
    if row.get_primary_key_value() != key {
        return Err(WriteError::KeyChanged);
    }
    let deleted_row = row.clone();
    let mut delete = R::Entity::delete(row).validate()?;
    let versioned = version_check.is_some();
    if let Some(version_check) = version_check {
        delete = delete.filter(version_check);
    }
    let deleted = delete.exec(&tx).await?.rows_affected;
    if deleted == 0 {
        return Err(no_match_error(versioned, hooks.was_used()));
    }
    ActiveModelBehavior::after_delete(deleted_row, &hooks).await?;
    hooks.check_usable().await?;
    Ok(deleted)
}

/// Returns a row to insert, in which all columns except the `omitted` ones are `Set`.
pub(super) fn new_row<R: ActiveModelTrait>(model: &ModelOf<R>, omitted: &[usize]) -> R
where
    ModelOf<R>: IntoActiveModel<R>,
{
    let mut row = diff::<R>(model, None);
    omitted.iter().filter_map(|&index| ColumnOf::<R>::iter().nth(index)).for_each(|column| row.not_set(column));
    row
}

/// Returns a row in which the columns that differ from `loaded` are `Set`. Without `loaded`, all columns are.
pub(super) fn diff<R: ActiveModelTrait>(model: &ModelOf<R>, loaded: Option<&ModelOf<R>>) -> R
where
    ModelOf<R>: IntoActiveModel<R>,
{
    let mut row: R = model.clone().into_active_model();
    for column in <R::Entity as EntityTrait>::Column::iter() {
        if loaded.is_none_or(|loaded| loaded.get(column) != model.get(column)) {
            row.reset(column);
        }
    }
    row
}

/// Fails if the database would round a value to its column's declared scale, because an event may contain that value.
pub(super) fn check_scale<R: ActiveModelTrait>(row: &R) -> Result<(), WriteError> {
    for column in <R::Entity as EntityTrait>::Column::iter() {
        if let ColumnType::Decimal(Some((_, scale))) = *column.def().get_column_type()
            && let ActiveValue::Set(value) = row.get(column)
            // The application chooses the decimal type, so only the SQL literal is available here.
            && let Some((_, fraction)) = value.to_string().split_once('.')
            && fraction.chars().skip(scale as usize).any(|digit| matches!(digit, '1'..='9'))
        {
            return Err(WriteError::Scale { column: column.as_str(), scale });
        }
    }
    Ok(())
}

/// The decimals that a statement writes. An entity need not declare their scale, so only the stored row reveals it.
pub(super) struct Decimals<E: EntityTrait>(Vec<(E::Column, Value)>);

impl<E: EntityTrait> Decimals<E> {
    pub(super) fn of<R: ActiveModelTrait<Entity = E>>(row: &R) -> Self {
        let may_be_decimal = |column: &E::Column| {
            matches!(
                column.def().get_column_type(),
                ColumnType::Decimal(_) | ColumnType::Money(_) | ColumnType::Custom(_)
            )
        };
        let written = |column| if let ActiveValue::Set(value) = row.get(column) { Some((column, value)) } else { None };
        Self(E::Column::iter().filter(may_be_decimal).filter_map(written).collect())
    }

    pub(super) fn check_not_rounded(self, stored: &E::Model) -> Result<(), WriteError> {
        for (column, written) in self.0 {
            if let Some(scale) = rounded_scale(&written.to_string(), &stored.get(column).to_string()) {
                return Err(WriteError::Scale { column: column.as_str(), scale });
            }
        }
        Ok(())
    }
}

/// Returns the decimal places of the literal `stored` if it is `written` after rounding, and not a trigger's value.
fn rounded_scale(written: &str, stored: &str) -> Option<u32> {
    let fraction = stored.split_once('.').map_or("", |(_, fraction)| fraction);
    // sqlx pads a `BigDecimal` from PostgreSQL to groups of four digits.
    let padding = if fraction.len().is_multiple_of(4) { 3 } else { 0 };
    let places = fraction.trim_end_matches('0').len().max(fraction.len().saturating_sub(padding));
    let has_lost_digits = written.split_once('.')?.1.trim_end_matches('0').len() > places;
    let scale = u8::try_from(places).ok()?;
    let difference = written.parse::<f64>().ok()? - stored.parse::<f64>().ok()?;
    (has_lost_digits && difference.abs() < 0.1_f64.powi(scale.into())).then_some(scale.into())
}

/// Returns whether a column outside the primary key is set. Otherwise SeaORM skips the `UPDATE`.
pub(super) fn has_changes<R: ActiveModelTrait>(row: &R) -> bool {
    let is_key = |column| <R::Entity as EntityTrait>::PrimaryKey::from_column(column).is_some();
    <R::Entity as EntityTrait>::Column::iter().any(|column| row.get(column).is_set() && !is_key(column))
}

/// Returns the lock that an `UPDATE` takes. On PostgreSQL, it does not conflict with inserts that reference the row.
pub(super) fn update_lock(db: &impl ConnectionTrait) -> LockType {
    if db.get_database_backend() == DbBackend::Postgres { LockType::NoKeyUpdate } else { LockType::Update }
}

/// Reads the current row and locks it until the transaction ends.
async fn select_for_update<E: EntityTrait>(
    key: Option<ValueTuple>,
    version_check: VersionCheck,
    tx: ConnectionRef<'_>,
) -> Result<Option<E::Model>, DbErr> {
    let key = key.ok_or(DbErr::UpdateGetPrimaryKey)?;
    let key = <<E::PrimaryKey as PrimaryKeyTrait>::ValueType as FromValueTuple>::from_value_tuple(key);
    let mut select = E::find_by_id(key).lock(update_lock(&tx));
    if let Some(version_check) = version_check {
        select = select.filter(version_check);
    }
    select.one(&tx).await
}

/// Locks and returns the row, and checks that it exists and has the expected version.
pub(super) async fn lock_row<R: ActiveModelTrait>(
    row: &R,
    version_check: VersionCheck,
    tx: ConnectionRef<'_>,
) -> Result<ModelOf<R>, WriteError> {
    let versioned = version_check.is_some();
    let model = select_for_update::<R::Entity>(row.get_primary_key_value(), version_check, tx).await?;
    model.ok_or_else(|| no_match_error(versioned, false))
}

/// Returns the error for an update or delete that matched no row.
fn no_match_error(versioned: bool, hook_ran_sql: bool) -> WriteError {
    if versioned { WriteError::Conflict { hook_ran_sql } } else { WriteError::NotFound { hook_ran_sql } }
}

/// An integer type that can be used as a version column.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be used as a version column",
    label = "the column named by `version = …` must be an integer",
    note = "use one of i16, i32, i64, u16, u32, u64"
)]
pub trait VersionNumber: Copy + Into<Value> + sea_orm::sea_query::Nullable {
    /// The version of a newly inserted row.
    const FIRST: Self;
    /// Returns the next version, or `None` on overflow.
    fn next(self) -> Option<Self>;
}

macro_rules! version_number {
    ($($ty:ty),*) => {$(
        impl VersionNumber for $ty {
            const FIRST: Self = 1;
            fn next(self) -> Option<Self> { self.checked_add(1) }
        }
    )*};
}
version_number!(i16, i32, i64, u16, u32, u64);

/// Initializes or increments the version column. Returns the version that an update must find in the database.
pub fn next_version<V: VersionNumber>(column: &mut ActiveValue<V>, write: Write) -> Result<V, WriteError> {
    let current = match column {
        ActiveValue::Set(number) | ActiveValue::Unchanged(number) => Some(*number),
        ActiveValue::NotSet => None,
    };
    match (write, current) {
        (Write::Insert, current) => {
            let first = current.unwrap_or(V::FIRST);
            *column = ActiveValue::Set(first);
            Ok(first)
        }
        (Write::Update, Some(number)) => {
            *column = ActiveValue::Set(number.next().ok_or(WriteError::Version)?);
            Ok(number)
        }
        (Write::Update, None) => Err(WriteError::Version),
    }
}

#[cfg(test)]
mod tests {
    use super::rounded_scale;

    #[test]
    fn rounding_differs_from_padding_and_from_the_value_of_a_trigger() {
        for (written, stored, scale) in [
            ("10.005", "10.01", Some(2)),
            ("10.005", "10.0100", Some(2)),
            ("10.5", "11", Some(0)),
            ("10.500", "10.50", None),
            ("10.005", "10.0050", None),
            ("0.5", "0.00", None),
            ("10.005", "12.00", None),
        ] {
            assert_eq!(rounded_scale(written, stored), scale, "{written} {stored}");
        }
    }
}
