//! The standalone `outbox` binary. To embed its commands in an application, see [`outbox_runtime::cli`].

use std::process::ExitCode;

use outbox_runtime::{
    clap::Parser as _,
    cli::{self, Cli},
};

#[tokio::main]
async fn main() -> ExitCode {
    cli::run(Cli::parse()).await
}
