//! Producing events from SQL, and the declarations that this relies on.

use outbox_runtime::{
    MigrateError,
    admin::{self, Schema, unstable::Severity},
    event::{CloudEvents, MAX_AGGREGATE_ID, MAX_EVENT_TYPE, MAX_PAYLOAD_DEPTH},
    migrate,
    prelude::*,
    relay::lane_of,
};
use outbox_test_support::{
    Kind, TestDb, assert_error,
    fixtures::{
        self,
        tally::{self, Paid},
    },
    publisher::Recorder,
    relay::{long_lease_relay, save_orders},
};
use sea_orm::{ConnectionTrait as _, DbErr};

#[aggregate(name = "meter", formerly = "dial", events(Paid))]
#[derive(Clone, Debug)]
pub struct Meter {
    row: tally::Model,
}

async fn append_from_rust(db: &TestDb, id: i64) {
    transact(&db.conn, async |tx: &Tx| Ok::<_, DbErr>(Meter::append(tx, id, Paid { total: 0 }).await?)).await.unwrap();
}

async fn append_from_sql(db: &TestDb, id: i64) {
    db.run(&format!("SELECT outbox_append('meter', '{id}', 'tally.paid', 1, jsonb_build_object('total', 0))")).await;
}

async fn assert_rejected(db: &TestDb, call: &str, expected: &str) {
    let error = db.conn.execute_unprepared(&format!("SELECT {call}")).await.expect_err(call).to_string();
    assert!(error.contains(expected), "{call}: {error}");
}

/// Returns the SQL literal of a payload with `depth` levels.
fn nested(depth: usize) -> String {
    format!(r#"'{{"a": {}1{}}}'"#, "[".repeat(depth - 1), "]".repeat(depth - 1))
}

/// Returns SQL for `count` headers of `bytes` bytes each, including their names.
fn headers(count: usize, bytes: usize) -> String {
    format!("(SELECT jsonb_object_agg(n + 10, repeat('x', {bytes} - 2)) FROM generate_series(1, {count}) n)")
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn renamed_aggregate_keeps_its_order_whichever_writes_first() {
    let db = TestDb::new(Kind::Postgres).await;
    append_from_sql(&db, 1).await;
    append_from_rust(&db, 2).await;
    db.run("BEGIN; SELECT outbox_append('meter', '1', 'tally.paid', 1, '{}'); ROLLBACK").await;
    for id in [1, 2].repeat(5) {
        tokio::join!(append_from_rust(&db, id), append_from_sql(&db, id));
    }
    for event in db.log().await {
        assert_eq!(event.lane, lane_of("dial", &event.aggregate_id, 64).map(i32::from));
    }
    let recorder = Recorder::new();
    let relay = long_lease_relay(&db.conn, recorder.clone()).start().await.unwrap();
    recorder.wait_for(22).await;
    relay.stop().await.unwrap();
    let published = recorder.log();
    let producer = admin::unstable::producer_id(&db.conn).await.unwrap();
    for id in [1, 2] {
        let key = format!("{producer}/dial/{id}");
        let events = published.iter().filter(|event| event.context.ordering_key().to_string() == key);
        assert!(events.map(|event| event.context.aggregate_sequence).eq(1..=11), "{published:?}");
    }
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn input_at_the_limits_is_published_and_readable() {
    let db = TestDb::new(Kind::Postgres).await;
    let calls = [
        format!("repeat('日', {MAX_AGGREGATE_ID}), repeat('e', {MAX_EVENT_TYPE}), 65535, '{{}}'"),
        format!("'', 'e', 1, {}, {}", nested(MAX_PAYLOAD_DEPTH), headers(32, 128)),
        r#"'a/b', 'e', 1, '{"a": [1.7976931348623157e308, -1.7976931348623157e308, 1e-999]}'"#.to_owned(),
        r#"'1', 'e', 2, '{}', '{"compatibleversion": "1", "correlationid": "a", "X-y": "ä\n"}'"#.to_owned(),
    ];
    let mut ids = Vec::new();
    for call in &calls {
        ids.extend(db.texts(&format!("SELECT outbox_append('tally', {call})::text")).await);
    }
    assert!(ids.is_sorted(), "{ids:?}");
    for event in db.log().await {
        assert!(ids.contains(&event.event_id));
        assert_eq!(event.lane, lane_of("tally", &event.aggregate_id, 64).map(i32::from));
    }
    let recorder = Recorder::new();
    let relay = long_lease_relay(&db.conn, recorder.clone()).start().await.unwrap();
    recorder.wait_for(calls.len()).await;
    relay.stop().await.unwrap();
    for event in recorder.log() {
        let (seconds, _) = event.context.event_id.get_timestamp().unwrap().to_unix();
        assert_eq!(seconds.cast_signed(), event.context.occurred_at.timestamp());
        let message = CloudEvents::default().structured().encode(&event);
        assert_eq!(CloudEvents::decode(message.attributes, &message.content_type, &message.body).unwrap(), event);
    }
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn invalid_input_is_rejected() {
    let db = TestDb::new(Kind::Postgres).await;
    let too_deep = nested(MAX_PAYLOAD_DEPTH + 1);
    let too_many = headers(33, 2);
    let too_large = headers(17, 241);
    let invalid = [
        (0, "'undeclared'", "not declared"),
        // Two aggregates in `aggregate::append` disagree about this one's original name.
        (0, "'rating'", "not declared"),
        (1, "repeat('x', 256)", "aggregate_id"),
        (2, "''", "event_type"),
        (2, "'1a'", "event_type"),
        (2, "'aä'", "event_type"),
        (2, "'a' || chr(10)", "event_type"),
        (2, "repeat('x', 129)", "event_type"),
        (2, "'outbox.skipped'", "reserved"),
        (3, "0", "schema_version"),
        (3, "65536", "schema_version"),
        (4, r#"'"{}"'"#, "JSON object"),
        (4, too_deep.as_str(), "nested"),
        (4, "jsonb_build_object('a', repeat('x', (16 << 20) - 8))", "16 MiB"),
        (4, r#"'{"a": ["x", null, {"b": 1.8e308}]}'"#, "range"),
        (4, r#"'{"a": -1e999}'"#, "range"),
        (4, r#"'{"$serde_json::private::RawValue": 1}'"#, "reserved"),
        (4, r#"'{"a": [1, {"$serde_json::private::Number": 1}]}'"#, "reserved"),
        (5, "'[]'", "JSON object"),
        (5, r#"'{"a": 1, "b": ""}'"#, "string"),
        (5, r#"'{"a": null}'"#, "string"),
        (5, r#"'{"a b": ""}'"#, "header name"),
        (5, "jsonb_build_object(repeat('x', 65), '')", "header name"),
        (5, r#"'{"ID": ""}'"#, "reserved"),
        (5, r#"'{"correlationId": ""}'"#, "reserved"),
        (5, r#"'{"outbox-replay": ""}'"#, "reserved"),
        (5, r#"'{"compatibleversion": "2"}'"#, "below"),
        (5, r#"'{"compatibleversion": "x"}'"#, "below"),
        (5, "jsonb_build_object('a', repeat('ä', 513))", "1024"),
        (5, too_many.as_str(), "limit"),
        (5, too_large.as_str(), "limit"),
    ];
    for (index, value, expected) in (0..6_usize).map(|index| (index, "NULL", "must not be null")).chain(invalid) {
        let mut arguments = ["'tally'", "'1'", "'e'", "2", "'{}'", "'{}'"];
        arguments[index] = value;
        assert_rejected(&db, &format!("outbox_append({})", arguments.join(", ")), expected).await;
    }
    assert_eq!(db.rows("outbox_sequences").await, 0);
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn payload_of_16_mib_is_stored() {
    let db = TestDb::new(Kind::Postgres).await;
    db.run("SELECT outbox_append('tally', '1', 'e', 1, jsonb_build_object('a', repeat('x', (16 << 20) - 9)))").await;
    assert_eq!(db.count("SELECT size_bytes - length(headers::text) FROM outbox_events").await, 16 << 20);
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn error_quotes_only_the_start_of_a_huge_name() {
    let db = TestDb::new(Kind::Postgres).await;
    let huge = "repeat('x', 100000)";
    for arguments in [
        format!("{huge}, '1', 'e', 1, '{{}}'"),
        format!("'tally', '1', {huge}, 1, '{{}}'"),
        format!("'tally', '1', 'e', 1, '{{}}', jsonb_build_object({huge}, '')"),
    ] {
        let error = db.conn.execute_unprepared(&format!("SELECT outbox_append({arguments})")).await.unwrap_err();
        let message = error.to_string();
        assert!(message.len() < 500 && message.contains("'xxx"), "{arguments}: {} bytes", message.len());
    }
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn trigger_ignores_the_search_path_and_temporary_tables() {
    let db = TestDb::new(Kind::Postgres).await;
    let other = db.schema("other", 1).await;
    db.run(
        "CREATE TEMPORARY TABLE outbox_events (id integer);
         CREATE TABLE things (id integer);
         CREATE FUNCTION added() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
           PERFORM other.outbox_append('tally', NEW.id::text, 'added', 1, to_jsonb(NEW)); RETURN NULL;
         END $$;
         CREATE TRIGGER added AFTER INSERT ON things FOR EACH ROW EXECUTE FUNCTION added();
         INSERT INTO things VALUES (1), (1), (2)",
    )
    .await;
    assert_eq!(other.stored("public.outbox_events").await, [0, 3, 3, 2]);
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn declaration_must_agree_with_other_declarations_and_the_log() {
    let db = TestDb::new(Kind::Postgres).await;
    assert_rejected(&db, "outbox_declare_aggregate('a/b')", "names must match").await;
    assert_rejected(&db, "outbox_declare_aggregate('meter')", "is 'dial'").await;
    assert_rejected(&db, "outbox_declare_aggregate('indicator', 'meter')", "is 'dial'").await;
    assert_rejected(&db, "outbox_declare_aggregate('dial', 'needle')", "is 'dial'").await;
    append_from_rust(&db, 1).await;
    db.run("DELETE FROM outbox_aggregates").await;
    assert_rejected(&db, "outbox_declare_aggregate('meter')", "is 'dial'").await;
    for _ in 0..2 {
        db.run("SELECT outbox_declare_aggregate('meter', formerly => 'dial')").await;
    }
    append_from_sql(&db, 1).await;
    assert_eq!(db.stored("outbox_aggregates").await, [1, 2, 2, 1]);
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn functions_are_dropped_and_an_unrelated_one_is_not_replaced() {
    let db = TestDb::new(Kind::Postgres).await;
    admin::drop_tables(&db.conn, Schema::Outbox).await.unwrap();
    assert_eq!(db.count("SELECT count(*) FROM pg_proc WHERE proname LIKE 'outbox%'").await, 0);
    db.run("CREATE FUNCTION outbox_append(text, text, text, integer, jsonb, jsonb) RETURNS integer RETURN 1").await;
    assert_error!(migrate(&db.conn).await, Err(MigrateError::Refused), "already exists");
}

#[databases(sqlite, postgres, mariadb)]
async fn migrate_rejects_a_contradicting_declaration(db: TestDb) {
    db.run("UPDATE outbox_aggregates SET sequence_name = 'meter' WHERE aggregate_type = 'meter'").await;
    let error = migrate(&db.conn).await.unwrap_err();
    assert_error!(error, MigrateError::Refused, "cannot declare aggregate", "`meter`");
    db.run("DELETE FROM outbox_aggregates WHERE aggregate_type = 'meter'").await;
    db.migrate().await;
    let declared = db.texts("SELECT sequence_name FROM outbox_aggregates WHERE aggregate_type = 'meter'").await;
    assert_eq!(declared, ["dial"]);
}

async fn sequences_finding(db: &TestDb) -> admin::unstable::Finding {
    admin::unstable::examine(&db.conn)
        .await
        .unwrap()
        .into_iter()
        .find(|finding| finding.subject == "sequences")
        .unwrap()
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn migrate_rejects_a_chain_of_renames(db: TestDb) {
    for row in ["'indicator', 'meter'", "'dial', 'needle'"] {
        db.run("DELETE FROM outbox_aggregates").await;
        db.run(&format!("INSERT INTO outbox_aggregates (aggregate_type, sequence_name) VALUES ({row})")).await;
        let error = migrate(&db.conn).await.unwrap_err();
        assert_error!(error, MigrateError::Refused, "cannot declare aggregate", "`meter`");
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn doctor_reports_a_declaration_that_contradicts_the_log(db: TestDb) {
    append_from_rust(&db, 1).await;
    assert_eq!(sequences_finding(&db).await.severity, Severity::Good);
    db.run("UPDATE outbox_aggregates SET sequence_name = 'meter' WHERE aggregate_type = 'meter'").await;
    let finding = sequences_finding(&db).await;
    assert!(finding.severity == Severity::Problem && finding.found.contains("meter"), "{finding:?}");
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn append_accepts_an_id_with_a_case_insensitive_collation() {
    let db = TestDb::new(Kind::Postgres).await;
    db.run("CREATE COLLATION caseless (provider = icu, locale = 'und-u-ks-level2', deterministic = false)").await;
    db.run("INSERT INTO outbox_aggregates VALUES ('Tally', 'Tally', true)").await;
    db.run("SELECT outbox_append('tally', 'a' COLLATE caseless, 'e', 1, '{}')").await;
    assert_eq!(db.texts("SELECT sequence_id FROM outbox_events").await, ["a"]);
}

#[databases(postgres)]
async fn every_append_stores_the_size(db: TestDb) {
    fixtures::create_tables(&db).await;
    append_from_sql(&db, 1).await;
    append_from_rust(&db, 1).await;
    save_orders(&db, 1, 2).await;
    let size = "octet_length(payload::text) + octet_length(headers::text)";
    assert_eq!(db.count(&format!("SELECT count(*) FROM outbox_events WHERE size_bytes = {size}")).await, 4);
}
