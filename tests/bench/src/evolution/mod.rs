//! Measures the decoding and compile-time cost of versioned events.

mod build;

use clap::ValueEnum;

use crate::{
    report::{IS_SET, RunOptions},
    upcast,
};

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct EvolutionArguments {
    /// Cases to run. Defaults to all.
    #[arg(long = "case", value_enum)]
    cases: Vec<EvolutionCase>,
    /// Number of payloads decoded per round.
    #[arg(long, default_value_t = 200_000, default_value_if("quick", IS_SET, "5000"))]
    payloads: u32,
    #[command(flatten)]
    pub(crate) options: RunOptions,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum EvolutionCase {
    /// Same as the `upcast` suite.
    Read,
    /// Compares compiling 100 events of five versions each with 500 handwritten structs. This builds all dependencies
    /// first, so `--quick` skips it unless it is selected explicitly.
    Build,
}

pub(crate) async fn run(arguments: &EvolutionArguments) -> anyhow::Result<()> {
    let EvolutionArguments { cases, payloads, options } = arguments;
    let is_selected = |case, by_default| if cases.is_empty() { by_default } else { cases.contains(&case) };
    if is_selected(EvolutionCase::Read, true) {
        upcast::run(*payloads, options).await?;
    }
    if is_selected(EvolutionCase::Build, !options.quick) {
        build::build(options).await?.print(options);
    }
    Ok(())
}
