//! Divides the partitions among the instances of a group, using heartbeats on a plain subject.
//!
//! The division only keeps the events of an aggregate together. While instances disagree, several of them read a
//! partition, or none does for a few seconds.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use async_nats::{Client, SubscribeError, Subscriber};
use futures_util::StreamExt as _;
use tokio::{
    sync::watch,
    time::{Instant, MissedTickBehavior, interval, sleep},
};
use uuid::Uuid;

pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
const MEMBER_TIMEOUT: Duration = Duration::from_secs(4);
/// A member stops sending heartbeats after this many without a read, so that the others take over its partitions.
const MAX_IDLE_HEARTBEATS: u32 = 5;
/// How long a new member waits for the others to respond.
const JOIN_DELAY: Duration = Duration::from_millis(100);

/// An instance's rank among the live members of its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Assignment {
    index: usize,
    members: usize,
}

impl Assignment {
    pub(super) const ALL: Self = Self { index: 0, members: 1 };

    pub(super) fn contains(self, partition: usize) -> bool {
        partition % self.members == self.index
    }
}

/// Counts the heartbeat intervals since the consumer last asked for a message.
#[derive(Clone, Debug, Default)]
pub(super) struct IdleTicks(Arc<AtomicU32>);

impl IdleTicks {
    pub(super) fn reset(&self) {
        self.0.store(0, Ordering::Relaxed);
    }
}

/// Joins the group that uses `subject`, until the returned receiver is dropped.
pub(super) async fn join(
    client: Client,
    subject: String,
    idle: IdleTicks,
) -> Result<watch::Receiver<Assignment>, SubscribeError> {
    let heartbeats = client.subscribe(subject.clone()).await?;
    let (sender, mut assignment) = watch::channel(Assignment::ALL);
    tokio::spawn(run(client, subject, heartbeats, sender, idle));
    sleep(JOIN_DELAY).await;
    assignment.mark_unchanged();
    Ok(assignment)
}

/// A message is `+` or `-` followed by the ID of a member that is alive or leaving.
async fn run(
    client: Client,
    subject: String,
    mut heartbeats: Subscriber,
    assignment: watch::Sender<Assignment>,
    idle: IdleTicks,
) {
    let id = Uuid::now_v7();
    // The other members notice a lost heartbeat by themselves.
    let send = async |sign: char| {
        if idle.0.load(Ordering::Relaxed) <= MAX_IDLE_HEARTBEATS {
            let _ = client.publish(subject.clone(), format!("{sign}{id}").into()).await;
        }
    };
    let mut others = BTreeMap::<Uuid, Instant>::new();
    let mut ticks = interval(HEARTBEAT_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            // Read first, so that a pause of this process does not expire the others.
            biased;
            () = assignment.closed() => return send('-').await,
            Some(message) = heartbeats.next() => {
                let Some((sign, member)) = message.payload.split_first() else { continue };
                let Some(member) = Uuid::try_parse_ascii(member).ok().filter(|member| *member != id) else { continue };
                if *sign == b'-' {
                    others.remove(&member);
                } else if others.insert(member, Instant::now()).is_none() {
                    send('+').await;
                }
            }
            _ = ticks.tick() => {
                others.retain(|_, seen_at| seen_at.elapsed() < MEMBER_TIMEOUT);
                idle.0.fetch_add(1, Ordering::Relaxed);
                send('+').await;
            }
        }
        let current = Assignment { index: others.range(..id).count(), members: others.len() + 1 };
        assignment.send_if_modified(|assignment| std::mem::replace(assignment, current) != current);
    }
}
