//! `outbox release`.

use sea_orm::DatabaseConnection;
use serde_json::json;

use super::answer::{Answer, Failure, plural};
use crate::{
    admin,
    admin::{parked, parked::Reason, quarantine, quarantine::Which},
};

pub(super) async fn release(
    db: &DatabaseConnection,
    consumer: Option<&str>,
    aggregate_type: Option<&str>,
    event_type: Option<&str>,
    is_dry: bool,
) -> Result<Answer, Failure> {
    let released = match (is_dry, consumer) {
        (false, None) => quarantine::retry_all(db, &Which { aggregate_type, event_type }).await?,
        (false, Some(consumer)) => parked::retry_all(db, consumer, aggregate_type).await?,
        (true, _) => count(db, consumer, aggregate_type, event_type).await?,
    };
    let events = plural(released, "event", "events");
    let text =
        if is_dry { format!("{events} would be tried again.") } else { format!("{events} will be tried again.") };
    Ok(Answer::new(text, json!({ "events": released, "done": !is_dry })))
}

async fn count(
    db: &DatabaseConnection,
    consumer: Option<&str>,
    aggregate_type: Option<&str>,
    event_type: Option<&str>,
) -> Result<u64, Failure> {
    let is_of = |wanted: Option<&str>, found: &str| wanted.is_none_or(|wanted| wanted == found);
    if aggregate_type.is_none() && event_type.is_none() && consumer.is_none() {
        return Ok(admin::backlog(db).await?.quarantined);
    }
    let (mut behind, mut counted) = (None, 0);
    loop {
        let (last, found, read) = if let Some(consumer) = consumer {
            let page = parked::list(db, consumer, behind, PAGE).await?;
            let is_meant = |event: &&parked::ParkedEvent| {
                event.reason == Reason::Quarantined && is_of(aggregate_type, &event.aggregate_type)
            };
            (page.last().map(|event| event.event_id), page.iter().filter(is_meant).count(), page.len())
        } else {
            let page = quarantine::list(db, behind, PAGE).await?;
            let is_meant = |event: &&quarantine::QuarantinedEvent| {
                is_of(aggregate_type, &event.aggregate_type) && is_of(event_type, &event.event_type)
            };
            (page.last().map(|event| event.event_id), page.iter().filter(is_meant).count(), page.len())
        };
        counted += found as u64;
        if read < PAGE as usize {
            return Ok(counted);
        }
        behind = last;
    }
}

const PAGE: u32 = 1_000;
