//! Warns before a secret field is cleared without having reached its consumers.

use chrono::TimeDelta;
use sea_orm::DatabaseConnection;

use super::finding::{Finding, Severity, finding};
use crate::{
    db::StoreError,
    retention::secrets::{Inboxes, MAX_AGE, Recipients},
    store::{outbox::secrets, stats::verify::now},
    telemetry::format_age,
};

const WARNING_AGE: TimeDelta = TimeDelta::days(1);

pub(super) async fn check_secrets(db: &DatabaseConnection) -> Result<Option<Finding>, StoreError> {
    // Only a program with secrets needs the privilege.
    let Some(event) = StoreError::unless_denied(secrets::oldest(db).await)?.flatten() else { return Ok(None) };
    let age = now(db).await? - event.recorded_at;
    if age < WARNING_AGE {
        return Ok(None);
    }
    let recipients = Recipients::load(db, &Inboxes::new(), std::slice::from_ref(&event)).await?;
    let awaited = match recipients.lacking(&event).as_slice() {
        [] => "a consumer".to_owned(),
        names => format!("`{}`", names.join("`, `")),
    };
    let [age, remaining] = [age, MAX_AGE - age].map(|time| format_age(time.to_std().unwrap_or_default()));
    let found = format!(
        "the secret of `{}` {} has waited {age} for {awaited}, and will be cleared in {remaining}",
        event.event_type, event.event_id
    );
    let remedy = "run a consumer that handles the type. If it has passed the event, run \
                  `outbox verify --consumer NAME`. Remove an obsolete consumer with \
                  `outbox consumers remove NAME --reason TEXT`";
    Ok(Some(finding("events", Severity::Warning, found, remedy)))
}
