//! `outbox reset-owner`.

use outbox_runtime::admin;
use sea_orm::DatabaseConnection;
use serde_json::json;

use super::{error::CliError, options::RepairArgs, output::Output, prompt::confirm};

pub(super) async fn reset(db: &DatabaseConnection, args: &RepairArgs) -> Result<Output, CliError> {
    args.audit().validate()?;
    let dry_run = args.mode.dry_run;
    let text = if dry_run {
        "Would let the next relay that starts or retries take over the outbox, unless a relay still owns lanes."
    } else {
        confirm("Let the next relay that starts or retries publish this outbox, whichever broker it uses?", args.yes)?;
        admin::unstable::reset_owner(db, args.audit()).await?;
        "The next relay that starts or retries takes over the outbox."
    };
    Ok(Output::new(text, json!({ "dry_run": dry_run })))
}
