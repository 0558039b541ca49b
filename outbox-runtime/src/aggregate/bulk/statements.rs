//! The SQL that reads or writes a page of an entity's rows.
//!
//! A single row gets the statement that SeaORM would send. On PostgreSQL and SQLite, several rows are a `VALUES` list,
//! because a bound array can hold neither nulls nor arrays. PostgreSQL's list is padded to a power of two, so that a
//! connection prepares few statements. MySQL would give such a list a collation of its own, so it updates with `CASE`.

use std::{collections::HashMap, iter, slice};

use futures_util::future::BoxFuture;
use sea_orm::{
    ConnectionTrait as _, DbBackend, DbErr, ExprTrait as _, JoinType, Order, QueryResult, Statement, StatementBuilder,
    Value,
    sea_query::{
        Asterisk, CaseStatement, Condition, Expr, IntoIden as _, LockBehavior, LockType, Query, ReturningClause,
        SelectStatement, TableRef, ValueTuple,
    },
};

use super::request::{Action, Item, Outcome};
use crate::{
    aggregate::row::{Fields, RowWriter, update_lock},
    db::{ConnectionRef, Dialect, HAS_TRIGGERS, TableId},
};

const LIST: &str = "outbox_list";
/// Keeps the lock wait of one call from delaying the others of its group, or from closing a deadlock.
const LIMIT_LOCK_WAIT: &str = "(SELECT set_config('lock_timeout', '50ms', true)) <> ''";

/// One or more items that filter and write the same columns.
#[derive(Clone, Copy)]
pub(super) struct Page<'a> {
    pub(super) writer: RowWriter<'static>,
    pub(super) items: &'a [&'a Item],
    pub(super) has_triggers: Option<&'a Expr>,
    /// The items belong to unrelated calls, so the statement must not wait long for a lock.
    pub(super) is_shared: bool,
    pub(super) tx: ConnectionRef<'a>,
}

/// The items as a table, and the expressions for their columns.
struct List {
    table: TableRef,
    matches_row: Condition,
    values: Vec<(&'static str, Expr)>,
}

type Outcomes = Result<Vec<Outcome>, DbErr>;

impl<'a> Page<'a> {
    pub(super) fn run(self, action: Action) -> BoxFuture<'a, Outcomes> {
        match action {
            Action::Read => Box::pin(self.read(false)),
            Action::Lock => Box::pin(self.lock()),
            Action::Delete => Box::pin(self.delete()),
            Action::Update => Box::pin(self.update()),
            Action::Insert => Box::pin(self.insert()),
        }
    }

    /// Locks the rows in the order of the items.
    async fn lock(self) -> Outcomes {
        if self.backend() == DbBackend::MySql && self.items.len() > 1 {
            // `IN` would lock in the order of the index. A union of whole rows could change the types of their columns.
            let (mut parts, mut values) = (Vec::new(), Vec::new());
            for item in self.items {
                let mut select = Query::select();
                select.expr(Expr::cust("1")).from(self.writer.entity.table_ref());
                let part = self.backend().build(select.cond_where(self.equals(&item.filter)).lock(LockType::Update));
                parts.push(format!("({})", part.sql));
                values.extend(part.values.into_iter().flatten());
            }
            let sql = parts.join(" UNION ALL ");
            self.tx.query_all_raw(Statement::from_sql_and_values(DbBackend::MySql, sql, values)).await?;
        }
        self.read(true).await
    }

    async fn read(self, needs_lock: bool) -> Outcomes {
        let mut select = self.writer.entity.select_all();
        if needs_lock {
            select.lock(update_lock(&self.tx));
        }
        if self.backend() == DbBackend::Postgres && self.is_list() {
            if needs_lock && self.is_shared {
                select.lock_with_behavior(update_lock(&self.tx), LockBehavior::SkipLocked);
            }
            // A lateral subquery runs once for each item, in their order.
            let List { table, matches_row, .. } = self.list();
            select.cond_where(matches_row);
            let mut join = Query::select();
            join.column(("found", Asterisk)).from(table).join_lateral(
                JoinType::Join,
                select,
                "found",
                Expr::cust("true"),
            );
            select = join;
        } else {
            select.cond_where(self.matches_any());
            if self.items.len() == 1 {
                select.limit(1);
            }
        }
        let select = if needs_lock { self.by_primary_key(&select) } else { self.backend().build(&select) };
        self.match_by_key(&self.tx.query_all_raw(select).await?)
    }

    async fn delete(self) -> Outcomes {
        let mut delete = Query::delete();
        delete.from_table(self.writer.entity.table_ref()).cond_where(self.matches_any());
        Ok(self.counted(self.tx.execute_raw(self.by_primary_key(&delete)).await?.rows_affected()))
    }

    async fn update(self) -> Outcomes {
        let mut update = Query::update();
        update.table(self.writer.entity.table_ref());
        if self.is_list() && self.backend() != DbBackend::MySql {
            let List { table, matches_row, values } = self.list();
            update.values(values).from(table).cond_where(matches_row);
        } else {
            update.values(self.assignments()).cond_where(self.matches_any());
        }
        let needs_rows = self.items.iter().any(|item| item.needs_row);
        if needs_rows && self.tx.support_returning() {
            update.returning(self.returning());
            return self.match_by_key(&self.tx.query_all_raw(self.by_primary_key(&update)).await?);
        }
        let outcomes = self.counted(self.tx.execute_raw(self.by_primary_key(&update)).await?.rows_affected());
        if !needs_rows || outcomes.iter().any(Outcome::is_missed) {
            return Ok(outcomes);
        }
        // Without a lock, MySQL would return an unchanged row from the transaction's snapshot.
        let key_length = self.writer.columns.primary.len();
        let keys = self.items.iter().map(|item| item.filter.iter().take(key_length).cloned().collect());
        self.read_keys(keys.collect(), true).await
    }

    async fn insert(self) -> Outcomes {
        let invalid = |error: sea_orm::sea_query::error::Error| DbErr::Custom(error.to_string());
        let mut insert = Query::insert();
        insert.into_table(self.writer.entity.table_ref());
        if self.first().values.is_empty() {
            insert.or_default_values();
        } else if self.backend() == DbBackend::Postgres && self.is_list() {
            let List { table, values, .. } = self.list();
            let (names, values): (Vec<_>, Vec<_>) = values.into_iter().unzip();
            let mut select = Query::select();
            select.exprs(values).from(table).order_by_expr(listed(0), Order::Asc);
            insert.columns(names).select_from(select).map_err(invalid)?;
        } else {
            insert.columns(self.first().values.iter().map(|&(column, _)| self.writer.name(column)));
            for item in self.items {
                insert.values(item.values.iter().map(|field| self.bind(field))).map_err(invalid)?;
            }
        }
        let outcomes = if self.tx.support_returning() {
            // No database documents the order of `RETURNING`. It is that of the rows, as Django's `bulk_create` assumes.
            insert.returning(self.returning());
            self.decode_all(&self.tx.query_all(&insert).await?)?
        } else {
            let first_id = self.tx.execute(&insert).await?.last_insert_id();
            Box::pin(self.read_inserted(first_id)).await?
        };
        let is_complete = outcomes.len() == self.items.len() && !outcomes.iter().any(Outcome::is_missed);
        if is_complete { Ok(outcomes) } else { Err(DbErr::RecordNotInserted) }
    }

    /// Reads new rows with a `SELECT`, because MySQL has no `RETURNING`.
    async fn read_inserted(self, first_id: u64) -> Outcomes {
        let RowWriter { columns, entity, .. } = self.writer;
        let given = |item: &&Item| -> Option<Fields> {
            let field = |key: &usize| item.values.iter().find(|(column, _)| column == key).cloned();
            columns.primary.iter().map(field).collect()
        };
        let given: Option<Vec<Fields>> = self.items.iter().map(given).collect();
        let generated = entity.key_from_id(first_id).filter(|_| first_id != 0).map(|key| self.writer.key_fields(key));
        match (given, generated) {
            // MySQL replaces a given key of 0.
            (given, Some(key)) if self.items.len() == 1 && (given.is_none() || columns.is_auto_increment) => {
                self.read_keys(vec![key], false).await
            }
            (Some(keys), _) => {
                let mut outcomes = self.read_keys(keys.clone(), false).await?;
                for (outcome, key) in outcomes.iter_mut().zip(keys).filter(|(outcome, _)| outcome.is_missed()) {
                    // The column has changed the key, for example by dropping nanoseconds.
                    *outcome = self.read_keys(vec![key], false).await?.pop().unwrap_or(Outcome::Missed);
                }
                Ok(outcomes)
            }
            (None, Some(key)) => {
                // An insert with a known number of rows reserves all its keys at once. MySQL's Connector/J computes
                // them in the same way, in `StatementImpl.getGeneratedKeysInternal`.
                let column = self.column(key.first().map_or(0, |(column, _)| *column));
                let step = Expr::cust("@@auto_increment_increment");
                let last = Expr::val(first_id).add(step.clone().mul(self.items.len() as u64 - 1));
                let mut select = entity.select_all();
                select
                    .and_where(column.clone().between(first_id, last))
                    .and_where(column.clone().modulo(step.clone()).eq(Expr::val(first_id).modulo(step)))
                    .order_by_expr(column, Order::Asc);
                self.decode_all(&self.tx.query_all(&select).await?)
            }
            (None, None) if columns.is_auto_increment => Err(DbErr::RecordNotInserted),
            (None, None) => Err(DbErr::Custom(
                "MySQL only returns a generated key that is a single auto-increment column; assign the key".into(),
            )),
        }
    }

    async fn read_keys(self, keys: Vec<Fields>, needs_lock: bool) -> Outcomes {
        let items: Vec<_> = keys.into_iter().map(|filter| Item { filter, ..Item::default() }).collect();
        let items: Vec<_> = items.iter().collect();
        Box::pin(Page { items: &items, ..self }.read(needs_lock)).await
    }

    /// Builds a statement that locks rows. For a long list, MySQL would scan the table, and wait for unrelated rows.
    fn by_primary_key(self, query: &impl StatementBuilder) -> Statement {
        let mut statement = self.backend().build(query);
        if self.backend() == DbBackend::MySql && self.items.len() > 1 {
            let TableId { schema, name } = self.writer.entity.table();
            let parts: Vec<_> =
                schema.as_deref().into_iter().chain([name]).map(|part| Dialect::MySql.quote(part)).collect();
            let table = parts.join(".");
            // SeaQuery has index hints only for a `SELECT`, and a `DELETE` needs its form for several tables.
            let hinted = statement.sql.replacen(&format!(" {table} "), &format!(" {table} FORCE INDEX (PRIMARY) "), 1);
            statement.sql = match hinted.strip_prefix("DELETE ") {
                Some(rest) => format!("DELETE {table} {rest}"),
                None => hinted,
            };
        }
        statement
    }

    fn backend(self) -> DbBackend {
        self.tx.get_database_backend()
    }

    fn first(self) -> &'a Item {
        static EMPTY: Item = Item { filter: Vec::new(), values: Vec::new(), needs_row: false, spare: None };
        self.items.first().copied().unwrap_or(&EMPTY)
    }

    fn is_list(self) -> bool {
        self.items.len() > 1 || (self.is_shared && self.backend() == DbBackend::Postgres)
    }

    fn column(self, column: usize) -> Expr {
        self.writer.column(column)
    }

    fn bind(self, (column, value): &(usize, Value)) -> Expr {
        self.writer.entity.save_as(*column, Expr::val(value.clone()))
    }

    fn equals(self, fields: &[(usize, Value)]) -> Condition {
        fields.iter().fold(Condition::all(), |all, field| all.add(self.column(field.0).eq(self.bind(field))))
    }

    /// Returns the condition that a row matches the filter of any item.
    fn matches_any(self) -> Condition {
        let filter = &self.first().filter;
        if self.items.len() == 1 {
            return self.equals(filter);
        }
        let is_in = |length: usize| {
            let columns: Vec<_> = filter.iter().take(length).map(|(column, _)| *column).collect();
            let tuple = |item: &&Item| item.filter.iter().take(length).map(|(_, value)| value.clone()).collect();
            self.writer.is_in(&columns, self.items.iter().map(tuple).collect())
        };
        // Not every database seeks in an index with a list of tuples.
        Condition::all().add(is_in(1)).add_option((filter.len() > 1).then(|| is_in(filter.len())))
    }

    /// Returns the new value of each column, which depends on the key if there are several items.
    fn assignments(self) -> Vec<(&'static str, Expr)> {
        let key_length = self.writer.columns.primary.len();
        let by_key = |index: usize| {
            let branches =
                self.items.iter().filter_map(|item| item.filter.get(..key_length).zip(item.values.get(index)));
            branches.fold(CaseStatement::new(), |case, (key, field)| case.case(self.equals(key), self.bind(field)))
        };
        let fields = self.first().values.iter().enumerate();
        let value = |index, field| if self.items.len() == 1 { self.bind(field) } else { by_key(index).into() };
        fields.map(|(index, field)| (self.writer.name(field.0), value(index, field))).collect()
    }

    /// Returns a table with the index, the filter and the values of each item.
    fn list(self) -> List {
        // `save_as` either converts a value, or adds a cast. A list holds only values, so its readers add the casts.
        let convert = |field: &(usize, Value)| match self.bind(field) {
            Expr::Value(converted) => converted,
            _ => field.1.clone(),
        };
        let mut rows: Vec<Vec<Value>> = Vec::new();
        for (index, item) in iter::zip(0_i32.., self.items) {
            rows.push(iter::once(index.into()).chain(item.filter.iter().chain(&item.values).map(convert)).collect());
        }
        let nulls: Vec<_> = rows.first().into_iter().flatten().map(Value::as_null).collect();
        // The columns of `VALUES` are named `column1` and so on, as those of the entity may be.
        let mut select = Query::select();
        for index in 0..nulls.len() {
            select.expr_as(Expr::cust(format!("column{}", index + 1)), format!("outbox_{index}"));
        }
        if self.backend() == DbBackend::Postgres {
            rows.resize(rows.len().next_power_of_two().max(4), nulls);
            select.and_where(Expr::cust("column1 IS NOT NULL"));
            select.and_where_option(self.is_shared.then(|| Expr::cust(LIMIT_LOCK_WAIT)));
        }
        select.from(TableRef::ValuesList(rows.into_iter().map(ValueTuple::Many).collect(), LIST.into_iden()));

        let Item { filter, values, .. } = self.first();
        let cast = |column: usize, index: usize| self.writer.entity.save_as(column, listed(index));
        let matches_row = iter::zip(filter, 1..)
            .fold(Condition::all(), |all, (&(column, _), index)| all.add(self.column(column).eq(cast(column, index))));
        let values = iter::zip(values, 1 + filter.len()..);
        List {
            table: TableRef::SubQuery(Box::<SelectStatement>::new(select), LIST.into_iden()),
            matches_row,
            values: values.map(|(&(column, _), index)| (self.writer.name(column), cast(column, index))).collect(),
        }
    }

    fn returning(self) -> ReturningClause {
        let columns = self.writer.entity.returning(self.backend());
        Query::returning().exprs(columns.into_iter().chain(self.has_triggers.cloned()))
    }

    fn counted(self, matched: u64) -> Vec<Outcome> {
        let outcome = if matched >= self.items.len() as u64 { Outcome::Matched } else { Outcome::Missed };
        vec![outcome; self.items.len()]
    }

    fn decode_all(self, results: &[QueryResult]) -> Outcomes {
        let decode = |result: &QueryResult| {
            let has_triggers = self.has_triggers.is_some() && result.try_get("", HAS_TRIGGERS).unwrap_or(false);
            Ok(Outcome::Row { row: self.writer.entity.decode(result)?, has_triggers })
        };
        results.iter().map(decode).collect()
    }

    /// Gives each item the row with exactly its key. An item on its own also accepts a key that is only equal in SQL.
    fn match_by_key(self, results: &[QueryResult]) -> Outcomes {
        if self.items.len() == 1 && !self.is_shared {
            return results.first().map_or(Ok(vec![Outcome::Missed]), |only| self.decode_all(slice::from_ref(only)));
        }
        let places: HashMap<_, _> = self.items.iter().map(|item| item.key(self.writer)).zip(0..).collect();
        let mut outcomes = vec![Outcome::Missed; self.items.len()];
        for outcome in self.decode_all(results)? {
            let Outcome::Row { row, .. } = &outcome else { continue };
            let key: Vec<_> = row.key().into_iter().collect();
            let place = places.get(&key.iter().collect::<Vec<_>>()).copied();
            if let Some(slot) = place.and_then(|place: usize| outcomes.get_mut(place)) {
                *slot = outcome;
            }
        }
        Ok(outcomes)
    }
}

fn listed(index: usize) -> Expr {
    Expr::col((LIST, format!("outbox_{index}")))
}
