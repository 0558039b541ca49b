//! The checker sees what it is there for: processes that make a known mistake are caught, and those that do not make it are not, in the
//! same case with the same seed.

use futures_util::stream::{self, StreamExt as _};
use outbox_runtime::testing::fault::FaultPoint;

use super::{case::Case, fault::Trouble, report, seed, stack::Place, wanted};

/// A mistake, and the case that catches it.
const MISTAKES: [(&str, Place, Trouble); 6] = [
    ("CompleteBeforePublish", Place::PostgresNats, Trouble::Broker),
    ("NoFence", Place::MariaRedis, Trouble::Frozen),
    ("NoPolling", Place::PostgresNats, Trouble::Point(FaultPoint::AfterCommit)),
    ("SeparateInboxCommit", Place::PostgresNats, Trouble::Point(FaultPoint::AfterInbox)),
    ("OrderByTime", Place::PostgresNats, Trouble::Clocks),
    ("CleanupByAge", Place::PostgresRabbit, Trouble::Broker),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn each_known_mistake_is_caught() {
    let seed = seed();
    let wanted = wanted();
    let mistakes = MISTAKES.into_iter().filter(|(mistake, ..)| mistake.contains(&wanted));
    let each = mistakes.map(|(mistake, place, trouble)| async move {
        let case = Case { place, trouble, batching: false };
        let broken = case.run(seed, Some(mistake.to_owned())).await;
        report(&format!("broken={mistake} case={case} {broken}"));
        let intact = case.run(seed, None).await;
        report(&format!("broken=nothing case={case} {intact}"));
        (broken.is_right() || broken.missed.is_some() || !intact.is_right()).then_some(mistake)
    });
    let tried: Vec<Option<&str>> = stream::iter(each).buffer_unordered(3).collect().await;
    let missed: Vec<&str> = tried.iter().copied().flatten().collect();
    report(&format!("caught={} of {}", tried.len() - missed.len(), tried.len()));
    assert!(!tried.is_empty(), "no mistake matches {wanted:?}");
    assert!(missed.is_empty(), "seed {seed}: {missed:?}");
}
