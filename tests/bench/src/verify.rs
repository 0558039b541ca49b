//! Compares the time to verify a consumer with a plain read of the sequences and positions. PostgreSQL only.

use std::time::Instant;

use anyhow::{Result, ensure};
use futures_util::TryStreamExt as _;
use outbox_runtime::admin::verify::{Verdict, Verify};
use sea_orm::{ConnectionTrait as _, sqlx};

use crate::{
    database::{BenchDatabase, DatabaseKind},
    report::{Case, Goal, IS_SET, RunOptions, Side},
};

const PLAIN_READS: [&str; 2] = [
    "SELECT sequence_id, last_sequence FROM outbox_sequences",
    "SELECT ordering_key, last_sequence FROM outbox_consumer_positions",
];

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct VerifyArguments {
    /// Number of sequences.
    #[arg(long, default_value_t = 1_000_000, default_value_if("quick", IS_SET, "12000"))]
    sequences: u32,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

pub(crate) async fn run(VerifyArguments { sequences, options }: &VerifyArguments) -> Result<()> {
    let database = BenchDatabase::create(DatabaseKind::Postgres).await?;
    let db = &database.conn;
    // Like UUIDv7, the IDs increase with time.
    let fill = format!(
        "INSERT INTO outbox_sequences SELECT 'order', lpad(n::text, 36, '0'), 3, producer_id, NULL
         FROM outbox_meta, generate_series(1, {sequences}) n;
         INSERT INTO outbox_consumer_positions SELECT 'bench', producer_id || '/order/' || sequence_id, last_sequence
         FROM outbox_sequences;
         INSERT INTO outbox_consumer_registry (consumer_name, record) VALUES ('bench', '{{\"stage\":\"live\"}}')"
    );
    db.execute_unprepared(&fill).await?;
    db.execute_unprepared("VACUUM ANALYZE").await?;
    database.checkpoint((*sequences).into()).await?;

    let name = format!("{sequences} sequences");
    let mut case = Case::pair("verify", name, "ms", "verify", "plain read", Goal::AtMost(5.0));
    let run_once = async |side| -> Result<f64> {
        let started = Instant::now();
        if side == Side::Ours {
            let report = Verify::new(db.clone(), "bench").outbox(db.clone()).run().await?;
            ensure!(report.verdict() == Verdict::Complete && report.sequences == u64::from(*sequences), "{report:?}");
        } else {
            for sql in PLAIN_READS {
                let mut rows = sqlx::query_as::<_, (String, i64)>(sql).fetch(db.get_postgres_connection_pool());
                while rows.try_next().await?.is_some() {}
            }
        }
        Ok(started.elapsed().as_secs_f64() * 1e3)
    };
    case.measure(options, run_once).await?;
    case.print(options);
    database.drop().await
}
