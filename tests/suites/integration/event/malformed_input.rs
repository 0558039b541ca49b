//! Decoding untrusted input either succeeds or returns an error. It never panics.

use std::collections::BTreeSet;

use chrono::{DateTime, Utc};
use outbox_runtime::{
    Envelope,
    event::{CloudEvents, EventDescriptor},
};
use proptest::{collection::btree_map, prelude::*};
use serde_json::{Map, Value};

fn json() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        any::<u64>().prop_map(Value::from),
        any::<f64>().prop_map(Value::from),
        ".{0,12}".prop_map(Value::from),
        "[-+0-9TZ:.e]{0,24}".prop_map(Value::from),
    ];
    leaf.prop_recursive(5, 40, 6, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..6).prop_map(Value::from),
            btree_map("[a-z_]{0,10}|.{0,5}", inner, 0..6)
                .prop_map(|fields| Value::Object(fields.into_iter().collect::<Map<_, _>>())),
        ]
    })
}

fn timestamp() -> impl Strategy<Value = DateTime<Utc>> {
    // Years 0 to 9999, the range of RFC 3339.
    (-62_167_219_200_000_000..253_402_300_800_000_000_i64)
        .prop_map(|micros| DateTime::from_timestamp_micros(micros).unwrap())
}

prop_compose! {
    fn envelope()(
        id in any::<u128>(),
        names in (".{1,12}", ".{1,12}", ".{1,12}"),
        aggregate_sequence in any::<i64>(),
        schema_version in any::<u16>(),
        occurred_at in timestamp(),
        headers in btree_map(
            "[a-zA-Z0-9-]{0,20}|.{0,6}|id|type|data|headers|datacontenttype|dataschema",
            ".{0,20}",
            0..8,
        ),
        payload in json(),
    ) -> Envelope {
        let (aggregate_type, aggregate_id, event_type) = names;
        let mut event = Envelope::new(event_type, schema_version, payload);
        let context = &mut event.context;
        context.event_id = uuid::Uuid::from_u128(id);
        (context.aggregate_type, context.aggregate_id) = (aggregate_type, aggregate_id);
        (context.aggregate_sequence, context.occurred_at) = (aggregate_sequence, occurred_at);
        context.headers = headers;
        event
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn envelope_round_trips_through_cloudevents(event in envelope(), structured in any::<bool>()) {
        let encoder = if structured { CloudEvents::default().structured() } else { CloudEvents::default() };
        let message = encoder.encode(&event);
        let names: Vec<&str> = message.attributes.iter().map(|(name, _)| &**name).collect();
        let unique: BTreeSet<&str> = names.iter().copied().collect();
        prop_assert_eq!(names.len(), unique.len(), "duplicate attribute");
        let decoded = CloudEvents::decode(message.attributes, &message.content_type, &message.body).unwrap();
        prop_assert_eq!(decoded, event);
    }

    #[test]
    fn decoding_corrupted_message_does_not_panic(
        event in envelope(),
        structured in any::<bool>(),
        damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..6),
        (removed, changed, value) in (any::<prop::sample::Index>(), any::<prop::sample::Index>(), ".{0,30}"),
    ) {
        let encoder = if structured { CloudEvents::default().structured() } else { CloudEvents::default() };
        let mut message = encoder.encode(&event);
        for (at, byte) in damage {
            let at = at.index(message.body.len());
            message.body[at] = byte;
        }
        if !message.attributes.is_empty() {
            let changed = changed.index(message.attributes.len());
            message.attributes[changed].1 = value;
            message.attributes.remove(removed.index(message.attributes.len()));
        }
        if let Err(error) = CloudEvents::decode(message.attributes, &message.content_type, &message.body) {
            prop_assert!(!error.to_string().is_empty());
        }
    }

    #[test]
    fn decoding_arbitrary_bytes_does_not_panic(
        attributes in prop::collection::vec((".{0,15}", ".{0,30}"), 0..12),
        content_type in "application/cloudevents\\+json.{0,5}|application/json|.{0,20}",
        body in prop::collection::vec(any::<u8>(), 0..200),
    ) {
        drop(CloudEvents::decode(attributes, &content_type, &body));
    }

    #[test]
    fn decoding_arbitrary_payload_does_not_panic(
        version in prop_oneof![0..8_u16, any::<u16>()],
        payload in json(),
    ) {
        for event in EventDescriptor::all() {
            let result = (event.check)(&Envelope::new(event.event_type, version, payload.clone()));
            prop_assert!(version <= event.latest_version || result.is_err());
        }
    }
}
