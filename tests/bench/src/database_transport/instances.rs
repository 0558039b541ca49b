//! Measures a save followed by `wait_for_consumer`, in a service with one or three replicas.

use std::{
    process::Stdio,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use outbox_runtime::admin::{self, Consumption};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::{Child, Command},
    time::sleep,
};

use super::{
    DatabaseTransportArguments, SUITE,
    setup::{CONSUMER, Consumers, TIMEOUT, count_applied},
};
use crate::{
    database::connect,
    order::Order,
    report::{Case, Goal, median},
};

const LIMIT_MILLIS: f64 = 250.0;
/// Instances notice each other within a fifth of the default lease of 10 seconds.
pub(crate) const REBALANCE_TIME: Duration = Duration::from_millis(2_500);

pub(super) async fn run(arguments: &DatabaseTransportArguments) -> Result<()> {
    for (notify, label, goal) in [(false, "polling", Goal::ReportOnly), (true, "notifications", Goal::AtMost(3.0))] {
        let name = format!("save and wait_for_consumer, 3 replicas, {label}");
        let mut case = Case::new(SUITE, name, "ms", Some(3_u32), "3 replicas");
        case = case.against(Some(1), "1 replica", goal).against(None, "limit", Goal::AtMost(1.0));
        let run_once = async |replicas: Option<u32>| match replicas {
            Some(replicas) => measure(replicas, notify, arguments.requests).await,
            None => Ok(LIMIT_MILLIS),
        };
        case.measure(&arguments.options, run_once).await?;
        case.print(&arguments.options);
    }
    Ok(())
}

/// Returns the median in milliseconds. This process saves, and is one of the replicas.
async fn measure(replicas: u32, notify: bool, requests: u32) -> Result<f64> {
    let database = Consumers::ONE.database().await?;
    let db = &database.conn;
    let service = Consumers::ONE.start(db, notify).await?;
    let mut children = Vec::new();
    let mut times = Vec::new();
    for _ in 1..replicas {
        children.push(spawn_replica(&database.url, notify).await?);
    }
    if replicas > 1 {
        sleep(REBALANCE_TIME).await;
    }
    for index in 0..requests {
        // Jitter prevents saves from synchronizing with a poll interval.
        sleep(Duration::from_millis(20 + u64::from(index * 37 % 100))).await;
        let started = Instant::now();
        let saved = Order::place(1).save(db).await?;
        let event_id = saved.events.last().context("the save emitted no event")?.event_id;
        let result = admin::wait_for_consumer(db, CONSUMER, event_id, TIMEOUT).await?;
        ensure!(result == Consumption::Applied, "event {event_id} was not applied: {result:?}");
        times.push(started.elapsed().as_secs_f64() * 1e3);
    }
    for mut child in children {
        ensure!(child.try_wait()?.is_none(), "a replica exited during the measurement");
        child.kill().await?;
    }
    service.stop().await?;
    let applied = count_applied(&database).await?;
    ensure!(applied == requests, "{applied} of {requests} events were applied");
    database.drop().await?;
    Ok(median(&times))
}

async fn spawn_replica(url: &str, notify: bool) -> Result<Child> {
    let mut command = Command::new(std::env::current_exe()?);
    spawn_until_ready(command.args(["database-transport-child", url]).args(notify.then_some("--notify"))).await
}

/// Starts a replica that is killed on drop, and waits for its first line of output.
pub(crate) async fn spawn_until_ready(command: &mut Command) -> Result<Child> {
    let mut child = command.stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
    let mut lines = BufReader::new(child.stdout.take().context("child has no stdout")?).lines();
    lines.next_line().await?.context("a replica exited during startup")?;
    Ok(child)
}

/// Runs in the child process until it is killed. Prints a line once its source is connected.
pub(crate) async fn run_replica(url: &str, notify: bool) -> Result<()> {
    let _service = Consumers::ONE.start(&connect(url).await?, notify).await?;
    println!("ready");
    std::future::pending().await
}
