//! Marks a database as a copy.

use outbox_runtime::admin;
use sea_orm::DatabaseConnection;
use serde_json::json;

use super::{error::CliError, options::RepairArgs, output::Output, prompt::confirm};

pub(super) async fn run(db: &DatabaseConnection, is_copy: bool, args: &RepairArgs) -> Result<Output, CliError> {
    args.audit().validate()?;
    let database = admin::unstable::database_name(db);
    let dry_run = args.mode.dry_run;
    let (role, consequence) = if is_copy {
        ("a copy", "Services will start on it only with OUTBOX_COPY set, and will run no effects.")
    } else {
        ("an original", "Its unprocessed and parked events, timers and sagas will make their external calls.")
    };
    if !dry_run {
        confirm(&format!("Mark {database} as {role}? {consequence}"), args.yes)?;
        admin::unstable::set_copy(db, is_copy, args.audit()).await?;
    }
    let text = format!("{} {database} as {role}. {consequence}", if dry_run { "Would mark" } else { "Marked" });
    Ok(Output::new(text, json!({ "database": database, "is_copy": is_copy, "dry_run": dry_run })))
}
