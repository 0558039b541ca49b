//! Suggests a `#[changed]` attribute for a schema change.

use heck::ToSnakeCase as _;
use serde_json::{Map, Value};

use super::compatibility::narrow_to_type;

/// Returns a `#[changed]` attribute for the change from `old` to `new`, with comments in place of the parts that cannot
/// be inferred.
pub(super) fn suggest_changed_attribute(version: u16, old: &Value, new: &Value) -> String {
    let empty = Map::new();
    let fields = |schema: &Value| schema.get("properties").and_then(Value::as_object).unwrap_or(&empty).clone();
    let (before, after) = (fields(old), fields(new));
    let mut removed: Vec<&String> = before.keys().filter(|name| !after.contains_key(*name)).collect();
    let mut added: Vec<&String> = after.keys().filter(|name| !before.contains_key(*name)).collect();
    let is_required = |schema: &Value, name: &String| {
        schema.get("required").and_then(Value::as_array).is_some_and(|names| names.iter().any(|other| other == name))
    };
    let old_declaration = |name: &String, is_renamed: bool| {
        let ty = before.get(name).and_then(rust_type).unwrap_or_else(|| "/* previous type */".into());
        // An `Option` needs no default.
        let needs_default = !is_required(old, name) && !before.get(name).is_some_and(is_nullable);
        // Attributes in `#[changed]` replace all of the field's attributes, so `rename` must be repeated.
        let serde_args = match (is_renamed || (needs_default && field_ident(name) != *name), needs_default) {
            (false, false) => return format!("{}: {ty}", field_ident(name)),
            (true, false) => format!("rename = \"{name}\""),
            (false, true) => "default".to_owned(),
            (true, true) => format!("rename = \"{name}\", default"),
        };
        format!("#[serde({serde_args})] /* and its other attributes */ {}: {ty}", field_ident(name))
    };
    let mut clauses = Vec::new();
    // Names that map to the same Rust identifier differ only in their serde renaming.
    removed.retain(|old_name| {
        let Some(index) = added.iter().position(|new_name| field_ident(new_name) == field_ident(old_name)) else {
            return true;
        };
        added.remove(index);
        clauses.push(format!("retyped({})", old_declaration(old_name, true)));
        false
    });
    // Suggest a rename if exactly one removed field and one added field have the same schema.
    let is_same = |old_name: &str, new_name: &str| before.get(old_name) == after.get(new_name);
    let mut renames = Vec::new();
    for old_name in &removed {
        let candidates: Vec<&String> = added.iter().copied().filter(|new_name| is_same(old_name, new_name)).collect();
        if let [new_name] = candidates[..]
            && removed.iter().filter(|old_name| is_same(old_name, new_name)).count() == 1
        {
            clauses.push(format!(
                "renamed({} => {}) /* or removed(…), added(…) */",
                field_ident(old_name),
                field_ident(new_name)
            ));
            renames.push((*old_name, new_name));
        }
    }
    removed.retain(|old_name| renames.iter().all(|(other, _)| old_name != other));
    added.retain(|new_name| renames.iter().all(|(_, other)| new_name != other));
    if !added.is_empty() {
        // The value may have to be derived from a removed field. A default that compiles would hide that.
        let value =
            |name: &str| if removed.is_empty() { default_expr(after.get(name)) } else { "/* a value */".into() };
        let added = added.iter().map(|name| format!("{} = {}", field_ident(name), value(name)));
        clauses.push(format!("added({})", added.collect::<Vec<_>>().join(", ")));
    }
    if !removed.is_empty() {
        let removed = removed.iter().map(|name| old_declaration(name, false));
        clauses.push(format!("removed({})", removed.collect::<Vec<_>>().join(", ")));
    }
    for (name, old_field) in &before {
        if after
            .get(name)
            .is_some_and(|new_field| new_field != old_field || is_required(old, name) != is_required(new, name))
        {
            clauses.push(format!("retyped({})", old_declaration(name, false)));
        }
    }
    if clauses.is_empty() {
        // No field changed, so the representation of the whole payload did.
        clauses.push("from = /* previous struct */, with = /* upcaster */".into());
    }
    format!("#[changed(in = {version}, {})]", clauses.join(", "))
}

fn is_nullable(schema: &Value) -> bool {
    let is_null = |schema: &Value| match schema.get("type") {
        Some(Value::Array(types)) => types.iter().any(|ty| ty == "null"),
        ty => ty.is_some_and(|ty| ty == "null"),
    };
    is_null(schema)
        || schema.get("anyOf").and_then(Value::as_array).is_some_and(|branches| branches.iter().any(is_null))
}

/// Returns a Rust expression to use as the default of an added field.
fn default_expr(schema: Option<&Value>) -> String {
    let has_keyword = |keyword: &str, value: Value| schema.and_then(|schema| schema.get(keyword)) == Some(&value);
    let ty = schema.and_then(rust_type).unwrap_or_default();
    let expr = match &*ty {
        // Probably a `NonZero` integer.
        _ if has_keyword("type", "integer".into()) && has_keyword("minimum", 1.into()) => "/* a value */",
        _ if has_keyword("uniqueItems", true.into()) => "Default::default()",
        "String" => "String::new()",
        "bool" => "false",
        ty if ty.starts_with("Option<") => "None",
        ty if ty.starts_with("Vec<") => "Vec::new()",
        ty if ty.starts_with('f') => "0.0",
        ty if ty.starts_with(['i', 'u']) => "0",
        _ => "Default::default()",
    };
    expr.to_owned()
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

fn rust_type(schema: &Value) -> Option<String> {
    let keywords = schema.as_object()?;
    let text = |keyword| keywords.get(keyword).and_then(Value::as_str);
    if let Some(Value::Array(types)) = keywords.get("type") {
        let [one, other] = &types[..] else { return None };
        let ty = if one == "null" { other } else { one };
        return rust_type(&narrow_to_type(keywords, ty)).map(|ty| format!("Option<{ty}>"));
    }
    let ty = match (text("type")?, text("format")) {
        ("boolean", _) => "bool".into(),
        ("string", None) if keywords.len() == 1 => "String".into(),
        ("string", Some("uuid")) => "Uuid".into(),
        ("number", Some("double")) => "f64".into(),
        ("number", Some("float")) => "f32".into(),
        ("integer", Some(format)) => match format.strip_prefix("uint") {
            Some("") => "usize".into(),
            Some(bits) => format!("u{bits}"),
            None => match format.strip_prefix("int")? {
                "" => "isize".into(),
                bits => format!("i{bits}"),
            },
        },
        ("array", _) => format!("Vec<{}>", rust_type(keywords.get("items")?)?),
        _ => return None,
    };
    Some(ty)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn object(fields: &Value, required: &[&str]) -> Value {
        json!({ "type": "object", "properties": fields, "required": required })
    }

    #[track_caller]
    fn assert_suggestion(old: &Value, new: &Value, expected: &str) {
        let written = |fields: &Value| {
            let names: Vec<&str> = fields.as_object().into_iter().flat_map(Map::keys).map(String::as_str).collect();
            object(fields, &names)
        };
        assert_eq!(suggest_changed_attribute(3, &written(old), &written(new)), expected);
    }

    #[test]
    fn suggests_attribute_for_each_kind_of_change() {
        let (text, int) = (json!({ "type": "string" }), json!({ "type": "integer", "format": "int64" }));
        let nullable = json!({ "type": ["null", "string"] });
        let renamed = "#[changed(in = 3, renamed(amount => total) /* or removed(…), added(…) */)]";
        assert_suggestion(&json!({ "amount": int }), &json!({ "total": int }), renamed);
        assert_suggestion(
            &json!({ "grams": int }),
            &json!({ "net_grams": int, "blossom": text }),
            "#[changed(in = 3, renamed(grams => net_grams) /* or removed(…), added(…) */, added(blossom = \
             String::new()))]",
        );
        assert_suggestion(
            &json!({ "amount": int }),
            &json!({ "net": int, "tax": int }),
            "#[changed(in = 3, added(net = /* a value */, tax = /* a value */), removed(amount: i64))]",
        );
        assert_suggestion(
            &json!({}),
            &json!({ "cityName": text }),
            "#[changed(in = 3, added(city_name = String::new()))]",
        );
        assert_suggestion(
            &json!({ "a": int, "coupon": nullable }),
            &json!({ "a": text }),
            "#[changed(in = 3, removed(coupon: Option<String>), retyped(a: i64))]",
        );
        assert_suggestion(
            &json!({ "orderId": int }),
            &json!({ "order_id": int }),
            "#[changed(in = 3, retyped(#[serde(rename = \"orderId\")] /* and its other attributes */ order_id: i64))]",
        );
        assert_suggestion(
            &json!({}),
            &json!({ "type": int, "type_": int }),
            "#[changed(in = 3, added(r#type = 0, type_ = 0))]",
        );
        let pieces = json!({ "type": "integer", "format": "uint32", "minimum": 1 });
        assert_suggestion(
            &json!({}),
            &json!({ "pieces": pieces }),
            "#[changed(in = 3, added(pieces = /* a value */))]",
        );
        let (required, optional) = (object(&json!({ "a": nullable }), &["a"]), object(&json!({ "a": nullable }), &[]));
        assert_eq!(
            suggest_changed_attribute(2, &required, &optional),
            "#[changed(in = 2, retyped(a: Option<String>))]"
        );
        let nested = json!({ "type": "object", "properties": {} });
        assert_suggestion(
            &json!({ "at": nested }),
            &json!({ "by": nullable, "when": nested, "n": int }),
            "#[changed(in = 3, renamed(at => when) /* or removed(…), added(…) */, added(by = None, n = 0))]",
        );
    }

    #[test]
    fn suggests_serde_default_for_optional_fields() {
        let (list, nullable) =
            (json!({ "type": "array", "items": { "type": "string" } }), json!({ "type": ["null", "string"] }));
        let or_null = json!({ "anyOf": [{ "type": "array" }, { "type": "null" }] });
        let old = object(&json!({ "more": or_null, "note": nullable, "tags": list }), &[]);
        let tags = "#[serde(default)] /* and its other attributes */ tags: Vec<String>";
        let removed = format!("removed(more: /* previous type */, note: Option<String>, {tags})");
        assert_eq!(
            suggest_changed_attribute(2, &old, &object(&json!({}), &[])),
            format!("#[changed(in = 2, {removed})]")
        );
        let (optional, required) = (object(&json!({ "tags": list }), &[]), object(&json!({ "tags": list }), &["tags"]));
        assert_eq!(suggest_changed_attribute(2, &optional, &required), format!("#[changed(in = 2, retyped({tags}))]"));
        let all_tags = "#[serde(rename = \"allTags\", default)] /* and its other attributes */ all_tags: Vec<String>";
        let in_camel_case = object(&json!({ "allTags": list }), &[]);
        for name in ["all_tags", "allTags"] {
            let required = object(&json!({ name: list }), &[name]);
            assert_eq!(
                suggest_changed_attribute(2, &in_camel_case, &required),
                format!("#[changed(in = 2, retyped({all_tags}))]")
            );
        }
    }
}
