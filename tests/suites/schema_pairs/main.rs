//! Compares the schema lock with an independent oracle, on pairs of types before and after a change.
//!
//! The oracle serializes values of the old type, loads them with the new type, and compares their `meaning`. That is a
//! handwritten projection of the Rust fields, which must not use serde, the lock or the `Debug` impl of a pair's type.
//! Each change is checked twice: without a new version, and with a new version that only declares an unrelated field.
#![allow(
    missing_docs,
    missing_debug_implementations,
    unreachable_pub,
    clippy::panic,
    clippy::unwrap_used,
    reason = "tests fail by panicking"
)]
#![allow(
    dead_code,
    unused_imports,
    clippy::derivable_impls,
    clippy::needless_update,
    clippy::trivially_copy_pass_by_ref,
    clippy::wildcard_imports,
    reason = "the same declarations expand in several modules, and serde dictates the signatures of its callbacks"
)]

use outbox_runtime::{
    Envelope,
    event::{DecodeError, EventDescriptor},
    schema::{LockError, SchemaLock},
};
use serde::Serialize;
use serde_json::Value;
use tempfile::TempDir;

/// Declares a module that tests one change.
///
/// `both` applies to the old and the new side. Each block may contain:
///
/// - structs and enums, which get the serde and schemars derives, and other helper items;
/// - `event { fields }`, preceded by the event's attributes;
/// - `meaning |event| expression;`, where the expression implements `Display`;
/// - `per_version { items }`, for items that refer to `Event`;
/// - `verbatim { items }`, for types that list their own derives.
///
/// An `event` or `meaning` in `before` or `after` replaces the one in `both`.
macro_rules! pair {
    (
        $name:ident: $expected:ident,
        $(both { $($both:tt)* })?
        before { $($before:tt)* }
        after { $($after:tt)* }
        values $values:tt
    ) => {
        mod $name {
            use super::*;

            mod before {
                use super::*;
                side! {
                    [v1 1] [] [] [];
                    $($($both)*)?
                    $($before)*
                    per_version {
                        pub fn stored() -> Vec<crate::Stored> {
                            crate::store(&$values, meaning)
                        }
                    }
                }
            }

            mod after {
                use super::*;
                side! { [v1 1 v2 2] [] [] []; $($($both)*)? $($after)* }
            }

            #[test]
            fn lock_agrees_with_oracle() {
                let stored = before::v1::stored();
                crate::check(
                    crate::Expected::$expected,
                    &stored,
                    &before::v1::READER,
                    &after::v1::READER,
                    &after::v2::READER,
                );
            }
        }
    };
}

/// Emits the helper items of one side of a pair, followed by a module for each of its versions.
///
/// The four groups before the semicolon hold the versions, the event, its meaning and the `per_version` items.
macro_rules! side {
    ([$($module:ident $version:tt)*] $event:tt $meaning:tt $items:tt;) => {
        $(pub mod $module {
            use super::*;
            version! { $version $event $meaning $items }
        })*
    };
    ($versions:tt $event:tt $meaning:tt $items:tt; $(#[$($attribute:tt)*])* event $fields:tt $($rest:tt)*) => {
        side! { $versions [$(#[$($attribute)*])* $fields] $meaning $items; $($rest)* }
    };
    ($versions:tt $event:tt $meaning:tt $items:tt; meaning |$binding:ident| $body:expr; $($rest:tt)*) => {
        side! { $versions $event [$binding $body] $items; $($rest)* }
    };
    ($versions:tt $event:tt $meaning:tt [$($items:tt)*]; per_version { $($more:tt)* } $($rest:tt)*) => {
        side! { $versions $event $meaning [$($items)* $($more)*]; $($rest)* }
    };
    ($versions:tt $event:tt $meaning:tt $items:tt; verbatim { $($item:tt)* } $($rest:tt)*) => {
        $($item)*
        side! { $versions $event $meaning $items; $($rest)* }
    };
    (
        $versions:tt $event:tt $meaning:tt $items:tt;
        $(#[$($attribute:tt)*])* enum $name:ident { $($body:tt)* } $($rest:tt)*
    ) => {
        #[derive(Debug, ::serde::Serialize, ::serde::Deserialize, ::schemars::JsonSchema)]
        $(#[$($attribute)*])*
        enum $name { $($body)* }
        side! { $versions $event $meaning $items; $($rest)* }
    };
    (
        $versions:tt $event:tt $meaning:tt $items:tt;
        $(#[$($attribute:tt)*])* struct $name:ident { $($body:tt)* } $($rest:tt)*
    ) => {
        #[derive(Debug, ::serde::Serialize, ::serde::Deserialize, ::schemars::JsonSchema)]
        $(#[$($attribute)*])*
        struct $name { $($body)* }
        side! { $versions $event $meaning $items; $($rest)* }
    };
    (
        $versions:tt $event:tt $meaning:tt $items:tt;
        $(#[$($attribute:tt)*])* struct $name:ident ($($body:tt)*); $($rest:tt)*
    ) => {
        #[derive(Debug, ::serde::Serialize, ::serde::Deserialize, ::schemars::JsonSchema)]
        $(#[$($attribute)*])*
        struct $name($($body)*);
        side! { $versions $event $meaning $items; $($rest)* }
    };
    ($versions:tt $event:tt $meaning:tt $items:tt; $item:item $($rest:tt)*) => {
        $item
        side! { $versions $event $meaning $items; $($rest)* }
    };
}

/// Emits one version of an event with its `meaning` function and its [`Reader`].
macro_rules! version {
    ($version:tt $event:tt [$binding:ident $body:expr] [$($items:tt)*]) => {
        event_struct! { $version $event }
        $($items)*

        fn meaning($binding: &Event) -> String {
            ToString::to_string(&$body)
        }

        pub const READER: crate::Reader = crate::Reader {
            module: module_path!(),
            read: |raw| <Event as ::outbox_runtime::Payload>::load(raw).map(|event| meaning(&event)),
        };
    };
}

/// Emits the event struct. All pairs share one event type, because each has its own lock directory.
macro_rules! event_struct {
    (1 [$(#[$($attribute:tt)*])* { $($fields:tt)* }]) => {
        #[derive(Debug, ::serde::Serialize, ::serde::Deserialize, ::schemars::JsonSchema)]
        #[derive(::outbox_runtime::DomainEvent)]
        #[event(type = "pair.changed", version = 1)]
        $(#[$($attribute)*])*
        struct Event { $($fields)* }
    };
    (2 [$(#[$($attribute:tt)*])* { $($fields:tt)* }]) => {
        #[derive(Debug, ::serde::Serialize, ::serde::Deserialize, ::schemars::JsonSchema)]
        #[derive(::outbox_runtime::DomainEvent)]
        #[event(type = "pair.changed", version = 2)]
        #[changed(in = 2, added(unrelated = 0))]
        $(#[$($attribute)*])*
        struct Event { unrelated: u8, $($fields)* }
    };
    ({ $($changes:tt)* } [$(#[$($attribute:tt)*])* { $($fields:tt)* }]) => {
        #[derive(Debug, ::serde::Serialize, ::serde::Deserialize, ::schemars::JsonSchema)]
        #[derive(::outbox_runtime::DomainEvent)]
        #[event(type = "pair.changed", version = 2)]
        #[changed(in = 2, $($changes)*)]
        $(#[$($attribute)*])*
        struct Event { $($fields)* }
    };
}

mod containers;
mod fields;
mod history;
mod suggestions;
mod types;
mod variants;

/// The effect that a pair declares. The oracle must compute the same effect, so a broken oracle fails the test.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Expected {
    /// A stored value is read differently or no longer decodes. The lock must fail, even with a new version.
    Changes,
    /// Stored values and the serialized schema are intact. The lock must pass.
    Harmless,
    /// Stored values are intact, but the serialized schema differs. The lock must pass only with a new version.
    NeedsVersion,
}

/// A version 1 payload and the meaning of the value that it was serialized from.
struct Stored {
    payload: Value,
    meaning: String,
}

/// One declaration of the event.
struct Reader {
    /// The path of the module that declares the event.
    module: &'static str,
    /// Decodes an event and returns its meaning.
    read: fn(&Envelope) -> Result<String, DecodeError>,
}

impl Reader {
    fn descriptor(&self) -> &'static EventDescriptor {
        let path = format!("{}::Event", self.module);
        EventDescriptor::all().find(|event| event.rust_path == path).unwrap()
    }

    /// Describes the first stored value that is read differently or fails to decode. This is the oracle.
    fn first_change(&self, stored: &[Stored]) -> Option<String> {
        let event_type = self.descriptor().event_type;
        stored.iter().find_map(|Stored { payload, meaning }| {
            match (self.read)(&Envelope::new(event_type, 1, payload.clone())) {
                Ok(read) if read == *meaning => None,
                Ok(read) => Some(format!("{payload} meant `{meaning}` and is read as `{read}`")),
                Err(error) => Some(format!("{payload} fails to decode: {error}")),
            }
        })
    }

    fn lock(&self, directory: &TempDir) -> Result<Vec<String>, LockError> {
        SchemaLock::new(directory.path()).add_missing(true).check_events(std::iter::once(self.descriptor()))
    }
}

fn store<E: Serialize>(events: &[E], meaning: fn(&E) -> String) -> Vec<Stored> {
    let to_stored = |event: &E| Stored { payload: serde_json::to_value(event).unwrap(), meaning: meaning(event) };
    events.iter().map(to_stored).collect()
}

/// Requires the oracle and the lock to agree with `expected`, without and with a new version.
fn check(expected: Expected, stored: &[Stored], before: &Reader, after: &Reader, after_v2: &Reader) {
    assert!(!stored.is_empty(), "the pair has no values");
    assert_eq!(before.first_change(stored), None, "the old type must read its own values");

    let mut failures = Vec::new();
    for (reader, has_new_version) in [(after, false), (after_v2, true)] {
        let case = if has_new_version { "with a new version" } else { "without a new version" };
        let change = reader.first_change(stored);
        assert_eq!(
            change.is_some(),
            expected == Expected::Changes,
            "{case}, the pair declares {expected:?} but the oracle found {change:?}"
        );

        let directory = tempfile::tempdir().unwrap();
        before.lock(&directory).unwrap_or_else(|error| panic!("failed to lock the old type: {error}"));
        let needs_version = expected == Expected::NeedsVersion && !has_new_version;
        let failure = match (change, reader.lock(&directory)) {
            (Some(change), Ok(_)) => Some(format!("the lock passes although {change}")),
            (None, Ok(_)) if needs_version => Some("the lock passes although the schema changed".to_owned()),
            (None, Err(error)) if needs_version => {
                let is_reported =
                    error.problems.iter().any(|problem| problem.contains("changed without a new version"));
                (!is_reported).then(|| format!("the lock fails without reporting the changed schema: {error}"))
            }
            (None, Err(error)) => Some(format!("the lock fails although no stored value changes: {error}")),
            (Some(_), Err(_)) | (None, Ok(_)) => None,
        };
        failures.extend(failure.map(|failure| format!("{case}, {failure}")));
    }
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

/// Joins the meanings of the elements of a collection or an `Option`.
fn list<I: IntoIterator, T: ToString>(elements: I, meaning: impl Fn(I::Item) -> T) -> String {
    let meanings: Vec<String> = elements.into_iter().map(|element| meaning(element).to_string()).collect();
    format!("[{}]", meanings.join(", "))
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Stores a `bool` as its negation, which changes the value but not the schema.
mod inverted {
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(value: &bool, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bool(!*value)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
        bool::deserialize(deserializer).map(|value| !value)
    }
}
