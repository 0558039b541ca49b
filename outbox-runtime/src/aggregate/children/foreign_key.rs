//! Resolves the foreign keys between a child's table and its parent's to pairs of columns.

use sea_orm::{
    ColumnTrait as _, DbBackend, EntityTrait, Iterable as _, RelationDef, RelationTrait as _, Schema,
    sea_query::{IndexCreateStatement, TableRef},
};

use crate::aggregate::columns::Columns;

/// Each column of a table, with the column of another table that it references.
pub(super) type ForeignKey = Vec<(usize, usize)>;

/// The facts about the parent's entity that a relation needs.
pub(super) struct ParentTable {
    columns: Columns,
    table: TableRef,
    relations: Vec<RelationDef>,
    indexes: Vec<IndexCreateStatement>,
    unique: Vec<bool>,
}

impl ParentTable {
    pub(super) fn of<P: EntityTrait>() -> Self {
        Self {
            columns: Columns::of::<P>(),
            table: P::default().table_ref(),
            relations: P::Relation::iter().map(|relation| relation.def()).collect(),
            // SeaORM has no other way to read a column's `unique_key`.
            indexes: Schema::new(DbBackend::Postgres).create_index_from_entity(P::default()),
            unique: P::Column::iter().map(|column| column.def().is_unique()).collect(),
        }
    }

    /// Fails unless `relation` is a plain reference from `child` to at most one parent.
    pub(super) fn foreign_key(&self, relation: &RelationDef, child: &Columns) -> Result<ForeignKey, &'static str> {
        if relation.is_owner {
            return Err("the foreign key is in the parent; a child needs a `belongs_to` relation");
        } else if relation.on_condition.is_some() {
            return Err("a relation with `on_condition` is not supported");
        } else if relation.from_tbl == relation.to_tbl {
            return Err("a relation of a table to itself is not supported");
        } else if relation.to_tbl != self.table {
            return Err("the relation leads to another table than the parent's");
        }
        pairs(relation, child, &self.columns).filter(|pairs| self.is_unique(pairs)).ok_or(
            "the relation must reference the parent's primary key, or columns that its entity marks as `unique` or as \
             a `unique_key`",
        )
    }

    fn is_unique(&self, foreign_key: &ForeignKey) -> bool {
        let is_referenced = |column| foreign_key.iter().any(|&(_, to)| to == column);
        let covers = |index: &IndexCreateStatement| {
            let names = index.get_index_spec().get_column_names();
            index.is_unique_key() && names.iter().all(|name| self.columns.named(name).is_some_and(is_referenced))
        };
        self.columns.key.iter().all(|&column| is_referenced(column))
            || foreign_key.iter().any(|&(_, to)| self.unique.get(to) == Some(&true))
            || self.indexes.iter().any(covers)
    }

    /// Returns the parent's references to the children of `relation`, such as that to a preferred child.
    ///
    /// Each has only the columns that can be cleared. Omits the references that the database clears itself.
    pub(super) fn back_references(&self, relation: &RelationDef, child: &Columns, own: &ForeignKey) -> Vec<ForeignKey> {
        let is_back_reference = |other: &&RelationDef| {
            !other.is_owner
                && other.to_tbl == relation.from_tbl
                && !matches!(other.on_delete, Some(sea_orm::sea_query::ForeignKeyAction::SetNull))
        };
        let can_clear = |&(from, _): &(usize, usize)| {
            self.columns.is_nullable(from) && own.iter().all(|&(_, referenced)| referenced != from)
        };
        let references =
            self.relations.iter().filter(is_back_reference).filter_map(|other| pairs(other, &self.columns, child));
        references.map(|pairs| pairs.into_iter().filter(can_clear).collect()).collect()
    }
}

fn pairs(relation: &RelationDef, from: &Columns, to: &Columns) -> Option<ForeignKey> {
    let names = relation.from_col.iter().zip(relation.to_col.iter());
    names.map(|(column, referenced)| from.named(&column.inner()).zip(to.named(&referenced.inner()))).collect()
}
