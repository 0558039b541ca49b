//! Searches a root and its children for a value in a `#[sea_orm(ignore)]` field.

use sea_orm::DbErr;

use super::plan::Plan;
use crate::aggregate::{
    ignored::{Equality, IgnoredFields},
    row::RowWriter,
    untyped::UntypedRow,
};

/// Returns the path of an assigned field that `silent` does not list.
///
/// `rows` has the current and the loaded copy of each row of one table, and `plans` has their children.
pub(in crate::aggregate) fn find(
    writer: RowWriter<'_>,
    equality: Equality,
    rows: &[(&UntypedRow, Option<&UntypedRow>)],
    plans: &[Plan],
    silent: &[&str],
) -> Result<Option<String>, DbErr> {
    let is_ignored = |path: &&str| {
        !path.contains('.')
            && writer.columns.of_field(path).is_err()
            && plans.iter().all(|plan| plan.relation.field != *path)
    };
    let fields =
        IgnoredFields { entity: writer.entity, equality, silent: silent.iter().copied().filter(is_ignored).collect() };
    for &(row, loaded) in rows {
        if let Some(name) = fields.find_assigned(row, loaded)? {
            return Ok(Some(name));
        }
    }
    for Plan { relation, current, nested, .. } in plans {
        let field = relation.field;
        let rows: Vec<_> = current.iter().map(|child| (&child.given, child.old.as_ref().map(|old| &old.row))).collect();
        let below: Vec<_> = silent.iter().filter_map(|path| path.strip_prefix(field)?.strip_prefix('.')).collect();
        if let Some(path) = find(relation.writer(), relation.equality, &rows, nested, &below)? {
            return Ok(Some(format!("{field}.{path}")));
        }
    }
    Ok(None)
}
