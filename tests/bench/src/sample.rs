//! One look at all tables for metrics, beside counting the queue alone.

use std::time::Instant;

use anyhow::Result;
use outbox_runtime::admin::{Sampler, backlog};
use sea_orm::{ConnectionTrait as _, Statement};

use crate::{
    database::{BenchDatabase, DatabaseKind},
    report::{Case, GIVEN, Goal, Rounds, Side},
};

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct SampleArguments {
    /// Events in the queue.
    #[arg(long, default_value_t = 1_000_000, default_value_if("quick", GIVEN, "5000"))]
    events: u32,
    #[arg(long, value_enum, default_value = "postgres")]
    pub(crate) database: DatabaseKind,
    #[command(flatten)]
    pub(crate) rounds: Rounds,
}

pub(crate) async fn run(arguments: &SampleArguments) -> Result<()> {
    let db = BenchDatabase::make(arguments.database).await?;
    db.fill_log(arguments.events, arguments.events.div_ceil(5)).await?;
    db.fill_queue().await?;
    let sampler = Sampler::new(db.conn.clone());
    let count = Statement::from_string(db.conn.get_database_backend(), "SELECT count(*) FROM outbox_pending");
    for only_backlog in [false, true] {
        let once = async |side| {
            let began = Instant::now();
            match side {
                Side::Ours if only_backlog => drop(backlog(&db.conn).await?),
                Side::Ours => drop(sampler.sample().await?),
                Side::Rival => drop(db.conn.query_one_raw(count.clone()).await?),
            }
            Ok(began.elapsed().as_secs_f64() * 1e6)
        };
        // Warm the caches.
        once(Side::Ours).await?;
        once(Side::Rival).await?;
        let name = format!("{} pending events", arguments.events);
        let ours = if only_backlog { "admin::backlog" } else { "all gauges" };
        let mut case = Case::of_two("sample", name, "µs", ours, "SELECT count(*)", Goal::AtMost(1.0));
        case.measure(&arguments.rounds, once).await?;
        case.print(&arguments.rounds);
    }
    db.drop().await
}
