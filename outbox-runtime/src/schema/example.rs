//! Payloads that a schema allows: one that is the same every time, or any.

use fastrand::Rng;
use serde_json::{Map, Number, Value, json};

use super::reads::{follow, of_type};

/// How often a payload may contain itself.
const DEEP: u32 = 3;

/// The payload that is locked beside a schema when the user gives none. `None`: the schema allows none that ends.
pub(super) fn example(schema: &Value) -> Option<Value> {
    Maker { root: schema, rng: None, has_entries: true }.value(schema, 0)
}

/// The same with empty maps: a schema does not tell what a key looks like.
pub(super) fn example_without_entries(schema: &Value) -> Option<Value> {
    Maker { root: schema, rng: None, has_entries: false }.value(schema, 0)
}

/// The payload without one of the fields that may be left out, for each of them.
pub(super) fn omissions(schema: &Value, payload: &Value) -> Vec<Value> {
    let mut places = Vec::new();
    optional(schema, schema, payload, &mut Vec::new(), &mut places);
    let without = |(inside, field): (Vec<String>, String)| {
        let mut less = payload.clone();
        let object = inside.iter().try_fold(&mut less, |value, step| match value {
            Value::Array(items) => items.first_mut(),
            value => value.get_mut(step),
        });
        object?.as_object_mut()?.remove(&field);
        Some(less)
    };
    places.into_iter().filter_map(without).collect()
}

fn optional(
    root: &Value,
    schema: &Value,
    payload: &Value,
    inside: &mut Vec<String>,
    places: &mut Vec<(Vec<String>, String)>,
) {
    let schema = follow(root, schema);
    let required = schema.get("required").and_then(Value::as_array);
    match payload {
        Value::Object(fields) => {
            for (name, value) in fields {
                let Some(field) = schema.get("properties").and_then(|fields| fields.get(name)) else { continue };
                if required.is_none_or(|names| names.iter().all(|required| required != name)) {
                    places.push((inside.clone(), name.clone()));
                }
                inside.push(name.clone());
                optional(root, field, value, inside, places);
                inside.pop();
            }
        }
        Value::Array(items) => {
            if let (Some(schema), Some(first)) = (schema.get("items"), items.first()) {
                inside.push("0".into());
                optional(root, schema, first, inside, places);
                inside.pop();
            }
        }
        _ => {}
    }
}

/// Any payload, always the same for one seed.
pub(super) fn any(schema: &Value, seed: u64) -> Option<Value> {
    Maker { root: schema, rng: Some(Rng::with_seed(seed)), has_entries: true }.value(schema, 0)
}

struct Maker<'a> {
    root: &'a Value,
    rng: Option<Rng>,
    /// Maps are not empty.
    has_entries: bool,
}

impl Maker<'_> {
    /// Below `n`; without chance always the first.
    fn pick(&mut self, n: usize) -> usize {
        self.rng.as_mut().map_or(0, |rng| rng.usize(..n.max(1)))
    }

    fn one_of<T: Clone>(&mut self, all: &[T]) -> Option<T> {
        let at = self.pick(all.len());
        all.get(at).cloned()
    }

    fn value(&mut self, schema: &Value, depth: u32) -> Option<Value> {
        let found = follow(self.root, schema);
        let depth = if std::ptr::eq(found, schema) { depth } else { depth + 1 };
        let deepest = if self.rng.is_some() { DEEP } else { 0 };
        let keywords = match found {
            Value::Bool(false) => return None,
            _ if depth > deepest => return None,
            Value::Object(keywords) => keywords,
            _ => return self.anything(),
        };
        if let Some(Value::Array(allowed)) = keywords.get("enum") {
            let plain: Vec<Value> = allowed.iter().filter(|value| !value.is_null()).cloned().collect();
            return self.one_of(if self.rng.is_none() && !plain.is_empty() { &plain } else { allowed });
        }
        let own = match keywords.get("type") {
            Some(Value::Array(types)) => {
                let mut types = types.clone();
                // Without chance the value that says more.
                types.sort_by_key(|ty| ty == "null");
                let ty = self.one_of(&types)?;
                return self.value(&of_type(keywords, &ty), depth);
            }
            Some(Value::String(ty)) => Some(self.typed(ty, keywords, depth)?),
            _ => None,
        };
        self.with_branches(own, keywords, depth)
    }

    /// Branches beside a type add their fields: that is how a flattened enum looks.
    fn with_branches(&mut self, own: Option<Value>, keywords: &Map<String, Value>, depth: u32) -> Option<Value> {
        let mut made = own;
        let mut add = |value: Value| match (&mut made, value) {
            (Some(Value::Object(fields)), Value::Object(more)) => fields.extend(more),
            // A branch that asks for nothing: the fields stay as they are.
            (Some(Value::Object(_)), _) => {}
            (made, value) => *made = Some(value),
        };
        for branching in ["oneOf", "anyOf"] {
            let Some(Value::Array(branches)) = keywords.get(branching) else { continue };
            let first = self.pick(branches.len());
            let (before, after) = branches.split_at_checked(first)?;
            // Those that contain themselves too often come to nothing.
            let mut in_turn = after.iter().chain(before);
            add(in_turn.find_map(|branch| self.value(branch, depth))?);
        }
        for part in keywords.get("allOf").and_then(Value::as_array).into_iter().flatten() {
            add(self.value(part, depth)?);
        }
        match made {
            None => self.anything(),
            made => made,
        }
    }

    fn typed(&mut self, ty: &str, keywords: &Map<String, Value>, depth: u32) -> Option<Value> {
        Some(match ty {
            "null" => Value::Null,
            "boolean" => (self.pick(2) == 0).into(),
            "integer" => self.integer(keywords),
            "number" => self.number(keywords)?.into(),
            "string" => self.text(keywords)?.into(),
            "array" => return self.array(keywords, depth),
            _ => return self.object(keywords, depth),
        })
    }

    fn number(&mut self, keywords: &Map<String, Value>) -> Option<f64> {
        let limit = |keyword| keywords.get(keyword).and_then(Value::as_f64);
        let low = limit("minimum").or(limit("exclusiveMinimum")).unwrap_or(f64::MIN);
        let high = limit("maximum").or(limit("exclusiveMaximum")).unwrap_or(f64::MAX);
        let allowed = |number: &f64| {
            (low..=high).contains(number)
                && limit("exclusiveMinimum") != Some(*number)
                && limit("exclusiveMaximum") != Some(*number)
        };
        let usual = [1.5, 0.0, -2.25, 1e9, 0.1, low, high, f64::midpoint(low, high)];
        self.one_of(&usual.into_iter().filter(allowed).collect::<Vec<_>>())
    }

    fn integer(&mut self, keywords: &Map<String, Value>) -> Value {
        let format = keywords.get("format").and_then(Value::as_str).unwrap_or_default();
        // Wider numbers than those of 64 bits are not stored.
        let (low, high): (i128, i128) = match format {
            "int8" => (i8::MIN.into(), i8::MAX.into()),
            "int16" => (i16::MIN.into(), i16::MAX.into()),
            "int32" => (i32::MIN.into(), i32::MAX.into()),
            "uint8" => (0, u8::MAX.into()),
            "uint16" => (0, u16::MAX.into()),
            "uint32" => (0, u32::MAX.into()),
            "uint" | "uint64" | "uint128" => (0, u64::MAX.into()),
            _ => (i64::MIN.into(), i64::MAX.into()),
        };
        let limit = |keyword| keywords.get(keyword).and_then(Value::as_number).and_then(Number::as_i128);
        let low = limit("minimum").or(limit("exclusiveMinimum").map(|least| least + 1)).map_or(low, |l| l.max(low));
        let high = limit("maximum").or(limit("exclusiveMaximum").map(|most| most - 1)).map_or(high, |h| h.min(high));
        let one = 1_i128.max(low).min(high);
        let any = self.rng.as_mut().map_or(one, |rng| rng.i128(low..=high.max(low)));
        let made = self.one_of(&[one, low, high, any]).unwrap_or(one);
        Number::from_i128(made).map_or(Value::Null, Value::Number)
    }

    fn text(&mut self, keywords: &Map<String, Value>) -> Option<String> {
        let of_format: &[&str] = match keywords.get("format").and_then(Value::as_str) {
            Some("uuid") => &["01941f29-7c00-7000-8000-000000000001", "00000000-0000-0000-0000-000000000000"],
            Some("date-time") => &["2026-01-02T03:04:05Z", "1969-12-31T23:59:59.999999+07:00"],
            Some("partial-date-time") => &["2026-01-02T03:04:05", "2026-12-31T00:00:00.000001"],
            Some("date") => &["2026-01-02", "2024-02-29"],
            Some("time" | "partial-time") => &["03:04:05", "23:59:59.5"],
            Some("ip" | "ipv4") => &["192.0.2.1", "0.0.0.0"],
            Some("ipv6") => &["2001:db8::1", "::"],
            Some("uri") => &["https://example.com/", "urn:isbn:0451450523"],
            Some("email") => &["ada@example.com"],
            Some("duration") => &["PT1S"],
            // Most are of numbers.
            _ if keywords.contains_key("pattern") => &["1"],
            _ => &[],
        };
        if !of_format.is_empty() {
            return self.one_of(of_format).map(str::to_owned);
        }
        let length = |keyword| keywords.get(keyword).and_then(Value::as_u64).and_then(|n| usize::try_from(n).ok());
        let text = self.one_of(&["text", "", " ", "Grüße, 世界 🦀", "1", "a\"b\\c\n", "null"])?;
        let padded = text.chars().chain(std::iter::repeat('x'));
        let long =
            text.chars().count().max(length("minLength").unwrap_or(0)).min(length("maxLength").unwrap_or(usize::MAX));
        Some(padded.take(long).collect())
    }

    fn array(&mut self, keywords: &Map<String, Value>, depth: u32) -> Option<Value> {
        let mut items = Vec::new();
        for item in keywords.get("prefixItems").and_then(Value::as_array).into_iter().flatten() {
            items.push(self.value(item, depth)?);
        }
        let length = |keyword| keywords.get(keyword).and_then(Value::as_u64).and_then(|n| usize::try_from(n).ok());
        let least = length("minItems").unwrap_or(0);
        let wanted = if self.rng.is_some() { self.pick(4) } else { 1 };
        let wanted = wanted.max(least).min(length("maxItems").unwrap_or(usize::MAX));
        let is_set = keywords.get("uniqueItems") == Some(&Value::Bool(true));
        if let Some(schema) = keywords.get("items").filter(|schema| **schema != Value::Bool(false)) {
            while items.len() < wanted {
                match self.value(schema, depth) {
                    Some(item) if is_set && items.contains(&item) => break,
                    Some(item) => items.push(item),
                    None => break,
                }
            }
        }
        (items.len() >= least).then_some(Value::Array(items))
    }

    fn object(&mut self, keywords: &Map<String, Value>, depth: u32) -> Option<Value> {
        let required = keywords.get("required").and_then(Value::as_array);
        let mut made = Map::new();
        for (name, schema) in keywords.get("properties").and_then(Value::as_object).into_iter().flatten() {
            let is_required = required.is_some_and(|names| names.iter().any(|required| required == name));
            if !is_required && self.pick(2) == 1 {
                continue;
            }
            match self.value(schema, depth) {
                Some(value) => {
                    made.insert(name.clone(), value);
                }
                None if is_required => return None,
                None => {}
            }
        }
        // The keys of a map. Patterns stand for whole numbers.
        let by_pattern = keywords.get("patternProperties").and_then(Value::as_object).and_then(|of| of.values().next());
        let by_name = keywords.get("additionalProperties").filter(|schema| schema.is_object());
        for (schema, keys) in [(by_name, ["key", "other key"]), (by_pattern, ["1", "2"])] {
            let Some(schema) = schema else { continue };
            let entries = if self.rng.is_some() { self.pick(3) } else { usize::from(self.has_entries) };
            for key in keys.into_iter().take(entries) {
                if let Some(value) = self.value(schema, depth) {
                    made.insert(key.into(), value);
                }
            }
        }
        Some(Value::Object(made))
    }

    fn anything(&mut self) -> Option<Value> {
        self.one_of(&[json!("text"), Value::Null, json!(1), json!([true]), json!({ "key": "value" })])
    }
}
