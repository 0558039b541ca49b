//! Percent-encoding for header values that are limited to printable ASCII.

use std::borrow::Cow;

use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

/// The characters that the CloudEvents 1.0.2 HTTP binding escapes (section 3.1.3.2). NATS uses the same set.
const ENCODE_SET: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'%');

pub(super) fn encode(value: &str) -> Cow<'_, str> {
    utf8_percent_encode(value, ENCODE_SET).into()
}

/// Decodes `value`, or returns it unchanged if the result would not be valid UTF-8.
#[cfg(feature = "nats")]
pub(super) fn decode(value: &str) -> Cow<'_, str> {
    percent_encoding::percent_decode_str(value).decode_utf8().unwrap_or(Cow::Borrowed(value))
}
