//! Deserialized options of consumers.

use std::time::Duration;

use outbox_runtime::{
    Consumer, RetryPolicy,
    consumer::{ConsumerBuilder, ConsumerSettings},
    retention::CleanupConfig,
    transport::StartFrom,
};
use sea_orm::DatabaseConnection;
use serde_json::{Value, from_value, json};

fn billing() -> ConsumerBuilder {
    Consumer::builder(DatabaseConnection::default(), "billing")
}

fn configured(settings: Value) -> String {
    format!("{:?}", billing().settings(from_value(settings).unwrap()))
}

#[test]
fn every_key_has_the_effect_of_its_method() {
    let seconds = Duration::from_secs;
    let expected = billing()
        .retries(RetryPolicy::default().max_attempts(2))
        .unordered()
        .park_unknown_types(true)
        .skip_older_versions(true)
        .concurrency(5)
        .handler_timeout(seconds(6))
        .shutdown_timeout(seconds(7))
        .max_buffer_bytes(8)
        .batch_size(9)
        .lease(seconds(13))
        .start_from(StartFrom::Now)
        .join_mid_stream(true)
        .accept_foreign_events(true)
        .accept_producers(["shop"])
        .inbox_retention(seconds(11))
        .cleanup_config(CleanupConfig::default().interval(seconds(12)));
    let settings = json!({
        "retries": { "max_attempts": 2 },
        "unordered": true,
        "park_unknown_types": true,
        "skip_older_versions": true,
        "concurrency": 5,
        "handler_timeout": "6s",
        "shutdown_timeout": "7s",
        "max_buffer_bytes": 8,
        "batch_size": 9,
        "lease": "13s",
        "start_from": "now",
        "join_mid_stream": true,
        "accept_foreign_events": true,
        "accept_producers": ["shop"],
        "inbox_retention": "11s",
        "cleanup_config": { "interval": "12s" },
    });
    assert_eq!(configured(settings), format!("{expected:?}"));
}

#[test]
fn omitted_keys_keep_their_defaults_and_values_are_clamped() {
    assert_eq!(configured(json!({})), format!("{:?}", billing()));
    let expected = billing().concurrency(1).batch_size(256).handler_timeout(Duration::from_hours(24));
    let settings = json!({ "concurrency": 0, "batch_size": 1_000, "handler_timeout": "7d" });
    assert_eq!(configured(settings), format!("{expected:?}"));
}

#[test]
fn unknown_keys_and_invalid_values_are_errors() {
    for (settings, expected) in
        [(json!({ "timeout": "1s" }), "unknown field `timeout`"), (json!({ "unordered": "yes" }), "expected a boolean")]
    {
        let error = from_value::<ConsumerSettings>(settings).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn omitted_nested_keys_keep_the_values_set_in_code() {
    let hour = Duration::from_hours(1);
    let retries = RetryPolicy::default().backoff(hour, hour);
    let cleanup = CleanupConfig::default().interval(hour);
    let coded = || billing().inbox_retention(hour).retries(retries.clone()).cleanup_config(cleanup);
    let settings = json!({ "retries": { "max_attempts": 3 }, "cleanup_config": { "pause_factor": 0 } });
    let expected = coded().retries(retries.clone().max_attempts(3)).cleanup_config(cleanup.pause_factor(0));
    assert_eq!(format!("{:?}", coded().settings(from_value(settings).unwrap())), format!("{expected:?}"));
}
