//! Upcasters that reject samples, ignore fields or are not deterministic.
#![allow(dead_code, reason = "the lock reads the fields")]
#![allow(clippy::unnecessary_wraps, reason = "required upcaster signature")]

use std::collections::BTreeMap;

use chrono::{DateTime, Datelike as _, NaiveDate, TimeDelta, Utc};
use outbox_runtime::{
    BoxError,
    event::EventDescriptor,
    prelude::*,
    schema::{LockError, SchemaLock},
};
use serde_json::{Value, json};
use uuid::Uuid;

use super::{LockDir, assert_contains, git_baseline::git, single_problem, values::revision};

const FILE: &str = "stepped.json";

fn check(lock: &SchemaLock, module: &str) -> Result<Vec<String>, LockError> {
    let part = format!("::schema::upcasts::{module}::");
    lock.check_events(EventDescriptor::all().filter(|event| event.rust_path.contains(&part)))
}

/// Requires that `lock` passes, and that a plain run then finds nothing to update.
fn pass(locks: &LockDir, lock: &SchemaLock, module: &str) -> Vec<String> {
    let notes = check(lock, module).unwrap_or_else(|error| panic!("{module}: {error}"));
    let again = check(&locks.lock(), module).unwrap_or_else(|error| panic!("{module}: {error}"));
    assert!(again.is_empty(), "{module}: {again:?}");
    notes
}

fn locked(modules: &[&str]) -> LockDir {
    let locks = LockDir::new();
    for module in modules {
        pass(&locks, &locks.lock().add_missing(true), module);
    }
    locks
}

/// Returns the only problem of adding `module`, which must leave the file unchanged.
fn refused(locks: &LockDir, module: &str) -> String {
    let text = locks.read(FILE);
    let problem = single_problem(check(&locks.lock().add_missing(true), module));
    assert_eq!(locks.read(FILE), text);
    problem
}

/// Returns the lines that list the rejected samples.
fn rejected(locks: &LockDir, module: &str) -> Vec<String> {
    let text = refused(locks, module);
    assert!(text.contains("OUTBOX_LOCK_ACCEPT=stepped") && text.contains(FILE), "{text}");
    let failures = text.strip_prefix("consumers would quarantine these samples of `stepped` version 1\n");
    let failures = failures.unwrap_or_else(|| panic!("{text}")).lines();
    failures.map_while(|line| line.strip_prefix("  ")).map(str::to_owned).collect()
}

fn add_example(locks: &LockDir, example: &Value) {
    let mut file: Value = serde_json::from_str(&locks.read(FILE)).unwrap();
    file["1"]["examples"] = json!([example]);
    std::fs::write(locks.path().join(FILE), file.to_string()).unwrap();
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub enum Status {
    Closed,
    Paused,
    Active,
}

/// Forgets that `Held` is now `Paused`.
fn rename_open(mut old: Value, _: &EventContext) -> Result<Value, BoxError> {
    if old["status"] == "Open" {
        old["status"] = "Active".into();
    }
    Ok(old)
}

revision!(ticket:
    #[event(type = "stepped", version = 1)] { code: String, status: OldStatus }
    #[derive(Debug, Serialize, Deserialize, JsonSchema)]
    pub enum OldStatus { Closed, Held, Open }
);
revision!(forgotten:
    #[event(type = "stepped", version = 2)] #[changed(in = 2, json = rename_open)] { code: String, status: Status }
);
revision!(forgotten_retired:
    #[event(type = "stepped", version = 2, retired)] #[changed(in = 2, json = rename_open)]
    { code: String, status: Status }
);
revision!(forgotten_v3:
    #[event(type = "stepped", version = 3)] #[changed(in = 2, json = rename_open)] #[changed(in = 3, added(days = 1))]
    { code: String, status: Status, days: u8 }
);
revision!(forgotten_and_misspelt:
    #[event(type = "stepped", version = 2)] #[changed(in = 2, json = rename_open)]
    { label: Option<String>, status: Status }
);
revision!(panicking:
    #[event(type = "stepped", version = 2)] #[changed(in = 2, json = convert)] { code: String, status: Status }
    fn convert(old: Value, context: &EventContext) -> Result<Value, BoxError> {
        assert_ne!(old["status"], "Held");
        rename_open(old, context)
    }
);
revision!(repaired:
    #[event(type = "stepped", version = 2)] #[changed(in = 2, json = convert)] { code: String, status: Status }
    fn convert(mut old: Value, context: &EventContext) -> Result<Value, BoxError> {
        if old["status"] == "Held" {
            old["status"] = "Paused".into();
        }
        rename_open(old, context)
    }
);
revision!(parsing:
    #[event(type = "stepped", version = 2)] #[changed(in = 2, json = convert)] { code: String, status: Status }
    fn convert(mut old: Value, context: &EventContext) -> Result<Value, BoxError> {
        let code = old["code"].as_str().and_then(|code| code.strip_prefix("T-")).ok_or("no prefix")?.to_owned();
        old["code"] = code.into();
        rename_open(old, context)
    }
);

#[test]
fn forgotten_variant_is_listed_first() {
    for module in ["forgotten", "forgotten_retired", "panicking", "parsing"] {
        let locks = locked(&["ticket"]);
        if module == "parsing" {
            add_example(&locks, &json!({ "code": "T-1", "status": "Open" }));
        }
        let first = rejected(&locks, module).remove(0);
        assert!(first.starts_with("no payload passes with this `status`") && first.contains("Held"), "{first}");
    }
}

#[test]
fn version_without_struct_gets_samples_from_its_locked_schema() {
    let locks = locked(&["ticket"]);
    let mut file: Value = serde_json::from_str(&locks.read(FILE)).unwrap();
    file["1"]["x-samples"] = json!([]);
    std::fs::write(locks.path().join(FILE), file.to_string()).unwrap();
    assert!(rejected(&locks, "forgotten")[0].contains("Held"));
}

#[test]
fn locked_failure_needs_acceptance_and_ends_with_a_repair() {
    let locks = locked(&["ticket"]);
    pass(&locks, &locks.lock().accept("stepped"), "forgotten");
    assert!(locks.read(FILE).contains("\"v2\": null"));
    locks.replace(FILE, "\"x-accepted-changes\": 1", "\"x-accepted-changes\": 0");
    assert_contains(&single_problem(check(&locks.lock(), "forgotten")), "would quarantine these samples");
    pass(&locks, &locks.lock().add_missing(true), "repaired");
    assert!(!locks.read(FILE).contains("\"v2\": null"));
}

#[test]
#[ignore = "requires git"]
fn acceptance_passes_the_baseline_and_covers_later_versions() {
    let locks = locked(&["ticket"]);
    git(locks.path(), &["init", "--quiet", "--initial-branch=main"]);
    let steps = [(locks.lock().accept("stepped"), "forgotten"), (locks.lock().add_missing(true), "forgotten_v3")];
    for (lock, module) in steps {
        git(locks.path(), &["add", "."]);
        git(locks.path(), &["commit", "--quiet", "--message=locked"]);
        pass(&locks, &lock.against("main"), module);
    }
}

#[test]
fn rejected_samples_and_ignored_fields_are_reported_together() {
    let error = check(&locked(&["ticket"]).lock().add_missing(true), "forgotten_and_misspelt").unwrap_err();
    let [rejected, ignored] = &error.problems[..] else { panic!("{error}") };
    assert_contains(rejected, "would quarantine these samples");
    assert_contains(ignored, "never depends on");
}

revision!(count: #[event(type = "stepped", version = 1)] { count: u8 });
revision!(rejected_later:
    #[event(type = "stepped", version = 3)]
    #[changed(in = 2, retyped(count: u8))]
    #[changed(in = 3, retyped(count: u16, try_with = convert))]
    { count: u32 }
    fn convert(count: u16) -> Result<u32, BoxError> {
        if count == 255 { Err("reserved".into()) } else { Ok(count.into()) }
    }
);

#[test]
fn samples_must_reach_the_latest_version() {
    let locks = locked(&["count"]);
    assert!(rejected(&locks, "rejected_later")[0].starts_with(r#"{"count":255}"#));
    pass(&locks, &locks.lock().accept("stepped"), "rejected_later");
    assert!(locks.read(FILE).contains("\"v3\": null"));
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Line {
    count: u8,
    note: Option<String>,
}

type Lines = BTreeMap<String, Vec<Line>>;

fn unchanged(old: Value, _: &EventContext) -> Result<Value, BoxError> {
    Ok(old)
}

revision!(order:
    #[event(type = "stepped", version = 1)] #[serde(rename_all = "camelCase")]
    { coupon_code: Option<String>, lines: Lines }
);
revision!(misspelt_input:
    #[event(type = "stepped", version = 2)] #[changed(in = 2, json = convert)] { voucher: Option<String>, lines: Lines }
    fn convert(old: Value, _: &EventContext) -> Result<Value, BoxError> {
        Ok(json!({ "voucher": old["coupon_code"], "lines": old["lines"] }))
    }
);
revision!(misspelt_output:
    #[event(type = "stepped", version = 2)] #[changed(in = 2, json = convert)] { voucher: Option<String>, lines: Lines }
    fn convert(old: Value, _: &EventContext) -> Result<Value, BoxError> {
        Ok(json!({ "vouchers": old["couponCode"], "lines": old["lines"] }))
    }
);
revision!(misspelt_nested:
    #[event(type = "stepped", version = 2)] #[changed(in = 2, json = unchanged)] #[serde(rename_all = "camelCase")]
    { coupon_code: Option<String>, lines: BTreeMap<String, Vec<NewLine>> }
    #[derive(Debug, Serialize, Deserialize, JsonSchema)]
    pub struct NewLine { count: u8, notes: Option<String> }
);
revision!(clocked:
    #[event(type = "stepped", version = 2, retired)] #[changed(in = 2, json = convert)]
    { voucher: Option<String>, at: String }
    fn convert(old: Value, _: &EventContext) -> Result<Value, BoxError> {
        Ok(json!({ "voucher": old["couponCode"], "at": Uuid::now_v7().to_string() }))
    }
);

#[test]
fn ignored_field_fails_until_it_is_accepted() {
    for (module, field) in
        [("misspelt_input", "couponCode"), ("misspelt_output", "couponCode"), ("misspelt_nested", "lines.note")]
    {
        let locks = locked(&["order"]);
        let text = refused(&locks, module);
        assert_contains(&text, &format!("version 1 never depends on `{field}`\n"));
        let notes = pass(&locks, &locks.lock().accept("stepped"), module);
        assert!(notes.iter().any(|note| note.contains(field) && !note.contains("help:")), "{notes:?}");
    }
}

#[test]
fn varying_result_does_not_hide_an_ignored_field() {
    let locks = locked(&["order"]);
    let error = check(&locks.lock().add_missing(true), "clocked").unwrap_err();
    let [ignored, varying] = &error.problems[..] else { panic!("{error}") };
    assert_contains(ignored, "version 1 never depends on `lines`\n");
    assert_contains(varying, "on chance in `at`\n");
    let notes = pass(&locks, &locks.lock().accept("stepped"), "clocked");
    assert!(notes.iter().any(|note| note.contains("`lines`") && !note.contains("help:")), "{notes:?}");
}

revision!(removed_from_json:
    #[event(type = "stepped", version = 2)] #[changed(in = 2, json = unchanged, removed(lines))]
    #[serde(rename_all = "camelCase")]
    { coupon_code: Option<String> }
);
revision!(renamed_then_removed:
    #[event(type = "stepped", version = 3)]
    #[changed(in = 2, renamed(coupon_code => voucher_code))]
    #[changed(in = 3, removed(voucher_code: Option<String>))]
    #[serde(rename_all = "camelCase")]
    { lines: Lines }
);

#[test]
fn field_declared_as_removed_may_be_ignored() {
    locked(&["order", "removed_from_json"]);
    locked(&["order", "renamed_then_removed"]);
}

/// Declares a version 2 of `count` that adds the field `at` with the value `$value`.
macro_rules! added_at {
    ($($module:ident: $ty:ty = $value:expr;)*) => {
        $(revision!($module:
            #[event(type = "stepped", version = 2)] #[changed(in = 2, added(at = $value))] { count: u8, at: $ty }
        );)*
    };
}

fn start_of_today() -> Option<DateTime<Utc>> {
    Some(outbox_runtime::now().date_naive().and_hms_opt(0, 0, 0)?.and_utc())
}

added_at! {
    added_now: DateTime<Utc> = Utc::now();
    added_due_date: NaiveDate = (outbox_runtime::now() + TimeDelta::days(30)).date_naive();
    added_year: i32 = Utc::now().year();
    added_midnight: Option<DateTime<Utc>> = start_of_today();
    added_random: Uuid = Uuid::new_v4();
    added_occurred_at: DateTime<Utc> = cx.occurred_at;
    added_event_id: Uuid = cx.event_id;
}
revision!(seconds_in_function:
    #[event(type = "stepped", version = 2)] #[changed(in = 2, added(at), with = convert)] { count: u8, at: i64 }
    #[allow(clippy::needless_pass_by_value, reason = "required upcaster signature")]
    fn convert(old: EventV1, _: &EventContext) -> Result<Event, BoxError> {
        Ok(Event { count: old.count, at: Utc::now().timestamp() })
    }
);
revision!(date_in_json:
    #[event(type = "stepped", version = 2)] #[changed(in = 2, json = convert)] { count: u8, at: NaiveDate }
    fn convert(old: Value, _: &EventContext) -> Result<Value, BoxError> {
        Ok(json!({ "count": old["count"], "at": Utc::now().date_naive() }))
    }
);
revision!(nested_random:
    #[event(type = "stepped", version = 2)] #[changed(in = 2, added(lines.*.id = Uuid::new_v4()))]
    #[serde(rename_all = "camelCase")]
    { coupon_code: Option<String>, lines: BTreeMap<String, Vec<NewLine>> }
    #[derive(Debug, Serialize, Deserialize, JsonSchema)]
    pub struct NewLine { count: u8, note: Option<String>, id: Uuid }
);

#[test]
fn upcast_that_reads_the_clock_or_a_random_value_fails_and_suggests_the_context() {
    for (old, module, field) in [
        ("count", "added_now", "at"),
        ("count", "added_due_date", "at"),
        ("count", "added_year", "at"),
        ("count", "added_midnight", "at"),
        ("count", "added_random", "at"),
        ("count", "seconds_in_function", "at"),
        ("count", "date_in_json", "at"),
        ("order", "nested_random", "lines.id"),
    ] {
        let text = refused(&locked(&[old]), module);
        assert_contains(&text, &format!("version 1 depends on the current time or on chance in `{field}`\n"));
        assert_contains(&text, "`added(at = cx.occurred_at)`");
    }
    locked(&["count", "added_event_id"]);
    assert_contains(&refused(&locked(&["count", "added_occurred_at"]), "added_now"), "`added(at = cx.occurred_at)`");
}

#[test]
fn locked_wildcard_passes_with_a_varying_upcast_and_with_its_repair() {
    let locks = locked(&["count"]);
    pass(&locks, &locks.lock().accept("stepped"), "added_now");
    assert_contains(&locks.read(FILE), "at: _ }");
    pass(&locks, &locks.lock(), "added_occurred_at");
}

#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Cache {
    #[serde(skip, default = "Uuid::new_v4")]
    id: Uuid,
    #[serde(skip, default = "start_of_today")]
    filled_at: Option<DateTime<Utc>>,
}

revision!(unstored:
    #[event(type = "stepped", version = 2)] #[changed(in = 2, added(days = 1))] { cache: Cache, days: u8 }
);
revision!(dated: #[event(type = "stepped", version = 1)] { on: NaiveDate });
revision!(dated_renamed:
    #[event(type = "stepped", version = 2)] #[changed(in = 2, renamed(on => day))] { day: NaiveDate }
);

#[test]
fn unstored_field_and_recent_example_are_not_blamed_on_the_upcast() {
    locked(&["unstored"]);
    let locks = locked(&["dated"]);
    add_example(&locks, &json!({ "on": Utc::now().date_naive() }));
    pass(&locks, &locks.lock().add_missing(true), "dated_renamed");
}
