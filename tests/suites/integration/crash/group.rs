//! Kills a writer at the commit of a transaction that several calls of `save` and `modify` share.
//!
//! The writer has one connection, and aborts at the first commit of its last round. Calls that went singly could not
//! all have run their methods by then, nor have stored their rows.

use std::{env, fs::File, io::Write as _, os::unix::process::ExitStatusExt as _};

use futures_util::future::{join, join_all};
use outbox_runtime::{
    group_writes,
    testing::fault::{Fault, FaultPoint, arm},
};
use outbox_test_support::{
    child::{Child, notify_parent},
    fixtures::order::{self, Order},
    signal::Signal,
};
use sea_orm::EntityTrait as _;
use uuid::Uuid;

use super::{program::connect_with, stack::Stack};

/// The number of saves in a round. Each round but the first also modifies the previous round's orders.
const SAVES: usize = 8;
const LAST_ROUND: usize = 2;

/// A slow host can split or roll back a group, so that the writer aborts at another commit.
const ATTEMPTS: u64 = 10;

/// Returns an ID that neither the other attempts nor the other writers use.
fn order_id(attempt: u64, round: usize, index: usize) -> Uuid {
    Uuid::from_u64_pair(attempt, u64::try_from(round * SAVES + index).unwrap())
}

/// Identifies the call that gave an order this total.
fn change_id(order: Uuid, total_cents: i64) -> String {
    format!("{order}/{total_cents}")
}

/// Entry point of the writer. Its runtime has one thread, so all calls of a round start before any transaction.
#[tokio::test]
#[ignore = "runs as a child process of other tests"]
async fn child_process() {
    let setting = |name| env::var(format!("OUTBOX_CHILD_{name}"));
    let Ok(point) = setting("GROUP_FAULT") else { return };
    let attempt: u64 = setting("ATTEMPT").unwrap().parse().unwrap();
    let commit_log = File::options().append(true).open(setting("COMMIT_LOG").unwrap()).unwrap();
    let record = |change: String| (&commit_log).write_all(format!("{change}\n").as_bytes()).unwrap();
    let db = connect_with(setting("PRODUCER").unwrap(), 1).await;
    group_writes(&db).await;
    for round in 0..=LAST_ROUND {
        let _fault = (round == LAST_ROUND).then(|| arm(point.parse().unwrap(), Fault::Kill, 1));
        let raise = move |order: &mut Order| {
            notify_parent(&format!("method {round}"));
            order.raise(1);
        };
        let call = async |index: usize| {
            if index < SAVES {
                let id = order_id(attempt, round, index);
                Order::place_as(id, 0).save(&db).await.unwrap();
                record(change_id(id, 0));
            } else if round > 0 {
                let id = order_id(attempt, round - 1, index - SAVES);
                Order::modify(&db, id, raise).await.unwrap();
                record(change_id(id, 1));
            }
        };
        // The first call goes alone and occupies the connection. Its row is missing, so it reaches no fault point.
        // The calls of `modify` come next, so that a repetition after a rollback shows as another run of a method.
        let calls = join_all((0..2 * SAVES).rev().map(call));
        let (missing, _) = join(Order::modify(&db, Uuid::nil(), raise), calls).await;
        assert!(missing.is_err());
    }
}

/// Adds the calls whose row is stored to `changes`, and returns their number. The checker then requires that they
/// include every call that returned `Ok`, and that exactly these calls have an event.
///
/// The writer cannot add them itself, because a hook that sends SQL would prevent grouping.
async fn record_changes(stack: &Stack, attempt: u64) -> usize {
    let orders = order::Entity::find().all(&stack.producer.conn).await.unwrap();
    let mut changes = Vec::new();
    for row in orders.iter().filter(|row| row.id.as_u64_pair().0 == attempt) {
        changes.extend((0..=row.total_cents).map(|total| format!("('{}', '{}')", change_id(row.id, total), row.id)));
    }
    stack.producer.run(&format!("INSERT INTO changes (id, aggregate_id) VALUES {}", changes.join(", "))).await;
    changes.len()
}

/// Starts writers until one aborts at `point` of a whole round's transaction. Returns the number of aborted writers.
pub async fn kill_writer(stack: &Stack, point: FaultPoint) -> Result<usize, String> {
    let stored_rounds = LAST_ROUND + usize::from(point == FaultPoint::AfterCommit);
    for (kills, attempt) in (1..).zip(1..=ATTEMPTS) {
        let mut settings = stack.settings();
        settings.extend([("GROUP_FAULT", point.to_string()), ("ATTEMPT", attempt.to_string())]);
        let settings: Vec<(&str, &str)> = settings.iter().map(|(name, value)| (*name, value.as_str())).collect();
        let mut child = Child::start_program("crash::group::child_process", &settings, &[]);
        child.read_to_end().await;
        let status = loop {
            match child.exit_status() {
                Some(status) => break status,
                None => tokio::task::yield_now().await,
            }
        };
        if status.signal() != Some(Signal::ABORT.as_raw()) {
            return Err(format!("the grouping writer exited unexpectedly: {status}"));
        }
        // The test harness may have begun the first line.
        let last_method = format!("method {LAST_ROUND}");
        let methods = child.output.iter().filter(|line| line.ends_with(&last_method)).count();
        let stored = record_changes(stack, attempt).await;
        if methods == SAVES && stored == (2 * stored_rounds - 1) * SAVES {
            return Ok(kills);
        }
    }
    Err(format!("{point} was never reached by a group"))
}
