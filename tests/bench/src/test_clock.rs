//! Compares a simulated year of a daily timer with saving and delivering as many events. SQLite only.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use outbox_runtime::{now, prelude::*, testing::TestService};
use uuid::Uuid;

use crate::{
    database::{BenchDatabase, DatabaseKind},
    order::{Order, Raised},
    report::{Case, Goal, IS_SET, RunOptions, Side},
};

const DAY: Duration = Duration::from_hours(24);
const TIMER: &str = "daily";

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct TestClockArguments {
    /// Number of simulated days, each with one event.
    #[arg(long, default_value_t = 365, default_value_if("quick", IS_SET, "10"))]
    days: u32,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

pub(crate) async fn run(TestClockArguments { days, options }: &TestClockArguments) -> Result<()> {
    let name = format!("{days} events");
    let mut case = Case::pair("test-clock", name, "ms", "daily timer", "one by one", Goal::AtMost(2.0));
    case.measure(options, async |side| run_once(side, *days).await).await?;
    case.print(options);
    Ok(())
}

async fn run_once(side: Side, days: u32) -> Result<f64> {
    let database = BenchDatabase::with_orders(DatabaseKind::Sqlite).await?;
    let db = &database.conn;
    let service = Service::builder(db.clone()).consumer("bench", |consumer| match side {
        Side::Ours => consumer.on(schedule_again),
        Side::Baseline => consumer.on(async |_: Raised, _: Delivery, _: &Tx| Ok(())),
    });
    let app = TestService::new(service).await?;
    let mut order = Order::place(1);
    order.save(db).await?;
    app.settle().await?;

    let started = Instant::now();
    let mut delivered = 0;
    if side == Side::Ours {
        order.schedule_timer(TIMER, now() + DAY, Raised { by: 1, note: "a payload of an ordinary size".into() });
        order.save(db).await?;
        delivered += app.advance(days * DAY).await?.deliveries().len();
    } else {
        for _ in 0..days {
            order.raise(1);
            order.save(db).await?;
            delivered += app.settle().await?.deliveries().len();
        }
    }
    let millis = started.elapsed().as_secs_f64() * 1e3;
    ensure!(delivered == usize::try_from(days)?, "delivered {delivered} of {days} events");
    drop(app);
    database.drop().await?;
    Ok(millis)
}

async fn schedule_again(event: Raised, delivery: Delivery, tx: &Tx) -> Result<()> {
    let id: Uuid = delivery.aggregate_key()?;
    Ok(Order::schedule_timer_for(tx, id, TIMER, now() + DAY, event).await?)
}
