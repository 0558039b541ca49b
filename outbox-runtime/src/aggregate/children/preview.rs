//! Completes plans as a database would, for unit tests.

use sea_orm::Value;
use uuid::Uuid;

use super::{plan::Plan, write::attach};
use crate::aggregate::{
    columns::Columns,
    error::WriteError,
    placeholder::is_generated_key,
    untyped::{Node, UntypedRow, integer, integer_like},
};

/// Generates the keys in `plans`, and returns `parents` with their children in the order of a load.
pub(in crate::aggregate) fn store(plans: &mut [Plan], parents: &[UntypedRow]) -> Result<Vec<Node>, WriteError> {
    let mut nodes: Vec<_> = parents.iter().map(|row| Node { row: row.clone(), children: Vec::new() }).collect();
    for plan in plans {
        attach(plan, parents)?;
        let mut last_key = highest_key(plan);
        for child in &mut plan.current {
            generate(&plan.relation.columns, &mut child.row, &child.omitted, &mut last_key)?;
        }
        let rows: Vec<_> = plan.current.iter().map(|child| child.row.clone()).collect();
        let mut children = store(&mut plan.nested, &rows)?.into_iter().zip(&plan.current).peekable();
        for (index, node) in nodes.iter_mut().enumerate() {
            let own = std::iter::from_fn(|| children.next_if(|(_, child)| child.parent == index));
            let mut list: Vec<_> = own.map(|(node, _)| node).collect();
            plan.relation.sort(&mut list);
            node.children.push(list);
        }
    }
    Ok(nodes)
}

fn highest_key(plan: &Plan) -> i128 {
    let current = plan.current.iter().filter(|child| child.has_key).map(|child| &child.row);
    let rows = plan.removed.iter().chain(&plan.emptied).map(|old| &old.row).chain(current);
    let own_key = plan.relation.columns.key.iter().filter(|&&column| !plan.relation.is_foreign_key(column));
    rows.flat_map(|row| own_key.clone().filter_map(|&column| integer(&row.get(column)))).max().unwrap_or(0)
}

/// Replaces placeholders. The database's defaults are unknown, so numbers and text outside the key become zero or empty.
pub(in crate::aggregate) fn generate(
    columns: &Columns,
    row: &mut UntypedRow,
    omitted: &[usize],
    last_key: &mut i128,
) -> Result<(), WriteError> {
    *last_key += i128::from(omitted.iter().any(|column| columns.key.contains(column)));
    let now = crate::clock::now();
    for &column in omitted {
        let value = match row.get(column) {
            Value::Uuid(_) => Some(Uuid::now_v7().into()),
            Value::ChronoDateTimeUtc(_) => Some(now.into()),
            Value::ChronoDateTimeWithTimeZone(_) => Some(now.fixed_offset().into()),
            Value::ChronoDateTimeLocal(_) => Some(now.with_timezone(&chrono::Local).into()),
            Value::ChronoDateTime(_) => Some(now.naive_utc().into()),
            Value::ChronoDate(_) => Some(now.date_naive().into()),
            value if !columns.key.contains(&column) => is_generated_key(&value).then(|| value.dummy_value()),
            Value::String(_) => Some(last_key.to_string().into()),
            #[cfg(feature = "rust_decimal")]
            Value::Decimal(_) => Some(sea_orm::prelude::Decimal::from(*last_key).into()),
            value => integer_like(&value, *last_key),
        };
        value.map_or(Ok(()), |value| row.set(column, value))?;
    }
    Ok(())
}
