//! Runs the relay in a child process that is woken by `NOTIFY`.

use std::{
    collections::HashMap,
    process::Stdio,
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, Result};
use outbox_runtime::{
    Envelope, Relay,
    notify::{Notifications, Notifier},
    relay::DEFAULT_LANES,
    transport::{Destination, PublishError, Publisher},
};
use sea_orm::DatabaseConnection;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader, Lines},
    process::{ChildStdout, Command},
};
use uuid::Uuid;

use super::Pacer;
use crate::{database::connect, order::Order};

/// Prints each event's ID and the system time, which is comparable across processes.
struct StdoutPublisher;

impl Publisher for StdoutPublisher {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        println!("{} {}", event.context.event_id, now().map_err(PublishError::unavailable)?);
        Ok(())
    }

    fn destination(&self) -> Destination {
        Destination::unchecked()
    }
}

fn now() -> Result<u128> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_nanos())
}

/// Runs the relay in the child process.
pub(crate) async fn relay(url: &str) -> Result<()> {
    let relay = Relay::builder(connect(url).await?, StdoutPublisher).listen(true).start().await?;
    // The previous round's relay was killed, so wait for its leases to expire.
    let ready = |status: &outbox_runtime::relay::RelayStatus| {
        status.lanes == usize::from(DEFAULT_LANES) && status.notifications == Notifications::Working && status.caught_up
    };
    relay.status().wait_for(ready).await?;
    println!("ready");
    relay.status().wait_for(|status| !status.running).await?;
    Ok(())
}

/// Returns each event's latency from commit to publish in the child process, in µs.
pub(super) async fn commit_to_publish(db: &DatabaseConnection, url: &str, mut pacer: Pacer) -> Result<Vec<f64>> {
    let notifier = Notifier::start(db);
    let mut child = Command::new(std::env::current_exe()?)
        .args(["latency-child", "--url", url])
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut lines = BufReader::new(child.stdout.take().context("child has no stdout")?).lines();
    while read_line(&mut lines).await? != "ready" {}
    let mut committed = HashMap::new();
    pacer.reset();
    while pacer.next().await {
        let saved = Order::place(1).save(db).await?;
        let at = now()?;
        committed.extend(saved.events.iter().map(|event| (event.event_id, at)));
    }
    let mut latencies = Vec::new();
    while latencies.len() < committed.len() {
        let line = read_line(&mut lines).await?;
        let (id, published_at) = line.split_once(' ').context("expected an event ID and a timestamp")?;
        if let Some(committed) = committed.get(&id.parse::<Uuid>()?) {
            #[allow(clippy::cast_precision_loss, reason = "latencies are far below 2^52 ns")]
            latencies.push(published_at.parse::<u128>()?.saturating_sub(*committed) as f64 / 1e3);
        }
    }
    child.kill().await?;
    notifier.stop().await;
    Ok(latencies)
}

async fn read_line(lines: &mut Lines<BufReader<ChildStdout>>) -> Result<String> {
    lines.next_line().await?.context("child process exited unexpectedly")
}
