//! The descriptions and redaction rules in lock files, and the commands that read them.

use std::{fs, process::ExitCode};

use expect_test::expect_file;
use outbox_runtime::{
    Envelope,
    event::{CloudEvents, redacted},
};
use outbox_test_support::{
    Kind, TestDb,
    cli::{outbox_ok, run_cli},
    fixtures,
    relay::save_orders,
};
use serde_json::{Value, json};

use super::{LockDir, assert_contains};

async fn export(locks: &LockDir) -> Value {
    let (code, output) = run_cli(&["schema", "asyncapi", "--schemas", locks.path().to_str().unwrap()]).await;
    assert_eq!(code, ExitCode::SUCCESS, "{output}");
    serde_json::from_str(&output).unwrap()
}

#[test]
fn changed_metadata_passes_and_is_refreshed_on_request() {
    let locks = LockDir::new();
    locks.add("undocumented");
    let undocumented = locks.read("locked.posted.json");
    locks.add("documented");
    locks.replace("locked.posted.json", "A note was posted.", "A note.");
    let before = locks.read("locked.posted.json");
    let notes = locks.check("documented").unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(notes, ["the lock file of `locked.posted` is outdated; run `OUTBOX_LOCK=add cargo test`"]);
    assert_eq!(locks.read("locked.posted.json"), before);

    locks.add("documented");
    assert!(locks.check("documented").unwrap().is_empty());
    locks.lock().accept("locked.posted").check_events(super::events_in("undocumented")).unwrap();
    assert_eq!(locks.read("locked.posted.json").replace("    \"x-accepted-changes\": 1,\n", ""), undocumented);
}

#[test]
fn new_redaction_rule_fails_until_it_is_locked() {
    let locks = LockDir::new();
    locks.add("undocumented");
    let before = locks.read("locked.posted.json");
    assert_contains(
        &locks.problem("documented"),
        "`locked.posted` redacts `author`, but its lock file does not; run `OUTBOX_LOCK=add cargo test`",
    );
    assert_eq!(locks.read("locked.posted.json"), before);

    locks.add("documented");
    assert!(locks.check("documented").unwrap().is_empty());
}

#[tokio::test]
async fn old_versions_keep_their_descriptions_and_gain_new_redaction_rules() {
    let locks = LockDir::new();
    locks.add("documented");
    locks.add("documented_v2");
    let document = export(&locks).await;
    let messages = &document["components"]["messages"];
    let schemas = &document["components"]["schemas"];
    assert_eq!(messages["locked.posted.v1"]["description"], "A note was posted.");
    assert_eq!(schemas["locked.posted.v1"]["properties"]["extra"]["description"], "Any JSON.");
    assert_eq!(schemas["locked.posted.v1"]["x-redact"], json!([{ "fields": ["author", "extra"] }]));
    // This version was locked from the changelog, without a description of its own.
    assert_eq!(messages["locked.pinned.v1"]["description"], "A note was pinned.");
    assert_eq!(messages["locked.pinned.v2"]["headers"]["properties"]["ce-schemaversion"]["const"], "2");
}

#[tokio::test]
async fn exported_schemas_validate_payloads_as_draft_7() {
    let locks = LockDir::new();
    locks.add("nested");
    let mut document = export(&locks).await;
    let message = &document["components"]["messages"]["locked.drawn.v1"];
    let schema = json!({ "allOf": [message["payload"]], "components": document["components"] });
    let validator = jsonschema::draft7::new(&schema).unwrap();
    let example = &message["examples"][0]["payload"];
    for (field, valid, invalid) in [
        ("label", json!(["a", true]), json!([true, "a"])),
        ("parts", json!([example]), json!([{}])),
        ("tree", json!({ "branches": [{ "branches": [] }] }), json!({ "branches": [{}] })),
    ] {
        for (value, expected) in [(valid, true), (invalid, false)] {
            let mut payload = example.clone();
            payload[field] = value;
            assert_eq!(validator.is_valid(&payload), expected, "{payload}");
        }
    }

    let fields = &document["components"]["schemas"]["locked.drawn.v1"]["properties"];
    assert_eq!(fields["format"]["description"], "The paper.\n\n- `Small`: Fits into a letterbox.");
    let circle = &fields["shape"]["oneOf"][0];
    assert_eq!(circle["description"], "A circle.");
    assert_eq!(circle["properties"]["size"]["description"], "The radius.");

    // The `asyncapi` stage validates this snapshot.
    document.sort_all_objects();
    expect_file!["asyncapi.json"].assert_eq(&format!("{document:#}\n"));
}

#[tokio::test]
async fn structured_document_describes_the_body_that_is_sent() {
    let locks = LockDir::new();
    locks.add("nested");
    let directory = locks.path().to_str().unwrap();
    for flag in ["--structured", "--address=arn:aws:sns:eu-west-1:123456789012:shop.fifo"] {
        let (code, output) = run_cli(&["schema", "asyncapi", "--schemas", directory, flag]).await;
        assert_eq!(code, ExitCode::SUCCESS, "{output}");
        let document: Value = serde_json::from_str(&output).unwrap();
        let message = &document["components"]["messages"]["locked.drawn.v1"];
        assert!(message.get("headers").is_none(), "{message}");
        let schema = json!({ "allOf": [message["payload"]], "components": document["components"] });
        let validator = jsonschema::draft7::new(&schema).unwrap();
        let example = &message["examples"][0]["payload"];
        assert!(validator.is_valid(example), "{example}");
        let data = &example["data"];
        for (version, payload, expected) in [(1, data.clone(), true), (2, data.clone(), false), (1, json!({}), false)] {
            let sent = CloudEvents::default().structured().encode(&Envelope::new("locked.drawn", version, payload));
            assert_eq!(document["defaultContentType"], &*sent.content_type);
            let body: Value = serde_json::from_slice(&sent.body).unwrap();
            assert_eq!(validator.is_valid(&body), expected, "{body}");
        }
    }
}

#[tokio::test]
async fn export_fails_without_lock_files() {
    let locks = LockDir::new();
    let (code, output) = run_cli(&["schema", "asyncapi", "--schemas", locks.path().to_str().unwrap()]).await;
    assert!(code == ExitCode::FAILURE && output.contains("no locked schemas"), "{output}");
}

#[tokio::test]
async fn unlinked_event_is_redacted_like_a_linked_one() {
    let db = TestDb::new(Kind::Sqlite).await;
    fixtures::create_tables(&db).await;
    save_orders(&db, 1, 1).await;
    let payload = json!({ "card": "4111", "cents": 5, "ada": "gold" });
    db.run(&format!("UPDATE outbox_events SET event_type = 'unlinked', schema_version = 1, payload = '{payload}'"))
        .await;
    let listed = outbox_ok(&db, &["events", "list", "--json"]).await.json();
    let locks = LockDir::new();
    locks.add("sensitive");
    let id = listed[0]["event_id"].as_str().unwrap();
    let directory = locks.path().to_str().unwrap();
    let args = ["events", "show", id, "--schemas", directory, "--json"];
    let show = async || outbox_ok(&db, &args).await.json()["payload"].clone();

    let hidden = json!({ "card": "[redacted]", "cents": "[redacted]", "ada": "[redacted]" });
    assert_eq!(show().await, hidden, "there is no lock file");
    let file = locks.path().join("unlinked.json");
    for without_rules in [json!({ "1": { "type": "object" } }), json!({ "2": { "x-redact": [] } })] {
        fs::write(&file, without_rules.to_string()).unwrap();
        assert_eq!(show().await, hidden, "{without_rules}");
    }
    for linked in ["locked.charged", "locked.rated", "locked.tipped"] {
        fs::write(&file, locks.read(&format!("{linked}.json"))).unwrap();
        let shown = show().await;
        assert_eq!(shown["cents"], 5);
        assert_eq!(shown, redacted(linked, 1, &payload));
    }
}

#[tokio::test]
async fn examples_with_a_ref_key_are_omitted() {
    let locks = LockDir::new();
    let examples = json!([{ "$ref": "a" }, { "links": [{ "$ref": "a" }] }, { "name": "$ref" }]);
    fs::write(locks.path().join("linked.json"), json!({ "1": { "examples": examples } }).to_string()).unwrap();
    let document = export(&locks).await;
    assert_eq!(document["components"]["messages"]["linked.v1"]["examples"], json!([{ "payload": { "name": "$ref" } }]));
}

fn write_first_version(locks: &LockDir, event_type: &str, schema: &Value) {
    fs::write(locks.path().join(format!("{event_type}.json")), json!({ "1": schema }).to_string()).unwrap();
}

#[tokio::test]
async fn nested_types_are_titled_by_their_path() {
    let object = |fields: Value| json!({ "type": "object", "properties": fields });
    let constant = |name: &str| json!({ "type": "string", "enum": [name] });
    let tagged = |tag: &str| object(json!({ "currency": constant("Eur"), "type": constant(tag) }));
    let empty = json!({ "type": "object" });
    let schema = object(json!({
        "by_id": { "type": "object", "patternProperties": { "^[0-9]+$": empty } },
        "by_name": { "type": "object", "additionalProperties": empty },
        "flat": { "type": "object", "unevaluatedProperties": empty },
        "lines": { "type": "array", "items": empty },
        "pair": { "type": "array", "prefixItems": [{ "type": "string" }, empty] },
        "pay": { "anyOf": [{ "oneOf": [tagged("cash"), tagged("gift_card")] }, { "type": "null" }] },
        "state": { "oneOf": [constant("Open"), object(json!({ "Held": constant("Fraud") }))] },
        "title": { "type": ["null", "object"] },
    }));
    let locks = LockDir::new();
    write_first_version(&locks, "sold", &schema);
    let document = export(&locks).await;
    let fields = &document["components"]["schemas"]["sold.v1"]["properties"];
    for (pointer, title) in [
        ("/by_id/patternProperties/^[0-9]+$", Some("SoldV1ByIdValue")),
        ("/by_name/additionalProperties", Some("SoldV1ByNameValue")),
        ("/flat/additionalProperties", Some("SoldV1FlatValue")),
        ("/lines", None),
        ("/lines/items", Some("SoldV1LinesItem")),
        ("/pair/items/0", None),
        ("/pair/items/1", Some("SoldV1PairItem1")),
        ("/pay", None),
        ("/pay/anyOf/0", Some("SoldV1Pay")),
        ("/pay/anyOf/0/oneOf/1", Some("SoldV1PayGiftCard")),
        ("/pay/anyOf/0/oneOf/1/properties/type", Some("SoldV1PayGiftCardType")),
        ("/state/oneOf/0", Some("SoldV1StateVariant1")),
        ("/state/oneOf/1", Some("SoldV1StateHeld")),
        ("/title", Some("SoldV1Title")),
    ] {
        assert_eq!(fields.pointer(pointer).unwrap()["title"].as_str(), title, "{pointer}");
    }
}

#[tokio::test]
async fn titles_are_unique_and_start_with_a_letter() {
    let locks = LockDir::new();
    for event_type in ["3d.printed", "mail.sent", "mail_sent"] {
        write_first_version(&locks, event_type, &json!({ "properties": { "headers": { "type": "object" } } }));
    }
    let document = export(&locks).await;
    let messages = &document["components"]["messages"];
    let schemas = &document["components"]["schemas"];
    assert_eq!(schemas["3d.printed.v1"]["title"], "Event3dPrintedV1");
    assert_eq!(schemas["mail.sent.v1"]["title"], "MailSentV1");
    assert_eq!(schemas["mail_sent.v1"]["title"], "MailSentV1_2");
    assert_eq!(schemas["mail.sent.v1"]["properties"]["headers"]["title"], "MailSentV1Headers");
    assert_eq!(messages["mail.sent.v1"]["headers"]["title"], "MailSentV1Headers_2");
}

#[tokio::test]
async fn shown_schemas_have_titles_that_are_not_locked() {
    let locks = LockDir::new();
    locks.add("nested");
    let (code, output) =
        run_cli(&["schema", "show", "locked.drawn", "--schemas", locks.path().to_str().unwrap()]).await;
    assert_eq!(code, ExitCode::SUCCESS, "{output}");
    let shown: Value = serde_json::from_str(&output).unwrap();
    assert_eq!(shown["1"]["title"], "LockedDrawnV1");
    assert_eq!(shown["1"]["$defs"]["1"]["title"], "LockedDrawnV1Definition1");
    assert!(!locks.read("locked.drawn.json").contains("\"title\""));
}

#[tokio::test]
async fn keywords_of_the_lock_are_not_exported() {
    let locks = LockDir::new();
    let locked = json!({ "type": "object", "x-accepted-changes": 1, "x-unerasable": true, "x-ordered-maps": ["a"] });
    write_first_version(&locks, "sold", &locked);
    let document = export(&locks).await;
    assert_eq!(document["components"]["schemas"]["sold.v1"], json!({ "type": "object", "title": "SoldV1" }));
}

#[tokio::test]
async fn added_field_is_optional_and_dropped_version_is_omitted() {
    let locks = LockDir::new();
    fs::write(locks.path().join("shipped.json"), include_str!("additions.json")).unwrap();
    write_first_version(&locks, "sold", &json!({ "type": "object", "x-dropped": true }));
    let document = export(&locks).await;
    let schemas = &document["components"]["schemas"];
    assert!(schemas["shipped.v1"]["properties"]["tracking_code"].is_object());
    assert_eq!(schemas["shipped.v1"]["required"], json!(["carrier"]));
    assert_eq!(schemas.get("sold.v1"), None);
}

#[tokio::test]
async fn documented_reference_does_not_become_an_anonymous_type() {
    let locks = LockDir::new();
    let schema = json!({ "items": { "$ref": "#" }, "x-descriptions": { "/items": "A part." } });
    write_first_version(&locks, "sold", &schema);
    let document = export(&locks).await;
    let expected = json!({ "description": "A part.", "anyOf": [{ "$ref": "#/components/schemas/sold.v1" }] });
    assert_eq!(document["components"]["schemas"]["sold.v1"]["items"], expected);
}
