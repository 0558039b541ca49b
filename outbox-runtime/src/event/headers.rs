//! Validation of the headers that an application attaches to its events.

use std::borrow::Cow;

use uuid::Uuid;

use super::{
    cloudevents::RESERVED_ATTRIBUTES,
    envelope::{COMPATIBLE_VERSION_HEADER, Headers},
    error::excerpt,
};

/// The header shared by all events that result from one request, named after the CloudEvents extension attribute.
///
/// Set it with `outbox_runtime::correlated`. An event emitted by a handler inherits the correlation ID of the
/// event being handled, or uses that event's ID if it has none or an invalid one.
pub const CORRELATION_HEADER: &str = "correlationid";
/// The header with the ID of the event whose handler emitted this one, named after the CloudEvents extension attribute.
pub const CAUSATION_HEADER: &str = "causationid";
/// The header with the tenant of the event's aggregate. Set it with `outbox_runtime::aggregate::with_tenant`.
pub const TENANT_HEADER: &str = "outbox-tenant";
/// The header with the ID of the saga command from which an event results. A command has its own ID here. Unlike the
/// causation ID, it is inherited along a chain of handlers.
pub(crate) const COMMAND_HEADER: &str = "outbox-saga-command";
/// The header, with the value `last`, on the occurrences of a recurring event with `Missed::Last`.
pub const MISSED_HEADER: &str = "outbox-missed";

const LIBRARY_HEADERS: [&str; 5] =
    [COMPATIBLE_VERSION_HEADER, CORRELATION_HEADER, CAUSATION_HEADER, "traceparent", "tracestate"];
const MAX_NAME_BYTES: usize = 64;
const MAX_VALUE_BYTES: usize = 1024;
/// Many HTTP servers accept only 100 headers.
const MAX_COUNT: usize = 32;
/// Escaping can multiply the size by eight, and NATS accepts 64 KiB.
const MAX_TOTAL_BYTES: usize = 4096;

/// The reason why an event's headers cannot be stored. Never contains a header's value. Move large values to the
/// payload.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct HeaderError(String);

/// Collects headers and keeps the first error, because `emit` is infallible and leaves errors to `save`.
#[derive(Clone, Debug, Default)]
pub(crate) struct HeaderBuilder {
    headers: Headers,
    error: Option<Box<HeaderError>>,
    is_correlation_inherited: bool,
}

impl HeaderBuilder {
    /// Returns the headers that a handler's events inherit from the event with this ID and these headers.
    pub(crate) fn caused_by(event_id: String, cause: &Headers) -> Self {
        let correlation = cause.get(CORRELATION_HEADER).filter(|id| is_valid_value(id)).unwrap_or(&event_id).clone();
        let mut headers =
            Headers::from([(CORRELATION_HEADER.to_owned(), correlation), (CAUSATION_HEADER.to_owned(), event_id)]);
        if let Some(command) = cause.get(COMMAND_HEADER).filter(|id| is_valid_value(id)) {
            headers.insert(COMMAND_HEADER.to_owned(), command.clone());
        }
        Self { headers, error: None, is_correlation_inherited: true }
    }

    /// Adds headers whose values another service may have chosen. Omits invalid ones instead of failing the save.
    pub(crate) fn extend_valid(&mut self, headers: Headers) {
        self.headers.extend(headers.into_iter().filter(|(_, value)| is_valid_value(value)));
    }

    pub(crate) fn headers(&self) -> &Headers {
        &self.headers
    }

    /// Returns the map for inserting the library's own headers, which are not validated.
    pub(crate) fn unchecked_mut(&mut self) -> &mut Headers {
        &mut self.headers
    }

    pub(crate) fn insert_custom(&mut self, name: String, value: String) {
        let is_allowed = |c: u8| c.is_ascii_alphanumeric() || b"-_.".contains(&c);
        if name.is_empty() || name.len() > MAX_NAME_BYTES || !name.bytes().all(is_allowed) {
            self.fail(HeaderError(format!(
                "invalid header name {name:?}: expected 1 to {MAX_NAME_BYTES} ASCII letters, digits, `-`, `_` or `.`",
                name = excerpt(&name)
            )));
        } else if is_reserved(&name.to_ascii_lowercase()) {
            self.fail(HeaderError(format!("header name `{name}` is reserved; choose another name")));
        } else {
            self.insert(name, value);
        }
    }

    /// Inserts a header, validating only its value.
    pub(crate) fn insert(&mut self, name: String, value: String) {
        if value.len() > MAX_VALUE_BYTES {
            self.fail(HeaderError(format!(
                "value of header `{name}` has {bytes} bytes, but the limit is {MAX_VALUE_BYTES}; move it to the \
                 payload",
                bytes = value.len()
            )));
        } else if value.contains('\0') {
            self.fail(HeaderError(format!("value of header `{name}` contains U+0000")));
        } else {
            self.is_correlation_inherited &= name != CORRELATION_HEADER;
            self.headers.insert(name, value);
        }
    }

    /// Returns these headers, together with the `defaults` that have other names.
    ///
    /// An explicit correlation ID in `defaults` replaces an inherited one.
    pub(crate) fn build(&self, defaults: &Self) -> Result<Headers, HeaderError> {
        self.validate(defaults)?;
        let mut headers: Headers = self.merged(defaults).map(|(name, value)| (name.clone(), value.clone())).collect();
        if self.is_correlation_inherited
            && !defaults.is_correlation_inherited
            && let Some(explicit) = defaults.headers.get(CORRELATION_HEADER)
        {
            headers.insert(CORRELATION_HEADER.to_owned(), explicit.clone());
        }
        Ok(headers)
    }

    /// Returns the error that [`build`](Self::build) would return.
    pub(crate) fn validate(&self, defaults: &Self) -> Result<(), HeaderError> {
        if let Some(error) = self.error.as_deref().or(defaults.error.as_deref()) {
            return Err(error.clone());
        }
        let (count, bytes) = self
            .merged(defaults)
            .filter(|(name, _)| !LIBRARY_HEADERS.contains(&name.as_str()) && !name.starts_with("outbox-"))
            .fold((0, 0), |(count, bytes), (name, value)| (count + 1, bytes + name.len() + value.len()));
        if count > MAX_COUNT || bytes > MAX_TOTAL_BYTES {
            Err(HeaderError(format!(
                "{count} custom headers with {bytes} bytes exceed the limit of {MAX_COUNT} or {MAX_TOTAL_BYTES} bytes"
            )))
        } else {
            Ok(())
        }
    }

    fn merged<'a>(&'a self, defaults: &'a Self) -> impl Iterator<Item = (&'a String, &'a String)> {
        self.headers.iter().chain(defaults.headers.iter().filter(move |(name, _)| !self.headers.contains_key(*name)))
    }

    fn fail(&mut self, error: HeaderError) {
        self.error.get_or_insert_with(|| Box::new(error));
    }
}

/// Returns the ID of the command that an event with these headers answers, if it is a reply.
pub(crate) fn reply_to(headers: &Headers) -> Option<Uuid> {
    headers.get(COMMAND_HEADER).or_else(|| headers.get(CAUSATION_HEADER))?.parse().ok()
}

/// Returns the sequence ID of an aggregate whose event has these headers. Must match `outbox_append`.
pub(crate) fn with_tenant_prefix<'a>(aggregate_id: &'a str, headers: &Headers) -> Cow<'a, str> {
    let Some(tenant) = headers.get(TENANT_HEADER) else { return Cow::Borrowed(aggregate_id) };
    (tenant_prefix(tenant) + aggregate_id).into()
}

/// Returns the text that precedes the aggregate's ID in the sequence IDs of `tenant`.
///
/// The tenant is escaped like a part of a composite key, so that two tenants cannot produce the same ID.
pub fn tenant_prefix(tenant: &str) -> String {
    tenant.replace('~', "~0").replace('/', "~1") + "/"
}

/// Returns the tenant in a sequence ID. The ID of a shared sequence has none.
pub fn tenant_of(sequence_id: &str, aggregate_id: &str) -> Option<String> {
    let tenant = sequence_id.strip_suffix(aggregate_id)?.strip_suffix('/')?;
    Some(tenant.replace("~1", "/").replace("~0", "~"))
}

fn is_valid_value(value: &str) -> bool {
    value.len() <= MAX_VALUE_BYTES && !value.contains('\0')
}

pub(crate) fn is_reserved(lowercase: &str) -> bool {
    RESERVED_ATTRIBUTES.contains(&lowercase) || LIBRARY_HEADERS.contains(&lowercase) || lowercase.starts_with("outbox-")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(name: &str, value: &str) -> Result<(), HeaderError> {
        let mut builder = HeaderBuilder::default();
        builder.insert_custom(name.to_owned(), value.to_owned());
        builder.validate(&HeaderBuilder::default())
    }

    #[test]
    fn names_and_values_are_validated() {
        assert_eq!(check(&"n".repeat(64), &"ä".repeat(512)), Ok(()));
        for name in ["", "a b", "ä", "n".repeat(65).as_str()] {
            assert!(
                matches!(check(name, ""), Err(HeaderError(why)) if why.starts_with("invalid header name")),
                "{name}"
            );
        }
        for name in ["id", "Sequence", "correlationId", "CompatibleVersion", "traceparent", "outbox-replay"] {
            assert!(matches!(check(name, ""), Err(HeaderError(why)) if why.contains("is reserved")), "{name}");
        }
        assert!(matches!(check("a", &"ä".repeat(513)), Err(HeaderError(why)) if why.contains("has 1026 bytes")));
        assert!(matches!(check("a", "\0"), Err(HeaderError(why)) if why.contains("U+0000")));
    }

    #[test]
    fn sql_function_knows_every_reserved_name() {
        let sql = include_str!("../store/migrations/sql/1_to_2/outbox_postgres.sql");
        for name in RESERVED_ATTRIBUTES.iter().chain(&LIBRARY_HEADERS) {
            assert!(sql.contains(&format!("'{name}'")), "{name}");
        }
    }

    #[test]
    fn total_limits_apply_to_merged_custom_headers() {
        let filled = |count: usize, bytes: usize| {
            let mut builder = HeaderBuilder::default();
            builder.insert(CORRELATION_HEADER.to_owned(), "request".to_owned());
            for index in 0..count {
                builder.insert_custom(format!("{index:02}"), "x".repeat(bytes - 2));
            }
            builder
        };
        assert_eq!(filled(32, 128).validate(&filled(32, 128)), Ok(()));
        let result = filled(1, 129).validate(&filled(32, 128));
        assert!(
            matches!(&result, Err(HeaderError(why)) if why.starts_with("32 custom headers with 4097 bytes")),
            "{result:?}"
        );
        let result = filled(1, 2).validate(&filled(33, 2));
        assert!(
            matches!(&result, Err(HeaderError(why)) if why.starts_with("33 custom headers with 66 bytes")),
            "{result:?}"
        );
    }

    #[test]
    fn invalid_inherited_values_are_not_propagated() {
        for (value, is_valid) in [("x".repeat(1024), true), ("x".repeat(1025), false), ("\0".to_owned(), false)] {
            let cause = Headers::from([(CORRELATION_HEADER.to_owned(), value.clone())]);
            let mut builder = HeaderBuilder::caused_by("event".to_owned(), &cause);
            builder.extend_valid(Headers::from([("tracestate".to_owned(), value.clone())]));
            let expected = if is_valid { value.as_str() } else { "event" };
            assert_eq!(builder.headers().get(CORRELATION_HEADER).map(String::as_str), Some(expected));
            assert_eq!(builder.headers().contains_key("tracestate"), is_valid);
            assert_eq!(builder.validate(&HeaderBuilder::default()), Ok(()));
        }
    }
}
