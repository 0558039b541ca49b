//! Diagnostics for Debezium's replication slot.

use outbox_runtime::admin::{self, unstable::Severity};
use outbox_test_support::{Kind, TestDb, database_server::DatabaseServer, metrics::sampled_gauges, wait::eventually};

async fn set(db: &TestDb, name: &str, value: &str) {
    db.run(&format!("ALTER SYSTEM SET {name} = '{value}'")).await;
    db.run("SELECT pg_reload_conf()").await;
    eventually(db, &format!("current_setting('{name}') = '{value}'")).await;
}

/// Moves the end of the log forward by `segments` times 16 MB.
async fn advance_wal(db: &TestDb, segments: usize) {
    for _ in 0..segments {
        db.run("SELECT pg_logical_emit_message(false, 'test', ''), pg_switch_wal()").await;
    }
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn doctor_and_gauges_report_an_abandoned_slot() {
    // The test changes a setting of the whole server.
    let server = DatabaseServer::start(Kind::Postgres).await;
    let db = TestDb::empty_on(Kind::Postgres, server.url()).await;
    db.migrate().await;
    set(&db, "max_slot_wal_keep_size", "64MB").await;
    admin::unstable::debezium::enable(&db.conn, "abandoned").await.unwrap();
    db.run("SELECT pg_create_logical_replication_slot('abandoned', 'pgoutput')").await;
    let check = async |expected: &str, gauge: &str, minimum: f64| {
        let findings = admin::unstable::examine(&db.conn).await.unwrap();
        let finding = findings.iter().find(|finding| finding.subject == "slots").unwrap();
        assert!(finding.severity == Severity::Problem && finding.found.contains(expected), "{finding:?}");
        let gauges = sampled_gauges(&db).await;
        assert!(gauges[&format!("outbox_slot_{gauge}{{slot=abandoned}}")] >= minimum, "{gauges:#?}");
    };
    check("is inactive", "inactive", 1.0).await;
    advance_wal(&db, 5).await;
    check("of its limit", "retention_usage_ratio", 0.75).await;
    check("MiB behind", "lag_bytes", 6e7).await;
    advance_wal(&db, 2).await;
    db.run("CHECKPOINT").await;
    check("is lost", "lost", 1.0).await;
}
