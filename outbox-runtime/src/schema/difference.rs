//! What changed between two schemas: for people to read, and as the line that belongs into the changelog.

use std::{collections::BTreeSet, fmt};

use heck::ToSnakeCase as _;
use serde_json::{Map, Value};

use super::reads::{Rule, reads};

/// How much of a type is shown.
const SHOWN: usize = 80;

/// One line for each place at which they differ.
pub(super) fn difference(old: &Value, new: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    compare("", old, new, &mut lines);
    lines
}

fn compare(place: &str, old: &Value, new: &Value, lines: &mut Vec<String>) {
    if old == new {
        return;
    }
    let (Value::Object(before), Value::Object(after)) = (old, new) else {
        lines.push(format!("~ {}: {} → {}", named(place), brief(old), brief(new)));
        return;
    };
    let structured = |schema: &Map<String, Value>| schema.contains_key("properties") || schema.contains_key("items");
    if !place.is_empty() && (!structured(before) || !structured(after)) {
        lines.push(format!("~ {place}: {} → {}", brief(old), brief(new)));
        return;
    }
    let keywords: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    for keyword in keywords {
        match (&**keyword, before.get(keyword), after.get(keyword)) {
            (_, one, other) if one == other => {}
            ("properties", one, other) => {
                let none = Map::new();
                let fields = |schema: Option<&Value>| schema.and_then(Value::as_object).unwrap_or(&none).clone();
                compare_fields(place, &fields(one), &fields(other), lines);
            }
            ("items", Some(one), Some(other)) => compare(&format!("{place}[]"), one, other, lines),
            ("required", one, other) => compare_required(place, (one, before), (other, after), lines),
            (keyword, one, other) => {
                let text = |value: Option<&Value>| value.map_or_else(|| "nothing".to_owned(), cut);
                lines.push(format!("~ {}, {keyword}: {} → {}", named(place), text(one), text(other)));
            }
        }
    }
}

fn compare_fields(place: &str, old: &Map<String, Value>, new: &Map<String, Value>, lines: &mut Vec<String>) {
    let names: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    for name in names {
        let place = if place.is_empty() { name.clone() } else { format!("{place}.{name}") };
        match (old.get(name), new.get(name)) {
            (Some(gone), None) => lines.push(format!("- {place}: {}", brief(gone))),
            (None, Some(added)) => lines.push(format!("+ {place}: {}", brief(added))),
            (Some(one), Some(other)) => compare(&place, one, other, lines),
            (None, None) => {}
        }
    }
}

type Side<'a> = (Option<&'a Value>, &'a Map<String, Value>);

/// Only of fields that both have: the others are told already.
fn compare_required(place: &str, (one, old): Side<'_>, (other, new): Side<'_>, lines: &mut Vec<String>) {
    let has =
        |schema: &Map<String, Value>, name: &str| schema.get("properties").is_some_and(|of| of.get(name).is_some());
    let names = |list: Option<&Value>| -> BTreeSet<String> {
        list.and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
    };
    let (one, other) = (names(one), names(other));
    for name in one.symmetric_difference(&other).filter(|name| has(old, name) && has(new, name)) {
        let place = if place.is_empty() { name.clone() } else { format!("{place}.{name}") };
        let now = if other.contains(name) {
            "it could be left out, now it is always written"
        } else {
            "it may be left out now"
        };
        lines.push(format!("~ {place}: {now}"));
    }
}

fn named(place: &str) -> &str {
    if place.is_empty() { "the payload" } else { place }
}

/// A type in few words, or its schema.
fn brief(schema: &Value) -> String {
    let Some(keywords) = schema.as_object() else { return cut(schema) };
    let ty = match keywords.get("type") {
        Some(Value::String(ty)) => ty.clone(),
        Some(Value::Array(types)) => types.iter().rev().filter_map(Value::as_str).collect::<Vec<_>>().join(" or "),
        _ => return cut(schema),
    };
    let tells_all = keywords.keys().all(|keyword| matches!(&**keyword, "type" | "format" | "minimum" | "maximum"));
    match keywords.get("format").and_then(Value::as_str) {
        _ if !tells_all => cut(schema),
        Some(format) => format!("{ty} ({format})"),
        None => ty,
    }
}

fn cut(value: &Value) -> String {
    let text = value.to_string();
    match text.char_indices().nth(SHOWN) {
        Some((end, _)) => format!("{}…", text.get(..end).unwrap_or_default()),
        None => text,
    }
}

/// The line of the changelog that says it, as far as schemas tell. What they do not tell stands in a comment.
pub(super) fn changed_line(number: u16, old: &Value, new: &Value) -> String {
    let none = Map::new();
    let fields = |schema: &Value| schema.get("properties").and_then(Value::as_object).unwrap_or(&none).clone();
    let (before, after) = (fields(old), fields(new));
    let mut gone: Vec<&String> = before.keys().filter(|name| !after.contains_key(*name)).collect();
    let mut added: Vec<&String> = after.keys().filter(|name| !before.contains_key(*name)).collect();
    let is_required = |schema: &Value, name: &String| {
        schema.get("required").and_then(Value::as_array).is_some_and(|names| names.iter().any(|other| other == name))
    };
    // The field as it was, with what serde has to be told of it.
    let former = |name: &String, is_renamed: bool| {
        let ty = before.get(name).and_then(rust_type).unwrap_or_else(|| "/* the type it had */".into());
        // An `Option` needs no default.
        let needs_default = !is_required(old, name) && !before.get(name).is_some_and(may_be_null);
        // Attributes in a line take the place of all that the field has, its `rename` too.
        let told = match (is_renamed || (needs_default && field(name) != *name), needs_default) {
            (false, false) => return format!("{}: {ty}", field(name)),
            (true, false) => format!("rename = \"{name}\""),
            (false, true) => "default".to_owned(),
            (true, true) => format!("rename = \"{name}\", default"),
        };
        format!("#[serde({told})] /* and its other attributes */ {}: {ty}", field(name))
    };
    let mut says = Vec::new();
    // Only the way in which it is written has changed.
    gone.retain(|was| {
        let Some(at) = added.iter().position(|is| field(is) == field(was)) else { return true };
        added.remove(at);
        says.push(format!("retyped({})", former(was, true)));
        false
    });
    // What has gone and what has come may be one field under another name.
    let is_same = |was: &str, is: &str| before.get(was) == after.get(is);
    let mut heirs = Vec::new();
    for was in &gone {
        let alike: Vec<&String> = added.iter().copied().filter(|is| is_same(was, is)).collect();
        if let [is] = alike[..]
            && gone.iter().filter(|was| is_same(was, is)).count() == 1
        {
            says.push(format!("renamed({} => {}) /* or removed(…), added(…) */", field(was), field(is)));
            heirs.push((*was, is));
        }
    }
    gone.retain(|was| heirs.iter().all(|(other, _)| was != other));
    added.retain(|is| heirs.iter().all(|(_, other)| is != other));
    if !added.is_empty() {
        // A value that compiles would hide that what is gone may be what it comes from.
        let value = |name: &str| if gone.is_empty() { default(after.get(name)) } else { "/* a value */".into() };
        let added = added.iter().map(|name| format!("{} = {}", field(name), value(name)));
        says.push(format!("added({})", added.collect::<Vec<_>>().join(", ")));
    }
    if !gone.is_empty() {
        let gone = gone.iter().map(|name| former(name, false));
        says.push(format!("removed({})", gone.collect::<Vec<_>>().join(", ")));
    }
    for (name, was) in &before {
        if after.get(name).is_some_and(|is| is != was || is_required(old, name) != is_required(new, name)) {
            says.push(format!("retyped({})", former(name, false)));
        }
    }
    if says.is_empty() {
        // No field changed: the way in which the whole is written did.
        says.push("from = /* a struct written as before */, with = /* a function */".into());
    }
    format!("#[changed(in = {number}, {})]", says.join(", "))
}

fn may_be_null(schema: &Value) -> bool {
    let is_null = |schema: &Value| match schema.get("type") {
        Some(Value::Array(types)) => types.iter().any(|ty| ty == "null"),
        ty => ty.is_some_and(|ty| ty == "null"),
    };
    is_null(schema)
        || schema.get("anyOf").and_then(Value::as_array).is_some_and(|branches| branches.iter().any(is_null))
}

/// A value that compiles in the place of a field that old payloads do not have.
fn default(schema: Option<&Value>) -> String {
    let is = |keyword: &str, value: Value| schema.and_then(|schema| schema.get(keyword)) == Some(&value);
    let ty = schema.and_then(rust_type).unwrap_or_default();
    let text = match &*ty {
        // It has no zero.
        _ if is("type", "integer".into()) && is("minimum", 1.into()) => "/* a value */",
        _ if is("uniqueItems", true.into()) => "Default::default()",
        "String" => "String::new()",
        "bool" => "false",
        ty if ty.starts_with("Option<") => "None",
        ty if ty.starts_with("Vec<") => "Vec::new()",
        ty if ty.starts_with('f') => "0.0",
        ty if ty.starts_with(['i', 'u']) => "0",
        _ => "Default::default()",
    };
    text.to_owned()
}

/// The field's name in Rust, if it is not renamed for the wire by hand.
fn field(name: &str) -> String {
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
        return rust_type(&super::reads::of_type(keywords, ty)).map(|ty| format!("Option<{ty}>"));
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

/// Whom a new version concerns, and so in which order programs are deployed.
///
/// ```
/// use outbox_runtime::schema::Compatibility;
///
/// let additive = Compatibility::default();
/// assert!(!additive.breaks_consumers && !additive.breaks_producers);
/// assert!(additive.to_string().starts_with("additive"));
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Compatibility {
    /// Whoever reads by the former schema cannot read the new payloads.
    pub breaks_consumers: bool,
    /// Payloads written by the former schema do not fit the new one as they are: they are converted.
    pub breaks_producers: bool,
}

impl Compatibility {
    /// `written`: by the schemas of what is written; `reader`: what the new version reads.
    pub(super) fn between(written_before: &Value, written_now: &Value, reader_now: &Value) -> Self {
        Self {
            breaks_consumers: reads(written_before, written_now, Rule::Lenient).is_err(),
            breaks_producers: reads(reader_now, written_before, Rule::Lenient).is_err(),
        }
    }
}

impl fmt::Display for Compatibility {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match (self.breaks_consumers, self.breaks_producers) {
            (false, false) => {
                "additive: old and new payloads fit both versions. Deploy consumers first: those that do not know the \
                 new version park its events until they are upgraded"
            }
            (true, false) => {
                "breaking for consumers: who reads by the former schema cannot read the new payloads. Deploy all \
                 consumers first, those in other languages too, then the producers"
            }
            (false, true) => {
                "breaking for producers: payloads of the former version no longer fit and are converted when they are \
                 read. Deploy consumers first, then the producers"
            }
            (true, true) => {
                "breaking for consumers and producers: neither fits the other's payloads. Deploy all consumers first, \
                 those in other languages too, since they convert what old producers write; then the producers"
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn object(fields: &Value, required: &[&str]) -> Value {
        json!({ "type": "object", "properties": fields, "required": required })
    }

    #[track_caller]
    fn line(old: &Value, new: &Value, expected: &str) {
        let written = |fields: &Value| {
            let names: Vec<&str> = fields.as_object().into_iter().flat_map(Map::keys).map(String::as_str).collect();
            object(fields, &names)
        };
        assert_eq!(changed_line(3, &written(old), &written(new)), expected);
    }

    #[test]
    fn the_line_to_paste_says_what_changed() {
        let (text, int) = (json!({ "type": "string" }), json!({ "type": "integer", "format": "int64" }));
        let perhaps = json!({ "type": ["null", "string"] });
        let renamed = "#[changed(in = 3, renamed(amount => total) /* or removed(…), added(…) */)]";
        line(&json!({ "amount": int }), &json!({ "total": int }), renamed);
        line(
            &json!({ "grams": int }),
            &json!({ "net_grams": int, "blossom": text }),
            "#[changed(in = 3, renamed(grams => net_grams) /* or removed(…), added(…) */, added(blossom = String::new()))]",
        );
        line(
            &json!({ "amount": int }),
            &json!({ "net": int, "tax": int }),
            "#[changed(in = 3, added(net = /* a value */, tax = /* a value */), removed(amount: i64))]",
        );
        line(&json!({}), &json!({ "cityName": text }), "#[changed(in = 3, added(city_name = String::new()))]");
        line(
            &json!({ "a": int, "coupon": perhaps }),
            &json!({ "a": text }),
            "#[changed(in = 3, removed(coupon: Option<String>), retyped(a: i64))]",
        );
        line(
            &json!({ "orderId": int }),
            &json!({ "order_id": int }),
            "#[changed(in = 3, retyped(#[serde(rename = \"orderId\")] /* and its other attributes */ order_id: i64))]",
        );
        line(&json!({}), &json!({ "type": int, "type_": int }), "#[changed(in = 3, added(r#type = 0, type_ = 0))]");
        let pieces = json!({ "type": "integer", "format": "uint32", "minimum": 1 });
        line(&json!({}), &json!({ "pieces": pieces }), "#[changed(in = 3, added(pieces = /* a value */))]");
        let (always, sometimes) = (object(&json!({ "a": perhaps }), &["a"]), object(&json!({ "a": perhaps }), &[]));
        assert_eq!(changed_line(2, &always, &sometimes), "#[changed(in = 2, retyped(a: Option<String>))]");
        let odd = json!({ "type": "object", "properties": {} });
        line(
            &json!({ "at": odd }),
            &json!({ "by": perhaps, "when": odd, "n": int }),
            "#[changed(in = 3, renamed(at => when) /* or removed(…), added(…) */, added(by = None, n = 0))]",
        );
    }

    #[test]
    fn what_could_be_left_out_is_read_without_it() {
        let (list, perhaps) =
            (json!({ "type": "array", "items": { "type": "string" } }), json!({ "type": ["null", "string"] }));
        let or_null = json!({ "anyOf": [{ "type": "array" }, { "type": "null" }] });
        let old = object(&json!({ "more": or_null, "note": perhaps, "tags": list }), &[]);
        let tags = "#[serde(default)] /* and its other attributes */ tags: Vec<String>";
        let removed = format!("removed(more: /* the type it had */, note: Option<String>, {tags})");
        assert_eq!(changed_line(2, &old, &object(&json!({}), &[])), format!("#[changed(in = 2, {removed})]"));
        let (sometimes, always) = (object(&json!({ "tags": list }), &[]), object(&json!({ "tags": list }), &["tags"]));
        assert_eq!(changed_line(2, &sometimes, &always), format!("#[changed(in = 2, retyped({tags}))]"));
        let all_tags = "#[serde(rename = \"allTags\", default)] /* and its other attributes */ all_tags: Vec<String>";
        let in_camel_case = object(&json!({ "allTags": list }), &[]);
        for name in ["all_tags", "allTags"] {
            let always = object(&json!({ name: list }), &[name]);
            assert_eq!(changed_line(2, &in_camel_case, &always), format!("#[changed(in = 2, retyped({all_tags}))]"));
        }
    }

    #[test]
    fn each_difference_has_a_line_whatever_it_is() {
        let old = json!({ "type": "object", "required": ["a", "b"], "properties": {
            "a": { "type": "string" }, "b": { "type": "object", "properties": { "c": { "type": "integer", "format": "int32" } } },
        } });
        let new = json!({ "type": "object", "required": ["b"], "additionalProperties": false, "properties": {
            "a": { "type": "string" }, "b": { "type": "object", "properties": { "c": { "type": ["null", "string"] } } }, "d": true,
        } });
        assert_eq!(
            difference(&old, &new),
            [
                "~ the payload, additionalProperties: nothing → false",
                "~ b.c: integer (int32) → string or null",
                "+ d: true",
                "~ a: it may be left out now",
            ]
        );
    }

    #[test]
    fn a_change_says_whom_it_breaks() {
        let of = |fields: &Value, required: &[&str]| object(fields, required);
        let text = json!({ "type": "string" });
        let between = |old: &Value, new: &Value| {
            let found = Compatibility::between(old, new, new);
            (found.breaks_consumers, found.breaks_producers)
        };
        let one = of(&json!({ "a": text }), &["a"]);
        assert_eq!(between(&one, &of(&json!({ "a": text, "b": text }), &["a"])), (false, false));
        assert_eq!(between(&one, &of(&json!({ "a": text, "b": text }), &["a", "b"])), (false, true));
        assert_eq!(between(&one, &of(&json!({}), &[])), (true, false));
        assert_eq!(between(&one, &of(&json!({ "b": text }), &["b"])), (true, true));
    }
}
