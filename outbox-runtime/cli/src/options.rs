//! The arguments, parsers and help text that several commands share.

use std::{any::TypeId, ffi::OsStr, path::PathBuf};

use clap::{
    Arg, Args, Command, ValueEnum,
    builder::{StringValueParser, TypedValueParser},
    error::ErrorKind,
};
use outbox_runtime::admin::{repair::Audit, unstable::spelling};
use uuid::Uuid;

/// Formats the example that ends a command's help.
pub(super) fn example(arguments: &str) -> String {
    format!("Example:\n  outbox {arguments}")
}

/// Defines `--yes` for a command that never prompts, because scripts pass it to every repair.
pub(super) fn ignored_yes() -> Arg {
    let help = "Has no effect, because this command does not prompt";
    Arg::new("yes").long("yes").short('y').action(clap::ArgAction::SetTrue).help(help).display_order(99)
}

/// Sets the parsers of the names and IDs in `command` and its subcommands. Those that applications choose can start
/// with a hyphen.
pub(super) fn configure_ids(command: Command) -> Command {
    const IDS: [&str; 8] = ["after", "aggregate_id", "consumer", "correlation_id", "key", "name", "step", "tenant"];
    command.mut_subcommands(configure_ids).mut_args(|arg| {
        let is_text = arg.get_value_parser().type_id() == TypeId::of::<String>();
        if arg.get_value_parser().type_id() == TypeId::of::<Uuid>() {
            arg.value_parser(parse_uuid)
        } else if !is_text || !IDS.contains(&arg.get_id().as_str()) {
            arg
        } else if arg.is_positional() {
            arg.allow_hyphen_values(true)
        } else {
            arg.allow_hyphen_values(true).value_parser(NotAnOption)
        }
    })
}

/// Ignores the spaces around a UUID. Refuses a short ID, because several events can share one.
fn parse_uuid(text: &str) -> Result<Uuid, String> {
    if spelling::short_id(text).is_some() {
        return Err("this is only a part of an ID; copy the whole ID from the event's page in the dashboard".into());
    }
    Uuid::parse_str(spelling::trim(text)).map_err(|error| error.to_string())
}

/// Refuses an option in the place of a value. With an empty variable, `--consumer $NAME --dry-run` would otherwise run
/// the command for the consumer `--dry-run`.
#[derive(Clone)]
struct NotAnOption;

impl TypedValueParser for NotAnOption {
    type Value = String;

    fn parse_ref(&self, command: &Command, arg: Option<&Arg>, value: &OsStr) -> Result<String, clap::Error> {
        let text = StringValueParser::new().parse_ref(command, arg, value)?;
        if let Some(found) = text.strip_prefix("--").and_then(|rest| rest.split('=').next())
            && command.get_arguments().any(|other| other.get_long() == Some(found))
        {
            let option = arg.and_then(Arg::get_long).unwrap_or_default();
            let message = format!("--{option} requires a value, but is followed by --{found}");
            return Err(command.clone().error(ErrorKind::InvalidValue, message));
        }
        Ok(text)
    }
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
