//! Executes the plans of a root.
//!
//! Deletes come first and inserts last, so that each can reuse the unique values that earlier statements have released.
//! The rows of a later field may reference those of an earlier one, so deletes take the fields in reverse order. The
//! foreign key serves as the version check: a child that something else has deleted or reparented is a conflict.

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
        store(plans, vec![root], tx).await?;
        delete_emptied(plans, tx).await
    })
}

pub(in crate::aggregate) fn written_rows(plans: &[Plan]) -> Vec<WrittenRow> {
    let row = |child: &Current| WrittenRow { given: child.given.clone(), stored: child.row.clone() };
    plans.iter().flat_map(|plan| plan.current.iter().map(row).chain(written_rows(&plan.nested))).collect()
}

/// Clears the references from `parent` to those of its children that `plans` delete, without running hooks.
///
/// The parent is deleted next, so the database would otherwise refuse to delete its preferred child first.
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

/// `parents` are the current rows of the relation above, and `removed_parents` the indices of those that it deletes next.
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
            evacuate(plan, parents, removed_parents, tx).await?;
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

/// Reparents the rows of removed parents, at spare positions. Their updates follow later, and show the reparenting to
/// hooks.
async fn evacuate(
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

fn store<'a>(plans: &'a mut [Plan], parents: Vec<UntypedRow>, tx: ConnectionRef<'a>) -> RowFuture<'a> {
    Box::pin(async move {
        for plan in plans {
            attach(plan, &parents)?;
            update(plan, tx).await?;
            insert(plan, tx).await?;
            let rows = plan.current.iter().map(|child| child.row.clone()).collect();
            store(&mut plan.nested, rows, tx).await?;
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
            vacate(relation, old, spare, tx).await?;
            spare += 1;
        }
    }
    let mut changed: Vec<_> =
        plan.current.iter_mut().filter(|child| child.old.is_some() && child.is_changed()).collect();
    for step in steps(relation, &changed) {
        let (PositionWrite::Vacate(index) | PositionWrite::Update(index)) = step;
        let Some(Current { row, old: Some(old), .. }) = changed.get_mut(index) else { continue };
        if let PositionWrite::Vacate(_) = step {
            vacate(relation, old, spare, tx).await?;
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

fn steps(relation: &Relation, changed: &[&mut Current]) -> Vec<PositionWrite> {
    let slots = changed.iter().map(|child| {
        let old = child.old.as_ref().and_then(|old| Some((old.parent_index, relation.position_of(&old.row)?)));
        (old, child.loaded_parent.zip(relation.position_of(&child.row)))
    });
    order_updates(&slots.collect::<Vec<_>>())
}

/// Releases the position of a row until its update or delete.
async fn vacate(relation: &Relation, old: &mut Old, spare: i128, tx: ConnectionRef<'_>) -> Result<(), WriteError> {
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
