//! Validation of event type and aggregate type names.

use heck::ToUpperCamelCase as _;
use syn::{Ident, LitStr, ext::IdentExt as _};

use crate::diagnostics::Diagnostics;

/// Must match `outbox_runtime::event::MAX_EVENT_TYPE`.
pub(crate) const MAX_EVENT_TYPE: usize = 128;
/// Must match `outbox_runtime::event::MAX_AGGREGATE_TYPE`.
pub(crate) const MAX_AGGREGATE_TYPE: usize = 64;

/// The prefix of the library's own event types, such as `outbox.skipped`.
const RESERVED_PREFIX: &str = "outbox.";

/// The prefix of a shared sequence's name. Must match `event/envelope.rs` in the runtime.
pub(crate) const SHARED_SEQUENCE_PREFIX: &str = "outbox.shared.";

pub(crate) fn check_event_type(event_type: &LitStr, errors: &Diagnostics) {
    if event_type.value().starts_with(RESERVED_PREFIX) {
        errors.push_spanned(event_type, format!("the event type prefix `{RESERVED_PREFIX}` is reserved"));
    } else if let Err(problem) = check_name(&event_type.value(), MAX_EVENT_TYPE) {
        errors.push_spanned(event_type, format!("event type {problem}"));
    }
}

/// Checks a type that is only decoded. Another producer may have chosen it, so any CloudEvents string is allowed.
pub(crate) fn check_former_event_type(event_type: &LitStr, errors: &Diagnostics) {
    let text = event_type.value();
    if text.contains(char::is_control) {
        errors.push_spanned(event_type, "event type cannot contain control characters");
    } else if text.starts_with(RESERVED_PREFIX) || !(1..=MAX_EVENT_TYPE).contains(&text.chars().count()) {
        check_event_type(event_type, errors);
    }
}

pub(crate) fn check_aggregate_name(name: &LitStr, errors: &Diagnostics) {
    if name.value().starts_with(SHARED_SEQUENCE_PREFIX) {
        errors.push_spanned(name, format!("the aggregate name prefix `{SHARED_SEQUENCE_PREFIX}` is reserved"));
    } else if let Err(problem) = check_name(&name.value(), MAX_AGGREGATE_TYPE) {
        errors.push_spanned(name, format!("aggregate name {problem}"));
    }
}

pub(crate) fn check_sequence_name(name: &LitStr, errors: &Diagnostics) {
    if let Err(problem) = check_name(&name.value(), MAX_AGGREGATE_TYPE - SHARED_SEQUENCE_PREFIX.len()) {
        errors.push_spanned(name, format!("sequence name {problem}"));
    }
}

fn check_name(text: &str, max_length: usize) -> Result<(), String> {
    let length = text.chars().count();
    if length > max_length {
        return Err(format!("must be at most {max_length} characters long, found {length}"));
    }
    let Some(first) = text.chars().next() else {
        return Err("cannot be empty".into());
    };
    if !first.is_ascii_alphabetic() {
        return Err(format!("must start with an ASCII letter, found `{}`", first.escape_debug()));
    }
    let invalid = text.chars().find(|found| !found.is_ascii_alphanumeric() && !matches!(found, '.' | '_' | '-'));
    match invalid {
        Some(found) => {
            Err(format!("must contain only ASCII letters, digits, `.`, `_` and `-`, found `{}`", found.escape_debug()))
        }
        None => Ok(()),
    }
}

/// Returns the variant of `Column` that SeaORM derives from the name of a field.
pub(crate) fn column_variant(field: &Ident, errors: &Diagnostics) -> Option<Ident> {
    let Ok(mut column) = syn::parse_str::<Ident>(&field.unraw().to_string().to_upper_camel_case()) else {
        errors.push_spanned(field, format!("`{field}` is not a valid column name"));
        return None;
    };
    column.set_span(field.span());
    Some(column)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_valid_names() {
        for name in ["a", "order.placed", "Order_2-x", &"x".repeat(64)] {
            assert_eq!(check_name(name, MAX_AGGREGATE_TYPE), Ok(()), "{name}");
        }
        assert_eq!(check_name(&"x".repeat(128), MAX_EVENT_TYPE), Ok(()));
    }

    #[test]
    fn rejects_invalid_names() {
        for name in ["", "1a", ".a", "a b", "ä", "aä", "a\0", "a/b", &"x".repeat(65)] {
            assert!(check_name(name, MAX_AGGREGATE_TYPE).is_err(), "{name}");
        }
    }
}
