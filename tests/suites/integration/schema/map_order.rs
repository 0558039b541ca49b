//! Maps whose order a stored event would lose.

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
    hash::{BuildHasherDefault, DefaultHasher},
    marker::PhantomData,
};

use outbox_runtime::{
    event::EventDescriptor,
    prelude::*,
    schema::{LockError, SchemaLock},
};
use serde::de::{MapAccess, Visitor};
use serde_json::Value;
use uuid::Uuid;

use super::{LockDir, assert_contains, single_problem, values::revision};

fn check(lock: &SchemaLock, module: &str) -> Result<Vec<String>, LockError> {
    let part = format!("::schema::map_order::{module}::");
    lock.check_events(EventDescriptor::all().filter(|event| event.rust_path.contains(&part)))
}

/// Has the JSON and the schema of an `IndexMap`.
#[derive(Debug, JsonSchema)]
#[schemars(transparent)]
pub struct Ordered<K, V>(#[schemars(with = "BTreeMap<K, V>")] Vec<(K, V)>);

impl<K: Serialize, V: Serialize> Serialize for Ordered<K, V> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(key, value)| (key, value)))
    }
}

impl<'de, K: Deserialize<'de>, V: Deserialize<'de>> Deserialize<'de> for Ordered<K, V> {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Entries(PhantomData))
    }
}

struct Entries<K, V>(PhantomData<(K, V)>);

impl<'de, K: Deserialize<'de>, V: Deserialize<'de>> Visitor<'de> for Entries<K, V> {
    type Value = Ordered<K, V>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        std::iter::from_fn(|| map.next_entry().transpose()).collect::<Result<_, _>>().map(Ordered)
    }
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
pub enum Step {
    Dry,
    Wash,
}

revision!(ordered: #[event(type = "mapped", version = 1)] { steps: Ordered<String, u8> });
revision!(nested:
    #[event(type = "mapped", version = 1)]
    {
        by_id: Option<Ordered<Uuid, u8>>,
        by_number: Ordered<u32, u8>,
        by_step: Ordered<Step, u8>,
        plans: Vec<Plan>,
        #[serde(flatten)] extra: Ordered<String, u8>,
    }
    #[derive(Debug, Serialize, Deserialize, JsonSchema)]
    #[serde(tag = "kind")]
    pub enum Plan { Empty, Custom { steps: Ordered<String, u8> } }
);
revision!(unordered:
    #[event(type = "mapped", version = 1)]
    {
        hashed: HashMap<String, u8>,
        hashed_by_step: HashMap<Step, u8>,
        unseeded: HashMap<u32, u8, BuildHasherDefault<DefaultHasher>>,
        sorted: BTreeMap<u32, HashMap<Uuid, u8>>,
        list: Vec<(String, u8)>,
        json: Value,
        object: serde_json::Map<String, Value>,
    }
);

#[test]
fn ordered_map_fails_and_suggests_a_list() {
    for (module, fields) in [("ordered", "`steps`"), ("nested", "`.`, `by_id`, `by_number`, `by_step`, `plans.steps`")]
    {
        let text = single_problem(check(&LockDir::new().lock().add_missing(true), module));
        assert_contains(&text, &format!("has an ordered map at {fields}, but"));
        assert_contains(&text, "use a list");
    }
}

#[test]
fn other_maps_pass() {
    let locks = LockDir::new();
    check(&locks.lock().add_missing(true), "unordered").unwrap();
    assert!(check(&locks.lock(), "unordered").unwrap().is_empty());
}

#[test]
fn ordered_map_in_a_locked_version_fails_until_it_is_accepted() {
    let locks = LockDir::new();
    check(&locks.lock().accept("mapped"), "ordered").unwrap();
    assert!(check(&locks.lock(), "ordered").unwrap().is_empty());
    locks.replace("mapped.json", "\"x-ordered-maps\": [\n      \"steps\"\n    ],", "");
    assert_contains(&single_problem(check(&locks.lock(), "ordered")), "has an ordered map at `steps`");
}
