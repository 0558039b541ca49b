//! Encoding and decoding of events as CloudEvents 1.0 messages.

use std::{borrow::Cow, collections::BTreeMap, sync::Arc};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use chrono::{DateTime, SecondsFormat, Utc};
use serde::de::Error as _;
use serde_json::{Map, Value, json};

use super::{
    envelope::{Envelope, EventContext, upgrade_headers},
    foreign,
};

const STRUCTURED_CONTENT_TYPE: &str = "application/cloudevents+json";
const JSON_CONTENT_TYPE: &str = "application/json";
const REQUIRED_ATTRIBUTES: [&str; 4] = ["id", "source", "type", "specversion"];
/// Attribute names that never map to an event header of the same name.
pub(super) const RESERVED_ATTRIBUTES: [&str; 16] = [
    "specversion",
    "id",
    "source",
    "type",
    "subject",
    "time",
    "datacontenttype",
    "dataschema",
    "data",
    "aggregatetype",
    "producerid",
    "sequencename",
    "sequenceid",
    "sequence",
    "schemaversion",
    "headers",
];

/// Encodes and decodes [CloudEvents 1.0](https://github.com/cloudevents/spec/blob/v1.0.2/cloudevents/spec.md) messages.
///
/// Defaults to binary mode, in which the body is the payload and the attributes are sent as broker headers.
///
/// | Attribute | Value |
/// | --- | --- |
/// | `id` | The event ID, which is the same for every delivery |
/// | `source` | See [`source`](Self::source) |
/// | `type` | The event type |
/// | `subject` | The aggregate ID |
/// | `time` | The time the event was emitted, by the producer's clock |
/// | `aggregatetype` | The aggregate type |
/// | `producerid`, `sequencename`, `sequenceid` | The [ordering key](crate::event::OrderingKey) |
/// | `sequence` | The event's sequence number for that key, padded with zeros so that it sorts as text |
/// | `schemaversion` | The payload's schema version |
/// | `compatibleversion` | The oldest version whose readers can read the payload, if below `schemaversion` |
/// | `traceparent` etc. | Event headers with unreserved names that consist of lowercase ASCII letters and digits |
/// | `headers` | All other event headers, as a JSON object |
///
/// `sequence` has 19 digits. In both modes, the adapters of `outbox-brokers` also send `traceparent` and `tracestate`
/// as headers without a prefix. A consumer reads those if the event has no trace context of its own.
///
/// ```
/// use outbox_runtime::{Envelope, event::CloudEvents};
///
/// let event = Envelope::new("order.paid", 1, serde_json::json!({ "cents": 4_200 }));
/// let message = CloudEvents::default().encode(&event);
/// assert_eq!(message.body, br#"{"cents":4200}"#);
/// assert_eq!(CloudEvents::decode(message.attributes, &message.content_type, &message.body)?, event);
/// # Ok::<(), outbox_runtime::event::CloudEventError>(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct CloudEvents {
    source: Option<Arc<str>>,
    is_structured: bool,
}

/// A broker-independent message returned by [`CloudEvents::encode`].
#[derive(Clone, derive_more::Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CloudEventMessage {
    /// Attribute names and values, without the protocol binding's prefix. Empty in structured mode.
    pub attributes: Vec<(Cow<'static, str>, String)>,
    /// The media type of the body.
    pub content_type: Cow<'static, str>,
    /// The JSON payload, or the whole event in structured mode. Never empty: a null payload is encoded as `null`.
    #[debug("{} bytes", body.len())]
    pub body: Vec<u8>,
}

/// An error returned by [`CloudEvents::decode`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CloudEventError {
    /// An attribute is missing or malformed.
    #[error("CloudEvents attribute `{name}` is {problem}; check the producer of this message")]
    #[non_exhaustive]
    Attribute {
        /// The attribute name, without the protocol binding's prefix.
        name: &'static str,
        /// A description of the problem, such as `missing` or `not a UUID`.
        problem: &'static str,
    },
    /// The body is not valid JSON or, in structured mode, not a JSON object. Check whether another application
    /// publishes to the same destination.
    #[error("failed to parse message body as JSON")]
    #[non_exhaustive]
    Body {
        /// The parse error.
        #[source]
        source: serde_json::Error,
    },
}

impl CloudEvents {
    /// Sets the `source` attribute, a URI that identifies the producer, such as `https://shop.example/orders`.
    ///
    /// Defaults to `urn:outbox:<aggregate type>`.
    pub fn source(mut self, source: impl Into<Arc<str>>) -> Self {
        self.source = Some(source.into());
        self
    }

    /// Enables structured mode, which encodes the attributes and the payload as one JSON document.
    ///
    /// Use this with brokers or gateways that drop headers.
    pub fn structured(mut self) -> Self {
        self.is_structured = true;
        self
    }

    /// Encodes an event as a message.
    pub fn encode(&self, event: &Envelope) -> CloudEventMessage {
        let mut attributes = self.attributes(event);
        if !self.is_structured {
            return CloudEventMessage {
                attributes,
                content_type: JSON_CONTENT_TYPE.into(),
                body: event.payload.to_string().into_bytes(),
            };
        }
        attributes.push(("datacontenttype".into(), JSON_CONTENT_TYPE.into()));
        let mut document: Map<String, Value> =
            attributes.into_iter().map(|(name, value)| (name.into_owned(), value.into())).collect();
        document.insert("schemaversion".into(), event.schema_version.into());
        document.insert("data".into(), event.payload.clone());
        let body = Value::Object(document).to_string().into_bytes();
        CloudEventMessage { attributes: Vec::new(), content_type: STRUCTURED_CONTENT_TYPE.into(), body }
    }

    fn attributes(&self, event: &Envelope) -> Vec<(Cow<'static, str>, String)> {
        let context = &event.context;
        let key = event.context.ordering_key();
        let source = match &self.source {
            Some(source) => source.to_string(),
            None => format!("urn:outbox:{}", context.aggregate_type),
        };
        let mut attributes: Vec<(Cow<'static, str>, String)> = vec![
            ("specversion".into(), "1.0".into()),
            ("id".into(), context.event_id.to_string()),
            ("source".into(), source),
            ("type".into(), event.event_type.clone()),
            ("subject".into(), context.aggregate_id.clone()),
            ("time".into(), context.occurred_at.to_rfc3339_opts(SecondsFormat::AutoSi, true)),
            ("aggregatetype".into(), context.aggregate_type.clone()),
            ("sequencename".into(), key.name.into()),
            ("sequenceid".into(), key.id.into()),
            // The standard extension must sort as text, and the largest number has 19 digits.
            ("sequence".into(), format!("{:019}", context.aggregate_sequence)),
            ("schemaversion".into(), event.schema_version.to_string()),
        ];
        if !key.producer_id.is_empty() {
            attributes.push(("producerid".into(), key.producer_id.into()));
        }
        let mut extra_headers = Map::new();
        for (name, value) in &context.headers {
            let is_extension = !name.is_empty()
                && name.bytes().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit())
                && !RESERVED_ATTRIBUTES.contains(&&**name);
            if is_extension {
                attributes.push((name.clone().into(), value.clone()));
            } else {
                extra_headers.insert(name.clone(), value.clone().into());
            }
        }
        if !extra_headers.is_empty() {
            attributes.push(("headers".into(), Value::Object(extra_headers).to_string()));
        }
        attributes
    }

    /// Decodes a message in binary or structured mode, depending on `content_type`.
    ///
    /// `attributes` must contain only CloudEvents attributes, with the protocol binding's prefix removed.
    /// A message without attributes is decoded in structured mode. An event that no outbox produced is
    /// [foreign](EventContext::is_foreign).
    ///
    /// # Errors
    /// Returns [`CloudEventError`] if the body or a required attribute is missing or malformed.
    pub fn decode<N: AsRef<str>, V: AsRef<str>>(
        attributes: impl IntoIterator<Item = (N, V)>,
        content_type: &str,
        body: &[u8],
    ) -> Result<Envelope, CloudEventError> {
        let mut attributes: BTreeMap<String, String> = attributes
            .into_iter()
            .map(|(name, value)| (name.as_ref().to_ascii_lowercase(), value.as_ref().to_owned()))
            .collect();
        let media_type = content_type.get(..STRUCTURED_CONTENT_TYPE.len()).unwrap_or_default();
        // The NATS binding sends structured messages without a content type.
        if attributes.is_empty() || media_type.eq_ignore_ascii_case(STRUCTURED_CONTENT_TYPE) {
            return decode_structured(body);
        }
        if !foreign::is_foreign(&attributes) {
            return build_envelope(attributes, serde_json::from_slice(body).map_err(invalid_body)?);
        }
        if !content_type.is_empty() {
            attributes.insert("datacontenttype".into(), content_type.into());
        }
        let data = foreign::parse_data(&attributes, body).map_err(invalid_body)?;
        build_foreign(attributes, data)
    }
}

fn invalid(name: &'static str, problem: &'static str) -> CloudEventError {
    CloudEventError::Attribute { name, problem }
}

fn invalid_body(source: serde_json::Error) -> CloudEventError {
    CloudEventError::Body { source }
}

fn parse_time(time: &str) -> Result<DateTime<Utc>, CloudEventError> {
    // ISO 8601 also allows the offsets `+0000` and `+00`, which common libraries write.
    let time = DateTime::parse_from_rfc3339(time)
        .or_else(|_| DateTime::parse_from_str(time, "%Y-%m-%dT%H:%M:%S%.f%#z"))
        .map_err(|_| invalid("time", "not an RFC 3339 timestamp"))?;
    // The offset can move a time to a year that RFC 3339 cannot represent in UTC.
    let time = Some(time.with_timezone(&Utc)).filter(|time| (0..=9999).contains(&chrono::Datelike::year(time)));
    time.ok_or_else(|| invalid("time", "outside the years 0 to 9999"))
}

fn decode_structured(body: &[u8]) -> Result<Envelope, CloudEventError> {
    // Deserializing directly into a map would quote the body in the error, which could leak sensitive data.
    let Value::Object(mut document) = serde_json::from_slice(body).map_err(invalid_body)? else {
        return Err(invalid_body(serde_json::Error::custom("expected a JSON object")));
    };
    for name in REQUIRED_ATTRIBUTES {
        if document.get(name).is_some_and(|value| !value.is_string()) {
            return Err(invalid(name, "not a string"));
        }
    }
    let mut data = document.remove("data").unwrap_or(Value::Null);
    let mut attributes: BTreeMap<String, String> = document
        .into_iter()
        .filter_map(|(name, value)| match value {
            Value::Null => None,
            Value::String(text) => Some((name, text)),
            other => Some((name, other.to_string())),
        })
        .collect();
    if !foreign::is_foreign(&attributes) {
        return build_envelope(attributes, data);
    }
    if let Some(encoded) = attributes.remove("data_base64") {
        if !data.is_null() {
            return Err(invalid("data_base64", "not allowed together with `data`"));
        }
        let bytes = BASE64_STANDARD.decode(encoded).map_err(|_| invalid("data_base64", "not Base64"))?;
        data = foreign::parse_data(&attributes, &bytes).map_err(invalid_body)?;
    }
    build_foreign(attributes, data)
}

fn build_foreign(attributes: BTreeMap<String, String>, data: Value) -> Result<Envelope, CloudEventError> {
    for name in REQUIRED_ATTRIBUTES {
        if attributes.get(name).is_none_or(String::is_empty) {
            return Err(invalid(name, "missing"));
        }
    }
    if attributes.get("specversion").is_some_and(|version| version != "1.0") {
        return Err(invalid("specversion", "not 1.0"));
    }
    let time = attributes.get("time").map(String::as_str).map(parse_time).transpose()?;
    Ok(foreign::envelope(attributes, time, data))
}

fn build_envelope(mut attributes: BTreeMap<String, String>, payload: Value) -> Result<Envelope, CloudEventError> {
    let mut take = |name| attributes.remove(name).ok_or(CloudEventError::Attribute { name, problem: "missing" });
    let event_id = take("id")?.parse().map_err(|_| invalid("id", "not a UUID"))?;
    let event_type = take("type")?;
    let aggregate_id = take("subject")?;
    let aggregate_type = take("aggregatetype")?;
    let aggregate_sequence = take("sequence")?.parse().map_err(|_| invalid("sequence", "not an integer"))?;
    let schema_version =
        take("schemaversion")?.parse().map_err(|_| invalid("schemaversion", "not a version number"))?;
    let occurred_at = parse_time(&take("time")?)?;
    let producer_id = attributes.remove("producerid").unwrap_or_default();
    let sequence_name = attributes.remove("sequencename").filter(|name| *name != aggregate_type);
    let sequence_id = attributes.remove("sequenceid").filter(|id| *id != aggregate_id);
    let extra_headers = attributes.remove("headers").unwrap_or_else(|| json!({}).to_string());
    let mut headers: BTreeMap<String, String> =
        serde_json::from_str(&extra_headers).map_err(|_| invalid("headers", "not a JSON object of strings"))?;
    headers.extend(attributes.into_iter().filter(|(name, _)| !RESERVED_ATTRIBUTES.contains(&&**name)));
    let context = EventContext {
        event_id,
        aggregate_type,
        aggregate_id,
        aggregate_sequence,
        producer_id,
        sequence_name,
        sequence_id,
        occurred_at,
        headers: upgrade_headers(headers),
    };
    Ok(Envelope { context, event_type, schema_version, payload })
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    fn event(payload: Value) -> Envelope {
        let headers = [
            ("traceparent", "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"),
            ("outbox-replay", "7"),
            ("Über", "ä\n\"b\""),
            ("type", "of a header"),
            ("", "no name"),
        ];
        Envelope {
            context: EventContext {
                event_id: Uuid::from_u128(7),
                aggregate_type: "order".into(),
                aggregate_id: "ä b/~1".into(),
                aggregate_sequence: i64::MAX,
                producer_id: "shop".into(),
                sequence_name: Some("purchase".into()),
                sequence_id: None,
                occurred_at: DateTime::from_timestamp_micros(1_767_323_045_000_001).unwrap_or_default(),
                headers: headers.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
            },
            event_type: "order.placed".into(),
            schema_version: 3,
            payload,
        }
    }

    #[test]
    fn round_trips_in_binary_and_structured_mode() {
        for payload in [json!({ "a": [1, 0.1, "ä"] }), Value::Null, json!("text")] {
            let event = event(payload);
            for codec in [CloudEvents::default(), CloudEvents::default().source("/shop").structured()] {
                let message = codec.encode(&event);
                assert!(!message.body.is_empty(), "an empty body would delete a key in some brokers");
                let decoded = CloudEvents::decode(message.attributes, &message.content_type, &message.body);
                assert!(decoded.as_ref().is_ok_and(|decoded| *decoded == event), "{decoded:?}");
            }
        }
    }

    #[test]
    fn uses_standard_attribute_names() {
        let message = CloudEvents::default().encode(&event(Value::Null));
        let find = |name| message.attributes.iter().find(|(found, _)| found == name).map(|(_, value)| &**value);
        assert_eq!(find("specversion"), Some("1.0"));
        assert_eq!(find("source"), Some("urn:outbox:order"));
        assert_eq!(find("type"), Some("order.placed"));
        assert_eq!(find("time"), Some("2026-01-02T03:04:05.000001Z"));
        assert!(find("traceparent").is_some_and(|trace| trace.starts_with("00-")));
        assert!(find("headers").is_some_and(|extra_headers| extra_headers.contains("outbox-replay")));
    }

    #[test]
    fn sequence_sorts_as_text_and_parses_as_a_number() {
        let numbers = [1, 9, 10, 999_999_999_999_999_999, i64::MAX];
        let texts = numbers.map(|number| {
            let mut event = event(Value::Null);
            event.context.aggregate_sequence = number;
            let attributes = CloudEvents::default().encode(&event).attributes;
            attributes.into_iter().find(|(name, _)| name == "sequence").map(|(_, text)| text).unwrap_or_default()
        });
        assert!(texts.is_sorted(), "{texts:?}");
        // Every earlier format reads the attribute in this way.
        assert_eq!(texts.map(|text| text.parse::<i64>().ok()), numbers.map(Some));
    }

    #[test]
    fn reports_invalid_attributes_and_body() {
        let mut message = CloudEvents::default().encode(&event(Value::Null));
        message.attributes.retain(|(name, _)| name != "sequence");
        let decoded = CloudEvents::decode(message.attributes.clone(), JSON_CONTENT_TYPE, b"null");
        assert!(matches!(decoded, Err(CloudEventError::Attribute { name: "sequence", problem: "missing" })));
        message.attributes.push(("sequence".into(), "first".into()));
        let decoded = CloudEvents::decode(message.attributes.clone(), JSON_CONTENT_TYPE, b"null");
        assert!(matches!(decoded, Err(CloudEventError::Attribute { name: "sequence", .. })));
        assert!(matches!(
            CloudEvents::decode(message.attributes, JSON_CONTENT_TYPE, b""),
            Err(CloudEventError::Body { .. })
        ));
    }
}
