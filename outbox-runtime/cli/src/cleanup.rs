//! `outbox cleanup`.

use indicatif::ProgressBar;
use outbox_runtime::admin::Cleanup;
use sea_orm::DatabaseConnection;
use serde_json::json;

use super::{
    args::CleanupArgs,
    error::{CliError, error_chain},
    output::{Output, plural},
    prompt::confirm,
};

pub(super) async fn run(db: &DatabaseConnection, args: &CleanupArgs) -> Result<Output, CliError> {
    let CleanupArgs { older_than, yes, .. } = *args;
    let cleanup = Cleanup::older_than(older_than);
    let total = cleanup.count(db).await?;
    if args.mode.dry_run {
        let text = format!("{} would be deleted.", plural(total, "published event", "published events"));
        return Ok(Output::new(text, json!({ "deleted": total, "dry_run": true })));
    }
    let events = plural(total, "published event", "published events");
    let age = humantime::format_duration(older_than);
    confirm(&format!("Delete {events} that were recorded more than {age} ago?"), yes)?;
    // The bar is only drawn if standard error is a terminal.
    let bar = ProgressBar::new(total);
    let result = cleanup.run_with_progress(db, |report| bar.set_position(report.deleted)).await;
    let deleted = bar.position();
    bar.finish_and_clear();
    let report = result.map_err(|error| match deleted {
        0 => CliError::from(error),
        _ => {
            format!("{}; {} deleted before the error", error_chain(&error), plural(deleted, "event was", "events were"))
                .into()
        }
    })?;
    let text = format!(
        "{} deleted. Cleanup keeps events that are unpublished, unread or within a service's retention.",
        plural(report.deleted, "event", "events"),
    );
    Ok(Output::new(text, json!({ "deleted": report.deleted, "kept": report.kept, "dry_run": false })))
}
