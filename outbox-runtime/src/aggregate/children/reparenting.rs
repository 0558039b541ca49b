//! Finds children that would change their parent by being deleted and inserted.
//!
//! A child is identified by its table and key, so moving it within one aggregate is an `UPDATE`. Moving it to another
//! aggregate takes two saves, which would delete and insert it. The delete would cascade to the rows that refer to the
//! child. When one root is saved, it is unknown whether another will take the child, so the second save fails and the
//! transaction cannot commit.
//!
//! Only a `Tx` records its earlier saves. On a pool or a plain transaction, a save therefore refuses every new child
//! that has a key and still refers to another parent. On a pool, the delete has already committed by then, so the error
//! cannot restore the rows. It makes the first test of such code fail. `deleted.rs` covers the other cases in tests.

use super::plan::{Plan, is_unset};
use crate::{aggregate::untyped::UntypedRow, db::ChildKeys};

/// Adds the children that `plans` delete, and those that they insert with a key of their own.
pub(in crate::aggregate) fn collect(plans: &[Plan], parents: &[&UntypedRow], keys: &mut ChildKeys) {
    for plan in plans {
        let parent_id = |parent: &UntypedRow| (parent.id(), plan.relation.foreign_key_names());
        for old in plan.removed.iter().chain(&plan.emptied) {
            keys.deleted.insert(old.row.id(), parent_id(&old.parent));
        }
        for child in plan.current.iter().filter(|child| child.old.is_none()) {
            let is_generated = child.omitted.iter().any(|column| plan.relation.columns.key.contains(column));
            let Some(parent) = parents.get(child.parent).filter(|_| !is_generated) else { continue };
            keys.inserted.push((child.row.id(), parent_id(parent)));
            let had_other_parent = plan.relation.foreign_key.iter().any(|&(column, _)| {
                let value = child.given.get(column);
                !is_unset(&value) && value != child.row.get(column)
            });
            if had_other_parent {
                keys.taken.insert(child.given.id());
            }
        }
        collect(&plan.nested, &plan.current.iter().map(|child| &child.row).collect::<Vec<_>>(), keys);
    }
}
