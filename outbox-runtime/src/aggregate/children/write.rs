//! Writes the changes to an aggregate's child rows, such as the lines of an order, when its root is saved.
//!
//! Each `#[children]` field has a [`Plan`], which lists its current and its removed rows, and has nested plans for the
//! children's own fields. Every statement must satisfy the foreign keys and unique indexes, so there are three passes:
//!
//! 1. Delete the `removed` rows, which frees their unique values. The rows of a later field may reference those of an
//!    earlier one, so deletes take the fields in reverse order.
//! 2. Update the changed rows, and then insert the new ones, parents before their children.
//! 3. Delete the `emptied` rows. These were removed too, but still had a child that was moving to a newly inserted
//!    parent.
//!
//! An ordered list stores each child's *position* in a column that may be unique. A row that is in another's way first
//! moves to a *spare* position, above all those in use.
//!
//! Children have no version column. Each update and delete instead requires the foreign key that was loaded, so a child
//! that another transaction has deleted or moved to another parent causes a conflict.

use std::collections::HashSet;

use futures_util::future::BoxFuture;

use super::{
    plan::{Current, Old, Plan, set_position},
    position::{PositionWrite, order_updates},
    relation::{Relation, reference},
};
use crate::aggregate::{
    bulk::{
        connection::RowConnection,
        hooks::{RowWrite, write_all},
        request::Action,
    },
    error::WriteError,
    row::RowWriter,
    stored::WrittenRow,
    untyped::{UntypedRow, integer_like},
};

type RowFuture<'a> = BoxFuture<'a, Result<(), WriteError>>;

/// Writes the children of `root`, and leaves the stored rows in `plans`.
pub(in crate::aggregate) fn write<'a>(
    plans: &'a mut [Plan],
    root: UntypedRow,
    rows: RowConnection<'a>,
) -> RowFuture<'a> {
    Box::pin(async move {
        delete_removed(plans, &[], &HashSet::new(), rows).await?;
        update_and_insert(plans, vec![root], rows).await?;
        delete_emptied(plans, rows).await
    })
}

pub(in crate::aggregate) fn written_rows(plans: &[Plan]) -> Vec<WrittenRow> {
    let row = |child: &Current| WrittenRow { given: child.given.clone(), stored: child.row.clone() };
    plans.iter().flat_map(|plan| plan.current.iter().map(row).chain(written_rows(&plan.nested))).collect()
}

/// Clears the references from `parent` to those of its children that `plans` delete, without running hooks.
///
/// A parent may reference one of its children, such as a customer's default address. Children are deleted before their
/// parent, which that reference would prevent.
pub(in crate::aggregate) async fn release_children(
    writer: RowWriter<'static>,
    parent: &UntypedRow,
    plans: &[Plan],
    rows: RowConnection<'_>,
) -> Result<(), WriteError> {
    let mut released = parent.clone();
    for plan in plans {
        for columns in &plan.relation.back_references {
            let is_referenced =
                |old: &Old| columns.iter().all(|&pair| parent.get(pair.0) == reference(parent, pair, &old.row));
            if plan.removed.iter().any(is_referenced) {
                columns.iter().try_for_each(|&(from, _)| released.set(from, parent.get(from).as_null()))?;
            }
        }
    }
    let write = RowWrite::new(writer.diff(&released, Some(parent))?, Vec::new()).without_hooks();
    match write_all(writer, Action::Update, vec![write], rows).await {
        // The delete of the parent reports this.
        Ok(_) | Err(WriteError::NotFound { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Runs the first pass. `parents` are the current rows one level up, and `removed_parents` are the indices of that
/// level's loaded rows that are about to be deleted.
fn delete_removed<'a>(
    plans: &'a mut [Plan],
    parents: &'a [Current],
    removed_parents: &'a HashSet<usize>,
    rows: RowConnection<'a>,
) -> RowFuture<'a> {
    Box::pin(async move {
        for plan in plans.iter_mut().rev() {
            let removed = plan.removed.iter().map(|old| old.index).collect();
            if plan.nested.iter().any(|nested| !nested.relation.back_references.is_empty()) {
                for old in &plan.removed {
                    release_children(plan.relation.writer(), &old.row, &plan.nested, rows).await?;
                }
            }
            delete_removed(&mut plan.nested, &plan.current, &removed, rows).await?;
            delete(plan.relation, &plan.removed, rows).await?;
            move_to_new_parents(plan, parents, removed_parents, rows).await?;
        }
        Ok(())
    })
}

fn delete_emptied<'a>(plans: &'a [Plan], rows: RowConnection<'a>) -> RowFuture<'a> {
    Box::pin(async move {
        for plan in plans.iter().rev() {
            delete_emptied(&plan.nested, rows).await?;
            delete(plan.relation, &plan.emptied, rows).await?;
        }
        Ok(())
    })
}

async fn delete(relation: &'static Relation, removed: &[Old], rows: RowConnection<'_>) -> Result<(), WriteError> {
    let mut writes = Vec::with_capacity(removed.len());
    for old in removed {
        writes.push(RowWrite::new(relation.entity.to_active(&old.row)?, relation.foreign_key_to(&old.parent)));
    }
    write_all(relation.writer(), Action::Delete, writes, rows).await.map(drop)
}

/// Moves the children that outlive a removed parent to their new parent, at spare positions, so that the old parent can
/// be deleted. This runs no SeaORM hooks, which see the move in the ordinary update of the second pass.
async fn move_to_new_parents(
    plan: &mut Plan,
    parents: &[Current],
    removed_parents: &HashSet<usize>,
    rows: RowConnection<'_>,
) -> Result<(), WriteError> {
    let relation = plan.relation;
    let mut spare = highest_position(plan).unwrap_or(0);
    let mut writes = Vec::new();
    for child in &mut plan.current {
        let (Some(old), Some(parent)) = (&mut child.old, parents.get(child.parent)) else { continue };
        if removed_parents.contains(&old.parent_index) {
            let loaded = old.row.clone();
            spare += 1;
            set_position(relation, &mut old.row, spare)?;
            let mut reparented = old.row.clone();
            relation.attach(&mut reparented, &parent.row)?;
            writes.push(change(relation, &reparented, &loaded, &old.parent)?.without_hooks());
            old.parent = parent.row.clone();
        }
    }
    write_all(relation.writer(), Action::Update, writes, rows).await.map(drop)
}

fn update_and_insert<'a>(plans: &'a mut [Plan], parents: Vec<UntypedRow>, rows: RowConnection<'a>) -> RowFuture<'a> {
    Box::pin(async move {
        for plan in plans {
            attach(plan, &parents)?;
            update(plan, rows).await?;
            insert(plan, rows).await?;
            let stored = plan.current.iter().map(|child| child.row.clone()).collect();
            update_and_insert(&mut plan.nested, stored, rows).await?;
        }
        Ok(())
    })
}

/// Sets the foreign keys again, now that the parents have their generated values.
pub(super) fn attach(plan: &mut Plan, parents: &[UntypedRow]) -> Result<(), WriteError> {
    for child in &mut plan.current {
        if let Some(parent) = parents.get(child.parent).filter(|_| child.old_in_same_parent().is_none()) {
            plan.relation.attach(&mut child.row, parent)?;
        }
    }
    Ok(())
}

async fn update(plan: &mut Plan, rows: RowConnection<'_>) -> Result<(), WriteError> {
    let relation = plan.relation;
    let mut spare = highest_position(plan).unwrap_or(0) + 1;
    let mut writes = Vec::new();
    if relation.position.is_some() {
        for old in &mut plan.emptied {
            writes.push(move_to_spare(relation, old, spare)?);
            spare += 1;
        }
    }
    write_all(relation.writer(), Action::Update, writes, rows).await?;

    let mut changed: Vec<_> =
        plan.current.iter_mut().filter(|child| child.old.is_some() && child.is_changed()).collect();
    let (mut writes, mut updated) = (Vec::new(), Vec::new());
    for step in update_order(relation, &changed) {
        let (PositionWrite::Vacate(index) | PositionWrite::Update(index)) = step;
        let Some(Current { row, old: Some(old), .. }) = changed.get_mut(index) else { continue };
        let write = if let PositionWrite::Vacate(_) = step {
            move_to_spare(relation, old, spare)?
        } else {
            updated.push(index);
            change(relation, row, &old.row, &old.parent)?
        };
        // Rows that share a statement all leave their positions at once, so each needs a spare one of its own.
        let moved = relation.position.filter(|&column| write.row.value(column).is_set());
        let own = moved.and_then(|column| Some((column, integer_like(&row.get(column), spare + 1 + index as i128)?)));
        writes.push(RowWrite { spare: own, ..write });
    }
    for (index, outcome) in updated.into_iter().zip(write_all(relation.writer(), Action::Update, writes, rows).await?) {
        if let Some(child) = changed.get_mut(index) {
            child.row = outcome.row;
        }
    }
    Ok(())
}

fn highest_position(plan: &Plan) -> Option<i128> {
    let rows = plan.remaining().map(|old| &old.row).chain(plan.current.iter().map(|child| &child.row));
    rows.filter_map(|row| plan.relation.position_of(row)).max()
}

/// Orders the updates so that no two children of a parent ever have the same position.
fn update_order(relation: &Relation, changed: &[&mut Current]) -> Vec<PositionWrite> {
    let slots = changed.iter().map(|child| {
        let old = child.old.as_ref().and_then(|old| Some((old.parent_index, relation.position_of(&old.row)?)));
        (old, child.loaded_parent.zip(relation.position_of(&child.row)))
    });
    order_updates(&slots.collect::<Vec<_>>())
}

/// Frees a row's position for another row, ahead of its own update or delete.
fn move_to_spare(relation: &Relation, old: &mut Old, spare: i128) -> Result<RowWrite, WriteError> {
    let loaded = old.row.clone();
    set_position(relation, &mut old.row, spare)?;
    Ok(change(relation, &old.row, &loaded, &old.parent)?.without_hooks())
}

/// Returns the update from `loaded` to `row`, which requires that the child still belongs to `parent`.
fn change(
    relation: &Relation,
    row: &UntypedRow,
    loaded: &UntypedRow,
    parent: &UntypedRow,
) -> Result<RowWrite, WriteError> {
    Ok(RowWrite::new(relation.writer().diff(row, Some(loaded))?, relation.foreign_key_to(parent)))
}

async fn insert(plan: &mut Plan, rows: RowConnection<'_>) -> Result<(), WriteError> {
    let new: Vec<_> = plan.current.iter_mut().filter(|child| child.old.is_none()).collect();
    let writer = plan.relation.writer();
    let mut inserts = Vec::with_capacity(new.len());
    for child in &new {
        inserts.push(RowWrite::new(writer.new_row(&child.row, &child.omitted)?, Vec::new()));
    }
    for (child, outcome) in new.into_iter().zip(write_all(writer, Action::Insert, inserts, rows).await?) {
        child.row = outcome.row;
    }
    Ok(())
}
