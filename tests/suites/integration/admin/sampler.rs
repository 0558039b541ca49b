//! Gauges that `Sampler` reads from the database.

#![allow(clippy::float_cmp, reason = "whole numbers")]

use std::collections::BTreeMap;

use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use outbox_runtime::{
    StoreError,
    admin::{self, Sampler},
    metrics,
};
use outbox_test_support::{
    Kind, TestDb,
    consumer::run_and_stop,
    cost::cost,
    database_transport::{run_relay, subscribe},
    fixtures,
    load::{FillSpec, fill},
    metrics::{gauges, sample},
    relay::save_orders,
    retention::age,
    verify::AUDIT,
};
use sea_orm::{ConnectOptions, Database};

use super::verify::billing;

const PARK_ALL_EVENTS: &str = "INSERT INTO outbox_consumer_parked (consumer_name, event_id, aggregate_type, \
    aggregate_id, aggregate_sequence, envelope, reason, ordering_key) \
    SELECT 'billing', event_id, aggregate_type, aggregate_id, aggregate_sequence, '{}', 'gap', aggregate_id \
    FROM outbox_events";

#[tokio::test]
async fn consumer_needs_attention_while_it_waits_or_needs_a_rebuild() {
    let db = TestDb::new(Kind::Sqlite).await;
    let recorder = DebuggingRecorder::new();
    run_and_stop(billing(&db), &[]).await;
    let sampler = Sampler::new(db.conn.clone());
    for (field, expected) in [("waiting", 1.0), ("missing_log", 0.0), ("needs_rebuild", 1.0)] {
        let why = if field == "needs_rebuild" { r#"["why"]"# } else { r#""why""# };
        db.run(&format!(r#"UPDATE outbox_consumer_registry SET record = '{{"stage": "live", "{field}": {why}}}'"#))
            .await;
        sample(&sampler, &recorder).await;
        let values = gauges(&recorder.snapshotter());
        assert_eq!(values["outbox_consumer_needs_attention{consumer=billing}"], expected);
        let finding = "outbox_finding{finding=OutboxConsumerNeedsAttention,name=billing,severity=warning,delay=5m}";
        assert_eq!(values[finding], expected);
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn lanes_need_no_relay_until_one_is_added_to_the_feed(db: TestDb) {
    let sampler = Sampler::new(db.conn.clone());
    let recorder = DebuggingRecorder::new();
    subscribe(&db, "billing").await.unwrap();
    sample(&sampler, &recorder).await;
    assert_eq!(gauges(&recorder.snapshotter())["outbox_unclaimed_lanes{}"], 0.0);
    run_relay(&db).await;
    sample(&sampler, &recorder).await;
    assert!(gauges(&recorder.snapshotter())["outbox_unclaimed_lanes{}"] > 0.0);
    admin::unstable::retire_relay(&db.conn, false, AUDIT).await.unwrap();
    sample(&sampler, &recorder).await;
    assert_eq!(gauges(&recorder.snapshotter())["outbox_unclaimed_lanes{}"], 0.0);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn unused_outbox_needs_no_relay_until_it_has_events(db: TestDb) {
    fixtures::create_tables(&db).await;
    let sampler = Sampler::new(db.conn.clone());
    let recorder = DebuggingRecorder::new();
    sample(&sampler, &recorder).await;
    assert_eq!(gauges(&recorder.snapshotter())["outbox_unclaimed_lanes{}"], 0.0);
    save_orders(&db, 1, 1).await;
    sample(&sampler, &recorder).await;
    assert_eq!(gauges(&recorder.snapshotter())["outbox_unclaimed_lanes{}"], 64.0);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn gauges_reflect_table_contents(db: TestDb) {
    fixtures::create_tables(&db).await;
    let recorder = DebuggingRecorder::new();
    let snapshotter = recorder.snapshotter();
    let sampler = Sampler::new(db.conn.clone());
    save_orders(&db, 3, 2).await;
    age(&db, "outbox_events", "recorded_at", 2, "1 = 1").await;
    db.run(PARK_ALL_EVENTS).await;
    sample(&sampler, &recorder).await;
    let values = gauges(&snapshotter);
    assert_eq!(values["outbox_pending_events{}"], 6.0);
    assert!(values["outbox_oldest_ready_age_seconds{}"] >= 7_200.0, "{values:?}");
    assert_eq!(values["outbox_live_relays{}"], 0.0);
    assert_eq!(values["outbox_unclaimed_lanes{}"], 64.0);
    assert_eq!(values["outbox_parked_aggregates{state=quarantined}"], 0.0);
    assert_eq!(values["outbox_consumer_parked_events{consumer=billing,reason=gap}"], 6.0);
    let size_gauges = values.keys().filter(|name| name.starts_with(metrics::TABLE_BYTES)).count();
    assert_eq!(size_gauges > 0, db.kind != Kind::Sqlite, "{values:?}");

    // The age is unknown when events are pending, but none is sampled.
    db.run("UPDATE outbox_pending SET held = true").await;
    sample(&sampler, &recorder).await;
    let values = gauges(&snapshotter);
    assert!(values["outbox_oldest_ready_age_seconds{}"].is_nan(), "{values:?}");

    // Gauges are reset to zero when their rows are deleted.
    db.run("DELETE FROM outbox_pending").await;
    db.run("DELETE FROM outbox_consumer_parked").await;
    sample(&sampler, &recorder).await;
    let values = gauges(&snapshotter);
    assert_eq!(values["outbox_oldest_ready_age_seconds{}"], 0.0);
    assert_eq!(values["outbox_consumer_parked_events{consumer=billing,reason=gap}"], 0.0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn findings_outlast_a_failed_sample_and_are_zero_once_resolved(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 1, 1).await;
    age(&db, "outbox_events", "recorded_at", 2, "1 = 1").await;
    db.run(PARK_ALL_EVENTS).await;
    db.run("UPDATE outbox_consumer_parked SET reason = 'quarantined'").await;
    let sampler = Sampler::new(db.conn.clone());
    let recorder = DebuggingRecorder::new();
    let expect_findings = |expected: f64| {
        let mut values = gauges(&recorder.snapshotter());
        values.retain(|name, _| name.starts_with(metrics::FINDING));
        let series = [
            "outbox_finding{finding=OutboxConsumerQuarantined,name=billing,severity=warning,delay=1m}",
            "outbox_finding{finding=OutboxEventsNotPublished,name=,severity=critical,delay=1m}",
            "outbox_finding{finding=OutboxNoRelay,name=,severity=critical,delay=5m}",
        ];
        assert_eq!(values, BTreeMap::from(series.map(|name| (name.to_owned(), expected))));
    };
    sample(&sampler, &recorder).await;
    expect_findings(1.0);

    // A snapshot resets the recorder's gauges, so each step sets them first.
    sample(&sampler, &recorder).await;
    db.run("ALTER TABLE outbox_consumer_parked RENAME COLUMN since TO hidden").await;
    let mut failing = std::pin::pin!(sampler.sample());
    std::future::poll_fn(|cx| ::metrics::with_local_recorder(&recorder, || failing.as_mut().poll(cx)))
        .await
        .unwrap_err();
    expect_findings(1.0);

    db.run("ALTER TABLE outbox_consumer_parked RENAME COLUMN hidden TO since").await;
    sample(&sampler, &recorder).await;
    db.run("DELETE FROM outbox_pending").await;
    db.run("DELETE FROM outbox_consumer_parked").await;
    sample(&sampler, &recorder).await;
    expect_findings(0.0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn sample_costs_no_more_on_a_large_log(db: TestDb) {
    run_and_stop(billing(&db), &[]).await;
    let recorder = DebuggingRecorder::new();
    let (recording, statements) = db.connect_recording().await;
    let mut session = db.share();
    session.conn = db.connect_with(1).await;
    let (counted, measured) = (Sampler::new(recording), Sampler::new(session.conn.clone()));
    // A first sample also finds the label.
    sample(&counted, &recorder).await;
    sample(&measured, &recorder).await;
    let mut results = Vec::new();
    for (first_id, aggregates) in [(1, 10), (100, 1_000)] {
        fill(&session, FillSpec::new(first_id, aggregates, 10)).await;
        session.run("DELETE FROM outbox_pending").await;
        let work = cost(&session, "outbox_events", Box::pin(sample(&measured, &recorder))).await;
        statements.try_iter().for_each(drop);
        sample(&counted, &recorder).await;
        results.push((statements.try_iter().count(), work));
    }
    let ((few, small), (many, large)) = (results[0], results[1]);
    assert!(few > 0 && many == few, "{results:?}");
    assert!(large <= small + small / 10 + 20, "{results:?}");
}

/// Returns the values of a gauge, keyed by the `database` label.
fn by_database(recorder: &DebuggingRecorder, name: &str) -> BTreeMap<String, f64> {
    let mut values = BTreeMap::new();
    for (key, _, _, value) in recorder.snapshotter().snapshot().into_vec() {
        let DebugValue::Gauge(value) = value else { continue };
        if key.key().name() == name {
            values.insert(key.key().labels().next().unwrap().value().to_owned(), value.into_inner());
        }
    }
    values
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn copies_with_one_producer_id_have_separate_series(kind: Kind) {
    let stalled = TestDb::new(kind).await;
    let healthy = TestDb::new(kind).await;
    let recorder = DebuggingRecorder::new();
    stalled.run("UPDATE outbox_meta SET producer_id = 'shop'").await;
    healthy.run("UPDATE outbox_meta SET producer_id = 'shop'").await;
    fixtures::create_tables(&stalled).await;
    save_orders(&stalled, 3, 1).await;
    sample(&Sampler::new(stalled.conn.clone()), &recorder).await;
    sample(&Sampler::new(healthy.conn.clone()), &recorder).await;
    let expected =
        [(admin::unstable::database_name(&stalled.conn), 3.0), (admin::unstable::database_name(&healthy.conn), 0.0)];
    assert_eq!(by_database(&recorder, metrics::PENDING), BTreeMap::from(expected));
}

/// SeaORM's `set_schema_search_path` does not appear in the connect options.
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn tenant_schemas_have_separate_series() {
    let db = TestDb::new(Kind::Postgres).await;
    let first = db.schema("first", 2).await;
    let recorder = DebuggingRecorder::new();
    db.schema("second", 2).await;
    let mut options = ConnectOptions::new(db.url.clone());
    options.set_schema_search_path("second");
    let second = Database::connect(options).await.unwrap();
    fixtures::create_tables(&first).await;
    save_orders(&first, 3, 1).await;
    for pool in [first.conn.clone(), second, db.conn.clone()] {
        sample(&Sampler::new(pool), &recorder).await;
    }
    let name = admin::unstable::database_name(&db.conn);
    assert_eq!(admin::unstable::database_name(&first.conn), format!("{name}/first"));
    let expected = [(format!("{name}/first"), 3.0), (format!("{name}/second"), 0.0), (name, 0.0)];
    assert_eq!(by_database(&recorder, metrics::PENDING), BTreeMap::from(expected));
}

#[tokio::test]
async fn failed_sample_is_reported_until_one_succeeds() {
    let db = TestDb::empty(Kind::Sqlite).await;
    let recorder = DebuggingRecorder::new();
    let _guard = ::metrics::set_default_local_recorder(&recorder);
    let sampler = Sampler::new(db.conn.clone());
    let name = admin::unstable::database_name(&db.conn);
    sampler.sample().await.unwrap_err();
    assert_eq!(by_database(&recorder, metrics::SAMPLE_FAILED)[&name], 1.0);
    db.migrate().await;
    sampler.sample().await.unwrap();
    assert_eq!(by_database(&recorder, metrics::SAMPLE_FAILED)[&name], 0.0);
}

#[tokio::test]
async fn sampling_unmigrated_database_fails() {
    let db = TestDb::empty(Kind::Sqlite).await;
    assert!(matches!(Sampler::new(db.conn.clone()).sample().await, Err(StoreError::NotMigrated)));
}
