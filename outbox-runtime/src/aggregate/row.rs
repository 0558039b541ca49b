//! Writes an aggregate's row through SeaORM and runs the entity's hooks.

use sea_orm::{
    ActiveValue, ConnectionTrait, DbBackend, DbErr, QueryResult, Value,
    sea_query::{Expr, LockType, Query, ReturningClause, ValueTuple},
};

use super::{
    columns::{Columns, DecimalColumn},
    entity::{ActiveRow, AnyEntity, Hook},
    error::WriteError,
    hook_connection::HookConnection,
    untyped::UntypedRow,
};
use crate::db::{ConnectionRef, HAS_TRIGGERS};

/// The condition that a row still has the version, or a child the parent, with which it was loaded.
pub(super) type VersionCheck = Option<Expr>;

/// Writes the rows of a root's or child's table.
///
/// Mirrors the methods of `ActiveModelTrait`, but adds the version check and tells a missing row from a hook's error.
#[derive(Clone, Copy)]
pub(super) struct RowWriter<'a> {
    pub(super) columns: &'a Columns,
    pub(super) entity: &'static dyn AnyEntity,
    allows_rounding: bool,
}

/// The result of an insert or update.
pub(super) struct WriteOutcome {
    /// The row as the statement has stored it.
    pub(super) stored: UntypedRow,
    /// The row that `after_save` has returned.
    pub(super) row: UntypedRow,
    /// A hook has run SQL, or the table has a trigger.
    pub(super) has_side_effects: bool,
}

impl<'a> RowWriter<'a> {
    pub(super) fn new(columns: &'a Columns, entity: &'static dyn AnyEntity) -> Self {
        Self { columns, entity, allows_rounding: false }
    }

    /// Lets the database round decimals, for a write that has no event with the given values.
    pub(super) fn allow_rounding(self) -> Self {
        Self { allows_rounding: true, ..self }
    }

    fn exact_decimals(self, row: &ActiveRow) -> Decimals {
        if self.allows_rounding { Decimals(Vec::new()) } else { Decimals::of(self.columns, row) }
    }

    /// Names a column whose `stored` value differs from the `loaded` one, unless it is `exempt`.
    pub(super) fn find_changed(
        self,
        loaded: &UntypedRow,
        stored: &UntypedRow,
        exempt: impl Fn(usize) -> bool,
    ) -> Option<String> {
        let is_changed = |&column: &usize| {
            loaded.get(column) != stored.get(column) && !exempt(column) && !self.has_equal_field(loaded, stored, column)
        };
        let name = self.columns.names.get(self.columns.indices().find(is_changed)?)?;
        Some(format!("{}.{name}", self.columns.table))
    }

    /// Equal fields can have different SQL values. For example, each copy of a `HashSet` has another order.
    pub(super) fn has_equal_field(self, left: &UntypedRow, right: &UntypedRow, column: usize) -> bool {
        let isolate = |row| {
            let mut row = self.entity.to_active(row).ok()?;
            self.columns.indices().filter(|&other| other != column).for_each(|other| row.omit(other));
            Some(row)
        };
        isolate(left).zip(isolate(right)).is_some_and(|(left, right)| left.is_equal(&right))
    }

    /// Returns a row to insert, in which all columns except the `omitted` ones are `Set`.
    pub(super) fn new_row(self, model: &UntypedRow, omitted: &[usize]) -> Result<ActiveRow, DbErr> {
        let mut row = self.diff(model, None)?;
        for &column in omitted {
            row.omit(column);
        }
        Ok(row)
    }

    /// Returns a row in which the columns that differ from `loaded` are `Set`. Without `loaded`, all columns are.
    pub(super) fn diff(self, model: &UntypedRow, loaded: Option<&UntypedRow>) -> Result<ActiveRow, DbErr> {
        let mut row = self.entity.to_active(model)?;
        for column in self.columns.indices() {
            if loaded.is_none_or(|loaded| loaded.get(column) != model.get(column)) {
                row.mark_changed(column);
            }
        }
        Ok(row)
    }

    /// Returns whether a column outside the primary key is set. Otherwise there is no `UPDATE` to send.
    pub(super) fn has_changes(self, row: &ActiveRow) -> bool {
        self.columns.indices().any(|column| !self.columns.key.contains(&column) && row.value(column).is_set())
    }

    /// Fails if the database would round a value to its column's declared scale, because an event may contain it.
    pub(super) fn check_scale(self, row: &ActiveRow) -> Result<(), WriteError> {
        for decimal in &self.columns.decimals {
            if let Some(scale) = decimal.scale
                && let ActiveValue::Set(value) = row.value(decimal.index)
                // The application chooses the decimal type, so only the SQL literal is available here.
                && let Some((_, fraction)) = value.to_string().split_once('.')
                && fraction.chars().skip(scale as usize).any(|digit| matches!(digit, '1'..='9'))
            {
                return Err(WriteError::Scale { column: decimal.name, scale });
            }
        }
        Ok(())
    }

    /// Fails if an insert would replace a value that the application may have chosen, such as `false`, with a `DEFAULT`.
    pub(super) async fn check_defaults(self, tx: ConnectionRef<'_>) -> Result<(), WriteError> {
        if self.columns.defaults_checked.get().is_none() {
            for name in self.columns.left_by_data() {
                if self.entity.table().has_default(name, &tx).await? {
                    return Err(WriteError::Default { column: format!("{}.{name}", self.columns.table) });
                }
            }
            self.columns.defaults_checked.get_or_init(|| ());
        }
        Ok(())
    }

    /// Inserts the row. `has_triggers` is from [`TableId::has_triggers`](crate::db::TableId::has_triggers).
    pub(super) async fn insert(
        self,
        row: ActiveRow,
        has_triggers: Option<Expr>,
        tx: ConnectionRef<'_>,
    ) -> Result<WriteOutcome, WriteError> {
        let hooks = HookConnection::new(tx);
        let row = row.run_hook(Hook::BeforeSave { is_insert: true }, &hooks).await?;
        hooks.check_usable().await?;
        let decimals = self.exact_decimals(&row);
        let (stored, has_triggers) = if tx.support_returning() && has_triggers.is_some() {
            let mut insert = row.into_insert();
            insert.returning(self.returning(has_triggers, tx));
            self.decode_returned(&tx.query_one(&insert).await?.ok_or(DbErr::RecordNotInserted)?)?
        } else {
            (self.insert_without_hooks(row, tx).await?, false)
        };
        decimals.check_not_rounded(&stored)?;
        let row = self.entity.after_save(stored.clone(), &hooks, true).await?;
        hooks.check_usable().await?;
        Ok(WriteOutcome { stored, row, has_side_effects: has_triggers || hooks.was_used() })
    }

    fn returning(self, has_triggers: Option<Expr>, tx: ConnectionRef<'_>) -> ReturningClause {
        Query::returning().exprs(self.entity.returning(tx.get_database_backend()).into_iter().chain(has_triggers))
    }

    fn decode_returned(self, row: &QueryResult) -> Result<(UntypedRow, bool), DbErr> {
        Ok((self.entity.decode(row)?, row.try_get("", HAS_TRIGGERS).unwrap_or(false)))
    }

    pub(super) async fn insert_without_hooks(self, row: ActiveRow, tx: ConnectionRef<'_>) -> Result<UntypedRow, DbErr> {
        let needs_returning = !tx.support_returning() && !self.columns.is_auto_increment && row.key().is_none();
        row.insert_row(tx).await.map_err(|error| match error {
            DbErr::UnpackInsertId | DbErr::RecordNotInserted if needs_returning => DbErr::Custom(
                "MySQL only returns a generated key that is a single auto-increment column; assign the key".into(),
            ),
            error => error,
        })
    }

    /// Updates the row by primary key.
    pub(super) async fn update(
        self,
        row: ActiveRow,
        version_check: VersionCheck,
        has_triggers: Option<Expr>,
        tx: ConnectionRef<'_>,
    ) -> Result<WriteOutcome, WriteError> {
        let hooks = HookConnection::new(tx);
        let key = row.key();
        let row = row.run_hook(Hook::BeforeSave { is_insert: false }, &hooks).await?;
        hooks.check_usable().await?;
        if row.key() != key {
            return Err(WriteError::KeyChanged);
        }
        let decimals = self.exact_decimals(&row);
        let no_match = no_match_error(version_check.is_some(), hooks.was_used());
        let returned = if tx.support_returning() && self.has_changes(&row) {
            let mut update = row.into_update()?;
            update.and_where_option(version_check).returning(self.returning(has_triggers, tx));
            tx.query_one(&update).await?.map(|row| self.decode_returned(&row)).transpose()?
        } else {
            if !self.try_update(row, version_check, tx).await? {
                return Err(no_match);
            }
            // Without a lock, MySQL would return the row from the transaction's snapshot, and another transaction
            // could delete an unchanged row before the events are stored.
            self.select(key, None, true, tx).await?.map(|row| (row, false))
        };
        let (stored, has_triggers) = returned.ok_or(no_match)?;
        decimals.check_not_rounded(&stored)?;
        let row = self.entity.after_save(stored.clone(), &hooks, false).await?;
        if row.key() != stored.key() {
            return Err(WriteError::KeyChanged);
        }
        hooks.check_usable().await?;
        Ok(WriteOutcome { stored, row, has_side_effects: has_triggers || hooks.was_used() })
    }

    /// Writes any changed columns without running the hooks. Returns `false` if the statement has matched no row.
    pub(super) async fn try_update(
        self,
        row: ActiveRow,
        version_check: VersionCheck,
        tx: ConnectionRef<'_>,
    ) -> Result<bool, DbErr> {
        if !self.has_changes(&row) {
            return Ok(true);
        }
        let mut update = row.into_update()?;
        update.and_where_option(version_check);
        Ok(tx.execute(&update).await?.rows_affected() > 0)
    }

    /// Locks and returns the row, and checks that it exists and has the expected version.
    pub(super) async fn lock(
        self,
        key: Option<ValueTuple>,
        version_check: VersionCheck,
        tx: ConnectionRef<'_>,
    ) -> Result<UntypedRow, WriteError> {
        let no_match = no_match_error(version_check.is_some(), false);
        self.select(key, version_check, true, tx).await?.ok_or(no_match)
    }

    /// Returns `outcome` with the changes that were made since its statement.
    pub(super) async fn read_back(
        self,
        WriteOutcome { stored, mut row, has_side_effects }: WriteOutcome,
        is_new: bool,
        tx: ConnectionRef<'_>,
    ) -> Result<WriteOutcome, WriteError> {
        // MySQL's snapshot can be older than an unchanged row. Elsewhere, a lock would only need another privilege.
        let needs_lock = !is_new && tx.get_database_backend() == DbBackend::MySql;
        let current = self.select(Some(stored.key()), None, needs_lock, tx).await?;
        let current = current.ok_or(WriteError::NotFound { hook_ran_sql: true })?;
        for column in self.columns.indices().filter(|&column| current.get(column) != stored.get(column)) {
            row.set(column, current.get(column))?;
        }
        Ok(WriteOutcome { stored: current, row, has_side_effects })
    }

    async fn select(
        self,
        key: Option<ValueTuple>,
        version_check: VersionCheck,
        needs_lock: bool,
        tx: ConnectionRef<'_>,
    ) -> Result<Option<UntypedRow>, DbErr> {
        let mut select = self.entity.select_by_key(key.ok_or(DbErr::UpdateGetPrimaryKey)?);
        select.and_where_option(version_check).limit(1);
        if needs_lock {
            select.lock(update_lock(&tx));
        }
        tx.query_one(&select).await?.map(|row| self.entity.decode(&row)).transpose()
    }
}

/// Deletes the row by primary key.
///
/// Mirrors `ActiveModelTrait::delete`, but skips `after_delete` if no row was deleted.
pub(super) async fn delete_row(
    row: ActiveRow,
    version_check: VersionCheck,
    tx: ConnectionRef<'_>,
) -> Result<(), WriteError> {
    let hooks = HookConnection::new(tx);
    let key = row.key();
    let row = row.run_hook(Hook::BeforeDelete, &hooks).await?;
    hooks.check_usable().await?;
    if row.key() != key {
        return Err(WriteError::KeyChanged);
    }
    let no_match = no_match_error(version_check.is_some(), hooks.was_used());
    let mut delete = row.to_delete()?;
    delete.and_where_option(version_check);
    if tx.execute(&delete).await?.rows_affected() == 0 {
        return Err(no_match);
    }
    row.run_hook(Hook::AfterDelete, &hooks).await?;
    Ok(hooks.check_usable().await?)
}

/// The decimals that a statement writes. An entity need not declare their scale, so only the stored row reveals it.
pub(super) struct Decimals(Vec<(DecimalColumn, Value)>);

impl Decimals {
    pub(super) fn of(columns: &Columns, row: &ActiveRow) -> Self {
        let written = columns.decimals.iter().filter_map(|&column| {
            if let ActiveValue::Set(value) = row.value(column.index) { Some((column, value)) } else { None }
        });
        Self(written.collect())
    }

    pub(super) fn check_not_rounded(self, stored: &UntypedRow) -> Result<(), WriteError> {
        for (column, written) in self.0 {
            if let Some(scale) = rounded_scale(&written.to_string(), &stored.get(column.index).to_string()) {
                return Err(WriteError::Scale { column: column.name, scale });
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

/// Returns the lock that an `UPDATE` takes. On PostgreSQL, it does not conflict with inserts that reference the row.
pub(super) fn update_lock(db: &impl ConnectionTrait) -> LockType {
    if db.get_database_backend() == DbBackend::Postgres { LockType::NoKeyUpdate } else { LockType::Update }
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
pub trait VersionNumber {}

impl VersionNumber for i16 {}
impl VersionNumber for i32 {}
impl VersionNumber for i64 {}
impl VersionNumber for u16 {}
impl VersionNumber for u32 {}
impl VersionNumber for u64 {}

/// Compiles only for an integer.
pub fn check_version<V: VersionNumber>(_: &V) {}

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
