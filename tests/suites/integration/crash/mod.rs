//! Crash tests. Each case runs writers, relays and consumers as real processes and injects one kind of fault. An
//! independent checker then counts lost, duplicated and reordered events.
//!
//! `tests/run crash` runs [`DEFAULT_CASES`], `tests/run crash-matrix` runs every case, and `tests/run mutations`
//! verifies that the checker detects known bugs.

mod case;
mod checker;
mod fault;
mod global_order;
mod group;
mod journal;
mod mutations;
mod program;
mod saga;
mod stack;

use std::env;

use futures_util::stream::{self, StreamExt as _};
use outbox_runtime::testing::fault::FaultPoint;

use self::{case::Case, fault::Scenario, stack::Backends};

/// The cases of the default tier: a crash of the producer, the relay and a consumer, each on another database.
const DEFAULT_CASES: [Case; 3] = [
    Case { backends: Backends::SqliteDatabase, scenario: Scenario::Point(FaultPoint::BeforeCommit), batching: false },
    Case { backends: Backends::PostgresNats, scenario: Scenario::Point(FaultPoint::BeforePublish), batching: false },
    Case { backends: Backends::MariaRedis, scenario: Scenario::Point(FaultPoint::AfterInbox), batching: true },
];

/// Together with [`DEFAULT_CASES`], these cover each transport and each commit on an event's path.
const EXTENDED_CASES: [Case; 9] = [
    Case { backends: Backends::PostgresRabbit, scenario: Scenario::Kills, batching: true },
    Case {
        backends: Backends::PostgresDatabase,
        scenario: Scenario::Point(FaultPoint::AfterSubscription),
        batching: false,
    },
    Case {
        backends: Backends::MariaRedis,
        scenario: Scenario::Point(FaultPoint::AfterAcknowledgement),
        batching: false,
    },
    Case { backends: Backends::PostgresNats, scenario: Scenario::Point(FaultPoint::AfterCommit), batching: false },
    Case { backends: Backends::PostgresKafka, scenario: Scenario::Point(FaultPoint::AfterApply), batching: true },
    Case { backends: Backends::MariaRedis, scenario: Scenario::Point(FaultPoint::DuringMigration), batching: false },
    Case { backends: Backends::MariaDatabase, scenario: Scenario::Point(FaultPoint::DuringFeedWrite), batching: false },
    Case { backends: Backends::PostgresFeedKafka, scenario: Scenario::Point(FaultPoint::DuringHold), batching: false },
    Case {
        backends: Backends::MariaFeedRedis,
        scenario: Scenario::Point(FaultPoint::DuringFeedWrite),
        batching: false,
    },
];

#[allow(clippy::print_stdout, reason = "the report")]
fn report(line: &str) {
    println!("{line}");
}

/// Returns the substring that selects cases by name. An empty filter selects all of them.
fn case_filter() -> String {
    env::var("OUTBOX_CRASH_CASE").unwrap_or_default()
}

fn seed() -> u64 {
    let seed = env::var("OUTBOX_TEST_SEED").map_or_else(|_| rand::random(), |seed| seed.parse().unwrap());
    report(&format!("seed={seed}"));
    seed
}

/// Runs every case whose name matches the filter.
async fn run(mut cases: Vec<Case>) {
    let seed = seed();
    let filter = case_filter();
    cases.retain(|case| case.to_string().contains(&filter));
    assert!(!cases.is_empty(), "no case matches {filter:?}");
    // A projection applies one event at a time, so it cannot keep up with its writer if other cases use the cores.
    let (rebuilds, others): (Vec<_>, Vec<_>) = cases.into_iter().partition(|case| case.scenario == Scenario::Rebuild);
    let run = |case: Case| async move {
        let outcome = case.run(seed, None).await;
        report(&format!("case={case} {outcome}"));
        (!outcome.passed()).then(|| format!("{case}: {outcome}"))
    };
    // Other cases spend most of their time waiting for leases to expire.
    let results: Vec<Option<String>> =
        stream::iter(others).map(run).buffer_unordered(3).chain(stream::iter(rebuilds).then(run)).collect().await;
    let failed: Vec<&String> = results.iter().flatten().collect();
    report(&format!("cases={} failed={}", results.len(), failed.len()));
    assert!(failed.is_empty(), "seed {seed}: {failed:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn default_cases() {
    run(DEFAULT_CASES.to_vec()).await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn extended_cases() {
    run(EXTENDED_CASES.to_vec()).await;
}

#[stage(crash_matrix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn matrix() {
    run(cases_on(&Backends::ALL)).await;
}

/// In the `kafka` stage, the consumer's instances subscribe instead of being assigned partitions.
#[stage(kafka)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn matrix_with_a_kafka_group() {
    run(cases_on(&[Backends::PostgresKafka])).await;
}

fn cases_on(backends: &[Backends]) -> Vec<Case> {
    let mut cases = Vec::new();
    for scenario in Scenario::all() {
        for backends in backends.iter().copied().filter(|backends| scenario.supports(*backends)) {
            // The database transport runs each scenario once, to limit the duration of the matrix.
            let batching =
                !backends.has_broker() && matches!(scenario, Scenario::Kills | Scenario::Point(FaultPoint::AfterApply));
            cases.push(Case { backends, scenario, batching });
            if backends.has_broker() && !backends.has_fanout() && scenario.affects_consumers() {
                cases.push(Case { backends, scenario, batching: true });
            }
        }
    }
    cases
}
