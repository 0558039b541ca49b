//! The columns by which a child row references its parent.

use std::{collections::HashMap, slice};

use sea_orm::{
    ColumnTrait as _, ConnectionTrait, DbBackend, DbErr, EntityTrait, IdenStatic as _, Iterable as _, ModelTrait,
    PrimaryKeyToColumn as _, QueryFilter as _, QueryOrder as _, QueryTrait as _, Related, Statement, Value,
    sea_query::Expr,
};

use super::row::WriteError;

/// Keeps a query within every database's limit on parameters.
const PARENTS_PER_QUERY: usize = 1_000;

pub(super) fn children_error<E: EntityTrait>(problem: &'static str) -> WriteError {
    WriteError::Children { table: E::default().table_name(), problem }
}

/// The foreign key from the entity `E` to the primary key of the model `P`.
pub(super) struct ForeignKey<E: EntityTrait, P: ModelTrait> {
    /// Each column of the child, with the column that it references.
    columns: Vec<(E::Column, <P::Entity as EntityTrait>::Column)>,
}

impl<E: EntityTrait, P: ModelTrait> ForeignKey<E, P> {
    /// Reads the child's relation, and fails unless it is a plain reference to the parent's primary key.
    pub(super) fn new() -> Result<Self, WriteError>
    where
        E: Related<P::Entity>,
    {
        let relation = <E as Related<P::Entity>>::to();
        let columns = <P::Entity as EntityTrait>::PrimaryKey::iter().map(|key| {
            let to = key.into_column();
            let mut names = relation.from_col.iter().zip(relation.to_col.iter());
            let (from, _) = names.find(|(_, name)| name.inner() == to.as_str())?;
            Some((E::Column::iter().find(|column| from.inner() == column.as_str())?, to))
        });
        let columns = columns.collect::<Option<Vec<_>>>().filter(|columns| columns.len() == relation.to_col.arity());
        let problem = if <E as Related<P::Entity>>::via().is_some() {
            "the relation is many-to-many; list the junction entity instead"
        } else if relation.is_owner {
            "the foreign key is in the parent; a child needs a `belongs_to` relation"
        } else if relation.on_condition.is_some() {
            "a relation with `on_condition` is not supported"
        } else if relation.from_tbl == relation.to_tbl {
            "a relation of a table to itself is not supported"
        } else if let Some(columns) = columns {
            return Ok(Self { columns });
        } else {
            "the relation must reference the parent's primary key"
        };
        Err(children_error::<E>(problem))
    }

    /// Returns the child's primary key without the columns of the foreign key, which a save fills in.
    pub(super) fn key_within_parent(&self, child: &E::Model) -> Vec<Value> {
        let values = E::PrimaryKey::iter().filter_map(|key| {
            let column = key.into_column();
            self.columns.iter().all(|(from, _)| from.as_str() != column.as_str()).then_some(child.get(column))
        });
        values.collect()
    }

    /// Returns a copy of a new child that references `parent`.
    pub(super) fn fill(&self, child: &E::Model, parent: &P) -> Result<E::Model, DbErr> {
        let mut child = child.clone();
        for &(from, to) in &self.columns {
            child.try_set(from, parent.get(to))?;
        }
        Ok(child)
    }

    /// Returns a copy of a stored child with its loaded foreign key. Fails if the child references another parent.
    ///
    /// A placeholder such as 0 is accepted, so that a newly built child can replace one with the same key.
    pub(super) fn keep(&self, child: &E::Model, loaded: &E::Model) -> Result<E::Model, WriteError> {
        let mut child = child.clone();
        for &(from, _) in &self.columns {
            let (value, stored) = (child.get(from), loaded.get(from));
            if value != stored && value != stored.dummy_value() {
                return Err(children_error::<E>("a foreign key was changed; move the child to its new parent's field"));
            }
            child.try_set(from, stored)?;
        }
        Ok(child)
    }

    /// Returns the condition that a row references `parent`.
    pub(super) fn references(&self, parent: &P) -> Expr {
        self.references_any(slice::from_ref(parent))
    }

    fn references_any(&self, parents: &[P]) -> Expr {
        let columns = Expr::tuple(self.columns.iter().map(|(from, _)| Expr::col(from.as_column_ref())));
        let keys = parents
            .iter()
            .map(|parent| Expr::tuple(self.columns.iter().map(|&(from, to)| from.save_as(Expr::val(parent.get(to))))));
        sea_orm::ExprTrait::is_in(columns, keys)
    }

    /// Reads the children of each parent, in key order.
    pub(super) async fn select<C: ConnectionTrait>(
        &self,
        parents: &[P],
        db: &C,
        latest: bool,
    ) -> Result<Vec<Vec<E::Model>>, WriteError> {
        let mut groups = Vec::with_capacity(parents.len());
        for parents in parents.chunks(PARENTS_PER_QUERY) {
            let query = E::find().from_raw_sql(self.statement(parents, db.get_database_backend(), latest));
            let rows = query.all(db).await?;
            groups.extend(self.group(parents, rows)?);
        }
        Ok(groups)
    }

    fn statement(&self, parents: &[P], backend: DbBackend, latest: bool) -> Statement {
        let mut query = E::find().filter(self.references_any(parents));
        for key in E::PrimaryKey::iter() {
            query = query.order_by_asc(key.into_column());
        }
        let mut statement = query.build(backend);
        if latest && backend == DbBackend::MySql {
            // A plain read uses the transaction's snapshot, which may be older than the lock on the parent.
            statement.sql.push_str(" LOCK IN SHARE MODE");
        }
        statement
    }

    fn group(&self, parents: &[P], rows: Vec<E::Model>) -> Result<Vec<Vec<E::Model>>, WriteError> {
        if parents.len() == 1 {
            return Ok(vec![rows]);
        }
        // Unlike values, SQL literals are equal for integers of different widths.
        let mut by_parent: HashMap<Vec<String>, Vec<E::Model>> = HashMap::new();
        for row in rows {
            let key = self.columns.iter().map(|&(from, _)| row.get(from).to_string()).collect();
            by_parent.entry(key).or_default().push(row);
        }
        let mut groups = Vec::with_capacity(parents.len());
        for parent in parents {
            let key: Vec<String> = self.columns.iter().map(|&(_, to)| parent.get(to).to_string()).collect();
            groups.push(by_parent.remove(&key).unwrap_or_default());
        }
        if by_parent.is_empty() {
            Ok(groups)
        } else {
            Err(children_error::<E>("a foreign key matches its parent only by collation; store the exact key"))
        }
    }
}
