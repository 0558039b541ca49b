//! The descriptions and redaction rules in lock files, and the commands that read them.

use std::{fs, process::ExitCode};

use expect_test::expect_file;
use outbox_runtime::event::redacted;
use serde_json::{Value, json};

use super::LockDir;
use crate::{
    cli::{help::run_cli, outbox::outbox_ok},
    fixtures,
    relay::save_orders,
    support::{Kind, TestDb},
};

async fn export(locks: &LockDir) -> Value {
    let (code, output) = run_cli(&["schema", "asyncapi", "--schemas", locks.path().to_str().unwrap()]).await;
    assert_eq!(code, ExitCode::SUCCESS, "{output}");
    serde_json::from_str(&output).unwrap()
}

#[test]
fn changed_metadata_passes_and_is_refreshed_on_request() {
    let locks = LockDir::new();
    locks.add("undocumented");
    let before = locks.read("locked.posted.json");
    let report = locks.check("documented").unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(report.outdated, ["locked.posted"]);
    assert!(report.to_string().contains("OUTBOX_LOCK=add"), "{report}");
    assert_eq!(locks.read("locked.posted.json"), before);

    locks.add("documented");
    assert!(locks.check("documented").unwrap().outdated.is_empty());
    locks.lock().accept("locked.posted").check_events(super::events_in("undocumented")).unwrap();
    assert_eq!(locks.read("locked.posted.json").replace("    \"x-accepted-changes\": 1,\n", ""), before);
}

#[tokio::test]
async fn old_versions_keep_their_descriptions_and_gain_new_redaction_rules() {
    let locks = LockDir::new();
    locks.add("documented");
    locks.add("documented_v2");
    let document = export(&locks).await;
    let (messages, schemas) = (&document["components"]["messages"], &document["components"]["schemas"]);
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
    let (id, directory) = (listed[0]["event_id"].as_str().unwrap(), locks.path().to_str().unwrap());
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
