//! Whether all that one schema allows to be written is read by another.
//!
//! It says yes only where it can show it: what it does not know must be the same on both sides.

use serde_json::{Map, Value};

/// What counts as read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    /// Field by field: none is passed over, and at the top none is there that was never written.
    Faithful,
    /// As serde does it: a field that is not known is passed over, if that is not forbidden.
    Lenient,
}

/// `Err` names the place at which something may be written that is not read.
pub(super) fn reads(reader: &Value, writer: &Value, rule: Rule) -> Result<(), String> {
    let roots = (std::ptr::from_ref(reader), std::ptr::from_ref(writer));
    let mut comparison = Comparison { reader, writer, rule, assumed: vec![roots] };
    comparison.whole(reader, writer, true)
}

/// Whether both describe the same payloads. Definitions of types that contain each other may have another order.
pub(super) fn is_same(one: &Value, other: &Value) -> bool {
    one == other
        || (refers(one) && reads(one, other, Rule::Faithful).is_ok() && reads(other, one, Rule::Faithful).is_ok())
}

struct Comparison<'a> {
    reader: &'a Value,
    writer: &'a Value,
    rule: Rule,
    /// Pairs of definitions that are being compared: they hold if everything else does.
    assumed: Vec<(*const Value, *const Value)>,
}

type Read = Result<(), String>;

impl Comparison<'_> {
    fn whole(&mut self, reader: &Value, writer: &Value, is_top: bool) -> Read {
        let (of_reader, of_writer) = (follow(self.reader, reader), follow(self.writer, writer));
        if !std::ptr::eq(of_reader, reader) || !std::ptr::eq(of_writer, writer) {
            let pair = (std::ptr::from_ref(of_reader), std::ptr::from_ref(of_writer));
            if self.assumed.contains(&pair) {
                return Ok(());
            }
            self.assumed.push(pair);
            let read = self.plain(of_reader, of_writer, is_top);
            self.assumed.pop();
            return read;
        }
        self.plain(reader, writer, is_top)
    }

    fn plain(&mut self, reader: &Value, writer: &Value, is_top: bool) -> Read {
        let (known, written) = match (reader, writer) {
            (Value::Bool(true), _) | (_, Value::Bool(false)) => return Ok(()),
            (Value::Object(known), _) if known.is_empty() => return Ok(()),
            (Value::Object(known), Value::Object(written)) => (known, written),
            _ => return Err(String::new()),
        };
        if reader == writer && !refers(writer) {
            return Ok(());
        }
        if let Some(branches) = only_branches(written) {
            return branches.iter().try_for_each(|branch| self.whole(reader, branch, is_top));
        }
        if let Some(Value::Array(types)) = written.get("type") {
            return types.iter().try_for_each(|ty| self.whole(reader, &of_type(written, ty), is_top));
        }
        if let Some(branches) = only_branches(known) {
            let mut failed = Err(String::new());
            for branch in branches {
                failed = self.whole(branch, writer, is_top);
                if failed.is_ok() {
                    return failed;
                }
            }
            return if branches.len() == 1 { failed } else { Err(String::new()) };
        }
        if written.get("type").is_some_and(|ty| ty == "null") && takes_null(known) {
            return Ok(());
        }
        known.iter().try_for_each(|(keyword, limit)| self.keyword(keyword, limit, written))?;
        // Also where the reader has no fields any more.
        self.fields(known, written, is_top)?;
        self.entries(known, written)
    }

    fn keyword(&mut self, keyword: &str, limit: &Value, written: &Map<String, Value>) -> Read {
        let other = written.get(keyword);
        let is_read = match keyword {
            "type" => other.is_some_and(|ty| allows_type(limit, ty)),
            "enum" => other.and_then(Value::as_array).is_some_and(|all| all.iter().all(|one| contains(limit, one))),
            "format" => other.is_some_and(|format| format == limit || is_wider(limit, format)),
            "minimum" | "exclusiveMinimum" | "minLength" | "minItems" | "minProperties" => {
                number(other) >= number(Some(limit)) && other.is_some()
            }
            "maximum" | "exclusiveMaximum" | "maxLength" | "maxItems" | "maxProperties" => {
                number(other) <= number(Some(limit)) && other.is_some()
            }
            // A set takes what is there twice. Fields and entries are compared when all else is.
            "uniqueItems" | "$defs" | "properties" | "additionalProperties" | "patternProperties" => true,
            "pattern" => other == Some(limit) || (is_decimal(limit) && other.is_some_and(is_decimal)),
            "required" => {
                let missing = limit.as_array().into_iter().flatten().find(|name| !contains_in(other, name));
                return missing.map_or(Ok(()), |name| Err(name.as_str().unwrap_or_default().to_owned()));
            }
            "items" => return other.map_or(Err("[]".into()), |items| within("[]", self.whole(limit, items, false))),
            "prefixItems" => {
                let (Some(limits), Some(Value::Array(items))) = (limit.as_array(), other) else {
                    return Err(String::new());
                };
                limits.len() == items.len()
                    && limits.iter().zip(items).all(|(limit, item)| self.whole(limit, item, false).is_ok())
            }
            // What is flattened into the other fields: ours may have branches that were never written.
            "oneOf" | "anyOf" => other.and_then(Value::as_array).is_some_and(|written| {
                let known = limit.as_array();
                written.iter().all(|one| known.into_iter().flatten().any(|ours| self.whole(ours, one, false).is_ok()))
            }),
            _ => other == Some(limit),
        };
        if is_read { Ok(()) } else { Err(String::new()) }
    }

    fn fields(&mut self, known: &Map<String, Value>, written: &Map<String, Value>, is_top: bool) -> Read {
        let (of_reader, of_writer) = (properties(known), properties(written));
        for (name, writer) in of_writer.into_iter().flatten() {
            match of_reader.and_then(|fields| fields.get(name)) {
                Some(reader) => within(name, self.whole(reader, writer, false))?,
                None if self.rule == Rule::Faithful && !known.contains_key("additionalProperties") => {
                    return Err(name.clone());
                }
                None => {}
            }
        }
        // The fields of a flattened enum stand in branches beside the others.
        let has_branches =
            ["allOf", "anyOf", "oneOf"].iter().any(|of| written.contains_key(*of) && !known.contains_key(*of));
        let is_object = written.get("type").is_none_or(|ty| ty == "object");
        let takes_more = known.get("additionalProperties").map_or(self.rule == Rule::Lenient, |limit| *limit != false);
        if has_branches && is_object && !takes_more {
            return Err(String::new());
        }
        let was_written = |name: &&String| of_writer.is_some_and(|fields| fields.contains_key(*name));
        let invented = of_reader.into_iter().flat_map(Map::keys).find(|name| !was_written(name));
        match invented {
            Some(name) if is_top && self.rule == Rule::Faithful => Err(name.clone()),
            _ => Ok(()),
        }
    }

    /// What has no name of its own: the entries of a map, or fields that a struct refuses.
    fn entries(&mut self, known: &Map<String, Value>, written: &Map<String, Value>) -> Read {
        let limit = known.get("additionalProperties");
        if let Some(limit) = limit {
            for (name, writer) in properties(written).into_iter().flatten() {
                if properties(known).is_none_or(|fields| !fields.contains_key(name)) {
                    within(name, self.whole(limit, writer, false))?;
                }
            }
        }
        let patterns =
            |schema: &Map<String, Value>| schema.get("patternProperties").and_then(Value::as_object).cloned();
        let (of_reader, of_writer) = (patterns(known).unwrap_or_default(), patterns(written).unwrap_or_default());
        let by_name = written.get("additionalProperties").filter(|schema| **schema != Value::Bool(false));
        let entries = by_name.map(|schema| (None, schema)).into_iter();
        for (pattern, writer) in entries.chain(of_writer.iter().map(|(pattern, schema)| (Some(pattern), schema))) {
            let limits = pattern.and_then(|pattern| of_reader.get(pattern)).or(limit);
            match limits {
                Some(limit) => within("*", self.whole(limit, writer, false))?,
                None if self.rule == Rule::Faithful => return Err("*".into()),
                // An entry may be called like a field.
                None => {
                    for (name, reader) in properties(known).into_iter().flatten() {
                        within(name, self.whole(reader, writer, false))?;
                    }
                }
            }
        }
        Ok(())
    }
}

fn within(name: &str, read: Read) -> Read {
    read.map_err(|place| match place {
        place if place.is_empty() => name.to_owned(),
        place if place.starts_with('[') => format!("{name}{place}"),
        place => format!("{name}.{place}"),
    })
}

/// The definition behind a reference.
pub(super) fn follow<'v>(root: &'v Value, mut schema: &'v Value) -> &'v Value {
    // A file that was changed by hand may lead in a circle.
    for _ in 0..32 {
        let Some(to) = schema.get("$ref").and_then(Value::as_str).and_then(|to| to.strip_prefix('#')) else { break };
        let Some(found) = root.pointer(to) else { break };
        schema = found;
    }
    schema
}

/// Whether it leads to a definition, which the other side may define differently.
fn refers(schema: &Value) -> bool {
    match schema {
        Value::Array(items) => items.iter().any(refers),
        Value::Object(keywords) => keywords.contains_key("$ref") || keywords.values().any(refers),
        _ => false,
    }
}

/// The branches of a schema that says nothing else.
fn only_branches(schema: &Map<String, Value>) -> Option<&Vec<Value>> {
    let own = schema.keys().filter(|keyword| *keyword != "$defs").count();
    let branches = schema.get("oneOf").or_else(|| schema.get("anyOf"))?;
    if own == 1 { branches.as_array() } else { None }
}

/// What the schema says of one of its types.
pub(super) fn of_type(schema: &Map<String, Value>, ty: &Value) -> Value {
    let mut one = schema.clone();
    if let Some(Value::Array(allowed)) = one.get_mut("enum") {
        allowed.retain(|value| value.is_null() == (ty == "null"));
    }
    if ty == "null" {
        one.retain(|keyword, _| keyword == "enum");
    }
    one.insert("type".into(), ty.clone());
    Value::Object(one)
}

fn takes_null(schema: &Map<String, Value>) -> bool {
    let null = Value::from("null");
    schema.get("type").is_some_and(|types| *types == null || contains(types, &null))
        && schema.get("enum").is_none_or(|allowed| contains(allowed, &Value::Null))
}

/// `schemars` gives decimal numbers one pattern where they are written and another where they are read.
fn is_decimal(pattern: &Value) -> bool {
    pattern == r"^-?\d+(\.\d+)?$" || pattern == r"^-?\d+(\.\d+)?([eE]\d+)?$"
}

fn properties(schema: &Map<String, Value>) -> Option<&Map<String, Value>> {
    schema.get("properties").and_then(Value::as_object)
}

fn contains(list: &Value, one: &Value) -> bool {
    list.as_array().is_some_and(|all| all.contains(one))
}

fn contains_in(list: Option<&Value>, one: &Value) -> bool {
    list.is_some_and(|list| contains(list, one))
}

fn allows_type(known: &Value, ty: &Value) -> bool {
    known == ty || contains(known, ty) || (ty == "integer" && (known == "number" || contains(known, &"number".into())))
}

fn number(value: Option<&Value>) -> Option<f64> {
    value.and_then(Value::as_f64)
}

/// Whether each number of the one format is also of the other.
fn is_wider(wide: &Value, narrow: &Value) -> bool {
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
    fn faithful(reader: &Value, writer: &Value, place: Option<&str>) {
        assert_eq!(reads(reader, writer, Rule::Faithful).err().as_deref(), place, "{reader} reads {writer}");
    }

    fn object(fields: &Value, required: &[&str]) -> Value {
        json!({ "type": "object", "properties": fields, "required": required })
    }

    #[test]
    fn an_enum_that_gained_a_variant_reads_what_was_written_before() {
        let of = |names: &[&str]| object(&json!({ "side": { "type": "string", "enum": names } }), &["side"]);
        faithful(&of(&["L", "R"]), &of(&["L"]), None);
        faithful(&of(&["L"]), &of(&["L", "R"]), Some("side"));
        let perhaps = object(&json!({ "side": { "type": ["null", "string"], "enum": ["L", "R", null] } }), &["side"]);
        faithful(&perhaps, &of(&["L"]), None);
        faithful(&of(&["L", "R"]), &perhaps, Some("side"));
        let with_data = json!({ "oneOf": [{ "type": "string", "enum": ["L", "R"] }, { "type": "object" }] });
        let perhaps_with_data = json!({ "anyOf": [with_data, { "type": "null" }] });
        faithful(&object(&json!({ "side": perhaps_with_data }), &["side"]), &perhaps, None);
    }

    #[test]
    fn a_field_is_neither_passed_over_nor_invented() {
        let (one, two) = (json!({ "a": { "type": "string" } }), json!({ "a": { "type": "string" }, "b": {} }));
        faithful(&object(&one, &["a"]), &object(&two, &["a"]), Some("b"));
        faithful(&object(&two, &["a"]), &object(&one, &["a"]), Some("b"));
        let lenient = |reader: &Value, writer: &Value| reads(reader, writer, Rule::Lenient).is_ok();
        assert!(lenient(&object(&one, &["a"]), &object(&two, &["a"])));
        assert!(lenient(&object(&two, &["a"]), &object(&one, &["a"])));
        assert!(!lenient(&object(&two, &["a", "b"]), &object(&one, &["a"])), "it asks for a field never written");
        let strict = json!({ "type": "object", "properties": one, "additionalProperties": false });
        assert!(!lenient(&strict, &object(&two, &["a"])));
        assert!(lenient(&strict, &object(&one, &["a"])));
    }

    #[test]
    fn nor_are_all_fields_together_nor_those_of_a_flattened_enum() {
        let text = json!({ "type": "string" });
        let (none, city) = (json!({ "type": "object" }), object(&json!({ "city": text }), &["city"]));
        let within = |schema: &Value| object(&json!({ "at": schema }), &["at"]);
        faithful(&none, &city, Some("city"));
        faithful(&within(&none), &within(&city), Some("at.city"));
        assert_eq!(reads(&none, &city, Rule::Lenient), Ok(()));

        let card = object(&json!({ "kind": { "type": "string", "enum": ["Card"] } }), &["kind"]);
        let mut with_method = city.clone();
        if let Some(fields) = with_method.as_object_mut() {
            fields.insert("oneOf".into(), json!([card]));
        }
        faithful(&within(&city), &within(&with_method), Some("at"));
        faithful(&within(&with_method), &within(&with_method), None);
        let methods = |kinds: &[&str]| {
            let one = |kind: &&str| object(&json!({ "kind": { "type": "string", "enum": [kind] } }), &["kind"]);
            let of_each: Vec<Value> = kinds.iter().map(one).collect();
            within(&json!({ "type": "object", "properties": { "city": text }, "oneOf": of_each }))
        };
        faithful(&methods(&["Card", "Cash"]), &methods(&["Card"]), None);
        faithful(&methods(&["Card"]), &methods(&["Card", "Cash"]), Some("at"));
        let map = json!({ "type": "object", "additionalProperties": text });
        faithful(&map, &with_method, None);
        assert_eq!(reads(&city, &with_method, Rule::Lenient), Ok(()));
    }

    #[test]
    fn numbers_may_become_wider() {
        let of = |format: &str| json!({ "type": "integer", "format": format });
        for (wide, narrow) in [("int64", "int32"), ("int64", "uint32"), ("uint64", "uint8"), ("int64", "int")] {
            faithful(&of(wide), &of(narrow), None);
        }
        for (narrow, wide) in [("int32", "int64"), ("int64", "uint64"), ("uint32", "int64")] {
            faithful(&of(narrow), &of(wide), Some(""));
        }
        let bounded = |least: i64| json!({ "type": "integer", "minimum": least });
        faithful(&bounded(0), &bounded(1), None);
        faithful(&bounded(1), &bounded(0), Some(""));
        faithful(&bounded(1), &of("int64"), Some(""));
        faithful(&json!({ "type": "number" }), &of("int64"), None);
    }

    #[test]
    fn what_refers_to_itself_is_followed_once() {
        let tree = |leaf: &str| {
            json!({ "type": "object", "required": [],
                "properties": { "leaf": { "type": leaf }, "branches": { "type": "array", "items": { "$ref": "#" } } } })
        };
        faithful(&tree("number"), &tree("integer"), None);
        faithful(&tree("integer"), &tree("number"), Some("leaf"));
    }

    #[test]
    fn what_is_not_known_here_must_be_the_same() {
        let of = |pattern: &str| json!({ "type": "string", "pattern": pattern });
        faithful(&of("a"), &of("a"), None);
        faithful(&of("a"), &of("b"), Some(""));
        faithful(&json!({ "type": "string" }), &of("b"), None);
    }

    #[test]
    fn entries_of_a_map_are_not_passed_over() {
        let map = |schema: &Value| object(&json!({ "labels": schema }), &["labels"]);
        let texts = map(&json!({ "type": "object", "additionalProperties": { "type": "string" } }));
        let fixed = map(&json!({ "type": "object", "properties": { "colour": { "type": ["null", "string"] } } }));
        faithful(&fixed, &texts, Some("labels.*"));
        faithful(&texts, &texts, None);
        let by_number = json!({ "type": "object", "patternProperties": { r"^\d+$": { "type": "integer" } }, "additionalProperties": false });
        faithful(&texts, &map(&by_number), Some("labels.*"));
        faithful(&map(&by_number), &map(&by_number), None);
        let numbers = map(&json!({ "type": "object", "additionalProperties": { "type": "number" } }));
        faithful(&numbers, &map(&by_number), None);
        let lenient = reads(&fixed, &numbers, Rule::Lenient);
        assert_eq!(lenient.err().as_deref(), Some("labels.colour"), "an entry may have the name of a field");
    }

    #[test]
    fn what_may_be_null_is_read_where_null_may_be() {
        let perhaps =
            |fields: &Value| json!({ "type": ["null", "object"], "properties": fields, "required": ["city"] });
        let of = |names: &[&str]| perhaps(&json!({ "city": { "type": "string", "enum": names } }));
        faithful(&of(&["a", "b"]), &of(&["a"]), None);
        faithful(&of(&["a"]), &of(&["a", "b"]), Some("city"));
        let number = |format: &str| json!({ "type": ["integer", "null"], "format": format });
        faithful(&number("int64"), &number("int32"), None);
        faithful(&json!({ "type": "integer", "format": "int64" }), &number("int32"), Some(""));
        let decimal = |pattern: &str| json!({ "type": "string", "pattern": pattern });
        faithful(&decimal(r"^-?\d+(\.\d+)?([eE]\d+)?$"), &decimal(r"^-?\d+(\.\d+)?$"), None);
    }
}
