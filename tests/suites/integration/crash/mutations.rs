//! Mutation tests for the checker. Each case must fail with a deliberate bug enabled and, with the same seed, pass
//! without it. The library has these bugs only after `tests/data/mutations.patch` is applied.

use futures_util::stream::{self, StreamExt as _};
use outbox_runtime::testing::fault::FaultPoint;

use super::{case::Case, case_filter, fault::Scenario, report, seed, stack::Backends};

/// Each mutation with the case that detects it.
const MUTATIONS: [(&str, Backends, Scenario); 6] = [
    ("CompleteBeforePublish", Backends::PostgresNats, Scenario::Broker),
    ("NoFence", Backends::MariaRedis, Scenario::Frozen),
    ("NoPolling", Backends::PostgresNats, Scenario::Point(FaultPoint::AfterCommit)),
    ("SeparateInboxCommit", Backends::PostgresNats, Scenario::Point(FaultPoint::AfterInbox)),
    ("OrderByTime", Backends::PostgresNats, Scenario::Clocks),
    ("CleanupByAge", Backends::PostgresRabbit, Scenario::Broker),
];

#[stage(mutations)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn checker_detects_every_mutation() {
    let seed = seed();
    let filter = case_filter();
    let mutations = MUTATIONS.into_iter().filter(|(mutation, ..)| mutation.contains(&filter));
    let runs = mutations.map(|(mutation, backends, scenario)| async move {
        let case = Case { backends, scenario, batching: false };
        let mutated = case.run(seed, Some(mutation.to_owned())).await;
        report(&format!("mutation={mutation} case={case} {mutated}"));
        let baseline = case.run(seed, None).await;
        report(&format!("mutation=none case={case} {baseline}"));
        (mutated.passed() || mutated.scenario_error.is_some() || !baseline.passed()).then_some(mutation)
    });
    let results: Vec<Option<&str>> = stream::iter(runs).buffer_unordered(3).collect().await;
    let undetected: Vec<&str> = results.iter().copied().flatten().collect();
    report(&format!("caught={} of {}", results.len() - undetected.len(), results.len()));
    assert!(!results.is_empty(), "no mutation matches {filter:?}");
    assert!(undetected.is_empty(), "seed {seed}: {undetected:?}");
}
