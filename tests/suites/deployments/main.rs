//! Runs the quickstart's purchases through deployments of several processes. Each module describes its arguments.
#![allow(clippy::print_stdout, unreachable_pub, reason = "prints its results, and SeaORM entities are public")]

#[allow(dead_code, reason = "the quickstart uses more of these modules")]
#[path = "../../../examples/quickstart/src"]
mod quickstart {
    pub mod domain;
    pub mod input;

    pub mod harness {
        pub mod check;
        pub mod database;
        pub mod journal;
        pub mod totals;
    }
}

mod fanout;
mod process;
mod purchases;
mod replicated;
mod rolling;
mod servers;
mod sharded;

use crate::quickstart::{domain, input};

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match &arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["fanout", rest @ ..] => fanout::run(rest).await,
        ["replicated", rest @ ..] => replicated::run(rest).await,
        ["rolling", rest @ ..] => rolling::run(rest).await,
        ["sharded", rest @ ..] => sharded::run(rest).await,
        _ => anyhow::bail!("expected `fanout`, `replicated`, `rolling` or `sharded`"),
    }
}
