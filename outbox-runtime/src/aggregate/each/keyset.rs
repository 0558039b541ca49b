//! Keyset pagination. Only the database orders keys, because their order depends on its collation.

use sea_orm::{
    ColumnTrait, ColumnType, ConnectionTrait as _, DatabaseConnection, DbBackend, DbErr, EntityTrait, Iterable as _,
    PrimaryKeyToColumn, PrimaryKeyTrait, QueryFilter as _, QueryResult, QuerySelect, QueryTrait as _, Select,
    TryGetableMany, Value,
    sea_query::{BinOper, Expr, ExprTrait as _, IntoValueTuple as _, ValueTuple},
};

use crate::db::ConnectionRef;

/// A query whose rows are read in key order.
#[derive(Debug)]
pub(super) struct Keyset<E: EntityTrait> {
    query: Select<E>,
    backend: DbBackend,
    /// On PostgreSQL, the type of each key column, once [`last`](Self::last) has found a row.
    ///
    /// A `citext` column sorts `a` before `B`, but compares them like `text` with a parameter of that type. Pages would
    /// then skip rows, so text is cast to the type of its column.
    types: Vec<String>,
}

impl<E: EntityTrait> Keyset<E> {
    pub(super) fn new(query: Select<E>, backend: DbBackend) -> Self {
        Self { query, backend, types: Vec::new() }
    }

    /// Fails if pages by key would not yield the rows of the query.
    pub(super) fn check(&self) -> Result<(), &'static str> {
        let mut plain = self.query.clone();
        QuerySelect::query(&mut plain).clear_order_by().reset_limit().reset_offset();
        if plain.build(self.backend).sql != self.query.build(self.backend).sql {
            return Err("the query has an order, limit or offset, but rows are visited by key; use only filters");
        }
        let is_enum = |column: &E::Column| matches!(column.def().get_column_type(), ColumnType::Enum { .. });
        if self.backend == DbBackend::MySql && key_columns::<E>().iter().any(is_enum) {
            return Err("MySQL sorts and compares an `ENUM` key in different orders; use `load_all` and `save_all`");
        }
        Ok(())
    }

    /// Reads the highest matching key.
    pub(super) async fn last(&mut self, db: &DatabaseConnection) -> Result<Option<ValueTuple>, DbErr> {
        // Without -1, the name of `char(n)` would mean `char(1)`.
        let type_of = |column: E::Column| {
            Expr::cust_with_expr("format_type(pg_typeof($1), -1)", Expr::col(column.as_column_ref()))
        };
        let count = if self.backend == DbBackend::Postgres { key_columns::<E>().len() } else { 0 };
        let query = self.keys().exprs(key_columns::<E>().into_iter().take(count).map(type_of));
        let statement = query.order_by_id_desc().limit(1).build(self.backend);
        let Some(row) = ConnectionRef::pool(db).query_one_raw(statement).await? else { return Ok(None) };
        self.types = (count..2 * count).map(|index| row.try_get_by_index(index)).collect::<Result<_, _>>()?;
        decode_key::<E>(&row).map(Some)
    }

    /// Reads the next matching keys, up to and including `end`. Only an empty result means that there are no more.
    pub(super) async fn next_page(
        &self,
        db: &DatabaseConnection,
        after: Option<&ValueTuple>,
        end: &ValueTuple,
        limit: u32,
    ) -> Result<Vec<ValueTuple>, DbErr> {
        let query = self.restrict(self.keys(), after, end);
        let statement = query.order_by_id_asc().limit(u64::from(limit)).build(self.backend);
        let rows = ConnectionRef::pool(db).query_all_raw(statement).await?;
        let mut keys = rows.iter().map(decode_key::<E>).collect::<Result<Vec<_>, _>>()?;
        // A join can repeat a row.
        keys.dedup();
        if after.is_some_and(|after| keys.contains(after)) {
            // For example, another program has stored timestamps in SQLite. The page could repeat forever.
            return Err(DbErr::Type("a key is not stored in the format that SeaORM writes; convert the column".into()));
        }
        Ok(keys)
    }

    /// Returns the query for the rows of a page that still match.
    pub(super) fn rows(&self, after: Option<&ValueTuple>, keys: &[ValueTuple]) -> Select<E> {
        let columns = key_columns::<E>();
        let tuples = keys.iter().map(|key| key.iter().cloned().collect()).collect();
        let query = self.query.clone().filter(is_in(&columns, tuples));
        match keys.last() {
            // SQLite can scan the whole table for a list of composite keys.
            Some(last) if self.backend == DbBackend::Sqlite && columns.len() > 1 => self.restrict(query, after, last),
            _ => query,
        }
    }

    fn keys(&self) -> Select<E> {
        self.query.clone().select_only().columns(key_columns::<E>())
    }

    fn restrict(&self, mut query: Select<E>, after: Option<&ValueTuple>, end: &ValueTuple) -> Select<E> {
        if let Some(after) = after {
            query = query.filter(self.compare(after, BinOper::GreaterThan, BinOper::GreaterThan));
        }
        query.filter(self.compare(end, BinOper::SmallerThanOrEqual, BinOper::SmallerThan))
    }

    /// Compares the primary key with `key`. `strict` is `operator` without equality.
    fn compare(&self, key: &ValueTuple, operator: BinOper, strict: BinOper) -> Expr {
        let mut parts: Vec<(Expr, Expr)> = key_columns::<E>()
            .into_iter()
            .zip(key.clone())
            .enumerate()
            .map(|(index, (column, value))| {
                let cast = self.types.get(index).filter(|_| matches!(value, Value::String(_)));
                let value = column.save_as(Expr::val(value));
                let value = if let Some(name) = cast { value.cast_as(name.clone()) } else { value };
                (Expr::col(column.as_column_ref()), value)
            })
            .collect();
        // MySQL does not use an index for a comparison of tuples.
        if self.backend == DbBackend::MySql
            && let Some((column, value)) = parts.pop()
        {
            return parts.into_iter().rfold(column.binary(operator, value), |rest, (column, value)| {
                let tie = column.clone().binary(BinOper::Equal, value.clone()).and(rest);
                column.binary(strict, value).or(tie)
            });
        }
        let (columns, values): (Vec<_>, Vec<_>) = parts.into_iter().unzip();
        Expr::tuple(columns).binary(operator, Expr::tuple(values))
    }
}

fn key_columns<E: EntityTrait>() -> Vec<E::Column> {
    E::PrimaryKey::iter().map(PrimaryKeyToColumn::into_column).collect()
}

fn decode_key<E: EntityTrait>(row: &QueryResult) -> Result<ValueTuple, DbErr> {
    let key: <E::PrimaryKey as PrimaryKeyTrait>::ValueType = TryGetableMany::try_get_many_by_index(row)?;
    Ok(key.into_value_tuple())
}

fn is_in<C: ColumnTrait>(columns: &[C], tuples: Vec<Vec<Value>>) -> Expr {
    let tuples = tuples
        .into_iter()
        .map(|values| Expr::tuple(columns.iter().zip(values).map(|(column, value)| column.save_as(Expr::val(value)))));
    sea_orm::ExprTrait::is_in(Expr::tuple(columns.iter().map(|column| Expr::col(column.as_column_ref()))), tuples)
}
