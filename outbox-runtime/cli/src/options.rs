//! The arguments, parsers and help text that several commands share.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use outbox_runtime::admin::repair::Audit;
use uuid::Uuid;

/// Formats the example that ends a command's help.
pub(super) fn example(arguments: &str) -> String {
    format!("Example:\n  outbox {arguments}")
}

/// Defines `--yes` for a command that never prompts, because scripts pass it to every repair.
pub(super) fn ignored_yes() -> clap::Arg {
    let help = "Has no effect, because this command does not prompt";
    clap::Arg::new("yes").long("yes").short('y').action(clap::ArgAction::SetTrue).help(help).display_order(99)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum LogFormat {
    Text,
    Json,
}

#[derive(Clone, Copy, Debug, Args)]
pub(super) struct ModeArgs {
    /// Show the planned changes without making them
    #[arg(long)]
    pub(super) dry_run: bool,
}

#[derive(Clone, Copy, Debug, Args)]
pub(super) struct PageArgs {
    /// Maximum number of events to list
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(super) limit: u32,
    /// Start after this event, the last one of the previous page
    #[arg(long, value_name = "EVENT_ID")]
    pub(super) after: Option<Uuid>,
}

#[derive(Clone, Debug, Args)]
pub(super) struct DisplayArgs {
    /// Show redacted fields, the values of unknown event types, and errors that may quote them
    #[arg(long)]
    pub(super) reveal: bool,
    /// Show the fields that the lock files in this directory do not mark as sensitive
    #[arg(long, value_name = "DIR")]
    pub(super) schemas: Option<PathBuf>,
}

#[derive(Clone, Debug, Args)]
pub(super) struct RepairArgs {
    /// Reason to record in the audit log
    #[arg(long)]
    reason: String,
    /// Name to record in the audit log
    #[arg(long, env = "USER", hide_env_values = true)]
    actor: String,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    pub(super) yes: bool,
    #[command(flatten)]
    pub(super) mode: ModeArgs,
}

impl RepairArgs {
    pub(super) fn audit(&self) -> Audit<'_> {
        Audit::new(&self.actor, &self.reason)
    }
}

pub(super) fn parse_destination(name: &str) -> Result<String, &'static str> {
    if name.is_empty() || name.len() > 255 || name.contains(char::is_control) {
        return Err("expected 1 to 255 bytes without control characters");
    }
    Ok(name.to_owned())
}

#[derive(Clone, Debug, Args)]
pub(super) struct LockFileArgs {
    /// Directory that contains the lock files
    #[arg(long, default_value = "schemas", value_name = "DIR")]
    pub(super) schemas: PathBuf,
}
