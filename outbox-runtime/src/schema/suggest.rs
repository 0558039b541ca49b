//! Suggests a `#[changed]` attribute for a schema change.
//!
//! A part that cannot be inferred safely becomes a placeholder: a comment in place of required syntax. The attribute
//! then does not compile until the user has replaced it.

use std::collections::BTreeMap;

use heck::ToSnakeCase as _;
use serde_json::Value;

use super::{
    compatibility::{Strictness, check_readable, is_wider, narrow_to_type},
    pairing::{is_required, properties, without_new_fields},
};
use crate::event::diff::ADDED_FIELDS;

/// The schemas of fields or variants, by their JSON names.
type Members<'a> = BTreeMap<&'a str, &'a Value>;

enum Change {
    Renamed(String),
    Added(String),
    Removed(String),
    Retyped(String),
    /// The type of this top-level field has grown, as by a variant, and still reads its old values.
    Extended(String),
}

/// Returns a `#[changed]` attribute for the change from `old` to `new`, whose reader schema is `reader`.
///
/// With `is_compatible`, the attribute includes `compatible` if the change only adds fields or variants.
pub(super) fn suggest_changed_attribute(
    version: u16,
    old: &Value,
    new: &Value,
    reader: &Value,
    is_compatible: bool,
) -> String {
    let clauses = find_changes(old, new, reader).and_then(|changes| clauses(changes, is_compatible));
    format!("#[changed(in = {version}, {})]", clauses.as_deref().unwrap_or("json = /* upcaster */"))
}

/// Returns `None` if field changes cannot express the change.
fn find_changes(old: &Value, new: &Value, reader: &Value) -> Option<Vec<Change>> {
    // Paths do not reach the inner levels of recursive types.
    let is_recursive = old.get("$defs").zip(new.get("$defs")).is_some_and(|(old, new)| old != new);
    let changes = field_changes("", old, new).filter(|_| !is_recursive);
    let adds_optional_fields =
        without_new_fields(old, new).as_ref() == Some(old) && check_readable(reader, old, Strictness::Lenient).is_ok();
    if !adds_optional_fields || changes.as_deref().is_some_and(is_additive) {
        return changes;
    }
    // No path reaches some of the new fields, but serde supplies their values.
    let (before, after) = (fields(old), fields(new));
    let parent = before.keys().copied().find(|name| before.get(name) != after.get(name));
    let parent = parent.map_or_else(|| "/* flattened field */".to_owned(), field_ident);
    let added = after.into_iter().filter(|(name, _)| !before.contains_key(name));
    Some(added.map(|(name, schema)| addition("", name, schema, false)).chain([Change::Extended(parent)]).collect())
}

fn is_additive(changes: &[Change]) -> bool {
    changes.iter().all(|change| matches!(change, Change::Added(_) | Change::Extended(_)))
}

fn addition(path: &str, name: &str, schema: &Value, has_removals: bool) -> Change {
    // Any other default would invent data, and the value may have to be derived from a removed field.
    let is_absent = !has_removals && option_content(schema).is_some();
    let value = if is_absent { "None" } else { "/* value for old events */" };
    Change::Added(format!("{} = {value}", field_path(path, name)))
}

/// Returns `None` if the attribute would be empty.
fn clauses(changes: Vec<Change>, is_compatible: bool) -> Option<String> {
    let only_adds = is_additive(&changes);
    let mut renamed = Vec::new();
    let mut added = Vec::new();
    let mut removed = Vec::new();
    let mut retyped = Vec::new();
    let mut extended = None;
    for change in changes {
        match change {
            Change::Renamed(text) => renamed.push(text),
            Change::Added(text) => added.push(text),
            Change::Removed(text) => removed.push(text),
            Change::Retyped(text) => retyped.push(format!("retyped({text})")),
            Change::Extended(field) => extended = Some(format!("retyped({field}: /* its current type */)")),
        }
    }
    let lists = [("renamed", renamed), ("added", added), ("removed", removed)];
    let lists = lists.iter().filter(|(_, items)| !items.is_empty());
    let mut all: Vec<_> = lists.map(|(key, items)| format!("{key}({})", items.join(", "))).chain(retyped).collect();
    all.extend((is_compatible && only_adds).then(|| "compatible".to_owned()));
    // An extended type needs no clause, but the attribute must not be empty.
    if all.is_empty() { extended } else { Some(all.join(", ")) }
}

/// Returns the changes inside the value at `path`, or `None` if its own type changed.
fn nested_changes(path: &str, old: &Value, new: &Value) -> Option<Vec<Change>> {
    if old == new {
        return Some(Vec::new());
    }
    match (option_content(old), option_content(new)) {
        (Some(old), Some(new)) => return nested_changes(path, &old, &new),
        (None, None) => {}
        _ => return None,
    }
    for (keyword, suffix) in [("items", ""), ("additionalProperties", ".*")] {
        if is_same_except(old, new, &[keyword]) {
            return nested_changes(&format!("{path}{suffix}"), old.get(keyword)?, new.get(keyword)?);
        }
    }
    if is_same_except(old, new, &["patternProperties"]) {
        let (pattern, values) = old.get("patternProperties")?.as_object()?.iter().next()?;
        return nested_changes(&format!("{path}.*"), values, new.get("patternProperties")?.get(pattern)?);
    }
    if is_same_except(old, new, &["type", "enum", "oneOf"]) {
        return variant_changes(path, old, new);
    }
    field_changes(path, old, new)
}

/// Compares two structs. `path` is empty for the event itself.
fn field_changes(path: &str, old: &Value, new: &Value) -> Option<Vec<Change>> {
    if !is_same_except(old, new, &["properties", "required", "$defs", ADDED_FIELDS]) {
        return None;
    }
    let before = fields(old);
    let mut added = fields(new);
    let mut changes = Vec::new();
    let mut removed = Members::new();
    for (&name, &old_field) in &before {
        let field = field_path(path, name);
        // Names that map to the same Rust identifier differ only in their serde renaming.
        let key = added.keys().copied().find(|key| field_path(path, key) == field).unwrap_or(name);
        let Some((key, new_field)) = added.remove_entry(name).or_else(|| added.remove_entry(key)) else {
            removed.insert(name, old_field);
            continue;
        };
        let has_same_attributes = key == name && is_required(old, name) == is_required(new, name);
        if has_same_attributes && let Some(nested) = nested_changes(&field, old_field, new_field) {
            changes.extend(nested);
        } else {
            let declaration = old_declaration(path, old, name, key != name);
            changes.push(Change::Retyped(format!("{declaration}{}", conversion(path, old_field, new_field))));
        }
    }
    for (&name, &schema) in &removed {
        if let Some(key) = sole_member(&removed, schema).and(sole_member(&added, schema)) {
            added.remove(key);
            let (from, to) = (field_path(path, name), field_path(path, key));
            changes.push(Change::Renamed(format!("{from} => /* {to}, if it is the same data */")));
        } else {
            changes.push(Change::Removed(old_declaration(path, old, name, false)));
        }
    }
    changes.extend(added.into_iter().map(|(name, schema)| addition(path, name, schema, !removed.is_empty())));
    Some(changes)
}

/// Compares two enums that have the same tagging.
fn variant_changes(path: &str, old: &Value, new: &Value) -> Option<Vec<Change>> {
    let (tag, before) = variants(old)?;
    let (_, after) = variants(new).filter(|(other, _)| *other == tag)?;
    let added: Vec<_> = after.keys().copied().filter(|name| !before.contains_key(name)).map(segment).collect();
    let mut changes = Vec::new();
    if !added.is_empty() {
        changes.push(Change::Extended(path.split(['.', '[']).next()?.to_owned()));
    }
    let targets = if added.is_empty() { after.keys().copied().map(segment).collect() } else { added };
    for (name, old_content) in before {
        let variant = segment(name);
        let (name_path, content_path) = match tag.map(segment) {
            Some(tag) => (format!("{path}.{tag}::{variant}"), format!("{path}[{tag} = {variant}]")),
            None => (format!("{path}::{variant}"), format!("{path}.{variant}")),
        };
        match after.get(name) {
            Some(new_content) => changes.extend(nested_changes(&content_path, old_content, new_content)?),
            None => changes.push(Change::Renamed(format!("{name_path} => /* {} */", targets.join(" or ")))),
        }
    }
    Some(changes)
}

/// Returns the key of an enum's tag, unless it is externally tagged, and its variants.
fn variants(schema: &Value) -> Option<(Option<&str>, Members<'_>)> {
    let branches = schema.get("oneOf").and_then(Value::as_array);
    let all = branches.map_or(std::slice::from_ref(schema), Vec::as_slice);
    if let Some(tagged) =
        fields(all.first()?).into_keys().find_map(|key| Some((Some(key), tagged_variants(branches?, key)?)))
    {
        return Some(tagged);
    }
    let mut found = Members::new();
    for branch in all {
        if let Some(Value::Array(names)) = branch.get("enum") {
            for name in names {
                found.insert(name.as_str()?, &Value::Null);
            }
        } else if branches.is_some() && fields(branch).len() == 1 {
            found.extend(fields(branch));
        } else {
            return None;
        }
    }
    Some((None, found))
}

/// Names each branch after its field `key`, if that is a constant in all of them.
fn tagged_variants<'a>(branches: &'a [Value], key: &str) -> Option<Members<'a>> {
    let entries = branches.iter().map(|branch| {
        let names = branch.get("properties")?.get(key)?.get("enum")?.as_array().filter(|all| all.len() == 1)?;
        Some((names.first()?.as_str()?, branch))
    });
    entries.collect()
}

/// Returns `field: OldType` for a field of `parent`, preceded by the serde attributes that a top-level field needs.
fn old_declaration(path: &str, parent: &Value, name: &str, is_renamed: bool) -> String {
    let field = field_path(path, name);
    let schema = fields(parent).remove(name);
    let ty = schema.and_then(rust_type).unwrap_or_else(|| "/* previous type */".into());
    let needs_default = path.is_empty() && !is_required(parent, name) && schema.and_then(option_content).is_none();
    // Attributes in `#[changed]` replace all of the field's attributes, so `rename` must be repeated.
    match (is_renamed || (needs_default && field != name), needs_default) {
        (false, false) => format!("{field}: {ty}"),
        (true, false) => format!("#[serde(rename = {name:?})] {field}: {ty}"),
        (false, true) => format!("#[serde(default)] {field}: {ty}"),
        (true, true) => format!("#[serde(rename = {name:?}, default)] {field}: {ty}"),
    }
}

/// Returns the `with` argument of `retyped`, or an empty string if the value is preserved without a function.
fn conversion(path: &str, old: &Value, new: &Value) -> String {
    let (from, to) = (rust_type(old), rust_type(new));
    // A top-level field is converted with `From`, whereas a nested one keeps its JSON.
    let is_preserved = if path.is_empty() {
        let has_fixed_width = |ty: Option<&str>| ty.is_some_and(|ty| ty.ends_with(|c: char| c.is_ascii_digit()));
        let is_widened = has_fixed_width(from.as_deref())
            && has_fixed_width(to.as_deref())
            && new.get("format").zip(old.get("format")).is_some_and(|(wide, narrow)| is_wider(wide, narrow));
        old == new || is_widened || option_content(new).as_ref() == Some(old)
    } else {
        check_readable(new, old, Strictness::Lossless).is_ok()
    };
    if is_preserved {
        return String::new();
    }
    format!(", with = /* fn({}) -> {} */", from.as_deref().unwrap_or("Old"), to.as_deref().unwrap_or("New"))
}

fn fields(schema: &Value) -> Members<'_> {
    properties(schema).map(|(name, field)| (name.as_str(), field)).collect()
}

/// Returns the name of the member that has `schema`, if there is exactly one.
fn sole_member<'a>(members: &Members<'a>, schema: &Value) -> Option<&'a str> {
    let mut names = members.iter().filter(|(_, other)| **other == schema).map(|(name, _)| *name);
    names.next().filter(|_| names.next().is_none())
}

fn is_same_except(old: &Value, new: &Value, keywords: &[&str]) -> bool {
    let (Value::Object(old), Value::Object(new)) = (old, new) else { return false };
    old.keys().chain(new.keys()).all(|key| keywords.contains(&key.as_str()) || old.get(key) == new.get(key))
}

/// Returns the schema of `T` if `schema` is that of an `Option<T>`.
fn option_content(schema: &Value) -> Option<Value> {
    match schema.get("type").or_else(|| schema.get("anyOf"))?.as_array()?.as_slice() {
        [ty, null] | [null, ty] if null == "null" => Some(narrow_to_type(schema.as_object()?, ty)),
        [content, null] if null.get("type").is_some_and(|ty| ty == "null") => Some(content.clone()),
        _ => None,
    }
}

/// Appends a field to `path`. The first segment is a Rust name, and all others are JSON names.
fn field_path(path: &str, name: &str) -> String {
    if path.is_empty() { field_ident(name) } else { format!("{path}.{}", segment(name)) }
}

/// Quotes a JSON name unless it is an identifier.
fn segment(name: &str) -> String {
    let is_ident = name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    if is_ident { name.to_owned() } else { format!("{name:?}") }
}

/// Infers the Rust identifier of a field from its JSON name.
fn field_ident(name: &str) -> String {
    const KEYWORDS: &[&str] = &[
        "abstract", "as", "async", "await", "become", "box", "break", "const", "continue", "do", "dyn", "else", "enum",
        "extern", "false", "final", "fn", "for", "gen", "if", "impl", "in", "let", "loop", "macro", "match", "mod",
        "move", "mut", "override", "priv", "pub", "ref", "return", "static", "struct", "trait", "true", "try", "type",
        "typeof", "unsafe", "unsized", "use", "virtual", "where", "while", "yield",
    ];
    let is_plain = name.bytes().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == b'_');
    let name = if is_plain { name.to_owned() } else { name.to_snake_case() };
    if KEYWORDS.contains(&&*name) { format!("r#{name}") } else { name }
}

/// Infers the Rust type of a schema, if that type needs no import.
fn rust_type(schema: &Value) -> Option<String> {
    if let Some(inner) = option_content(schema) {
        return rust_type(&inner).map(|ty| format!("Option<{ty}>"));
    }
    let keywords = schema.as_object()?;
    let text = |keyword| keywords.get(keyword).and_then(Value::as_str);
    let is_non_zero = keywords.contains_key("not") || keywords.get("minimum").is_some_and(|minimum| minimum == 1);
    let ty = match (text("type")?, text("format")) {
        ("boolean", _) => "bool".into(),
        ("string", None) if keywords.len() == 1 => "String".into(),
        ("number", Some("double")) => "f64".into(),
        ("number", Some("float")) => "f32".into(),
        ("integer", Some(format)) if !is_non_zero => match format.strip_prefix("uint") {
            Some("") => "usize".into(),
            Some(bits) => format!("u{bits}"),
            None => match format.strip_prefix("int")? {
                "" => "isize".into(),
                bits => format!("i{bits}"),
            },
        },
        ("array", _) if keywords.len() == 2 => format!("Vec<{}>", rust_type(keywords.get("items")?)?),
        _ => return None,
    };
    Some(ty)
}
