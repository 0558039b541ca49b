//! A child process that runs one release of the service, with injected handler failures.

use std::{
    env,
    future::pending,
    io,
    process::{self, Child, Command, Stdio},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use outbox_runtime::{RetryPolicy, consumer::Next, prelude::*};

use super::{REJECTED_PURCHASE, connect};
use crate::{leaderboard, revenue};

/// Kept short, because a replica must wait for the leases of a killed one to expire.
pub const LEASE: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Release {
    /// Drops the cents in both read models, and cannot add [`REJECTED_PURCHASE`] to the leaderboard.
    Faulty,
    Fixed,
}

#[derive(Debug)]
pub struct Replica<'a> {
    url: &'a str,
    process: Child,
}

impl<'a> Replica<'a> {
    pub fn start(url: &'a str, release: Release) -> Result<Self> {
        let command = if release == Release::Fixed { "serve-fixed" } else { "serve-faulty" };
        let process = Command::new(env::current_exe()?).args([command, url]).stdin(Stdio::piped()).spawn()?;
        Ok(Self { url, process })
    }

    /// Sends SIGKILL and waits for the process to end. Fails if it has already exited.
    pub fn kill(&mut self) -> Result<()> {
        ensure!(self.process.try_wait()?.is_none(), "a replica exited unexpectedly");
        self.process.kill()?;
        self.process.wait()?;
        Ok(())
    }

    /// Kills the process and starts `release` in its place.
    pub fn restart(&mut self, release: Release) -> Result<()> {
        self.kill()?;
        *self = Self::start(self.url, release)?;
        Ok(())
    }
}

/// Runs until the process is killed, or its parent ends and thereby closes stdin.
pub async fn serve(url: &str, release: Release) -> Result<()> {
    thread::spawn(|| {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        process::exit(1);
    });
    let db = connect(url).await?;
    let service = Service::builder(db.clone()).transport(DatabaseTransport::new(db).lease(LEASE));
    let unreliable = |projection| with_failures(projection, release).lease(LEASE);
    let service = match release {
        Release::Faulty => service
            .projection(leaderboard::NAME, |projection| unreliable(leaderboard::configure_old(projection)))
            .projection(revenue::OLD, |projection| revenue::configure_old(projection).lease(LEASE)),
        Release::Fixed => service
            .projection(leaderboard::NAME, |projection| unreliable(leaderboard::configure_new(projection)))
            .projection(revenue::NEW, |projection| revenue::configure_new(projection).lease(LEASE)),
    };
    let service = service.start().await?;
    Ok(service.run_until(pending::<()>()).await?)
}

/// Fails the first attempt of one purchase in 1,000, after the handler has written its row.
fn with_failures(projection: ProjectionBuilder, release: Release) -> ProjectionBuilder {
    let retries = RetryPolicy::default().backoff(Duration::from_millis(50), Duration::from_millis(500));
    projection.retries(retries).middleware(async move |next: Next, delivery: Delivery, tx: &Tx| {
        let handled = next.run(tx).await?;
        let number = delivery.envelope().payload.get("number").context("the event has no purchase number")?;
        let number = usize::deserialize(number)?;
        ensure!(number % 1_000 != 500 || delivery.attempt() > 1, "injected a failure of purchase {number}");
        ensure!(number != REJECTED_PURCHASE || release == Release::Fixed, "this release rejects purchase {number}");
        Ok(handled)
    })
}
