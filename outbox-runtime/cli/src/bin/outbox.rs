//! The standalone `outbox` binary. To embed its commands in an application, see [`outbox_cli`].

use std::process::ExitCode;

use outbox_cli::{Cli, clap::Parser as _};

#[tokio::main]
async fn main() -> ExitCode {
    outbox_cli::run(Cli::parse()).await
}
