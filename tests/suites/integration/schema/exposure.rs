//! Fields that one event redacts and another exposes.
#![allow(dead_code, reason = "the lock reads the fields")]

use outbox_runtime::{
    prelude::*,
    schema::{LockError, SchemaLock},
};

use super::{LockDir, assert_contains, single_problem, values::revision};

revision!(private: #[event(type = "exposure.joined", version = 1, redact(mail_to, alias))]
    { mail_to: String, alias: String });
revision!(plain: #[event(type = "exposure.invited", version = 1)] { mail_to: String });
revision!(fixed: #[event(type = "exposure.invited", version = 1, redact(mail_to))] { mail_to: String });
revision!(wider: #[event(type = "exposure.invited", version = 2)] #[changed(in = 2, added(alias = None))]
    { mail_to: String, alias: Option<String> });
revision!(renamed: #[event(type = "exposure.asked", version = 1, formerly = "exposure.invited")] { mail_to: String });
revision!(camel: #[event(type = "exposure.invited", version = 1)] #[serde(rename_all = "camelCase")]
    { mail_to: String });
revision!(nested: #[event(type = "exposure.invited", version = 1)] { guests: Vec<Option<Guest>> });
revision!(nested_fixed: #[event(type = "exposure.invited", version = 1, redact(guests))] { guests: Vec<Guest> });
revision!(past: #[event(type = "exposure.invited", version = 2)] #[changed(in = 2, removed(mail_to: String))]
    { seats: u8 });
revision!(foreign: #[event(type = "exposure.cooked", version = 1)] { diet: String });
revision!(foreign_reversed: #[event(type = "exposure.weighed", version = 1, redact(ward))] { ward: String });

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Guest {
    mail_to: String,
}

fn check(lock: SchemaLock, module: &str) -> Result<Vec<String>, LockError> {
    let path = |module: &str| format!("{}::{module}", module_path!());
    lock.add_missing(true).within(&path("private")).within(&path(module)).check()
}

#[test]
fn exposed_field_fails_at_any_depth_and_in_any_version() {
    for (module, field) in
        [("plain", "mail_to"), ("camel", "mailTo"), ("nested", "guests.mail_to"), ("past", "mail_to")]
    {
        let locks = LockDir::new();
        for _ in ["first run", "locked"] {
            let problem = single_problem(check(locks.lock(), module));
            assert_contains(
                &problem,
                &format!("`exposure.invited` exposes `{field}`, which `exposure.joined` redacts"),
            );
        }
    }
}

#[test]
fn redacting_the_field_or_its_parent_passes() {
    let locks = LockDir::new();
    assert_contains(&single_problem(check(locks.lock(), "plain")), "add `mail_to` to `redact(…)`");
    check(locks.lock(), "fixed").unwrap();
    assert_contains(&single_problem(check(LockDir::new().lock(), "nested")), "add `guests` to `redact(…)`");
    check(LockDir::new().lock(), "nested_fixed").unwrap();
}

#[test]
fn exception_is_accepted_once_and_covers_one_field() {
    let locks = LockDir::new();
    let problem = single_problem(check(locks.lock().accept("exposure.invited"), "plain"));
    assert_contains(&problem, "exposure.invited:mail_to cargo test`");
    check(locks.lock().accept("exposure.invited:mail_to"), "plain").unwrap();
    check(locks.lock(), "plain").unwrap();
    assert_contains(&single_problem(check(locks.lock(), "wider")), "exposes `alias`");

    let locks = LockDir::new();
    check(locks.lock().accept("exposure.invited:mail_to"), "plain").unwrap();
    check(locks.lock(), "renamed").unwrap();
}

#[test]
fn events_of_other_crates_are_compared() {
    let problem = single_problem(check(LockDir::new().lock(), "foreign"));
    assert_contains(&problem, "`exposure.cooked` exposes `diet`, which `patient.fed` redacts");
    let error = check(LockDir::new().lock(), "foreign_reversed").unwrap_err();
    assert_contains(&error.to_string(), "`patient.admitted` exposes `ward`, which `exposure.weighed` redacts");
}
