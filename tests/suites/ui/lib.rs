//! Valid macro inputs. Each file in `pass/` is compiled as a module of this crate and is an input to the expansion
//! snapshots in `outbox-macros`. The tests in `fail/` import some of these modules.

#![forbid(unsafe_code)]
#![allow(
    missing_docs,
    clippy::pedantic,
    reason = "these are minimal fixtures; `strict_lints` checks generated code against lints"
)]

#[path = "pass/changelog.rs"]
pub mod changelog;
#[path = "pass/changes.rs"]
pub mod changes;
#[path = "pass/children.rs"]
pub mod children;
#[path = "pass/crate_override.rs"]
pub mod crate_override;
#[path = "pass/enum_key.rs"]
pub mod enum_key;
#[path = "pass/event_set.rs"]
pub mod event_set;
#[path = "pass/events.rs"]
pub mod events;
#[path = "pass/expanded_format.rs"]
pub mod expanded_format;
#[path = "pass/formerly.rs"]
pub mod formerly;
#[path = "pass/inside_a_handler.rs"]
pub mod inside_a_handler;
#[path = "pass/inside_a_macro.rs"]
pub mod inside_a_macro;
#[path = "pass/long_chain.rs"]
pub mod long_chain;
#[path = "pass/nested_children.rs"]
pub mod nested_children;
#[path = "pass/new_format_above.rs"]
pub mod new_format_above;
#[path = "pass/new_format_below.rs"]
pub mod new_format_below;
#[path = "pass/newtype_key.rs"]
pub mod newtype_key;
#[path = "pass/no_events.rs"]
pub mod no_events;
#[path = "pass/old_format_derive_above.rs"]
pub mod old_format_derive_above;
#[path = "pass/old_format_derive_below.rs"]
pub mod old_format_derive_below;
#[path = "pass/private_visibility.rs"]
pub mod private_visibility;
#[path = "pass/reads.rs"]
pub mod reads;
#[path = "pass/redact.rs"]
pub mod redact;
#[path = "pass/shadowed_names.rs"]
pub mod shadowed_names;
#[path = "pass/strict_lints.rs"]
pub mod strict_lints;
#[path = "pass/string_key.rs"]
pub mod string_key;
#[path = "pass/struct_fields.rs"]
pub mod struct_fields;
#[path = "pass/version.rs"]
pub mod version;
