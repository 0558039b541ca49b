//! Patterns that a new release of schemars spells differently.

use serde_json::Value;

use crate::schema::pairing::edit_pairs;

/// Returns `locked` with the patterns of `current`, wherever both have one, and a description of each replacement.
pub(super) fn respell(locked: &Value, current: &Value) -> (Value, Vec<String>) {
    let mut replacements = Vec::new();
    let respelled = edit_pairs(current, locked, &mut |current, locked, _| {
        if let (Some(Value::String(old)), Some(Value::String(new))) =
            (locked.get_mut("pattern"), current.get("pattern"))
            && old != new
        {
            replacements.push(format!("`{old}` → `{new}`"));
            old.clone_from(new);
        }
        if let Some((old, new)) = key_pattern(locked).zip(key_pattern(current)).filter(|(old, new)| old != new)
            && let Some(Value::Object(patterns)) = locked.get_mut("patternProperties")
            && let Some(values) = patterns.remove(&old)
        {
            replacements.push(format!("`{old}` → `{new}`"));
            patterns.insert(new, values);
        }
    });
    replacements.sort_unstable();
    replacements.dedup();
    (respelled, replacements)
}

/// Returns the pattern of a map's keys.
fn key_pattern(schema: &Value) -> Option<String> {
    schema.get("patternProperties")?.as_object().filter(|patterns| patterns.len() == 1)?.keys().next().cloned()
}
