//! Locked values and redaction rules. `pairs/` covers changes to serde attributes.
#![allow(dead_code, reason = "the lock reads the fields")]

use std::collections::BTreeMap;

use outbox_runtime::{
    BoxError,
    event::EventDescriptor,
    prelude::*,
    schema::{LockError, SchemaLock},
};

use super::{LockDir, assert_contains, single_problem};

/// Declares one revision of an event.
macro_rules! revision {
    ($module:ident: $(#[$($attribute:tt)*])* { $($fields:tt)* } $($item:item)*) => {
        mod $module {
            use super::*;
            #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
            $(#[$($attribute)*])*
            pub struct Event { $($fields)* }
            $($item)*
        }
    };
}
pub(super) use revision;

pub(super) fn check(lock: &SchemaLock, module: &str) -> Result<Vec<String>, LockError> {
    let part = format!("::schema::values::{module}::");
    lock.check_events(EventDescriptor::all().filter(|event| event.rust_path.contains(&part)))
}

fn add(locks: &LockDir, module: &str) -> Result<Vec<String>, LockError> {
    check(&locks.lock().add_missing(true), module)
}

/// Returns a directory in which the revisions have been locked in turn.
pub(super) fn locked(modules: &[&str]) -> LockDir {
    let locks = LockDir::new();
    for module in modules {
        add(&locks, module).unwrap_or_else(|error| panic!("{module}: {error}"));
        let notes = check(&locks.lock(), module).unwrap_or_else(|error| panic!("{module}: {error}"));
        assert!(notes.is_empty(), "{module}: {notes:?}");
    }
    locks
}

revision!(amount: #[event(type = "valued", version = 1)] { amount: u32 });
revision!(added_30: #[event(type = "valued", version = 2)] #[changed(in = 2, added(days = 30))] { amount: u32, days: u8 });
revision!(added_14: #[event(type = "valued", version = 2)] #[changed(in = 2, added(days = 14))] { amount: u32, days: u8 });
revision!(added_14_v3:
    #[event(type = "valued", version = 3)]
    #[changed(in = 2, added(days = 14))]
    #[changed(in = 3, renamed(amount => total))]
    { total: u32, days: u8 }
);
revision!(added_inr:
    #[event(type = "valued", version = 2)] #[changed(in = 2, added(unit = Unit::Inr))] { amount: u32, unit: Unit }
    #[derive(Debug, Serialize, Deserialize, JsonSchema)]
    pub enum Unit { Inr, Eur }
);
revision!(added_eur:
    #[event(type = "valued", version = 2)] #[changed(in = 2, added(unit = Unit::Eur))] { amount: u32, unit: Unit }
    use super::added_inr::Unit;
);
revision!(times_100:
    #[event(type = "valued", version = 2)] #[changed(in = 2, retyped(amount: u32), external)] { amount: u32 }
    #[upcaster]
    fn to_cents(old: EventV1, _: &EventContext) -> Result<EventV2, BoxError> {
        Ok(EventV2 { amount: old.amount.checked_mul(100).ok_or("overflow")? })
    }
);
revision!(times_1000:
    #[event(type = "valued", version = 2)] #[changed(in = 2, retyped(amount: u32), external)] { amount: u32 }
    #[upcaster]
    fn to_cents(old: EventV1, _: &EventContext) -> Result<EventV2, BoxError> {
        Ok(EventV2 { amount: old.amount.checked_mul(1_000).ok_or("overflow")? })
    }
);
revision!(json_copy:
    #[event(type = "valued", version = 2)] #[changed(in = 2, json = convert)] { total: u32 }
    #[allow(clippy::unnecessary_wraps, clippy::needless_pass_by_value, reason = "required upcaster signature")]
    pub(super) fn convert(old: serde_json::Value, _: &EventContext) -> Result<serde_json::Value, BoxError> {
        Ok(serde_json::json!({ "total": old["amount"] }))
    }
);
revision!(json_zero:
    #[event(type = "valued", version = 2)] #[changed(in = 2, json = convert)] { total: u32 }
    #[allow(clippy::unnecessary_wraps, reason = "required upcaster signature")]
    pub(super) fn convert(_: serde_json::Value, _: &EventContext) -> Result<serde_json::Value, BoxError> {
        Ok(serde_json::json!({ "total": 0 }))
    }
);

#[test]
fn edited_upcaster_fails_until_it_is_accepted() {
    for (before, after, field, old, new) in [
        ("added_30", "added_14", "days", "days: 30", "days: 14"),
        ("added_30", "added_14_v3", "days", "days: 30", "days: 14"),
        ("added_inr", "added_eur", "unit", "unit: Inr", "unit: Eur"),
        ("times_100", "times_1000", "amount", "amount: 200 ", "amount: 2000 "),
        ("json_copy", "json_zero", "total", "total: 2", "total: 0"),
    ] {
        let locks = if before == "times_100" { with_accepted_overflow() } else { locked(&["amount", before]) };
        let text = locks.read("valued.json");
        let error = check(&locks.lock().add_missing(true).accept("another"), after).unwrap_err();
        let [problem] = &error.problems[..] else { panic!("{after}: {error}") };
        assert_contains(problem, "version 1 would be upcast to version 2 differently");
        let line = |label: &str| problem.lines().find(|line| line.starts_with(label)).unwrap();
        let locked = line("  locked:");
        let current = line("  now:");
        // A sample that no longer upcasts has no field.
        assert!(problem.contains(&format!("differently at `{field}`")) || current.contains("overflow"), "{error}");
        assert!(locked.contains(old) && current.contains(new), "{error}");
        assert!(error.to_string().contains("OUTBOX_LOCK_ACCEPT=another,valued"), "{error}");
        assert_eq!(locks.read("valued.json"), text);

        check(&locks.lock().accept("valued"), after).unwrap_or_else(|error| panic!("{error}"));
        check(&locks.lock(), after).unwrap_or_else(|error| panic!("{error}"));
        assert!(locks.read("valued.json").contains(new));
    }
}

fn with_accepted_overflow() -> LockDir {
    let locks = locked(&["amount"]);
    assert_contains(&single_problem(add(&locks, "times_100")), "would quarantine these samples of `valued` version 1");
    let notes = check(&locks.lock().accept("valued"), "times_100").unwrap().join("\n");
    assert!(notes.contains("would quarantine") && notes.contains(r#"{"amount":4294967295}"#), "{notes}");
    assert!(check(&locks.lock(), "times_100").unwrap().is_empty());
    locks
}

#[test]
fn samples_that_an_upcaster_rejects_are_accepted_once() {
    assert!(add(&with_accepted_overflow(), "times_100").unwrap().is_empty());
}

revision!(wide: #[event(type = "valued", version = 1)] { amount: u64 });

#[test]
fn accepting_does_not_allow_a_changed_schema() {
    let text = single_problem(check(&locked(&["amount"]).lock().accept("valued"), "wide"));
    assert_contains(&text, "changed without a new version");
}

#[test]
fn version_without_samples_is_not_locked() {
    let locks = locked(&["amount"]);
    let mut file: serde_json::Value = serde_json::from_str(&locks.read("valued.json")).unwrap();
    file["1"].as_object_mut().unwrap().remove("x-samples").unwrap();
    std::fs::write(locks.path().join("valued.json"), file.to_string()).unwrap();
    assert_contains(&single_problem(check(&locks.lock(), "amount")), "version 1 is not locked yet");
}

revision!(tagged_map:
    #[event(type = "valued", version = 1)] { stock: Vec<Stock> }
    #[derive(Debug, Serialize, Deserialize, JsonSchema)]
    #[serde(tag = "kind")]
    pub enum Stock { Empty, Shelved { shelves: BTreeMap<u32, u8> } }
);
revision!(hidden_variant:
    #[event(type = "valued", version = 1)] { party: Option<Party> }
    #[derive(Debug, Serialize, Deserialize, JsonSchema)]
    #[serde(untagged)]
    pub enum Party { Person { name: String }, Company { name: String, vat: String } }
);
revision!(hidden_unit:
    #[event(type = "valued", version = 1)] { state: State }
    #[derive(Debug, Serialize, Deserialize, JsonSchema)]
    #[serde(untagged)]
    pub enum State { Unknown, Withheld, Known(u8) }
);
revision!(rounded_integer:
    #[event(type = "valued", version = 1)] { amount: Amount }
    #[derive(Debug, Serialize, Deserialize, JsonSchema)]
    #[serde(untagged)]
    pub enum Amount { Float(f64), Integer(i64) }
);
revision!(flattened_tagged_map:
    #[event(type = "valued", version = 1)] { #[serde(flatten)] stock: Option<tagged_map::Stock> }
);
revision!(zero_becomes_default:
    #[event(type = "valued", version = 1)] { #[serde(default = "thirty", skip_serializing_if = "is_zero")] days: u8 }
    fn thirty() -> u8 { 30 }
    #[allow(clippy::trivially_copy_pass_by_ref, reason = "required by serde")]
    fn is_zero(days: &u8) -> bool { *days == 0 }
);

#[test]
fn type_that_cannot_read_its_own_values_is_not_locked() {
    let locks = LockDir::new();
    let text = single_problem(add(&locks, "tagged_map"));
    assert!(text.contains("cannot read a payload") && text.contains(r#""shelves":{"1":"#), "{text}");
    assert_contains(&single_problem(add(&locks, "hidden_variant")), "has an untagged enum at `party`");
    assert_contains(&single_problem(add(&locks, "hidden_unit")), "has an untagged enum");
    for module in ["rounded_integer", "flattened_tagged_map"] {
        assert_contains(&single_problem(add(&locks, module)), "does not read back the value");
    }
    let text = single_problem(add(&locks, "zero_becomes_default"));
    assert!(text.contains("does not read back the value") && text.contains("{ days: 30 }"), "{text}");
    assert!(!locks.path().join("valued.json").exists());

    check(&locks.lock().accept("valued"), "zero_becomes_default").unwrap_or_else(|error| panic!("{error}"));
    check(&locks.lock(), "zero_becomes_default").unwrap_or_else(|error| panic!("{error}"));
}

/// A string that must start with `SKU-`, which its schema does not state.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String")]
pub struct Sku(String);

impl TryFrom<String> for Sku {
    type Error = &'static str;
    fn try_from(text: String) -> Result<Self, Self::Error> {
        if text.starts_with("SKU-") { Ok(Self(text)) } else { Err("not a SKU") }
    }
}

revision!(strict: #[event(type = "valued", version = 1)] { note: String, sku: Option<Sku> });
revision!(strict_with_examples:
    #[event(type = "valued", version = 1)]
    {
        #[schemars(example = &"SKU-1")] sku: Sku,
        #[schemars(example = serde_json::json!({ "SKU-2": 1 }))] counts: BTreeMap<Sku, u8>,
        by_size: BTreeMap<Size, std::net::SocketAddr>,
    }
    #[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
    pub enum Size {
        /// With this comment, the schema does not list the keys.
        Small,
    }
);

#[test]
fn type_that_is_stricter_than_its_schema_needs_an_example() {
    let text = single_problem(add(&LockDir::new(), "strict"));
    assert!(text.contains("cannot read a payload") && text.contains("#[schemars(example"), "{text}");
    let text = locked(&["strict_with_examples"]).read("valued.json");
    for part in ["sku: Sku('SKU-1')", "counts: { Sku('SKU-2'): ", "by_size: { Small: 192.0.2.1:80 }"] {
        assert!(text.contains(part), "{part}: {text}");
    }
}

revision!(unusual_fields:
    #[event(type = "valued", version = 1)] { opaque: Opaque, timed: Timed, set: std::collections::HashSet<String> }
    #[derive(Serialize, Deserialize, JsonSchema)]
    pub struct Opaque { count: u8 }
    impl std::fmt::Debug for Opaque {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result { f.write_str("it's <secret") }
    }
    #[derive(Debug, Serialize, Deserialize, JsonSchema)]
    pub struct Timed { count: u8, #[serde(skip, default = "uuid::Uuid::now_v7")] id: uuid::Uuid }
);

mod without_debug {
    use super::*;
    #[derive(Serialize, Deserialize, JsonSchema)]
    pub struct Inner {
        count: u8,
    }
    #[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
    #[event(type = "valued", version = 1)]
    pub struct Event {
        inner: Inner,
    }
}

#[test]
fn lock_files_are_deterministic_for_any_field_type() {
    for (module, part) in [("unusual_fields", "id: _ }"), ("without_debug", "{ inner: { 'count': 2 } }")] {
        let text = locked(&[module]).read("valued.json");
        assert!(text.contains(part), "{text}");
        assert_eq!(locked(&[module]).read("valued.json"), text);
    }
}

revision!(person: #[event(type = "valued", version = 1, redact(email, name))] { email: String, name: String });
revision!(person_renamed:
    #[event(type = "valued", version = 2, redact(email, full_name))]
    #[changed(in = 2, renamed(name => full_name))]
    { email: String, full_name: String }
);
revision!(person_split:
    #[event(type = "valued", version = 3, redact(email, first, last))]
    #[changed(in = 2, renamed(name => full_name))]
    #[changed(in = 3, removed(full_name: String), added(first = String::new(), last = String::new()))]
    { email: String, first: String, last: String }
);
revision!(person_split_redacted:
    #[event(type = "valued", version = 3, redact(email, first, last, full_name))]
    #[changed(in = 2, renamed(name => full_name))]
    #[changed(in = 3, removed(full_name: String), added(first = String::new(), last = String::new()))]
    { email: String, first: String, last: String }
);
revision!(person_public: #[event(type = "valued", version = 1, redact(email))] { email: String, name: String });
revision!(person_rewritten:
    #[event(type = "valued", version = 2, redact(email))]
    #[changed(in = 2, from = Old, with = convert)]
    { email: String, name: String }
    #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
    #[event(type = "valued", version = 1, retired, redact(email, name))]
    pub struct Old { email: String, name: String }
    #[allow(clippy::unnecessary_wraps, reason = "required upcaster signature")]
    fn convert(Old { email, name }: Old, _: &EventContext) -> Result<Event, BoxError> { Ok(Event { email, name }) }
);

revision!(person_moved:
    #[event(type = "valued", version = 2, redact(email, name))]
    #[changed(in = 2, renamed(email => old_email), added(email = String::new()))]
    { email: String, old_email: String, name: String }
);
revision!(person_as_json:
    #[event(type = "valued", version = 2, redact(email))] #[changed(in = 2, json = convert)]
    { email: String, initial: String, has_name: bool }
    #[allow(clippy::unnecessary_wraps, clippy::needless_pass_by_value, reason = "required upcaster signature")]
    fn convert(old: serde_json::Value, _: &EventContext) -> Result<serde_json::Value, BoxError> {
        let initial: String = old["name"].as_str().unwrap_or_default().chars().take(1).collect();
        Ok(serde_json::json!({ "email": old["email"], "has_name": !initial.is_empty(), "initial": initial }))
    }
);

#[test]
fn redacted_field_stays_redacted_until_its_removal_is_accepted() {
    for (history, module, expected) in [
        (&["person", "person_renamed"][..], "person_split", &[(1, "name"), (2, "full_name")][..]),
        (&["person"], "person_public", &[(1, "name")]),
        (&["person"], "person_rewritten", &[(2, "name")]),
        (&["person"], "person_moved", &[(2, "old_email")]),
        (&["person"], "person_as_json", &[(1, "not erasable"), (2, "initial")]),
    ] {
        let locks = locked(history);
        let text = locks.read("valued.json");
        let error = add(&locks, module).unwrap_err();
        assert_eq!(error.problems.len(), expected.len(), "{error}");
        for (problem, &(version, field)) in error.problems.iter().zip(expected) {
            let part = match field {
                "not erasable" => format!("cannot be erased up to version {version},"),
                _ => format!("version {version} would show redacted data in `{field}`\n"),
            };
            assert_contains(problem, &part);
        }
        assert_eq!(locks.read("valued.json"), text);
        assert!(check(&locks.lock(), module).unwrap_err().to_string().contains("would show redacted data in `"));

        check(&locks.lock().accept("valued"), module).unwrap_or_else(|error| panic!("{error}"));
        check(&locks.lock(), module).unwrap_or_else(|error| panic!("{error}"));
    }
    locked(&["person", "person_renamed", "person_split_redacted"]);
}

revision!(amount_redacted: #[event(type = "valued", version = 1, redact(amount))] { amount: u32 });
revision!(json_redacted:
    #[event(type = "valued", version = 2, redact(total))] #[changed(in = 2, json = json_copy::convert)] { total: u32 }
);
revision!(json_without_amount:
    #[event(type = "valued", version = 2)] #[changed(in = 2, json = json_zero::convert, removed(amount))] { total: u32 }
);

#[test]
fn version_that_cannot_be_erased_fails_until_it_is_accepted() {
    for (history, module) in [
        (&["amount_redacted"][..], "json_redacted"),
        (&["amount_redacted"], "json_without_amount"),
        (&["amount", "json_copy"], "json_redacted"),
    ] {
        let locks = locked(history);
        let text = single_problem(add(&locks, module));
        assert_contains(&text, "cannot be erased up to version 1,");
        assert!(text.contains("`with = path`") && text.contains("`from`"), "{text}");
        check(&locks.lock().accept("valued"), module).unwrap_or_else(|error| panic!("{error}"));
        assert!(check(&locks.lock(), module).unwrap().is_empty());
    }
}

#[test]
fn notes_list_added_versions_and_give_advice_once() {
    assert_eq!(
        add(&LockDir::new(), "added_14_v3").unwrap(),
        [
            "`valued` version 1 added",
            "`valued` version 2 added, breaking for producers",
            "`valued` version 3 added, breaking for consumers and producers",
            "deploy the consumers of `valued` first, including those in other languages",
        ]
    );
}
