//! Deserialized options of relays, retries and retention.

use std::time::Duration;

use outbox_runtime::{
    Relay, RetryPolicy,
    relay::{RelayBuilder, RelaySettings},
    retention::{CleanupConfig, Retention},
    transport::Publisher as _,
};
use outbox_test_support::{Kind, TestDb, publisher::Recorder};
use sea_orm::DatabaseConnection;
use serde_json::{Value, from_value, json};

fn builder() -> RelayBuilder {
    Relay::builder(DatabaseConnection::default(), Recorder::new().boxed())
}

fn configured(settings: Value) -> String {
    format!("{:?}", builder().settings(from_value(settings).unwrap()))
}

#[test]
fn every_key_has_the_effect_of_its_method() {
    let seconds = Duration::from_secs;
    let expected = builder()
        .relay_id("a")
        .outbox_name("shop")
        .broker_name("production")
        .lease(seconds(90))
        .publish_timeout(seconds(2))
        .shutdown_timeout(seconds(3))
        .fetch_size(4)
        .max_buffer_bytes(5)
        .max_in_flight(6)
        .poll_interval(seconds(7), seconds(8))
        .backoff(seconds(9), seconds(10))
        .rejection_threshold(11)
        .retries(RetryPolicy::default().max_attempts(12).backoff(seconds(13), seconds(14)))
        .retention(Retention::For(seconds(15)))
        .cleanup_config(CleanupConfig::default().interval(seconds(16)).delete_batch_size(17).pause_factor(18))
        .listen(true);
    let settings = json!({
        "relay_id": "a",
        "outbox_name": "shop",
        "broker_name": "production",
        "lease": "1m 30s",
        "publish_timeout": "2s",
        "shutdown_timeout": "3000ms",
        "fetch_size": 4,
        "max_buffer_bytes": 5,
        "max_in_flight": 6,
        "poll_interval": { "min": "7s", "max": "8s" },
        "backoff": { "min": "9s", "max": "10s" },
        "rejection_threshold": 11,
        "retries": { "max_attempts": 12, "backoff": { "min": "13s", "max": "14s" } },
        "retention": "15s",
        "cleanup_config": { "interval": "16s", "delete_batch_size": 17, "pause_factor": 18 },
        "listen": true,
    });
    assert_eq!(configured(settings), format!("{expected:?}"));
}

#[test]
fn omitted_keys_keep_their_values() {
    let empty = json!({ "lease": null, "poll_interval": {}, "retries": { "backoff": {} }, "cleanup_config": {} });
    assert_eq!(configured(empty), format!("{:?}", builder()));

    let second = Duration::from_secs(1);
    let minute = Duration::from_mins(1);
    let settings = from_value(json!({ "poll_interval": { "max": "1m" } })).unwrap();
    let merged = builder().lease(minute).poll_interval(second, second).settings(settings);
    assert_eq!(format!("{merged:?}"), format!("{:?}", builder().lease(minute).poll_interval(second, minute)));
}

#[test]
fn values_are_clamped_like_arguments() {
    let hour = Duration::from_hours(1);
    let expected = builder()
        .max_in_flight(1)
        .rejection_threshold(2)
        .backoff(hour, hour)
        .retries(RetryPolicy::default().max_attempts(1).backoff(hour, hour))
        .cleanup_config(CleanupConfig::default().interval(Duration::from_millis(10)));
    let settings = json!({
        "max_in_flight": 0,
        "rejection_threshold": 0,
        "backoff": { "min": "1h" },
        "retries": { "max_attempts": 0, "backoff": { "min": "1h", "max": "1m" } },
        "cleanup_config": { "interval": "0s" },
    });
    assert_eq!(configured(settings), format!("{expected:?}"));
}

#[test]
fn unknown_keys_and_ambiguous_values_are_errors() {
    for (settings, expected) in [
        (json!({ "leas": "1s" }), "unknown field `leas`"),
        (json!({ "poll_interval": { "maximum": "1s" } }), "unknown field `maximum`"),
        (json!({ "retries": { "attempts": 1 } }), "unknown field `attempts`"),
        (json!({ "cleanup_config": { "every": "1s" } }), "unknown field `every`"),
        (json!({ "lease": 30 }), "expected a duration such as `30s`"),
        (json!({ "lease": "30" }), "expected a duration such as `30s`"),
        (json!({ "retention": "none" }), "expected a positive duration"),
        (json!({ "retention": "0s" }), "expected a positive duration"),
    ] {
        let error = from_value::<RelaySettings>(settings).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn unlimited_retention_has_a_name() {
    assert_eq!(from_value::<Retention>(json!("forever")).unwrap(), Retention::Forever);
}

#[tokio::test]
async fn start_validates_settings() {
    let db = TestDb::new(Kind::Sqlite).await;
    let settings = from_value(json!({ "lease": "99ms" })).unwrap();
    let error = Relay::builder(db.conn.clone(), Recorder::new()).settings(settings).start().await.unwrap_err();
    assert!(error.to_string().contains("at least 100 ms"), "{error}");
}

#[test]
fn omitted_nested_keys_keep_the_values_set_in_code() {
    let hour = Duration::from_hours(1);
    let retries = RetryPolicy::default().backoff(hour, hour);
    let cleanup = CleanupConfig::default().interval(hour);
    let coded = || builder().retention(Retention::Forever).retries(retries.clone()).cleanup_config(cleanup);
    let settings = json!({ "retries": { "max_attempts": 3 }, "cleanup_config": { "pause_factor": 0 } });
    let expected = coded().retries(retries.clone().max_attempts(3)).cleanup_config(cleanup.pause_factor(0));
    assert_eq!(format!("{:?}", coded().settings(from_value(settings).unwrap())), format!("{expected:?}"));
}

#[tokio::test]
async fn listen_keeps_the_connection_of_listen_on() {
    let direct = TestDb::new(Kind::Sqlite).await;
    let coded = || builder().listen_on(direct.conn.clone());
    let expected = format!("{:?}", coded());
    assert_ne!(expected, format!("{:?}", builder().listen(true)));
    assert_eq!(format!("{:?}", coded().settings(from_value(json!({ "listen": true })).unwrap())), expected);
}
