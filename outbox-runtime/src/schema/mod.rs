//! Keeping old events readable: the schemas of all versions are locked in the repository, and a test compares them with
//! the code.
//!
//! An event that was written years ago is read by code that knows today's shape only. The compiler proves that there is a
//! way from each version to the next (see [`DomainEvent`](macro@crate::DomainEvent)). What it cannot know is whether the
//! older shapes are still those in which payloads were written. So each version's JSON Schema is written into a file
//! beside the code, once, and [`assert_schemas_locked!`](crate::assert_schemas_locked) fails as soon as the code
//! disagrees with it: when a shape changed without a new version, when the changelog does not lead back to what was
//! stored, or when an event that may still be stored is gone from the code. It also sends a payload of each version through
//! the conversions.
//!
//! ```no_run
//! # mod my_service {}
//! use my_service as _; // keeps the linker from dropping its events
//!
//! #[test]
//! fn schemas_are_locked() {
//!     outbox_runtime::assert_schemas_locked!();
//! }
//! # fn main() {}
//! ```
//!
//! | command | does |
//! | --- | --- |
//! | `cargo test` | compares, and changes nothing |
//! | `OUTBOX_LOCK=add cargo test` | adds the versions that are missing. What is locked is never overwritten |
//! | `OUTBOX_LOCK_AGAINST=origin/main cargo test` | also compares with the files of that git revision: none may be gone or changed there either |

mod difference;
mod example;
mod lock;
mod normalize;
mod reads;

use serde_json::Value;

pub use difference::Compatibility;
pub use lock::{LockError, LockProblem, LockReport, LockedVersion, SchemaLock};

/// One line for each place at which two schemas differ: `+` is new, `-` is gone, `~` has changed. Empty if they describe the same
/// payloads.
///
/// ```
/// use outbox_runtime::schema::differences;
/// use serde_json::json;
///
/// let old = json!({ "type": "object", "properties": { "pieces": { "type": "integer" } } });
/// let new = json!({ "type": "object", "properties": { "pieces": { "type": "string" } } });
/// assert_eq!(differences(&old, &new), ["~ pieces: integer → string"]);
/// ```
pub fn differences(old: &Value, new: &Value) -> Vec<String> {
    difference::difference(old, new)
}

/// A payload that a locked schema allows: any of them, the same for the same `seed`. For property tests of one's own.
///
/// `None` if the schema allows none that ends. Texts with a pattern are guessed, so they may not fit.
///
/// ```
/// use outbox_runtime::schema::any_payload;
///
/// let schema = serde_json::json!({ "type": "object", "properties": { "pieces": { "type": "integer", "minimum": 1 } } });
/// for seed in 0..100 {
///     let payload = any_payload(&schema, seed).unwrap();
///     assert!(payload.get("pieces").is_none_or(|pieces| pieces.as_i64() >= Some(1)));
/// }
/// ```
pub fn any_payload(schema: &Value, seed: u64) -> Option<Value> {
    example::any(schema, seed)
}

/// Fails the test in which it stands unless the schemas of all events are locked and still true.
///
/// The files are in the folder `schemas` beside the crate's `Cargo.toml`, or in the one named: `assert_schemas_locked!("../schemas")`.
/// See [`schema`](crate::schema) for what is compared and for the settings by environment, and
/// [`SchemaLock`](crate::schema::SchemaLock) for the same without a panic.
///
/// # Panics
/// With every problem that was found and what to do about it.
///
/// ```no_run
/// #[test]
/// fn schemas_are_locked() {
///     outbox_runtime::assert_schemas_locked!();
/// }
/// ```
#[macro_export]
macro_rules! assert_schemas_locked {
    () => {
        $crate::assert_schemas_locked!("schemas")
    };
    ($directory:expr $(,)?) => {{
        let beside = ::std::path::Path::new(::core::env!("CARGO_MANIFEST_DIR"));
        match $crate::schema::SchemaLock::from_env(beside.join($directory)).check() {
            ::core::result::Result::Ok(report) if report.added.is_empty() => {}
            // Past the capture of the test harness, which hides what a passing test prints.
            ::core::result::Result::Ok(report) => {
                use ::std::io::Write as _;
                let _ = ::std::writeln!(::std::io::stderr(), "\n{report}");
            }
            ::core::result::Result::Err(error) => ::core::panic!("\n\n{error}\n"),
        }
    }};
}
