//! Reads recorded metrics.

use std::collections::BTreeMap;

use metrics_util::debugging::{DebugValue, DebuggingRecorder, Snapshotter};
use outbox_runtime::{admin::Sampler, metrics};

use crate::TestDb;

/// Returns gauge values keyed by `name{labels}`, without the `database` label.
pub fn gauges(snapshotter: &Snapshotter) -> BTreeMap<String, f64> {
    let mut gauges = BTreeMap::new();
    for (key, _, description, value) in snapshotter.snapshot().into_vec() {
        let DebugValue::Gauge(value) = value else { continue };
        assert!(description.is_some(), "{key:?} has no description");
        let mut labels: Vec<String> =
            key.key().labels().map(|label| format!("{}={}", label.key(), label.value())).collect();
        let definition = metrics::ALL.iter().find(|metric| metric.name == key.key().name()).unwrap();
        assert_eq!(definition.labels.len(), labels.len(), "{key:?}");
        assert!(labels.remove(0).starts_with("database="), "{key:?}");
        gauges.insert(format!("{}{{{}}}", key.key().name(), labels.join(",")), value.into_inner());
    }
    gauges
}

/// Samples once. Installs the thread-local recorder on every poll, since the future may change threads.
pub async fn sample(sampler: &Sampler, recorder: &DebuggingRecorder) {
    let mut sampling = std::pin::pin!(sampler.sample());
    std::future::poll_fn(|cx| {
        ::metrics::with_local_recorder(recorder, || {
            metrics::describe();
            sampling.as_mut().poll(cx)
        })
    })
    .await
    .unwrap();
}

/// Samples `db` once and returns the gauges.
pub async fn sampled_gauges(db: &TestDb) -> BTreeMap<String, f64> {
    let recorder = DebuggingRecorder::new();
    sample(&Sampler::new(db.conn.clone()), &recorder).await;
    gauges(&recorder.snapshotter())
}

pub type MetricCount = (String, Vec<String>, u64);

/// Returns the sorted name, labels and count of each metric. For a histogram, the count is the number of samples.
pub fn metric_counts(snapshotter: &Snapshotter) -> Vec<MetricCount> {
    let mut counts: Vec<MetricCount> = Vec::new();
    for (key, _, description, value) in snapshotter.snapshot().into_vec() {
        assert!(description.is_some(), "{key:?} has no description");
        let value = match value {
            DebugValue::Counter(value) => value,
            DebugValue::Histogram(samples) => samples.len() as u64,
            DebugValue::Gauge(_) => panic!("{key:?} is a gauge"),
        };
        let labels = key.key().labels().map(|label| format!("{}={}", label.key(), label.value())).collect();
        counts.push((key.key().name().to_owned(), labels, value));
    }
    counts.sort();
    counts
}
