//! Checks whether a reader schema accepts every payload that a writer schema allows.
//!
//! The check is conservative: a reader keyword that it does not interpret must have the same value in the writer.

use std::fmt;

use serde_json::{Map, Value};

use crate::event::{diff::ADDED_FIELDS, join_path};

/// The compatibility of a schema version with its predecessor.
#[derive(Clone, Copy, Debug)]
pub(super) struct Compatibility {
    /// Whether consumers that use the old schema may fail to read new payloads.
    pub(super) breaks_consumers: bool,
    /// Whether old payloads may need upcasting to match the new schema.
    breaks_producers: bool,
}

impl Compatibility {
    /// Classifies a change. Writer schemas use the serialize contract, and reader schemas the deserialize contract.
    pub(super) fn between(old_writer: &Value, new_writer: &Value, new_reader: &Value) -> Self {
        Self {
            breaks_consumers: check_readable(old_writer, new_writer, Strictness::Lenient).is_err(),
            breaks_producers: check_readable(new_reader, old_writer, Strictness::Lenient).is_err(),
        }
    }
}

impl fmt::Display for Compatibility {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match (self.breaks_consumers, self.breaks_producers) {
            (false, false) => "additive",
            (true, false) => "breaking for consumers",
            (false, true) => "breaking for producers",
            (true, true) => "breaking for consumers and producers",
        })
    }
}

/// How to treat fields that only one of the schemas has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Strictness {
    /// The reader must not drop any field, and must not have top-level fields that the writer lacks.
    Lossless,
    /// The reader ignores unknown fields unless it denies them, as serde does.
    Lenient,
    /// Like `Lenient`, but the writer must have all of the reader's fields, so that none silently becomes absent.
    Additive,
}

/// Checks that `reader` accepts every payload of `writer`. The error is the path of the first incompatible value, which
/// is empty for the root.
pub(super) fn check_readable(reader: &Value, writer: &Value, strictness: Strictness) -> Result<(), String> {
    let roots = (std::ptr::from_ref(reader), std::ptr::from_ref(writer));
    let mut comparison = Comparison { reader, writer, strictness, in_progress: vec![roots] };
    comparison.check(reader, writer, true)
}

/// Returns the path of an untagged enum in which one variant accepts every value of a later one.
pub(super) fn find_hidden_variant(root: &Value) -> Option<String> {
    let accepts = |earlier: &Value, later: &Value| {
        let mut comparison =
            Comparison { reader: root, writer: root, strictness: Strictness::Lenient, in_progress: Vec::new() };
        // An `Option` adds its `null` as the last branch, and a flattened one adds `true`.
        let is_added = later.get("type").is_some_and(|ty| ty == "null") || *later == true;
        earlier == later || (!is_added && comparison.check(earlier, later, false).is_ok())
    };
    let has_hidden_branch = |schema: &Value| {
        let branches = schema.get("anyOf").and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
        let mut indexed = branches.iter().enumerate();
        indexed.any(|(index, later)| branches.iter().take(index).any(|earlier| accepts(earlier, later)))
    };
    find_paths(root, &has_hidden_branch).into_iter().next()
}

/// Returns the paths of the fields whose schema, or that of their items or variants, satisfies `predicate`.
pub(super) fn find_paths(schema: &Value, predicate: &dyn Fn(&Value) -> bool) -> Vec<String> {
    let mut found: Vec<String> = predicate(schema).then(String::new).into_iter().collect();
    for (keyword, value) in schema.as_object().into_iter().flatten() {
        match (keyword.as_str(), value) {
            ("properties", Value::Object(fields)) => {
                for (name, field) in fields {
                    found.extend(find_paths(field, predicate).iter().map(|path| join_path(name, path)));
                }
            }
            (_, Value::Array(parts)) => found.extend(parts.iter().flat_map(|part| find_paths(part, predicate))),
            (_, part) => found.extend(find_paths(part, predicate)),
        }
    }
    found.sort_unstable();
    found.dedup();
    found
}

struct Comparison<'a> {
    reader: &'a Value,
    writer: &'a Value,
    strictness: Strictness,
    /// Pairs of definitions currently being compared. Assuming that they are compatible ends the recursion.
    in_progress: Vec<(*const Value, *const Value)>,
}

type CheckResult = Result<(), String>;

impl Comparison<'_> {
    fn check(&mut self, reader: &Value, writer: &Value, is_root: bool) -> CheckResult {
        let resolved_reader = resolve_ref(self.reader, reader);
        let resolved_writer = resolve_ref(self.writer, writer);
        if !std::ptr::eq(resolved_reader, reader) || !std::ptr::eq(resolved_writer, writer) {
            let pair = (std::ptr::from_ref(resolved_reader), std::ptr::from_ref(resolved_writer));
            if self.in_progress.contains(&pair) {
                return Ok(());
            }
            self.in_progress.push(pair);
            let result = self.check_resolved(resolved_reader, resolved_writer, is_root);
            self.in_progress.pop();
            return result;
        }
        self.check_resolved(reader, writer, is_root)
    }

    fn check_resolved(&mut self, reader: &Value, writer: &Value, is_root: bool) -> CheckResult {
        let (reader_keywords, writer_keywords) = match (reader, writer) {
            (Value::Bool(true), _) | (_, Value::Bool(false)) => return Ok(()),
            (Value::Object(reader_keywords), _) if reader_keywords.is_empty() => return Ok(()),
            (Value::Object(reader_keywords), Value::Object(writer_keywords)) => (reader_keywords, writer_keywords),
            _ => return Err(String::new()),
        };
        if reader == writer && !contains_ref(writer) {
            return Ok(());
        }
        if let Some(branches) = only_branches(writer_keywords) {
            return branches.iter().try_for_each(|branch| self.check(reader, branch, is_root));
        }
        if let Some(Value::Array(types)) = writer_keywords.get("type") {
            return types.iter().try_for_each(|ty| self.check(reader, &narrow_to_type(writer_keywords, ty), is_root));
        }
        if let Some(branches) = only_branches(reader_keywords) {
            let mut result = Err(String::new());
            for branch in branches {
                result = self.check(branch, writer, is_root);
                if result.is_ok() {
                    return result;
                }
            }
            return if branches.len() == 1 { result } else { Err(String::new()) };
        }
        if writer_keywords.get("type").is_some_and(|ty| ty == "null") && allows_null(reader_keywords) {
            return Ok(());
        }
        reader_keywords
            .iter()
            .try_for_each(|(keyword, constraint)| self.check_keyword(keyword, constraint, writer_keywords))?;
        // These checks must run even if the reader has no `properties` keyword.
        self.check_properties(reader_keywords, writer_keywords, is_root)?;
        self.check_map_entries(reader_keywords, writer_keywords)
    }

    fn check_keyword(
        &mut self,
        keyword: &str,
        constraint: &Value,
        writer_keywords: &Map<String, Value>,
    ) -> CheckResult {
        let actual = writer_keywords.get(keyword);
        let is_satisfied = match keyword {
            "type" => actual.is_some_and(|ty| allows_type(constraint, ty)),
            "enum" => {
                actual.and_then(Value::as_array).is_some_and(|all| all.iter().all(|one| contains(constraint, one)))
            }
            "format" => actual.is_some_and(|format| format == constraint || is_wider(constraint, format)),
            "minimum" | "exclusiveMinimum" | "minLength" | "minItems" | "minProperties" => {
                number(actual) >= number(Some(constraint)) && actual.is_some()
            }
            "maximum" | "exclusiveMaximum" | "maxLength" | "maxItems" | "maxProperties" => {
                number(actual) <= number(Some(constraint)) && actual.is_some()
            }
            // Sets accept duplicates when deserializing. Properties and map entries are checked separately.
            "uniqueItems" | "$defs" | "properties" | "additionalProperties" | "patternProperties" | ADDED_FIELDS => {
                true
            }
            "pattern" => actual == Some(constraint) || (is_decimal(constraint) && actual.is_some_and(is_decimal)),
            "required" => {
                let missing = constraint.as_array().into_iter().flatten().find(|name| !contains_in(actual, name));
                return missing.map_or(Ok(()), |name| Err(name.as_str().unwrap_or_default().to_owned()));
            }
            "items" => {
                return actual
                    .map_or(Err("[]".into()), |items| prefix_path("[]", self.check(constraint, items, false)));
            }
            "prefixItems" => {
                let (Some(constraints), Some(Value::Array(items))) = (constraint.as_array(), actual) else {
                    return Err(String::new());
                };
                constraints.len() == items.len()
                    && constraints
                        .iter()
                        .zip(items)
                        .all(|(constraint, item)| self.check(constraint, item, false).is_ok())
            }
            // A flattened enum. The reader may have additional variants.
            "oneOf" | "anyOf" => actual.and_then(Value::as_array).is_some_and(|writer_branches| {
                let reader_branches = constraint.as_array();
                writer_branches.iter().all(|one| {
                    reader_branches.into_iter().flatten().any(|branch| self.check(branch, one, false).is_ok())
                })
            }),
            _ => actual == Some(constraint),
        };
        if is_satisfied { Ok(()) } else { Err(String::new()) }
    }

    fn check_properties(
        &mut self,
        reader_keywords: &Map<String, Value>,
        writer_keywords: &Map<String, Value>,
        is_root: bool,
    ) -> CheckResult {
        let reader_fields = properties(reader_keywords);
        let writer_fields = properties(writer_keywords);
        for (name, writer) in writer_fields.into_iter().flatten() {
            match reader_fields.and_then(|fields| fields.get(name)) {
                Some(reader) => prefix_path(name, self.check(reader, writer, false))?,
                None if self.strictness == Strictness::Lossless
                    && !reader_keywords.contains_key("additionalProperties") =>
                {
                    return Err(name.clone());
                }
                // This is the form of `deny_unknown_fields` next to a flattened enum.
                None if reader_keywords.get("unevaluatedProperties") == Some(&Value::Bool(false)) => {
                    return Err(name.clone());
                }
                None => {}
            }
        }
        // The fields of a flattened enum are in branches next to `properties`.
        let has_branches = ["allOf", "anyOf", "oneOf"]
            .iter()
            .any(|combinator| writer_keywords.contains_key(*combinator) && !reader_keywords.contains_key(*combinator));
        let is_object = writer_keywords.get("type").is_none_or(|ty| ty == "object");
        let allows_extra = reader_keywords
            .get("additionalProperties")
            .map_or(self.strictness != Strictness::Lossless, |constraint| *constraint != false);
        if has_branches && is_object && !allows_extra {
            return Err(String::new());
        }
        let was_written = |name: &&String| writer_fields.is_some_and(|fields| fields.contains_key(*name));
        let reader_only = reader_fields.into_iter().flat_map(Map::keys).find(|name| !was_written(name));
        // A new field would take its key away from a flattened map.
        let is_map = |keywords: &Map<String, Value>| {
            let mut values =
                ["additionalProperties", "unevaluatedProperties"].into_iter().filter_map(|key| keywords.get(key));
            values.any(|schema| *schema != false)
        };
        let is_closed = is_root || (is_map(writer_keywords) && is_map(reader_keywords));
        let rejects_reader_only =
            self.strictness == Strictness::Additive || (is_closed && self.strictness == Strictness::Lossless);
        match reader_only {
            Some(name) if rejects_reader_only => Err(name.clone()),
            _ => Ok(()),
        }
    }

    /// Checks `additionalProperties` and `patternProperties`, which describe maps and `deny_unknown_fields`.
    fn check_map_entries(
        &mut self,
        reader_keywords: &Map<String, Value>,
        writer_keywords: &Map<String, Value>,
    ) -> CheckResult {
        let constraint = reader_keywords.get("additionalProperties");
        if let Some(constraint) = constraint {
            for (name, writer) in properties(writer_keywords).into_iter().flatten() {
                if properties(reader_keywords).is_none_or(|fields| !fields.contains_key(name)) {
                    prefix_path(name, self.check(constraint, writer, false))?;
                }
            }
        }
        let patterns =
            |schema: &Map<String, Value>| schema.get("patternProperties").and_then(Value::as_object).cloned();
        let reader_patterns = patterns(reader_keywords).unwrap_or_default();
        let writer_patterns = patterns(writer_keywords).unwrap_or_default();
        let by_name = writer_keywords.get("additionalProperties").filter(|schema| **schema != Value::Bool(false));
        let entries = by_name.map(|schema| (None, schema)).into_iter();
        for (pattern, writer) in entries.chain(writer_patterns.iter().map(|(pattern, schema)| (Some(pattern), schema)))
        {
            let constraints = pattern.and_then(|pattern| reader_patterns.get(pattern)).or(constraint);
            match constraints {
                Some(constraint) => prefix_path("*", self.check(constraint, writer, false))?,
                None if self.strictness == Strictness::Lossless => return Err("*".into()),
                // A map key may equal the name of one of the reader's fields.
                None => {
                    for (name, reader) in properties(reader_keywords).into_iter().flatten() {
                        prefix_path(name, self.check(reader, writer, false))?;
                    }
                }
            }
        }
        Ok(())
    }
}

fn prefix_path(name: &str, result: CheckResult) -> CheckResult {
    result.map_err(|path| join_path(name, &path))
}

/// Follows `$ref`s within `root`. Returns `schema` itself if it is not a resolvable reference.
pub(super) fn resolve_ref<'v>(root: &'v Value, mut schema: &'v Value) -> &'v Value {
    // A manually edited lock file may contain a reference cycle.
    for _ in 0..32 {
        let Some(pointer) = schema.get("$ref").and_then(Value::as_str).and_then(|pointer| pointer.strip_prefix('#'))
        else {
            break;
        };
        let Some(found) = root.pointer(pointer) else { break };
        schema = found;
    }
    schema
}

/// Returns whether `schema` contains a `$ref`. Equal references may resolve differently in two documents.
fn contains_ref(schema: &Value) -> bool {
    match schema {
        Value::Array(items) => items.iter().any(contains_ref),
        Value::Object(keywords) => keywords.contains_key("$ref") || keywords.values().any(contains_ref),
        _ => false,
    }
}

/// Returns the `oneOf` or `anyOf` branches of a schema that has no other constraints.
fn only_branches(schema: &Map<String, Value>) -> Option<&Vec<Value>> {
    let keyword_count = schema.keys().filter(|keyword| *keyword != "$defs").count();
    let branches = schema.get("oneOf").or_else(|| schema.get("anyOf"))?;
    if keyword_count == 1 { branches.as_array() } else { None }
}

/// Restricts a schema with several types to the type `ty`.
pub(super) fn narrow_to_type(schema: &Map<String, Value>, ty: &Value) -> Value {
    let mut narrowed = schema.clone();
    if let Some(Value::Array(allowed)) = narrowed.get_mut("enum") {
        allowed.retain(|value| value.is_null() == (ty == "null"));
    }
    if ty == "null" {
        narrowed.retain(|keyword, _| keyword == "enum");
    }
    narrowed.insert("type".into(), ty.clone());
    Value::Object(narrowed)
}

fn allows_null(schema: &Map<String, Value>) -> bool {
    let null = Value::from("null");
    schema.get("type").is_some_and(|types| *types == null || contains(types, &null))
        && schema.get("enum").is_none_or(|allowed| contains(allowed, &Value::Null))
}

/// Returns whether `pattern` is one that schemars uses for decimals. It differs between the two contracts.
fn is_decimal(pattern: &Value) -> bool {
    let pattern = pattern.as_str().unwrap_or_default().replace("[0-9]", r"\d");
    pattern == r"^-?\d+(\.\d+)?$" || pattern == r"^-?\d+(\.\d+)?([eE]\d+)?$"
}

fn properties(schema: &Map<String, Value>) -> Option<&Map<String, Value>> {
    schema.get("properties").and_then(Value::as_object)
}

fn contains(list: &Value, value: &Value) -> bool {
    list.as_array().is_some_and(|all| all.contains(value))
}

fn contains_in(list: Option<&Value>, value: &Value) -> bool {
    list.is_some_and(|list| contains(list, value))
}

fn allows_type(allowed: &Value, ty: &Value) -> bool {
    allowed == ty
        || contains(allowed, ty)
        || (ty == "integer" && (allowed == "number" || contains(allowed, &"number".into())))
}

fn number(value: Option<&Value>) -> Option<f64> {
    value.and_then(Value::as_f64)
}

/// Returns whether the numeric format `wide` can represent every value of `narrow`.
pub(super) fn is_wider(wide: &Value, narrow: &Value) -> bool {
    let bits = |format: &Value| -> Option<(bool, u32)> {
        let format = format.as_str()?;
        let (is_signed, bits) = match format.strip_prefix("uint") {
            Some(bits) => (false, bits),
            None => (true, format.strip_prefix("int")?),
        };
        Some((is_signed, if bits.is_empty() { 64 } else { bits.parse().ok()? }))
    };
    match (bits(wide), bits(narrow)) {
        (Some((wide_signed, wide)), Some((narrow_signed, narrow))) if wide_signed == narrow_signed => wide >= narrow,
        (Some((true, wide)), Some((false, narrow))) => wide > narrow,
        _ => wide == "double" && narrow == "float",
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[track_caller]
    fn assert_lossless(reader: &Value, writer: &Value, path: Option<&str>) {
        assert_eq!(
            check_readable(reader, writer, Strictness::Lossless).err().as_deref(),
            path,
            "{reader} reads {writer}"
        );
    }

    fn object(fields: &Value, required: &[&str]) -> Value {
        json!({ "type": "object", "properties": fields, "required": required })
    }

    #[test]
    fn enum_may_gain_variants() {
        let schema = |names: &[&str]| object(&json!({ "side": { "type": "string", "enum": names } }), &["side"]);
        assert_lossless(&schema(&["L", "R"]), &schema(&["L"]), None);
        assert_lossless(&schema(&["L"]), &schema(&["L", "R"]), Some("side"));
        let nullable = object(&json!({ "side": { "type": ["null", "string"], "enum": ["L", "R", null] } }), &["side"]);
        assert_lossless(&nullable, &schema(&["L"]), None);
        assert_lossless(&schema(&["L", "R"]), &nullable, Some("side"));
        let with_data = json!({ "oneOf": [{ "type": "string", "enum": ["L", "R"] }, { "type": "object" }] });
        let nullable_with_data = json!({ "anyOf": [with_data, { "type": "null" }] });
        assert_lossless(&object(&json!({ "side": nullable_with_data }), &["side"]), &nullable, None);
    }

    #[test]
    fn lossless_rejects_dropped_and_added_fields() {
        let one = json!({ "a": { "type": "string" } });
        let two = json!({ "a": { "type": "string" }, "b": {} });
        assert_lossless(&object(&one, &["a"]), &object(&two, &["a"]), Some("b"));
        assert_lossless(&object(&two, &["a"]), &object(&one, &["a"]), Some("b"));
        let lenient = |reader: &Value, writer: &Value| check_readable(reader, writer, Strictness::Lenient).is_ok();
        assert!(lenient(&object(&one, &["a"]), &object(&two, &["a"])));
        assert!(lenient(&object(&two, &["a"]), &object(&one, &["a"])));
        assert!(!lenient(&object(&two, &["a", "b"]), &object(&one, &["a"])), "required field `b` is missing");
        let strict = json!({ "type": "object", "properties": one, "additionalProperties": false });
        assert!(!lenient(&strict, &object(&two, &["a"])));
        assert!(lenient(&strict, &object(&one, &["a"])));
    }

    #[test]
    fn lossless_rejects_dropping_all_fields_or_flattened_enum() {
        let text = json!({ "type": "string" });
        let none = json!({ "type": "object" });
        let city = object(&json!({ "city": text }), &["city"]);
        let nested = |schema: &Value| object(&json!({ "at": schema }), &["at"]);
        assert_lossless(&none, &city, Some("city"));
        assert_lossless(&nested(&none), &nested(&city), Some("at.city"));
        assert_eq!(check_readable(&none, &city, Strictness::Lenient), Ok(()));

        let card = object(&json!({ "kind": { "type": "string", "enum": ["Card"] } }), &["kind"]);
        let mut with_method = city.clone();
        if let Some(fields) = with_method.as_object_mut() {
            fields.insert("oneOf".into(), json!([card]));
        }
        assert_lossless(&nested(&city), &nested(&with_method), Some("at"));
        assert_lossless(&nested(&with_method), &nested(&with_method), None);
        let methods = |kinds: &[&str]| {
            let one = |kind: &&str| object(&json!({ "kind": { "type": "string", "enum": [kind] } }), &["kind"]);
            let branches: Vec<Value> = kinds.iter().map(one).collect();
            nested(&json!({ "type": "object", "properties": { "city": text }, "oneOf": branches }))
        };
        assert_lossless(&methods(&["Card", "Cash"]), &methods(&["Card"]), None);
        assert_lossless(&methods(&["Card"]), &methods(&["Card", "Cash"]), Some("at"));
        let map = json!({ "type": "object", "additionalProperties": text });
        assert_lossless(&map, &with_method, None);
        assert_eq!(check_readable(&city, &with_method, Strictness::Lenient), Ok(()));
    }

    #[test]
    fn numbers_may_widen() {
        let schema = |format: &str| json!({ "type": "integer", "format": format });
        for (wide, narrow) in [("int64", "int32"), ("int64", "uint32"), ("uint64", "uint8"), ("int64", "int")] {
            assert_lossless(&schema(wide), &schema(narrow), None);
        }
        for (narrow, wide) in [("int32", "int64"), ("int64", "uint64"), ("uint32", "int64")] {
            assert_lossless(&schema(narrow), &schema(wide), Some(""));
        }
        let bounded = |minimum: i64| json!({ "type": "integer", "minimum": minimum });
        assert_lossless(&bounded(0), &bounded(1), None);
        assert_lossless(&bounded(1), &bounded(0), Some(""));
        assert_lossless(&bounded(1), &schema("int64"), Some(""));
        assert_lossless(&json!({ "type": "number" }), &schema("int64"), None);
    }

    #[test]
    fn recursive_schemas_terminate() {
        let tree = |leaf: &str| {
            json!({ "type": "object", "required": [],
                "properties": { "leaf": { "type": leaf }, "branches": { "type": "array", "items": { "$ref": "#" } } } })
        };
        assert_lossless(&tree("number"), &tree("integer"), None);
        assert_lossless(&tree("integer"), &tree("number"), Some("leaf"));
    }

    #[test]
    fn patterns_must_be_equal() {
        let schema = |pattern: &str| json!({ "type": "string", "pattern": pattern });
        assert_lossless(&schema("a"), &schema("a"), None);
        assert_lossless(&schema("a"), &schema("b"), Some(""));
        assert_lossless(&json!({ "type": "string" }), &schema("b"), None);
    }

    #[test]
    fn lossless_rejects_dropped_map_entries() {
        let map = |schema: &Value| object(&json!({ "labels": schema }), &["labels"]);
        let texts = map(&json!({ "type": "object", "additionalProperties": { "type": "string" } }));
        let fixed = map(&json!({ "type": "object", "properties": { "colour": { "type": ["null", "string"] } } }));
        assert_lossless(&fixed, &texts, Some("labels.*"));
        assert_lossless(&texts, &texts, None);
        let by_number = json!({
            "type": "object",
            "patternProperties": { r"^\d+$": { "type": "integer" } },
            "additionalProperties": false,
        });
        assert_lossless(&texts, &map(&by_number), Some("labels.*"));
        assert_lossless(&map(&by_number), &map(&by_number), None);
        let numbers = map(&json!({ "type": "object", "additionalProperties": { "type": "number" } }));
        assert_lossless(&numbers, &map(&by_number), None);
        let lenient = check_readable(&fixed, &numbers, Strictness::Lenient);
        assert_eq!(lenient.err().as_deref(), Some("labels.colour"), "a map key may collide with a field name");
    }

    #[test]
    fn nullable_writer_requires_nullable_reader() {
        let nullable =
            |fields: &Value| json!({ "type": ["null", "object"], "properties": fields, "required": ["city"] });
        let schema = |names: &[&str]| nullable(&json!({ "city": { "type": "string", "enum": names } }));
        assert_lossless(&schema(&["a", "b"]), &schema(&["a"]), None);
        assert_lossless(&schema(&["a"]), &schema(&["a", "b"]), Some("city"));
        let number = |format: &str| json!({ "type": ["integer", "null"], "format": format });
        assert_lossless(&number("int64"), &number("int32"), None);
        assert_lossless(&json!({ "type": "integer", "format": "int64" }), &number("int32"), Some(""));
        let decimal = |pattern: &str| json!({ "type": "string", "pattern": pattern });
        assert_lossless(&decimal(r"^-?\d+(\.\d+)?([eE]\d+)?$"), &decimal(r"^-?\d+(\.\d+)?$"), None);
    }

    #[test]
    fn classifies_breaking_changes() {
        let text = json!({ "type": "string" });
        let between = |old: &Value, new: &Value| {
            let found = Compatibility::between(old, new, new);
            (found.breaks_consumers, found.breaks_producers)
        };
        let one = object(&json!({ "a": text }), &["a"]);
        assert_eq!(between(&one, &object(&json!({ "a": text, "b": text }), &["a"])), (false, false));
        assert_eq!(between(&one, &object(&json!({ "a": text, "b": text }), &["a", "b"])), (false, true));
        assert_eq!(between(&one, &object(&json!({}), &[])), (true, false));
        assert_eq!(between(&one, &object(&json!({ "b": text }), &["b"])), (true, true));
    }
}
