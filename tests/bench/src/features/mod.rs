//! Compares reads, repairs and the command line with handwritten SQL, on small and large inputs. PostgreSQL only.

mod calls;
mod cases;
mod input;

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use clap::builder::PossibleValuesParser;
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbBackend, Statement, TransactionTrait as _};
use tokio::process::Command;

use self::cases::{Expected, FEATURES, Feature, Work};
use crate::{
    database::{BenchDatabase, DatabaseKind},
    report::{Case, Goal, IS_SET, RunOptions, Side},
};

/// After this time, a case starts no further round.
const CASE_BUDGET: Duration = Duration::from_secs(5);
const WARM_UP_SIZE: u32 = 10;
/// The exit status of `outbox doctor` when it finds a problem, such as a quarantined event.
const PROBLEMS_FOUND: i32 = 3;

#[derive(Clone, Debug, clap::Args)]
#[command(mut_arg("round_count", |rounds| rounds.default_value("3")))]
pub(crate) struct FeaturesArguments {
    /// Cases to run. Defaults to all.
    #[arg(long = "case", value_delimiter = ',')]
    #[arg(value_parser = PossibleValuesParser::new(FEATURES.iter().map(|feature| feature.name)))]
    cases: Vec<String>,
    /// Numbers of rows in the input.
    #[arg(long, value_delimiter = ',', default_value = "10,5000", default_value_if("quick", IS_SET, "10"))]
    sizes: Vec<u32>,
    /// Path of a built `outbox` program. Without it, the cases of the command line do not run.
    #[arg(long)]
    outbox: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

pub(crate) async fn run(arguments: &FeaturesArguments) -> Result<()> {
    for feature in FEATURES {
        let is_selected = if arguments.cases.is_empty() {
            arguments.outbox.is_some() || !matches!(feature.ours, Work::Outbox(_))
        } else {
            arguments.cases.iter().any(|name| name == feature.name)
        };
        if is_selected {
            Box::pin(compare(feature, arguments)).await.with_context(|| format!("case `{}` failed", feature.name))?;
        }
    }
    Ok(())
}

async fn compare(feature: &Feature, arguments: &FeaturesArguments) -> Result<()> {
    let FeaturesArguments { sizes, outbox, options, .. } = arguments;
    let database = BenchDatabase::with_playlists(DatabaseKind::Postgres).await?;
    for side in [Side::Ours, Side::Baseline] {
        measure(feature, side, &database, WARM_UP_SIZE, outbox.as_deref()).await?;
    }
    for &size in sizes {
        let name = format!("{}, {size} {}", feature.name, feature.input.unit());
        let mut case = Case::pair("features", name, "ms", "ours", "handwritten SQL", Goal::ReportOnly);
        let started = Instant::now();
        for round in 0..options.round_count {
            for side in case.run_order(round) {
                case.record(side, measure(feature, side, &database, size, outbox.as_deref()).await?);
            }
            if started.elapsed() > CASE_BUDGET {
                break;
            }
        }
        case.print(options);
    }
    database.drop().await
}

/// Runs one side on a new input, checks the rows that it leaves, and returns its duration in milliseconds.
async fn measure(
    feature: &Feature,
    variant: Side,
    database: &BenchDatabase,
    size: u32,
    outbox: Option<&Path>,
) -> Result<f64> {
    Box::pin(feature.input.fill(database, size)).await?;
    let work = if variant == Side::Ours { feature.ours } else { feature.by_hand };
    let started = Instant::now();
    match work {
        Work::Rust(call) => call(&database.conn, size).await?,
        Work::Sql(statements) => run_sql(&database.conn, statements, size).await?,
        Work::Outbox(arguments) => {
            let mut command = Command::new(outbox.context("pass the path of the program with `--outbox`")?);
            command.args(["--database-url", database.url.as_str()]).args(arguments.split(' '));
            run_program(&mut command, &[0, PROBLEMS_FOUND]).await?;
        }
        Work::Psql(statements) => {
            let mut command = Command::new("psql");
            command.args(["--no-psqlrc", "--set=ON_ERROR_STOP=1", "--dbname", database.url.as_str()]);
            command.arg("--command").arg(statements.join("; "));
            run_program(&mut command, &[0]).await?;
        }
    }
    let millis = started.elapsed().as_secs_f64() * 1e3;
    match feature.expected {
        Expected::Read => {}
        Expected::NoRows(rows) => database.expect_rows(rows, 0).await?,
        Expected::OneRow(rows) => database.expect_rows(rows, 1).await?,
        Expected::AllRows(rows) => database.expect_rows(rows, size).await?,
    }
    Ok(millis)
}

/// Runs the statements, in a transaction if there are several.
async fn run_sql(db: &DatabaseConnection, statements: &[&str], size: u32) -> Result<()> {
    let statement = |sql: &str| Statement::from_string(DbBackend::Postgres, sql.replace(":size", &size.to_string()));
    if let &[sql] = statements {
        db.query_all_raw(statement(sql)).await?;
        return Ok(());
    }
    let tx = db.begin().await?;
    for &sql in statements {
        tx.query_all_raw(statement(sql)).await?;
    }
    Ok(tx.commit().await?)
}

async fn run_program(command: &mut Command, statuses: &[i32]) -> Result<()> {
    let output = command.output().await.with_context(|| format!("cannot run {command:?}"))?;
    let has_succeeded = output.status.code().is_some_and(|status| statuses.contains(&status));
    ensure!(has_succeeded, "{command:?} failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
