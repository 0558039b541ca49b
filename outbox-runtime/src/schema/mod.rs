//! Schema locking, which tests that stored events remain readable as the code changes.
//!
//! The compiler verifies that each version of an event can be upcast to the next (see
//! [`DomainEvent`](macro@crate::DomainEvent)), but not that those versions match the payloads already stored. Lock
//! files close that gap by recording the JSON Schema of every version in your repository, with sample payloads and the
//! values that they decode to.
//!
//! [`assert_schemas_locked!`](crate::assert_schemas_locked) fails if:
//!
//! - a schema changed without a new version, even by gaining an optional field,
//! - the `#[changed]` attributes do not reproduce a locked schema,
//! - a sample payload decodes or upcasts to another value than before,
//! - an upcaster rejects a sample, or ignores a field that is not declared as removed,
//! - the result of a new upcaster depends on the current time or on chance,
//! - an event cannot read back the payloads that it writes, or has a map whose order would be lost,
//! - a field is no longer redacted, or one event exposes a field whose name another redacts,
//! - older readers cannot read a version that is declared `compatible`,
//! - a locked event type is no longer declared, or
//! - an example payload cannot be upcast to the latest version.
//!
//! If the test passes its [services](SchemaLock::service), the lock also records their readers, and fails if:
//!
//! - a stored name disappears, or changes its kind,
//! - a handler disappears without `drop_event_type`,
//! - a new consumer of an already locked event type has no start,
//! - a new consumer starts from now, although it handles a new event type that this program emits,
//! - a projection gains a table, a column or an already locked type without a higher version, or lowers its version, or
//! - a projection raises its version, but has an option that prevents a rebuild in one transaction, and does not allow
//!   an incomplete one.
//!
//! The first run only records the readers. One test must pass all services of a lock directory. If two services have
//! different readers with the same name, give each its own directory.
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
//! | Command | Effect |
//! | --- | --- |
//! | `cargo test` | Checks the lock files without modifying them |
//! | `OUTBOX_LOCK=add cargo test` | Adds missing versions and safe changes to readers, and updates metadata |
//! | `OUTBOX_LOCK_REDO=origin/main cargo test` | Also replaces outdated drafts, which that git revision has not locked |
//! | `OUTBOX_LOCK_ACCEPT=order.placed cargo test` | Also accepts changed values, respelled patterns, rejected samples, ignored fields, varying upcasts, ordered maps, unerasable versions and removed redaction rules of these event types, separated by commas |
//! | `OUTBOX_LOCK_ACCEPT=order.placed@2 cargo test` | Drops the versions up to 2, if the code no longer reads them |
//! | `OUTBOX_LOCK_ACCEPT=product.added:name cargo test` | Accepts that this field stays visible, although another event redacts its name |
//! | `OUTBOX_LOCK_ACCEPT=reader:billing cargo test` | Accepts the removal of the reader with this stored name, or a change to it |
//! | `OUTBOX_LOCK_AGAINST=origin/main cargo test` | Also checks that versions locked in that git revision are unchanged, except for accepted changes, and compares the readers with that revision |
//!
//! # Limits
//!
//! The lock compares schemas, and the `Debug` output of decoded samples. It cannot detect:
//!
//! - A change that affects no sample, such as a new meaning or length limit, or data that `Debug` hides. Add your own
//!   samples with `#[schemars(example = …)]`.
//! - A change to a `split` function or a `from` conversion in an event set, and the effects of `EventContext`.
//! - That an upcaster reads the clock, if its result neither varies between reads nor is near the current time, as with
//!   the current year. The lock fails once that value changes.
//! - The order of a map whose values accept any JSON, if a crate in the build enables the `preserve_order` feature of
//!   `serde_json`.
//! - An edited handler or index document, or the columns of a table that a projection declares without an entity.
//! - That a type which is new to the lock already has events, as when you declare a struct for another team's event.
//! - Sensitive data in a field whose name no other event lists in `redact`.
//! - Whether a respelled pattern is equivalent to the locked one. Compare them before you accept it.
//! - That a `compatible` version has a new type of map key, or that an older reader would choose another variant of an
//!   untagged enum. Do not declare such changes compatible.
//!
//! In a lock file, replace values that depend on the time zone with `_`, which matches anything.

mod candidates;
mod compatibility;
mod descriptions;
mod lock;
mod normalize;
mod pairing;
mod samples;
mod suggest;
mod value;

#[cfg(all(feature = "_database", feature = "testing"))]
pub(crate) use lock::contracts::{ContractCheck, Subscriber};
#[cfg(feature = "_database")]
pub(crate) use lock::{DeclaredReader, ReaderKind, ReaderShape};
pub use lock::{LockError, Readers, SchemaLock};

#[doc(hidden)]
pub use crate::event::diff::diff;

/// Asserts that the schemas of all events match their lock files.
///
/// The optional argument is the lock directory, relative to the crate's `Cargo.toml`. It defaults to `"schemas"`. See
/// the [`schema`](crate::schema) module for the checks and environment variables, and
/// [`SchemaLock`](crate::schema::SchemaLock) for a non-panicking API.
///
/// ```no_run
/// #[test]
/// fn schemas_are_locked() {
///     outbox_runtime::assert_schemas_locked!();
/// }
/// ```
///
/// In a workspace, `within` excludes the events of dependencies, which have their own locks:
///
/// ```no_run
/// outbox_runtime::assert_schemas_locked!(within = "my_service");
/// ```
///
/// The argument `services = [first, second]` also locks the [readers](crate::schema::SchemaLock::service) of
/// each `ServiceBuilder`.
///
/// # Panics
/// Panics if the check fails. The message lists every problem and how to fix it.
#[macro_export]
macro_rules! assert_schemas_locked {
    () => {
        $crate::assert_schemas_locked!("schemas")
    };
    (within = $($rest:tt)+) => {
        $crate::assert_schemas_locked!("schemas", within = $($rest)+)
    };
    (services = $($rest:tt)+) => {
        $crate::assert_schemas_locked!("schemas", services = $($rest)+)
    };
    ($directory:expr, services = $services:tt, within = $module:expr $(,)?) => {
        $crate::assert_schemas_locked!($directory, within = $module, services = $services)
    };
    ($directory:expr $(, within = $module:expr)? $(, services = [$($service:expr),+ $(,)?])? $(,)?) => {{
        let manifest_dir = ::std::path::Path::new(::core::env!("CARGO_MANIFEST_DIR"));
        let lock = $crate::schema::SchemaLock::from_env(manifest_dir.join($directory));
        match lock$(.within($module))?$($(.service(&$service))+)?.check() {
            // Write to stderr directly, because the test harness hides `eprintln!` output of passing tests.
            ::core::result::Result::Ok(notes) => {
                use ::std::io::Write as _;
                for note in notes {
                    let _ = ::std::writeln!(::std::io::stderr(), "note: {note}");
                }
            }
            ::core::result::Result::Err(error) => ::core::panic!("\n\n{error}\n"),
        }
    }};
}
