//! `outbox schema asyncapi`.

use std::collections::BTreeSet;

use clap::Args;
use outbox_runtime::{
    Envelope,
    event::{CloudEvents, lock_file::LockEntry},
};
use schemars::{
    Schema,
    generate::SchemaSettings,
    transform::{RecursiveTransform, Transform as _},
};
use serde_json::{Map, Value, json};

use super::{
    error::CliError,
    locked_schema,
    options::LockFileArgs,
    output::{Output, with_fields},
    titles::{add_titles, set_title},
};

const UNKNOWN_TYPES: &str = "Ignore types that you do not handle, including `outbox.skipped` and `outbox.local`, which \
    take the place of skipped and local events.";

#[derive(Debug, Args)]
pub(super) struct AsyncApiArgs {
    #[command(flatten)]
    pub(super) files: LockFileArgs,
    /// Title of the API
    #[arg(long, default_value = "Events")]
    pub(super) title: String,
    /// Version of the API
    #[arg(long, default_value = "1.0.0", value_name = "VERSION")]
    pub(super) api_version: String,
    /// Topic, subject, exchange or stream to which the events are published
    #[arg(long, value_name = "NAME")]
    pub(super) address: Option<String>,
    /// Prefix of the CloudEvents headers; use `ce_` for Kafka and Redis
    #[arg(long, default_value = "ce-", value_name = "PREFIX")]
    pub(super) header_prefix: String,
    /// Describe structured mode, which SNS, SQS and signed webhooks use; implied by an ARN
    #[arg(long, conflicts_with = "header_prefix")]
    pub(super) structured: bool,
}

pub(super) fn run(args: &AsyncApiArgs) -> Result<Output, CliError> {
    let directory = &args.files.schemas;
    let is_structured = args.structured || args.address.as_ref().is_some_and(|address| address.starts_with("arn:"));
    let mut schemas = Map::new();
    let mut messages = Map::new();
    let mut references = Map::new();
    let mut titles = BTreeSet::new();
    for event_type in locked_schema::event_types(directory)? {
        let versions = locked_schema::read(directory, &event_type)?;
        if versions.last_key_value().is_some_and(|(_, locked)| locked.origin.is_local) {
            continue;
        }
        let latest_description = versions.values().rev().find_map(|locked| locked.descriptions.get(""));
        for (version, locked) in &versions {
            let key = format!("{event_type}.v{version}");
            let location = format!("#/components/schemas/{key}");
            let mut payload = locked.schema.clone();
            let name = add_titles(&mut payload, &event_type, *version, &mut titles);
            let data = json!({ "$ref": location });
            let mut message = json!({
                "name": event_type,
                "title": format!("{event_type} version {version}"),
                "x-schema-version": version,
            });
            if is_structured {
                let mut body = attributes("", &event_type, *version, Some(data));
                set_title(&mut body, &format!("{name}Event"), &mut titles);
                let examples = examples(locked, |payload| structured_example(&event_type, *version, payload));
                message = with_fields(message, [("payload", body), ("examples", examples)]);
            } else {
                let mut headers = attributes(&args.header_prefix, &event_type, *version, None);
                set_title(&mut headers, &format!("{name}Headers"), &mut titles);
                let examples = examples(locked, Value::clone);
                message = with_fields(message, [("headers", headers), ("payload", data), ("examples", examples)]);
            }
            if let Some(description) = locked.descriptions.get("").or(latest_description) {
                message = with_fields(message, [("description", description.as_str().into())]);
            }
            references.insert(key.clone(), json!({ "$ref": format!("#/components/messages/{key}") }));
            schemas.insert(key.clone(), payload_schema(payload, locked, &location));
            messages.insert(key, message);
        }
    }
    if messages.is_empty() {
        let directory = directory.display();
        return Err(format!("no locked schemas in {directory}; create them with `OUTBOX_LOCK=add cargo test`").into());
    }
    let (mode, content_type) =
        if is_structured { ("structured", "application/cloudevents+json") } else { ("binary", "application/json") };
    let description = format!("CloudEvents 1.0 in {mode} mode, delivered at least once. {UNKNOWN_TYPES}");
    let document = json!({
        "asyncapi": "3.0.0",
        "info": { "title": args.title, "version": args.api_version },
        "defaultContentType": content_type,
        "channels": {
            "events": { "address": args.address, "description": description, "messages": references },
        },
        "operations": { "publish": { "action": "send", "channel": { "$ref": "#/channels/events" } } },
        "components": { "messages": messages, "schemas": schemas },
    });
    Ok(Output::new(format!("{document:#}"), document))
}

fn examples(locked: &LockEntry, body: impl Fn(&Value) -> Value) -> Value {
    // The payload of a unit struct is `null`, which shows nothing.
    let payloads = locked.payloads().iter().filter(|payload| !payload.is_null() && !has_ref_key(payload));
    payloads.map(|payload| json!({ "payload": body(payload) })).collect()
}

fn structured_example(event_type: &str, version: u16, payload: &Value) -> Value {
    let mut event = Envelope::new(event_type, version, payload.clone());
    event.context.aggregate_type = "example".into();
    event.context.aggregate_id = "1".into();
    event.context.aggregate_sequence = 1;
    serde_json::from_slice(&CloudEvents::default().structured().encode(&event).body).unwrap_or_default()
}

/// Returns whether `value` contains a `$ref` key, which AsyncAPI tools resolve even in an example.
fn has_ref_key(value: &Value) -> bool {
    match value {
        Value::Object(fields) => fields.contains_key("$ref") || fields.values().any(has_ref_key),
        Value::Array(items) => items.iter().any(has_ref_key),
        _ => false,
    }
}

/// Describes the attributes. The constant ones distinguish messages whose payloads have the same schema.
///
/// In structured mode, `data` is the payload's schema, and the result describes the whole body.
fn attributes(prefix: &str, event_type: &str, version: u16, data: Option<Value>) -> Value {
    let constant = |value: &str| json!({ "type": "string", "const": value });
    let text = |description: &str| json!({ "type": "string", "description": description });
    let prefixed = |(name, schema): (&str, Value)| (format!("{prefix}{name}"), schema);
    let schema_version =
        if data.is_some() { json!({ "type": "integer", "const": version }) } else { constant(&version.to_string()) };
    let mut required = vec![
        ("specversion", constant("1.0")),
        ("type", constant(event_type)),
        ("schemaversion", schema_version),
        ("id", text("The event ID, which is the same for every delivery.")),
        ("source", text("A URI that identifies the producer.")),
        ("time", text("The time the event was emitted, in RFC 3339 format.")),
        ("aggregatetype", text("The aggregate type.")),
        ("subject", text("The aggregate ID.")),
        ("sequencename", text("Part of the ordering key.")),
        ("sequenceid", text("Part of the ordering key.")),
        ("sequence", text("The event's number within its ordering key, starting at 1.")),
    ];
    if let Some(data) = data {
        required.extend([("datacontenttype", constant("application/json")), ("data", data)]);
    }
    let optional = [
        ("producerid", text("Part of the ordering key.")),
        ("compatibleversion", text("The oldest schema version whose readers can read this payload.")),
    ];
    let names: Vec<String> = required.iter().map(|(name, _)| format!("{prefix}{name}")).collect();
    let properties: Map<String, Value> = required.into_iter().chain(optional).map(prefixed).collect();
    json!({ "type": "object", "required": names, "properties": properties })
}

/// Adds the metadata of `locked` to its schema `value`, and converts the result from JSON Schema 2020-12 to draft 7, on
/// which AsyncAPI's schema format is based.
///
/// References are resolved against the whole document, so they are prefixed with the schema's `location`.
fn payload_schema(mut value: Value, locked: &LockEntry, location: &str) -> Value {
    for (pointer, text) in &locked.descriptions {
        if let Some(Ok(schema)) = value.pointer_mut(pointer).map(<&mut Schema>::try_from) {
            // Draft 7 ignores keywords beside `$ref`. The conversion would wrap the reference in `allOf`, for which
            // code generators create an anonymous type.
            if schema.as_object().is_some_and(|keywords| keywords.len() == 1)
                && let Some(target) = schema.remove("$ref")
            {
                schema.insert("anyOf".into(), json!([{ "$ref": target }]));
            }
            schema.insert("description".into(), text.as_str().into());
        }
    }
    let mut schema = Schema::try_from(value).unwrap_or_default();
    for mut conversion in SchemaSettings::draft07().transforms {
        conversion.transform(&mut schema);
    }
    if let Some(definitions) = schema.remove("$defs") {
        schema.insert("definitions".into(), definitions);
    }
    let relocate = |schema: &mut Schema| {
        if let Some(Value::String(target)) = schema.get_mut("$ref")
            && let Some(pointer) = target.strip_prefix('#')
        {
            *target = format!("{location}{}", pointer.replacen("/$defs/", "/definitions/", 1));
        }
    };
    RecursiveTransform(relocate).transform(&mut schema);
    if let Some(rules) = locked.redaction.as_ref().filter(|rules| !rules.is_empty()) {
        schema.insert("x-redact".into(), json!(rules));
    }
    schema.to_value()
}
