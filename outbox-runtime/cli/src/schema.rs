//! The `outbox schema` commands that require the `schema-lock` feature.

use std::collections::BTreeSet;

use clap::Subcommand;
use outbox_runtime::schema::{SchemaLock, diff};
use serde_json::{Value, json};

use super::{
    error::{CliError, EXIT_PROBLEMS_FOUND},
    options::{LockFileArgs, example},
    output::Output,
    titles::add_titles,
};

#[derive(Debug, Subcommand)]
pub(super) enum LockCommand {
    /// Check this program's event types against the lock files
    #[command(after_help = example("schema check --against origin/main"))]
    Check {
        #[command(flatten)]
        files: LockFileArgs,
        /// Also compare with the lock files at this Git revision, such as origin/main
        #[arg(long, value_name = "REVISION")]
        against: Option<String>,
    },
    /// Lock new schema versions, and update descriptions and redaction rules
    #[command(after_help = example("schema add --schemas schemas"))]
    Add {
        #[command(flatten)]
        files: LockFileArgs,
    },
    /// Show the locked schemas of an event type, or list all locked types
    #[command(after_help = example("schema show order.placed"))]
    Show {
        #[command(flatten)]
        files: LockFileArgs,
        /// Event type, such as order.placed
        event_type: Option<String>,
    },
    /// Show the differences between two versions of an event type
    #[command(after_help = example("schema diff order.placed 1 2"))]
    Diff {
        #[command(flatten)]
        files: LockFileArgs,
        /// Event type, such as order.placed
        event_type: String,
        /// Version to compare from
        old: u16,
        /// Version to compare to
        new: u16,
    },
}

pub(super) fn run(command: &LockCommand) -> Result<Output, CliError> {
    match command {
        LockCommand::Check { files, against } => {
            let mut lock = SchemaLock::new(&files.schemas).without_readers();
            if let Some(revision) = against {
                lock = lock.against(revision);
            }
            Ok(check(&lock))
        }
        LockCommand::Add { files } => Ok(check(&SchemaLock::new(&files.schemas).without_readers().add_missing(true))),
        LockCommand::Show { files, event_type: None } => {
            let types = SchemaLock::new(&files.schemas).event_types()?;
            let text = if types.is_empty() {
                format!("No locked schemas in {}.", files.schemas.display())
            } else {
                types.join("\n")
            };
            Ok(Output::new(text, json!(types)))
        }
        LockCommand::Show { files, event_type: Some(event_type) } => {
            let mut schemas = SchemaLock::new(&files.schemas).schemas(event_type)?;
            if schemas.is_empty() {
                return Err(format!("`{event_type}` is not locked; list locked types with `outbox schema show`").into());
            }
            let mut titles = BTreeSet::new();
            for (version, schema) in &mut schemas {
                add_titles(schema, event_type, *version, &mut titles);
            }
            let json: Value = schemas.iter().map(|(version, schema)| (version.to_string(), schema.clone())).collect();
            Ok(Output::new(format!("{json:#}"), json))
        }
        LockCommand::Diff { files, event_type, old, new } => {
            let schemas = SchemaLock::new(&files.schemas).schemas(event_type)?;
            let version = |number| {
                schemas.get(number).ok_or_else(|| {
                    let known: Vec<_> = schemas.keys().map(ToString::to_string).collect();
                    let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
                    CliError::from(format!("`{event_type}` has no locked version {number}; locked versions: {known}"))
                })
            };
            let lines = diff(version(old)?, version(new)?);
            let text = if lines.is_empty() { "No differences.".to_owned() } else { lines.join("\n") };
            Ok(Output::new(text, json!(lines)))
        }
    }
}

fn check(lock: &SchemaLock) -> Output {
    match lock.check() {
        Ok(notes) => {
            let text = format!("The events match the lock files.\n\n{}", notes.join("\n"));
            Output::new(text.trim_end().to_owned(), json!({ "notes": notes, "problems": [] }))
        }
        Err(error) => {
            let output = Output::new(error.to_string(), json!({ "problems": error.problems }));
            Output { exit_code: EXIT_PROBLEMS_FOUND, ..output }
        }
    }
}
