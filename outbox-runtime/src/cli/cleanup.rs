//! `outbox cleanup`.

use std::time::Duration;

use indicatif::ProgressBar;
use sea_orm::DatabaseConnection;
use serde_json::json;

use super::{
    answer::{Answer, Failure, plural},
    repair::confirm,
};
use crate::{admin::Cleanup, telemetry::chain};

pub(super) async fn cleanup(
    db: &DatabaseConnection,
    older_than: Duration,
    yes: bool,
    is_dry: bool,
) -> Result<Answer, Failure> {
    let cleanup = Cleanup::older_than(older_than);
    let most = cleanup.count(db).await?;
    if is_dry {
        let text = format!("{} would be deleted.", plural(most, "published event", "published events"));
        return Ok(Answer::new(text, json!({ "deleted": most, "done": false })));
    }
    let events = plural(most, "published event", "published events");
    let age = humantime::format_duration(older_than);
    confirm(&format!("Delete {events} that were recorded more than {age} ago?"), yes)?;
    // On standard error, and only at a terminal.
    let bar = ProgressBar::new(most);
    let shown = bar.clone();
    let outcome = cleanup.on_progress(move |done| shown.set_position(done.deleted)).run(db).await;
    let deleted = bar.position();
    bar.finish_and_clear();
    let cleaned = outcome.map_err(|error| match deleted {
        0 => Failure::from(error),
        _ => format!("{}\n{} deleted before that", chain(&error), plural(deleted, "event was", "events were")).into(),
    })?;
    let text = format!(
        "{} deleted, {} kept: not published yet, or published late.",
        plural(cleaned.deleted, "event", "events"),
        cleaned.kept
    );
    Ok(Answer::new(text, json!({ "deleted": cleaned.deleted, "kept": cleaned.kept, "done": true })))
}
