//! Compares the children of a root with the loaded ones, without I/O.
//!
//! The rows of a relation are matched by key across all their parents in the aggregate. A child that appears under
//! another parent is therefore updated, and keeps the rows that refer to it.

use std::collections::{HashMap, HashSet};

use sea_orm::Value;

use super::{
    position::{Given, assign},
    relation::{Relation, reference},
};
use crate::aggregate::{
    columns::DEFAULT_KEY,
    error::WriteError,
    placeholder::{Placeholders, is_generated, is_generated_key},
    row::RowWriter,
    untyped::{Node, UntypedRow, integer_like},
};

/// A child as it was loaded.
#[derive(Clone, Debug)]
pub(super) struct Old {
    pub(super) row: UntypedRow,
    /// Identifies the row among the loaded ones of its relation.
    pub(super) index: usize,
    pub(super) parent: UntypedRow,
    pub(super) parent_index: usize,
}

/// A child that the root has now.
#[derive(Clone, Debug)]
pub(super) struct Current {
    /// The row as the application left it.
    pub(super) given: UntypedRow,
    /// The row with its foreign key and position, and after the write as it was stored.
    pub(super) row: UntypedRow,
    /// The parent's place among the current rows of its relation.
    pub(super) parent: usize,
    /// The parent's place among the loaded ones, unless it is new.
    pub(super) loaded_parent: Option<usize>,
    pub(super) old: Option<Old>,
    /// The columns that an insert leaves to the database.
    pub(super) omitted: Vec<usize>,
    /// Whether the whole primary key is known before the write.
    pub(super) has_key: bool,
}

impl Current {
    /// Returns the loaded row if it has the same parent.
    pub(super) fn old_in_same_parent(&self) -> Option<&Old> {
        self.old.as_ref().filter(|old| Some(old.parent_index) == self.loaded_parent)
    }

    pub(super) fn is_changed(&self) -> bool {
        self.old_in_same_parent().is_none_or(|old| old.row != self.row)
    }
}

/// A current row, as seen by its children.
pub(in crate::aggregate) struct Parent<'a> {
    node: &'a Node,
    row: &'a UntypedRow,
    loaded_index: Option<usize>,
    has_key: bool,
}

/// The changes to one relation.
#[derive(Clone, Debug)]
pub(in crate::aggregate) struct Plan {
    pub(super) relation: &'static Relation,
    /// Grouped by parent, in the order of each list.
    pub(super) current: Vec<Current>,
    pub(super) removed: Vec<Old>,
    /// Removed rows that are deleted last, because a row below them must first be reparented.
    pub(super) emptied: Vec<Old>,
    pub(super) nested: Vec<Plan>,
}

impl Plan {
    /// Returns a plan for each relation of a root. `root` is `None` for a delete, and `loaded` for an insert.
    pub(in crate::aggregate) fn of_root(
        relations: &'static [Relation],
        root: Option<&Node>,
        loaded: Option<&Node>,
    ) -> Result<Vec<Self>, WriteError> {
        // There is only one root, so even a placeholder identifies it.
        let parent = root.map(|node| Parent { node, row: &node.row, loaded_index: loaded.map(|_| 0), has_key: true });
        Self::all(relations, parent.as_slice(), loaded.as_slice())
    }

    fn all(relations: &'static [Relation], parents: &[Parent<'_>], loaded: &[&Node]) -> Result<Vec<Self>, WriteError> {
        let plans = relations.iter().enumerate().map(|(field, relation)| Self::new(relation, field, parents, loaded));
        let plans = plans.collect::<Result<Vec<_>, _>>()?;
        let mut removed = HashSet::new();
        for plan in plans.iter().filter(|plan| plan.relation.is_shared) {
            if !plan.removed.iter().all(|old| removed.insert(old.row.id())) {
                let problem = "a row is in two fields, and would be deleted twice; remove it from one, and save first";
                return Err(plan.relation.columns.error(problem));
            }
        }
        Ok(plans)
    }

    fn new(
        relation: &'static Relation,
        field: usize,
        parents: &[Parent<'_>],
        loaded: &[&Node],
    ) -> Result<Self, WriteError> {
        let mut matcher = Matcher { relation, unmatched: HashMap::new(), seen: HashSet::new() };
        let mut old_nodes = Vec::new();
        for (parent_index, parent) in loaded.iter().enumerate() {
            for node in parent.field(field) {
                let old =
                    Old { row: node.row.clone(), index: old_nodes.len(), parent: parent.row.clone(), parent_index };
                matcher.unmatched.insert(relation.key_under(&old.row, &old.parent), old);
                old_nodes.push(node);
            }
        }
        let mut current = Vec::new();
        for (index, parent) in parents.iter().enumerate() {
            let list = parent.node.field(field).iter().map(|node| matcher.identify(&node.row, index, parent));
            let mut list = list.collect::<Result<Vec<_>, _>>()?;
            let old_parent = parent.loaded_index.and_then(|index| loaded.get(index));
            let first = old_parent.and_then(|node| node.field(field).first());
            if first.is_some() && old_parent.is_some_and(|old| relation.is_reference_changed(&old.row, parent.row)) {
                return Err(relation.columns.error(
                    "the parent's column that the foreign key references was changed; update it with SeaORM, and then \
                     load the root again",
                ));
            }
            set_positions(relation, &mut list, first.and_then(|node| relation.position_of(&node.row)))?;
            current.append(&mut list);
        }
        for child in current.iter().filter(|child| child.is_changed()) {
            let writer = relation.writer();
            writer.check_scale(&writer.diff(&child.row, child.old.as_ref().map(|old| &old.row))?)?;
        }

        let as_parents =
            parents.iter().flat_map(|parent| parent.node.field(field)).zip(&current).map(|(node, child)| {
                let loaded_index = child.old.as_ref().map(|old| old.index);
                Parent { node, row: &child.row, loaded_index, has_key: child.has_key }
            });
        let nested = Self::all(&relation.nested, &as_parents.collect::<Vec<_>>(), &old_nodes)?;
        let occupied: HashSet<_> = nested.iter().flat_map(Self::awaiting_inserts).map(|old| old.parent_index).collect();
        let mut unmatched: Vec<_> = matcher.unmatched.into_values().collect();
        unmatched.sort_by_key(|old| old.index);
        let (emptied, removed) = unmatched.into_iter().partition(|old| occupied.contains(&old.index));
        Ok(Self { relation, current, removed, emptied, nested })
    }

    /// Returns the loaded rows that cannot leave their parent until another has been inserted.
    fn awaiting_inserts(&self) -> impl Iterator<Item = &Old> {
        let reparented = self.current.iter().filter(|child| child.loaded_parent.is_none());
        reparented.filter_map(|child| child.old.as_ref()).chain(&self.emptied)
    }

    /// Returns the loaded rows that still exist when the updates begin.
    pub(super) fn remaining(&self) -> impl Iterator<Item = &Old> {
        self.current.iter().filter_map(|child| child.old.as_ref()).chain(&self.emptied)
    }

    pub(in crate::aggregate) fn is_empty(&self) -> bool {
        self.removed.is_empty()
            && !self.current.iter().any(Current::is_changed)
            && self.nested.iter().all(Self::is_empty)
    }

    /// Returns the writers of the tables that `plans` insert into.
    pub(in crate::aggregate) fn inserting(plans: &[Self]) -> Vec<RowWriter<'static>> {
        let mut writers = Vec::new();
        for plan in plans {
            writers.extend(plan.current.iter().any(|child| child.old.is_none()).then(|| plan.relation.writer()));
            writers.extend(Self::inserting(&plan.nested));
        }
        writers
    }

    pub(in crate::aggregate) fn is_reference_changed(&self, old: &UntypedRow, new: &UntypedRow) -> bool {
        self.relation.is_reference_changed(old, new)
    }

    /// Names a table or column in which the children of `parents`, which have just been read, differ from the loaded
    /// ones. `exempts_generated` omits the `generated` columns that the save does not write.
    pub(in crate::aggregate) fn find_changed(
        plans: &[Self],
        parents: &[&Node],
        exempts_generated: bool,
    ) -> Option<String> {
        plans.iter().enumerate().find_map(|(field, plan)| {
            let columns = &plan.relation.columns;
            let nodes: Vec<_> = parents.iter().flat_map(|parent| parent.field(field)).collect();
            let mut stored: HashMap<_, _> = nodes.iter().map(|node| (node.row.key(), &node.row)).collect();
            let kept = plan.current.iter().filter_map(|child| Some((&child.old.as_ref()?.row, &child.row)));
            let removed = plan.removed.iter().chain(&plan.emptied).map(|old| (&old.row, &old.row));
            let in_loaded = kept.chain(removed).find_map(|(old, new)| {
                let Some(stored) = stored.remove(&old.key()) else { return Some(columns.table.to_owned()) };
                let is_exempt = |column| {
                    exempts_generated && columns.generated.contains(&column) && new.get(column) == old.get(column)
                };
                plan.relation.writer().find_changed(old, stored, is_exempt)
            });
            in_loaded
                .or_else(|| (!stored.is_empty()).then(|| columns.table.to_owned()))
                .or_else(|| Self::find_changed(&plan.nested, &nodes, exempts_generated))
        })
    }

    pub(in crate::aggregate) fn collect_placeholders(&self, placeholders: &mut Placeholders) {
        for child in &self.current {
            child.omitted.iter().for_each(|&column| placeholders.insert(&child.row.get(column)));
        }
        self.nested.iter().for_each(|plan| plan.collect_placeholders(placeholders));
    }

    /// Describes a `generated` column for which a new child has a value.
    pub(in crate::aggregate) fn find_supplied(&self) -> Option<String> {
        let in_child = |child: &Current| {
            let is_replaced = |column| child.omitted.contains(&column) || self.relation.is_foreign_key(column);
            self.relation.columns.find_supplied(is_replaced)
        };
        let found = self.current.iter().filter(|child| child.old.is_none()).find_map(in_child);
        found.or_else(|| self.nested.iter().find_map(Self::find_supplied))
    }

    /// Names a column that would store one of `placeholders`.
    pub(in crate::aggregate) fn find_copy(&self, placeholders: &Placeholders) -> Option<String> {
        let in_child = |child: &Current| {
            let is_replaced = |column| child.omitted.contains(&column) || self.relation.is_foreign_key(column);
            let loaded = child.old.as_ref().map(|old| &old.row);
            self.relation.columns.find_copy(placeholders, &child.row, loaded, is_replaced)
        };
        let found = self.current.iter().find_map(in_child);
        found.or_else(|| self.nested.iter().find_map(|plan| plan.find_copy(placeholders)))
    }
}

/// Finds the loaded row of each current child.
struct Matcher {
    relation: &'static Relation,
    unmatched: HashMap<Vec<Value>, Old>,
    seen: HashSet<Vec<Value>>,
}

impl Matcher {
    fn identify(&mut self, given: &UntypedRow, index: usize, parent: &Parent<'_>) -> Result<Current, WriteError> {
        let relation = self.relation;
        let columns = &relation.columns;
        let key = relation.key_under(given, parent.row);
        let old = self.unmatched.remove(&key);
        let mut omitted = if old.is_some() { Vec::new() } else { columns.omitted(given) };
        omitted.retain(|&column| !relation.is_foreign_key(column));
        let is_known =
            |column: &usize| !omitted.contains(column) && (parent.has_key || !relation.is_foreign_key(*column));
        let has_key = columns.key.iter().all(is_known);
        if has_key && !self.seen.insert(key) {
            return Err(columns.error("two children have the same primary key"));
        }
        let mut row = given.clone();
        match &old {
            Some(old) => restore_unset(relation, &mut row, old, parent)?,
            // The parent may still have a placeholder that does not fit, so only the write can fail.
            None => _ = relation.attach(&mut row, parent.row),
        }
        if old.is_none() && columns.has_default_key(&row) {
            return Err(columns.error(DEFAULT_KEY));
        }
        Ok(Current {
            given: given.clone(),
            row,
            parent: index,
            loaded_parent: parent.loaded_index,
            old,
            omitted,
            has_key,
        })
    }
}

/// Returns whether a foreign key has a value such as 0, which leaves it to the save.
pub(super) fn is_unset(value: &Value) -> bool {
    *value == value.dummy_value() || *value == value.as_null() || is_generated_key(value)
}

/// Sets the foreign key of a stored child. If a newly built model has replaced it, also restores the stored values of
/// its placeholders.
fn restore_unset(relation: &Relation, row: &mut UntypedRow, old: &Old, parent: &Parent<'_>) -> Result<(), WriteError> {
    let is_reparented = parent.loaded_index != Some(old.parent_index);
    let is_reset = |&column: &usize| {
        let value = row.get(column);
        // An application may assign 0 or empty text, but only `Default` yields the epoch or the nil UUID.
        let is_default =
            (relation.columns.is_time(column) || matches!(value, Value::Uuid(_))) && value == value.dummy_value();
        value != old.row.get(column) && (is_generated(&value) || is_default)
    };
    let mut is_rebuilt = relation.columns.generated.iter().any(is_reset);
    for &(from, to) in &relation.foreign_key {
        let value = row.get(from);
        if value != old.row.get(from) && value != reference(row, (from, to), parent.row) {
            // `None` can be meant to detach the child.
            if !is_unset(&value) || value == value.as_null() {
                return Err(relation.columns.error(
                    "a foreign key was changed, but the save sets it; within an aggregate, put the child in the other \
                     list; to give it to another aggregate, update that column with SeaORM instead of through a root",
                ));
            }
            is_rebuilt = true;
        }
        row.set(from, old.row.get(from))?;
    }
    if is_reparented {
        // As for a new child, the write attaches it again.
        _ = relation.attach(row, parent.row);
    }
    for &column in &relation.columns.generated {
        let value = row.get(column);
        if value == old.row.get(column) {
            continue;
        }
        let is_placeholder = relation.columns.is_placeholder(column, &value);
        if is_rebuilt && is_placeholder {
            row.set(column, old.row.get(column))?;
        } else if is_rebuilt && is_unset(&value) {
            return Err(relation.columns.error(
                "a newly built model would overwrite a `generated` column of a stored child with `None` or a default; \
                 use `Generated::generated()` to keep the stored value, or assign the field of the loaded child",
            ));
        } else if is_placeholder {
            return Err(relation.columns.error(
                "a `generated` column of a stored child was set to `None` or the default that is its placeholder; \
                 copy the stored value into the new model, or remove the column from `generated`",
            ));
        }
    }
    Ok(())
}

/// Gives the children of one parent positions in the order of `list`.
fn set_positions(relation: &Relation, list: &mut [Current], lowest: Option<i128>) -> Result<(), WriteError> {
    let Some(column) = relation.position else { return Ok(()) };
    restore_positions(relation, column, list)?;
    let is_assigned = list
        .iter()
        .any(|child| child.old_in_same_parent().is_some_and(|old| old.row.get(column) != child.row.get(column)));
    let loaded_order: Option<Vec<_>> = list.iter().map(|child| Some(child.old_in_same_parent()?.index)).collect();
    // Existing rows may have equal or missing positions, and still load in this order.
    if !is_assigned && loaded_order.is_some_and(|order| order.is_sorted()) {
        return Ok(());
    }
    if is_assigned && !ascends(relation, list) {
        return Err(relation.columns.error(
            "a value was assigned to the order column that contradicts the order of the list; reorder the list \
             instead, or number all its children in ascending order",
        ));
    }
    let given = list.iter().map(|child| match relation.position_of(&child.row) {
        Some(position) if child.old_in_same_parent().is_some() => Given::Stored(position),
        position => Given::Proposed(position),
    });
    let positions = assign(&given.collect::<Vec<_>>(), lowest);
    list.iter_mut().zip(positions).try_for_each(|(child, position)| set_position(relation, &mut child.row, position))
}

fn ascends(relation: &Relation, list: &[Current]) -> bool {
    let stored = list.iter().filter(|child| child.old_in_same_parent().is_some());
    stored.filter_map(|child| relation.position_of(&child.row)).is_sorted_by(|a, b| a < b)
}

/// Restores the positions of stored children that were replaced by newly built models with a position of 0.
///
/// A single 0 in an otherwise unchanged row may instead be meant to move that child to the front.
fn restore_positions(relation: &Relation, column: usize, list: &mut [Current]) -> Result<(), WriteError> {
    if ascends(relation, list) {
        return Ok(());
    }
    let is_whole_list = list.iter().all(|child| is_unset(&child.row.get(column)));
    let is_cleared = |child: &&mut Current| {
        is_unset(&child.row.get(column))
            && child.old_in_same_parent().is_some_and(|old| old.row.get(column) != child.row.get(column))
    };

    for child in list.iter_mut().filter(is_cleared) {
        // Only a newly built model had values to restore.
        if let Some(old) = &child.old
            && (is_whole_list || child.given != child.row)
        {
            child.row.set(column, old.row.get(column))?;
        }
    }
    Ok(())
}

pub(super) fn set_position(relation: &Relation, row: &mut UntypedRow, position: i128) -> Result<(), WriteError> {
    let Some(column) = relation.position else { return Ok(()) };
    let overflow = || relation.columns.error("the order column would overflow; renumber the list, or use a wider type");
    Ok(row.set(column, integer_like(&row.get(column), position).ok_or_else(overflow)?)?)
}
