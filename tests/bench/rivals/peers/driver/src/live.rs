//! Measures the delay from a commit to a live stream, in the same process or in a second one.

use std::{
    io::{BufRead as _, BufReader},
    process::{Child, Command, Stdio},
    sync::mpsc::{Sender, channel},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, Result, bail};
use futures_util::StreamExt as _;
use tokio::time::sleep;
use uuid::Uuid;

use crate::{
    Change, Contender, Events,
    protocol::{Outcome, Settings, Workload},
};

const TIMEOUT: Duration = Duration::from_secs(90);

/// Returns the time in microseconds, by a clock that both processes share.
fn now() -> Result<u128> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_micros())
}

/// Reports the current time, and then the time at which each event arrives.
async fn follow(mut events: Events, report: impl Fn(u128)) -> Result<()> {
    report(now()?);
    while let Some(event) = events.next().await {
        event?;
        report(now()?);
    }
    Ok(())
}

/// Runs the second process, which prints the times until it is killed.
pub(crate) async fn watch<C: Contender>(settings: &Settings) -> Result<()> {
    let (_contender, events) = C::watch(settings).await?;
    follow(events, |time| println!("{time}")).await
}

struct Watcher(Child);

impl Watcher {
    fn start(settings: &Settings, times: Sender<u128>) -> Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        let mut child = command.arg("watch").arg(serde_json::to_string(settings)?).stdout(Stdio::piped()).spawn()?;
        let lines = BufReader::new(child.stdout.take().context("no output")?).lines();
        std::thread::spawn(move || lines.map_while(|line| line.ok()?.parse().ok()).try_for_each(|at| times.send(at)));
        Ok(Self(child))
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Blocks its thread while it waits for an event, so it must not run in a spawned task.
pub(crate) async fn run<C: Contender>(settings: &Settings) -> Result<Outcome> {
    let Workload::Live { events, pause_millis, is_remote, .. } = settings.workload else { bail!("another workload") };
    // Both processes are replicas with a stream.
    let (contender, stream) = C::watch(settings).await?;
    let (sender, times) = channel();
    let watcher = is_remote.then(|| Watcher::start(settings, sender.clone())).transpose()?;
    let own = (!is_remote).then_some(sender);
    tokio::spawn(follow(stream, move |time| {
        let _ = own.as_ref().map(|own| own.send(time));
    }));
    times.recv_timeout(TIMEOUT).context("the stream did not start")?;
    // A listener connects in the background.
    sleep(Duration::from_millis(500)).await;

    let mut delays = Vec::new();
    for index in 0..events {
        // Jitter prevents saves from synchronizing with a poll interval.
        sleep(Duration::from_millis(pause_millis + pause_millis * u64::from(index * 8 % 21) / 15)).await;
        contender.save(Change::new(Uuid::now_v7(), index, 1)).await?;
        let committed_at = now()?;
        let arrived_at = times.recv_timeout(TIMEOUT).context("the stream has missed an event")?;
        // An event can arrive before the save returns.
        delays.push(arrived_at.saturating_sub(committed_at).max(1));
    }
    drop(watcher);
    contender.stop().await?;
    delays.sort_unstable();
    Ok(Outcome { value: *delays.get(delays.len() / 2).context("no events were saved")? as f64, events })
}
