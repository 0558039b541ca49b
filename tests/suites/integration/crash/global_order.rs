//! Checks the global order of a shared sequence on every database and transport while relays and consumers are killed.

use std::time::Duration;

use futures_util::stream::{self, StreamExt as _};
use outbox_test_support::{child::Child, fixtures::transfers::transfer_concurrently, wait::until};

use super::{
    case_filter,
    fault::Scenario,
    report,
    stack::{Backends, Stack},
};

const APPLIED: &str = "SELECT count(*) FROM effects";
const TIMEOUT: Duration = Duration::from_mins(3);

async fn run(backends: Backends) {
    let stack = Stack::start(backends, Scenario::Kills).await;
    let settings = stack.settings();
    let roles: &[_] = match backends {
        Backends::SqliteDatabase => &[("all", "0")],
        Backends::PostgresDatabase | Backends::MariaDatabase => &[("consumer", "0"), ("consumer", "1")],
        _ if backends.has_fanout() => &[("relay", "0"), ("consumer", "0"), ("consumer", "1"), ("reader", "0")],
        _ => &[("relay", "0"), ("relay", "1"), ("consumer", "0"), ("consumer", "1")],
    };
    let start = |(role, instance): &(&str, &str)| {
        let mut settings: Vec<(&str, &str)> = settings.iter().map(|(name, value)| (*name, value.as_str())).collect();
        settings.extend([("ROLE", *role), ("INSTANCE", *instance)]);
        if !backends.has_broker() {
            settings.push(("REJECT", "1"));
        }
        Child::start_program("crash::program::child_process", &settings, &[])
    };
    let mut children: Vec<Child> = roles.iter().map(start).collect();
    let kill_all = async {
        // Only one relay and one consumer work on the shared sequence, so kill every process.
        for applied in [50, 150] {
            until(&stack.consumer, TIMEOUT, APPLIED, |count| count >= applied).await;
            for (child, role) in children.iter_mut().zip(roles) {
                child.kill().await;
                *child = start(role);
            }
        }
    };
    let (committed, ()) = tokio::join!(transfer_concurrently(&stack.producer, 8), kill_all);
    for inbox in stack.inboxes() {
        until(inbox, TIMEOUT, APPLIED, |count| count >= committed.len().try_into().unwrap()).await;
    }
    drop(children);
    for inbox in stack.inboxes() {
        assert_eq!(inbox.texts("SELECT aggregate_id FROM effects ORDER BY nth").await, committed, "{backends}");
    }
    report(&format!("stream={backends} events={}", committed.len()));
    stack.clean_up().await;
}

#[stage(crash_matrix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn commit_order_survives_kills() {
    let filter = case_filter();
    let selected = Backends::ALL.into_iter().filter(|backends| format!("{backends}/kills").contains(&filter));
    stream::iter(selected).for_each_concurrent(3, |backends| Box::pin(run(backends))).await;
}
