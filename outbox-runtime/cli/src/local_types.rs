//! `outbox publish-type`.

use outbox_runtime::admin;
use sea_orm::DatabaseConnection;
use serde_json::json;

use super::{error::CliError, options::RepairArgs, output::Output, prompt::confirm};

pub(super) async fn publish(db: &DatabaseConnection, event_type: &str, args: &RepairArgs) -> Result<Output, CliError> {
    args.audit().validate()?;
    let dry_run = args.mode.dry_run;
    let text = if dry_run {
        format!("Would let relays and replays publish `{event_type}`, if it is recorded as local.")
    } else {
        confirm(&format!("Let relays and replays publish the payloads of `{event_type}`?"), args.yes)?;
        admin::unstable::publish_event_type(db, event_type, args.audit()).await?;
        format!("Relays and replays now publish `{event_type}`, except for the events that were saved with `local`.")
    };
    Ok(Output::new(text, json!({ "event_type": event_type, "dry_run": dry_run })))
}
