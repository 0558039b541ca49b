//! Validates the nested changes of one `#[changed]` attribute and attaches them to the fields that contain them.

use std::collections::BTreeMap;

use super::{
    changed::{Change, Nested},
    edit::{Action, Edit, FALLBACK},
    model::PayloadField,
    revert::{has_same_items, unknown_field_message},
};
use crate::diagnostics::Diagnostics;

/// Prepends each nested change to the edits of its field, from which older versions inherit it.
///
/// A field that `version` lacks may still have the changed type in the versions before its removal.
pub(super) fn attach(
    version: u16,
    change: &mut Change,
    fields: &mut [PayloadField],
    earlier: &mut BTreeMap<u16, Change>,
    errors: &Diagnostics,
) {
    check(change, fields, errors);
    for Nested { field, edit } in change.nested.iter().rev() {
        let edit = Edit { version, ..edit.clone() };
        let mut removed = change.removed.iter_mut().chain(earlier.values_mut().rev().flat_map(|old| &mut old.removed));
        if let Some(definition) = fields.iter_mut().find(|definition| definition.name == *field) {
            definition.edits.insert(0, edit);
        } else if let Some(removed) = removed.find(|removed| removed.field == *field) {
            removed.edits.insert(0, edit);
        } else {
            errors.push_spanned(field, unknown_field_message(version, field, fields));
        }
    }
}

fn check(change: &Change, fields: &[PayloadField], errors: &Diagnostics) {
    for (index, Nested { field, edit }) in change.nested.iter().enumerate() {
        let text = &edit.text;
        let before = || change.nested.iter().take(index).filter(|other| other.field == *field).map(|other| &other.edit);
        let is_inside_added = change.added.iter().any(|added| added.field == *field)
            || before().any(|other| other.is_addition() && !other.edits_inside([edit]).is_empty());
        let is_replaced = change.retyped.iter().filter(|retyped| retyped.field == *field).any(|retyped| {
            fields
                .iter()
                .any(|new| new.name == *field && new.has_known_type() && !has_same_items(&new.ty, &retyped.old))
        });
        let message = if is_inside_added {
            format!("`{text}` is inside a field that this version adds; remove this change")
        } else if is_replaced {
            format!("`{text}` is inside `{field}`, whose previous type `retyped` already defines; remove this change")
        } else if let Some(Edit { text: other, .. }) = before().find(|other| is_conflict(other, edit)) {
            format!(
                "this change of `{text}` conflicts with the change of `{other}` in the same version; to merge, swap or \
                 chain names, {FALLBACK}"
            )
        } else if change.is_compatible && !edit.is_addition() && !edit.is_plain_retype() {
            format!("older readers would misread `{text}`, which is renamed, removed or converted: remove `compatible`")
        } else {
            continue;
        };
        errors.push_at(edit.span, message);
    }
}

/// Returns whether two edits, given in the order in which they apply, contradict each other.
fn is_conflict(first: &Edit, second: &Edit) -> bool {
    first.path == second.path
        && match (&first.action, &second.action) {
            // Several variants can be merged into one.
            (Action::RenameVariant(a), Action::RenameVariant(b)) if a == b => first.name == second.name,
            (Action::Rename(a), Action::Rename(b)) | (Action::RenameVariant(a), Action::RenameVariant(b)) => {
                [&first.name, a].iter().any(|name| [&second.name, b].contains(name))
            }
            (Action::Rename(new), Action::Add(_)) => *new == second.name,
            (Action::Remove(_), Action::Remove(_) | Action::Rename(_)) | (Action::Retype(..) | Action::Add(_), _) => {
                first.name == second.name
            }
            _ => false,
        }
}
