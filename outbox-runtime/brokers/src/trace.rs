//! The [W3C trace context](https://www.w3.org/TR/trace-context/) as plain headers.
//!
//! A message already has its trace context in CloudEvents attributes, but the instrumentation of most clients writes
//! and reads only `traceparent` and `tracestate`, without a prefix.

use outbox_runtime::Envelope;

const PARENT: &str = "traceparent";
const STATE: &str = "tracestate";
/// The limit of an event's header.
const MAX_BYTES: usize = 1024;

/// Returns the headers to send with the event's attributes. Their values need no escaping.
pub(super) fn headers(event: &Envelope) -> impl Iterator<Item = (&'static str, &str)> {
    // `tracestate` means nothing without `traceparent`.
    [PARENT, STATE].into_iter().map_while(move |name| {
        let value = event.context.headers.get(name).filter(|value| is_valid(value.as_bytes()))?;
        Some((name, value.as_str()))
    })
}

/// The standard allows only printable ASCII. A broker could reject the whole message for another value.
fn is_valid(value: &[u8]) -> bool {
    value.len() <= MAX_BYTES
        && value.iter().any(u8::is_ascii_graphic)
        && value.iter().all(|byte| (b' '..=b'~').contains(byte))
}

/// The trace context in the headers of a received message.
#[cfg(any(feature = "_source", feature = "aws"))]
#[derive(Default)]
pub(super) struct ReceivedTrace {
    parent: Option<String>,
    state: Option<String>,
}

#[cfg(any(feature = "_source", feature = "aws"))]
impl ReceivedTrace {
    /// Keeps the header if it is part of the trace context.
    pub(super) fn read(&mut self, name: &str, value: &[u8]) {
        for (expected, field) in [(PARENT, &mut self.parent), (STATE, &mut self.state)] {
            if name.eq_ignore_ascii_case(expected) && is_valid(value) {
                *field = Some(String::from_utf8_lossy(value).into_owned());
            }
        }
    }

    /// Adds the context to an event that has none. Its own takes precedence, because a proxy can replace headers.
    pub(super) fn add_to(self, mut event: Envelope) -> Envelope {
        let headers = &mut event.context.headers;
        if let Some(parent) = self.parent
            && !headers.contains_key(PARENT)
        {
            headers.insert(PARENT.to_owned(), parent);
            headers.extend(self.state.map(|state| (STATE.to_owned(), state)));
        }
        event
    }
}
