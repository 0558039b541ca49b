//! The workloads of the `peers` suite. Each contender is a program that implements [`Contender`] and calls [`main`].

mod handler;
mod live;
mod protocol;
mod workloads;

use anyhow::{Result, bail};
pub use futures_util::StreamExt;
use serde::{Deserialize, Serialize};
use tracing_subscriber::filter::LevelFilter;
use uuid::Uuid;

pub use self::{
    handler::Handler,
    protocol::{CONCURRENCY, Settings, Workload},
};

/// A live stream, which has an item for each event.
pub type Events = futures_util::stream::BoxStream<'static, Result<()>>;

/// The payload of every event.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Event {
    pub aggregate: i32,
    pub sequence: i32,
    pub note: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lines: Vec<Line>,
}

/// A line of an order, with about 70 bytes of JSON.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Line {
    pub product_id: i32,
    pub sku: String,
    pub quantity: i32,
    pub unit_cents: i32,
}

/// A write to one row of `bench_orders`, and its event.
#[derive(Clone, Debug)]
pub struct Change {
    pub id: Uuid,
    pub event: Event,
}

impl Change {
    fn new(id: Uuid, aggregate: u32, sequence: u32) -> Self {
        let note = "a payload of an ordinary size".to_owned();
        Self { id, event: Event { aggregate: aggregate as i32, sequence: sequence as i32, note, lines: Vec::new() } }
    }

    fn with_lines(mut self, count: u8) -> Self {
        self.event.lines.extend((1..=i32::from(count)).map(|n| Line {
            product_id: 100_000 + n * 7_919,
            sku: format!("{:08X}", n * 7_654_321),
            quantity: n % 9 + 1,
            unit_cents: 1_000 + n * 613,
        }));
        self
    }

    /// Returns whether the row must be inserted rather than updated.
    pub fn is_insert(&self) -> bool {
        self.event.sequence == 1
    }

    /// Returns the new value of the row's `cents`. It counts the row's changes, so that a lost one is detected.
    pub fn cents(&self) -> i64 {
        self.event.sequence.into()
    }
}

/// An outbox library on PostgreSQL. A library that only takes part in saves omits the provided methods.
#[allow(async_fn_in_trait, reason = "only saves are spawned")]
pub trait Contender: Sized + Send + Sync + 'static {
    /// Creates the library's tables and subscriptions.
    async fn install(settings: &Settings) -> Result<()>;

    /// Connects without delivering events.
    async fn open(settings: &Settings) -> Result<Self>;

    /// Connects, and starts the consumers and the tasks that deliver events to them.
    async fn start(_: &Settings) -> Result<Self> {
        bail!("this contender has no consumers")
    }

    /// Connects, and opens a live stream of the events that any process saves from now on.
    async fn watch(_: &Settings) -> Result<(Self, Events)> {
        bail!("this contender has no live streams")
    }

    /// Commits a change and its event in one transaction.
    fn save(&self, change: Change) -> impl Future<Output = Result<()>> + Send;

    /// Locks and reads a row, increments its `cents` and stores the event, in one transaction. Other writers may
    /// share the row, so the new value must come from the row and not from `change`.
    fn modify(&self, change: Change) -> impl Future<Output = Result<()>> + Send;

    /// Stores the events of a backlog for one consumer, without their rows.
    async fn append(&self, _: &[Change]) -> Result<()> {
        bail!("this contender has no consumers")
    }

    /// Returns the result of [`Handler::COUNT_ROWS`].
    async fn count_applied(&self) -> Result<i64> {
        bail!("this contender has no consumers")
    }

    /// Stops the tasks of [`start`](Self::start) gracefully.
    async fn stop(self) -> Result<()> {
        Ok(())
    }
}

/// Executes the command in the program's arguments.
pub fn main<C: Contender>() -> Result<()> {
    // The libraries retry failed operations, and report them only in the log.
    tracing_subscriber::fmt().with_max_level(LevelFilter::WARN).with_writer(std::io::stderr).init();
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [command, settings] = arguments.as_slice() else {
        bail!("expected `prepare`, `run` or `watch`, and the settings")
    };
    let settings: Settings = serde_json::from_str(settings)?;
    let runtime = tokio::runtime::Runtime::new()?;
    match command.as_str() {
        "prepare" => runtime.block_on(Box::pin(workloads::prepare::<C>(&settings)))?,
        "run" => {
            let outcome = runtime.block_on(Box::pin(workloads::run::<C>(&settings)))?;
            println!("{}", serde_json::to_string(&outcome)?);
        }
        "watch" => runtime.block_on(Box::pin(live::watch::<C>(&settings)))?,
        _ => bail!("unknown command `{command}`"),
    }
    Ok(())
}
