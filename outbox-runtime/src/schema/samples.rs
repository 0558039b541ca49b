//! Generation of the sample payloads of a version, which cover every variant, optional field and collection.
//!
//! A Rust type can be stricter than its schema, as with a map whose keys are UUIDs. The generator therefore starts from
//! a payload that decodes and varies one part at a time. It then combines the parts to keep the samples few.

use serde_json::{Map, Value, json};

use super::{
    candidates::{integer_range, number_candidates, string_candidates},
    compatibility::{narrow_to_type, resolve_ref},
};

/// Strings to try if a type rejects arbitrary text.
const WORDS: [&str; 16] = [
    "1",
    "01941f29-7c00-7000-8000-000000000001",
    "192.0.2.1",
    "2001:db8::1",
    "192.0.2.1:80",
    "[2001:db8::1]:80",
    "2026-01-02",
    "2026-01-02T03:04:05Z",
    "2026-01-02T03:04:05",
    "03:04:05",
    "ada@example.com",
    "https://example.com/",
    "1.2.3",
    "AbC1",
    "true",
    "a",
];
/// The smallest integer that an `f64` cannot represent.
const LARGE_INTEGER: i128 = (1 << 53) + 1;
const MAX_RECURSION: u32 = 4;

/// A payload that does not decode.
#[derive(Clone, Debug)]
pub(super) struct Rejection {
    pub(super) payload: Value,
    pub(super) reason: String,
}

/// A part of the schema for which no value decodes.
#[derive(Debug)]
pub(super) struct Gap {
    pub(super) path: String,
    pub(super) rejection: Rejection,
}

/// Decodes a payload that has the given value at one position.
type Decode<'a> = &'a dyn Fn(&Value) -> Result<(), Rejection>;
/// A schema without references and alternatives.
type Shape = Map<String, Value>;

/// Returns the samples for a schema that has not been normalized, and the parts that they do not cover.
///
/// Parts of `examples`, and of the examples in the schema, are used wherever generated values do not decode.
pub(super) fn generate(schema: &Value, examples: &[Value], decode: Decode<'_>) -> (Vec<Value>, Vec<Gap>) {
    let mut generator = Generator { root: schema, counter: 0, gaps: Vec::new() };
    let samples = generator.values(schema, examples, "", decode);
    (samples, generator.gaps)
}

struct Generator<'a> {
    root: &'a Value,
    /// Makes the values of different fields differ, so that swapping them is a visible change.
    counter: usize,
    gaps: Vec<Gap>,
}

/// A field, tuple element or map entry, and the values that it can have. `None` omits it.
struct Slot {
    key: String,
    values: Vec<Option<Value>>,
}

impl Generator<'_> {
    /// Returns values of `schema` that decode. The first ones have different variants.
    fn values(&mut self, schema: &Value, examples: &[Value], path: &str, decode: Decode<'_>) -> Vec<Value> {
        let mut lists = Vec::new();
        for shape in self.shapes(schema, 0) {
            let declared = shape.get("examples").and_then(Value::as_array).into_iter().flatten();
            let examples: Vec<_> = examples.iter().chain(declared).filter_map(|value| fit(&shape, value)).collect();
            let bases = match self.bases(&shape, &examples, decode) {
                Ok(bases) => bases,
                Err(rejection) => {
                    self.gaps.extend(rejection.map(|rejection| Gap { path: path.to_owned(), rejection }));
                    continue;
                }
            };
            lists.push(match type_of(&shape) {
                _ if shape.contains_key("const") || shape.contains_key("$ref") => bases,
                "object" => self.objects(&shape, &bases, &examples, path, decode),
                "array" if shape.contains_key("prefixItems") => self.objects(&shape, &bases, &examples, path, decode),
                "array" => self.arrays(&shape, bases, &examples, path, decode),
                _ => self.scalars(&shape, bases, decode),
            });
        }
        let longest = lists.iter().map(Vec::len).max().unwrap_or(0);
        distinct((0..longest).flat_map(|index| lists.iter().filter_map(move |list| list.get(index).cloned())))
    }

    /// Expands references and alternatives. A shape keeps its `$ref` as a mark of recursion.
    fn shapes(&self, schema: &Value, depth: u32) -> Vec<Shape> {
        let mut base = match schema {
            Value::Object(keywords) if depth <= MAX_RECURSION => keywords.clone(),
            Value::Bool(true) => Shape::new(),
            _ => return Vec::new(),
        };
        let mut parts = Vec::new();
        if base.contains_key("$ref") {
            parts.push(self.shapes(resolve_ref(self.root, schema), depth + 1));
        }
        for keyword in ["allOf", "oneOf", "anyOf"] {
            let Some(Value::Array(branches)) = base.remove(keyword) else { continue };
            let branches = branches.iter().map(|branch| self.shapes(branch, depth));
            if keyword == "allOf" { parts.extend(branches) } else { parts.push(branches.flatten().collect()) }
        }
        parts.push(match (base.remove("enum"), base.get("type")) {
            (Some(Value::Array(allowed)), _) => allowed
                .into_iter()
                .map(|only| merge(base.clone(), Shape::from_iter([("const".into(), only)])))
                .collect(),
            (_, Some(Value::Array(types))) => {
                types.iter().filter_map(|ty| narrow_to_type(&base, ty).as_object().cloned()).collect()
            }
            _ => vec![base],
        });
        let count = parts.iter().map(Vec::len).max().unwrap_or(0);
        let combine = |index| parts.iter().try_fold(Shape::new(), |all, part| Some(merge(all, cyclic(part, index)?)));
        (0..count).filter_map(combine).collect()
    }

    /// Returns the smallest value that decodes, if there is one, and the examples that do.
    fn bases(&self, shape: &Shape, examples: &[Value], decode: Decode<'_>) -> Result<Vec<Value>, Option<Rejection>> {
        let mut first = None;
        let mut decodes = |value: &Value| {
            let rejection = decode(value).err();
            let is_accepted = rejection.is_none();
            first = first.take().or(rejection);
            is_accepted
        };
        let smallest = WORDS.iter().filter_map(|word| self.smallest(shape, word, 0)).find(&mut decodes);
        let bases = distinct(smallest.into_iter().chain(examples.iter().filter(|value| decodes(value)).cloned()));
        if bases.is_empty() { Err(first) } else { Ok(bases) }
    }

    /// Returns a value without optional parts, in which all plain strings are `word`.
    fn smallest(&self, shape: &Shape, word: &str, depth: u32) -> Option<Value> {
        let depth = depth + u32::from(shape.contains_key("$ref"));
        let part = |schema: &Value| {
            let mut shapes = self.shapes(schema, depth);
            shapes.sort_by_key(|shape| type_of(shape) != "null");
            shapes.iter().find_map(|shape| {
                let mut examples = shape.get("examples").and_then(Value::as_array).into_iter().flatten();
                examples.find_map(|value| fit(shape, value)).or_else(|| self.smallest(shape, word, depth))
            })
        };
        if let Some(only) = shape.get("const") {
            return Some(only.clone());
        }
        match type_of(shape) {
            "object" => {
                let required = fields(shape).into_iter().filter(|(name, _)| is_required(shape, name));
                required.map(|(name, schema)| Some((name, part(schema)?))).collect::<Option<Shape>>().map(Value::from)
            }
            "array" if shape.contains_key("prefixItems") => {
                fields(shape).into_iter().map(|(_, schema)| part(schema)).collect()
            }
            "array" => (0..length(shape, "minItems").unwrap_or(0)).map(|_| part(shape.get("items")?)).collect(),
            "string" if !shape.contains_key("format") && !shape.contains_key("maxLength") => Some(word.into()),
            _ => scalar_candidates(shape, 0).into_iter().next(),
        }
    }

    fn scalars(&mut self, shape: &Shape, bases: Vec<Value>, decode: Decode<'_>) -> Vec<Value> {
        self.counter += 1;
        let candidates = scalar_candidates(shape, self.counter);
        let is_strict = candidates.first().is_none_or(|first| decode(first).is_err());
        let accepted = candidates.into_iter().filter(|value| decode(value).is_ok());
        distinct(bases.into_iter().filter(|_| is_strict).chain(accepted))
    }

    fn arrays(
        &mut self,
        shape: &Shape,
        bases: Vec<Value>,
        examples: &[Value],
        path: &str,
        decode: Decode<'_>,
    ) -> Vec<Value> {
        let (min, max) = (length(shape, "minItems").unwrap_or(0), length(shape, "maxItems").unwrap_or(usize::MAX));
        if max == 0 {
            return bases;
        }
        let alone = |item: &Value| Value::from(vec![item.clone(); min.max(1)]);
        // An example can have items that are only valid together.
        let candidates = |item: &Value| {
            let replaced: Vec<_> = bases.iter().filter_map(|base| with_slot(base, "0", Some(item))).collect();
            [alone(item)].into_iter().chain(replaced)
        };
        let examples: Vec<_> = examples.iter().filter_map(Value::as_array).flatten().cloned().collect();
        let schema = shape.get("items").unwrap_or(&Value::Bool(true));
        let decode_item = |item: &Value| first_decodable(candidates(item), decode).map(drop);
        let items = self.values(schema, &examples, &format!("{path}[]"), &decode_item);
        let is_set = shape.get("uniqueItems") == Some(&Value::Bool(true));
        let mut arrays = Vec::new();
        for (index, chunk) in items.chunks(min.max(2).min(max)).enumerate() {
            // A repeated item shows whether duplicates are kept.
            let size = (chunk.len() + usize::from(index == 0 && !is_set)).max(min).min(max);
            let array: Value = chunk.iter().chain(chunk.iter().rev()).cycle().take(size).cloned().collect();
            if decode(&array).is_ok() {
                arrays.push(array);
            } else {
                arrays.extend(chunk.iter().filter_map(|item| first_decodable(candidates(item), decode).ok()));
            }
        }
        if min == 0 && decode(&json!([])).is_ok() {
            arrays.insert(arrays.len().min(1), json!([]));
        }
        if arrays.is_empty() { bases } else { arrays }
    }

    /// Returns structs, maps or tuples.
    fn objects(
        &mut self,
        shape: &Shape,
        bases: &[Value],
        examples: &[Value],
        path: &str,
        decode: Decode<'_>,
    ) -> Vec<Value> {
        let place = |key: &str, value: Option<&Value>| {
            first_decodable(bases.iter().filter_map(|base| with_slot(base, key, value)), decode)
        };
        let mut parts: Vec<_> = fields(shape).into_iter().map(|(key, schema)| (key.clone(), key, schema)).collect();
        if let Some(schema) = map_values(shape) {
            let key = self.map_key(shape, schema, examples, &|key, value| place(key, Some(value)).map(drop));
            parts.push(("*".into(), key, schema));
        }
        let mut slots = Vec::new();
        for (name, key, schema) in parts {
            let path = if path.is_empty() { name } else { format!("{path}.{name}") };
            let examples: Vec<_> = examples.iter().filter_map(|example| slot(example, &key)).cloned().collect();
            let values = self.values(schema, &examples, &path, &|value| place(&key, Some(value)).map(drop));
            let mut values: Vec<_> = values.into_iter().map(Some).collect();
            if type_of(shape) == "object" && !is_required(shape, &key) {
                match place(&key, None) {
                    Ok(_) => values.insert(values.len().min(1), None),
                    Err(rejection) if rejection.reason.contains("missing field") => {
                        self.gaps.push(Gap { path, rejection });
                    }
                    Err(_) => {}
                }
            }
            slots.extend((!values.is_empty()).then_some(Slot { key, values }));
        }
        let Some(base) = bases.first() else { return Vec::new() };
        let mut objects: Vec<_> = combinations(base, &slots).filter(|object| decode(object).is_ok()).collect();
        // Some values are not valid together.
        for Slot { key, values } in &slots {
            for value in values {
                if !objects.iter().any(|object| slot(object, key) == value.as_ref()) {
                    objects.extend(place(key, value.as_ref()));
                }
            }
        }
        if objects.is_empty() { bases.to_vec() } else { distinct(objects) }
    }

    /// Returns a key with which a map entry decodes or, if there is none, the most obvious key.
    fn map_key(
        &self,
        shape: &Shape,
        schema: &Value,
        examples: &[Value],
        decode: &dyn Fn(&str, &Value) -> Result<(), Rejection>,
    ) -> String {
        let shapes = self.shapes(schema, 0);
        let rejection_of = |key: &str| {
            let examples: Vec<_> = examples.iter().filter_map(|example| example.get(key)).cloned().collect();
            let results = shapes.iter().map(|shape| self.bases(shape, &examples, &|value| decode(key, value)).err());
            results.collect::<Option<Vec<_>>>()?.into_iter().flatten().next()
        };
        let has_integer_keys = shape.contains_key("patternProperties");
        // The schema omits the size of integer keys, so the largest one is locked.
        let limits = [64, 63, 32, 31, 16, 15, 8, 7].map(|bits| ((1_u128 << bits) - 1).to_string());
        if let Some(largest) = limits.into_iter().find(|key| has_integer_keys && rejection_of(key).is_none()) {
            return largest;
        }
        let obvious = if has_integer_keys { "1" } else { "Key" };
        let Some(Rejection { reason, .. }) = rejection_of(obvious) else { return obvious.to_owned() };
        let from_examples = examples.iter().filter_map(Value::as_object).flat_map(Map::keys).map(String::as_str);
        // Serde's error lists the variants of an enum.
        let mut keys = from_examples.chain(reason.split('`').skip(1).step_by(2)).chain(WORDS);
        let is_field = |key: &str| shape.get("properties").is_some_and(|fields| fields.get(key).is_some());
        keys.find(|key| !is_field(key) && rejection_of(key).is_none()).unwrap_or(obvious).to_owned()
    }
}

/// Returns objects that contain every value of every slot. For any two slots, one of them has the first value of one
/// slot and the second value of the other.
fn combinations<'a>(base: &'a Value, slots: &'a [Slot]) -> impl Iterator<Item = Value> + 'a {
    let build = move |choose: &dyn Fn(usize) -> usize| {
        slots.iter().enumerate().try_fold(base.clone(), |object, (position, Slot { key, values })| {
            with_slot(&object, key, cyclic(values, choose(position))?.as_ref())
        })
    };
    let longest = slots.iter().map(|slot| slot.values.len()).max().unwrap_or(0);
    let bits = (0..usize::BITS).take_while(move |bit| slots.len() > 1 << bit);
    let mixed = bits.filter_map(move |bit| build(&|position| (position >> bit) & 1));
    (0..longest).filter_map(move |index| build(&|_| index)).chain(mixed)
}

/// Returns values of a scalar type. The first is different for each `counter`, if the type allows it.
fn scalar_candidates(shape: &Shape, counter: usize) -> Vec<Value> {
    let number = u16::try_from(counter).unwrap_or(u16::MAX);
    match type_of(shape) {
        "null" => vec![Value::Null],
        "boolean" => vec![true.into(), false.into()],
        "integer" => {
            let (low, high) = integer_range(shape);
            let numbers = [i128::from(number) + 1, 0, LARGE_INTEGER, -7].map(|number| number.min(high).max(low));
            distinct(numbers.into_iter().filter_map(serde_json::Number::from_i128).map(Value::Number))
        }
        "number" => {
            let numbers = number_candidates(shape, &[f64::from(number) + 0.5, 0.0, -2.25, 19.99]);
            numbers.into_iter().take(4).map(Value::from).collect()
        }
        "string" if shape.contains_key("pattern") => vec![format!("{number}.25").into(), "0".into(), "19.995".into()],
        "string" => {
            let texts = string_candidates(shape, &[&format!("Text {number}"), "", " Größe, a;b "]);
            distinct(texts.into_iter().map(Value::from))
        }
        _ => vec![format!("Text {number}").into(), Value::Null, json!({ "Key": [number] })],
    }
}

/// Returns `example` without unknown fields, or `None` if it belongs to another variant.
fn fit(shape: &Shape, example: &Value) -> Option<Value> {
    let is_allowed = |schema: Option<&Value>, value: &Value| schema.is_none_or(|only| only == value);
    match (type_of(shape), example) {
        _ if shape.contains_key("const") => is_allowed(shape.get("const"), example).then(|| example.clone()),
        ("object", Value::Object(entries)) => {
            let fields = fields(shape);
            let matches = fields.iter().all(|(name, schema)| match entries.get(name) {
                Some(value) => is_allowed(schema.get("const"), value),
                None => !is_required(shape, name),
            });
            let mut entries = entries.clone();
            entries.retain(|key, _| map_values(shape).is_some() || fields.iter().any(|(name, _)| name == key));
            matches.then(|| entries.into())
        }
        ("", _)
        | ("array", Value::Array(_))
        | ("string", Value::String(_))
        | ("integer" | "number", Value::Number(_)) => Some(example.clone()),
        _ => None,
    }
}

fn merge(mut all: Shape, more: Shape) -> Shape {
    for (keyword, value) in more {
        match (all.get_mut(&keyword), value) {
            (Some(Value::Object(known)), Value::Object(more)) if keyword == "properties" => known.extend(more),
            (Some(Value::Array(known)), Value::Array(more)) if keyword != "const" => known.extend(more),
            (_, value) => drop(all.insert(keyword, value)),
        }
    }
    all
}

fn type_of(shape: &Shape) -> &str {
    shape.get("type").and_then(Value::as_str).unwrap_or_default()
}

fn length(shape: &Shape, keyword: &str) -> Option<usize> {
    shape.get(keyword)?.as_u64()?.try_into().ok()
}

fn is_required(shape: &Shape, name: &str) -> bool {
    shape.get("required").and_then(Value::as_array).is_some_and(|names| names.iter().any(|required| required == name))
}

/// Returns the fields of a struct by name, or the elements of a tuple by index.
fn fields(shape: &Shape) -> Vec<(String, &Value)> {
    if let Some(Value::Array(items)) = shape.get("prefixItems") {
        return items.iter().enumerate().map(|(index, schema)| (index.to_string(), schema)).collect();
    }
    let properties = shape.get("properties").and_then(Value::as_object).into_iter().flatten();
    let mut fields: Vec<_> = properties.map(|(name, schema)| (name.clone(), schema)).collect();
    fields.sort_by(|(one, _), (other, _)| one.cmp(other));
    fields
}

pub(super) fn map_values(shape: &Shape) -> Option<&Value> {
    let by_pattern = shape.get("patternProperties").and_then(Value::as_object).and_then(|all| all.values().next());
    let mut by_name = ["additionalProperties", "unevaluatedProperties"].into_iter().filter_map(|name| shape.get(name));
    by_pattern.or_else(|| by_name.find(|schema| **schema != false))
}

fn slot<'v>(parent: &'v Value, key: &str) -> Option<&'v Value> {
    if parent.is_array() { parent.get(key.parse::<usize>().ok()?) } else { parent.get(key) }
}

fn with_slot(parent: &Value, key: &str, value: Option<&Value>) -> Option<Value> {
    let mut parent = parent.clone();
    match (&mut parent, value) {
        (Value::Object(entries), Some(value)) => drop(entries.insert(key.to_owned(), value.clone())),
        (Value::Object(entries), None) => drop(entries.remove(key)),
        (items, value) => items.get_mut(key.parse::<usize>().ok()?)?.clone_from(value?),
    }
    Some(parent)
}

/// Returns the first candidate that decodes, or the reason why the first one does not.
fn first_decodable(candidates: impl Iterator<Item = Value>, decode: Decode<'_>) -> Result<Value, Rejection> {
    let mut first = None;
    for candidate in candidates {
        match decode(&candidate) {
            Ok(()) => return Ok(candidate),
            Err(rejection) => first = first.or(Some(rejection)),
        }
    }
    Err(first.unwrap_or(Rejection { payload: Value::Null, reason: "no payload can contain this value".into() }))
}

fn cyclic<T: Clone>(items: &[T], index: usize) -> Option<T> {
    items.get(index.checked_rem(items.len())?).cloned()
}

pub(super) fn distinct(values: impl IntoIterator<Item = Value>) -> Vec<Value> {
    let mut kept = Vec::new();
    for value in values {
        if !kept.contains(&value) {
            kept.push(value);
        }
    }
    kept
}
