//! Compares the time to sample metrics with a plain count of the queue.

use std::time::Instant;

use anyhow::Result;
use outbox_runtime::admin::{Sampler, unstable::backlog};
use sea_orm::{ConnectionTrait as _, Statement};

use crate::{
    database::{BenchDatabase, DatabaseKind},
    report::{Case, Goal, IS_SET, RunOptions, Side},
};

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct SampleArguments {
    /// Number of pending events.
    #[arg(long, default_value_t = 1_000_000, default_value_if("quick", IS_SET, "5000"))]
    events: u32,
    #[arg(long, value_enum, default_value = "postgres")]
    pub(crate) database: DatabaseKind,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

pub(crate) async fn run(arguments: &SampleArguments) -> Result<()> {
    let db = BenchDatabase::create(arguments.database).await?;
    db.fill_log(arguments.events, arguments.events.div_ceil(5)).await?;
    db.fill_queue().await?;
    let sampler = Sampler::new(db.conn.clone());
    let count = Statement::from_string(db.conn.get_database_backend(), "SELECT count(*) FROM outbox_pending");
    for only_backlog in [false, true] {
        let run_once = async |side| {
            let started = Instant::now();
            match side {
                Side::Ours if only_backlog => backlog(&db.conn).await.map(drop)?,
                Side::Ours => drop(sampler.sample().await?),
                Side::Baseline => drop(db.conn.query_one_raw(count.clone()).await?),
            }
            Ok(started.elapsed().as_secs_f64() * 1e6)
        };
        // Warm the caches.
        run_once(Side::Ours).await?;
        run_once(Side::Baseline).await?;
        let ours = if only_backlog { "admin::unstable::backlog" } else { "all gauges" };
        let name = format!("{ours}, {} pending events", arguments.events);
        let mut case = Case::pair("sample", name, "µs", ours, "SELECT count(*)", Goal::AtMost(1.0));
        case.measure(&arguments.options, run_once).await?;
        case.print(&arguments.options);
    }
    db.drop().await
}
