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

use std::{collections::HashSet, slice};

use futures_util::future::BoxFuture;

use super::{
    insert::insert_all,
    plan::{Current, Old, Plan, set_position},
    position::{PositionWrite, order_updates},
    relation::{Relation, reference},
};
use crate::{
    aggregate::{
        error::WriteError,
        row::{RowWriter, delete_row},
        stored::WrittenRow,
        untyped::UntypedRow,
    },
    db::ConnectionRef,
};

type RowFuture<'a> = BoxFuture<'a, Result<(), WriteError>>;

/// Writes the children of `root`, and leaves the stored rows in `plans`.
pub(in crate::aggregate) fn write<'a>(plans: &'a mut [Plan], root: UntypedRow, tx: ConnectionRef<'a>) -> RowFuture<'a> {
    Box::pin(async move {
        delete_removed(plans, &[], &HashSet::new(), tx).await?;
        update_and_insert(plans, vec![root], tx).await?;
        delete_emptied(plans, tx).await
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
    writer: RowWriter<'_>,
    parent: &UntypedRow,
    plans: &[Plan],
    tx: ConnectionRef<'_>,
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
    writer.try_update(writer.diff(&released, Some(parent))?, None, tx).await?;
    Ok(())
}

/// Runs the first pass. `parents` are the current rows one level up, and `removed_parents` are the indices of that
/// level's loaded rows that are about to be deleted.
fn delete_removed<'a>(
    plans: &'a mut [Plan],
    parents: &'a [Current],
    removed_parents: &'a HashSet<usize>,
    tx: ConnectionRef<'a>,
) -> RowFuture<'a> {
    Box::pin(async move {
        for plan in plans.iter_mut().rev() {
            let removed = plan.removed.iter().map(|old| old.index).collect();
            if plan.nested.iter().any(|nested| !nested.relation.back_references.is_empty()) {
                for old in &plan.removed {
                    release_children(plan.relation.writer(), &old.row, &plan.nested, tx).await?;
                }
            }
            delete_removed(&mut plan.nested, &plan.current, &removed, tx).await?;
            delete(plan.relation, &plan.removed, tx).await?;
            move_to_new_parents(plan, parents, removed_parents, tx).await?;
        }
        Ok(())
    })
}

fn delete_emptied<'a>(plans: &'a [Plan], tx: ConnectionRef<'a>) -> RowFuture<'a> {
    Box::pin(async move {
        for plan in plans.iter().rev() {
            delete_emptied(&plan.nested, tx).await?;
            delete(plan.relation, &plan.emptied, tx).await?;
        }
        Ok(())
    })
}

async fn delete(relation: &Relation, rows: &[Old], tx: ConnectionRef<'_>) -> Result<(), WriteError> {
    for old in rows {
        let condition = relation.references(slice::from_ref(&old.parent));
        delete_row(relation.entity.to_active(&old.row)?, Some(condition), tx).await?;
    }
    Ok(())
}

/// Moves the children that outlive a removed parent to their new parent, at spare positions, so that the old parent can
/// be deleted. This runs no SeaORM hooks, which see the move in the ordinary update of the second pass.
async fn move_to_new_parents(
    plan: &mut Plan,
    parents: &[Current],
    removed_parents: &HashSet<usize>,
    tx: ConnectionRef<'_>,
) -> Result<(), WriteError> {
    let relation = plan.relation;
    let mut spare = highest_position(plan).unwrap_or(0);
    for child in &mut plan.current {
        let (Some(old), Some(parent)) = (&mut child.old, parents.get(child.parent)) else { continue };
        if removed_parents.contains(&old.parent_index) {
            let loaded = old.row.clone();
            spare += 1;
            set_position(relation, &mut old.row, spare)?;
            let mut reparented = old.row.clone();
            relation.attach(&mut reparented, &parent.row)?;
            update_without_hooks(relation, &reparented, &loaded, &old.parent, tx).await?;
            old.parent = parent.row.clone();
        }
    }
    Ok(())
}

fn update_and_insert<'a>(plans: &'a mut [Plan], parents: Vec<UntypedRow>, tx: ConnectionRef<'a>) -> RowFuture<'a> {
    Box::pin(async move {
        for plan in plans {
            attach(plan, &parents)?;
            update(plan, tx).await?;
            insert(plan, tx).await?;
            let rows = plan.current.iter().map(|child| child.row.clone()).collect();
            update_and_insert(&mut plan.nested, rows, tx).await?;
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

async fn update(plan: &mut Plan, tx: ConnectionRef<'_>) -> Result<(), WriteError> {
    let relation = plan.relation;
    let mut spare = highest_position(plan).unwrap_or(0) + 1;
    if relation.position.is_some() {
        for old in &mut plan.emptied {
            move_to_spare(relation, old, spare, tx).await?;
            spare += 1;
        }
    }
    let mut changed: Vec<_> =
        plan.current.iter_mut().filter(|child| child.old.is_some() && child.is_changed()).collect();
    for step in update_order(relation, &changed) {
        let (PositionWrite::Vacate(index) | PositionWrite::Update(index)) = step;
        let Some(Current { row, old: Some(old), .. }) = changed.get_mut(index) else { continue };
        if let PositionWrite::Vacate(_) = step {
            move_to_spare(relation, old, spare, tx).await?;
        } else {
            let condition = relation.references(slice::from_ref(&old.parent));
            let writer = relation.writer();
            *row = writer.update(writer.diff(row, Some(&old.row))?, Some(condition), None, tx).await?.row;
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
async fn move_to_spare(
    relation: &Relation,
    old: &mut Old,
    spare: i128,
    tx: ConnectionRef<'_>,
) -> Result<(), WriteError> {
    let loaded = old.row.clone();
    set_position(relation, &mut old.row, spare)?;
    update_without_hooks(relation, &old.row, &loaded, &old.parent, tx).await
}

async fn update_without_hooks(
    relation: &Relation,
    row: &UntypedRow,
    loaded: &UntypedRow,
    parent: &UntypedRow,
    tx: ConnectionRef<'_>,
) -> Result<(), WriteError> {
    let writer = relation.writer();
    let condition = relation.references(slice::from_ref(parent));
    let has_matched = writer.try_update(writer.diff(row, Some(loaded))?, Some(condition), tx).await?;
    if has_matched { Ok(()) } else { Err(WriteError::Conflict { hook_ran_sql: false }) }
}

async fn insert(plan: &mut Plan, tx: ConnectionRef<'_>) -> Result<(), WriteError> {
    let new: Vec<_> = plan.current.iter_mut().filter(|child| child.old.is_none()).collect();
    let writer = plan.relation.writer();
    let rows = new.iter().map(|child| writer.new_row(&child.row, &child.omitted)).collect::<Result<_, _>>()?;
    let stored = insert_all(plan.relation, rows, tx).await?;
    for (child, row) in new.into_iter().zip(stored) {
        child.row = row;
    }
    Ok(())
}
