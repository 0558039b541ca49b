//! The standalone `outbox` binary. To embed its commands in an application, see [`outbox_cli`].

use std::process::ExitCode;

#[tokio::main]
async fn main() -> ExitCode {
    outbox_cli::run(outbox_cli::parse()).await
}
