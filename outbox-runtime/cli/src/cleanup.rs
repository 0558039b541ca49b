//! `outbox cleanup`.

use std::time::Duration;

use clap::Args;
use indicatif::ProgressBar;
use outbox_runtime::admin::{
    self, Cleanup,
    unstable::{format_duration, parse_duration},
};
use sea_orm::DatabaseConnection;
use serde_json::json;

use super::{
    error::{CliError, error_chain},
    options::ModeArgs,
    output::{Output, escape, format_age, plural, with_fields},
    prompt::confirm,
};

#[derive(Clone, Debug, Args)]
pub(super) struct CleanupArgs {
    /// Minimum time since an event was recorded, such as 30d (`m` is minutes, `M` is months)
    #[arg(long, value_name = "AGE", value_parser = parse_duration)]
    pub(super) older_than: Duration,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    pub(super) yes: bool,
    #[command(flatten)]
    pub(super) mode: ModeArgs,
}

pub(super) async fn run(db: &DatabaseConnection, args: &CleanupArgs) -> Result<Output, CliError> {
    let CleanupArgs { older_than, yes, .. } = *args;
    let cleanup = Cleanup::older_than(older_than);
    let total = cleanup.count(db).await?;
    let limits = describe_limits(db, &cleanup, older_than).await?;
    let output = |summary: String, json| {
        let lines: Vec<&str> = [&summary].into_iter().chain(&limits).map(String::as_str).collect();
        Output::new(lines.join("\n"), with_fields(json, [("limits", json!(limits))]))
    };
    if args.mode.dry_run {
        let text = format!("{} would be deleted.", plural(total, "published event", "published events"));
        return Ok(output(text, json!({ "deleted": total, "dry_run": true })));
    }
    let events = plural(total, "published event", "published events");
    let age = format_duration(older_than);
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
    let text = format!("{} deleted. Unpublished events are kept.", plural(report.deleted, "event", "events"));
    Ok(output(text, json!({ "deleted": report.deleted, "kept": report.kept, "dry_run": false })))
}

/// Returns a line for each retention or subscription that keeps events for longer than `older_than`.
async fn describe_limits(
    db: &DatabaseConnection,
    cleanup: &Cleanup,
    older_than: Duration,
) -> Result<Vec<String>, CliError> {
    let mut lines = Vec::new();
    let age = cleanup.effective_age(db).await?;
    if age > older_than {
        let age = format_duration(age);
        lines.push(format!("A service or relay has a retention of {age}, so newer events are kept."));
    }
    for subscription in admin::unstable::subscriptions(db).await? {
        let name = escape(&subscription.consumer);
        if let Some(time) = subscription.protects_log_for {
            lines.push(format!(
                "Consumer `{name}` has protected the whole log for {}, so no events are deleted until it has caught \
                 up. Check it with `outbox doctor`.",
                format_age(time)
            ));
        } else if let Some(oldest) = subscription.oldest.filter(|oldest| *oldest > age) {
            let oldest = format_age(oldest);
            lines.push(format!("Consumer `{name}` has not read the events of the last {oldest}, so they are kept."));
        }
    }
    Ok(lines)
}
