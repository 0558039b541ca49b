//! Replay of the events that a consumer is missing.

use std::time::Duration;

use axum::{Extension, Form};
use maud::{Markup, html};
use outbox_runtime::{
    Envelope,
    admin::{
        self, AdminError, Schema,
        repair::{self, ParkedEvent, Target},
    },
    event::OrderingKey,
    replay::{Replay, Selection},
    transport::{BoxPublisher, DatabaseTransport, Publisher as _},
};
use serde::Deserialize;
use tokio::time::sleep;
use uuid::Uuid;

use super::{
    consumers,
    html::{number, parked_event_url},
    page::{Context, PageError, PageResult},
};

/// Must be shorter than the timeout of a request.
const MAX_DURATION: Duration = Duration::from_secs(7);

/// The events that are missing before a parked event.
pub(super) struct Gap<'a> {
    event: &'a ParkedEvent,
    consumer: &'a str,
    key: OrderingKey<'a>,
    /// The number of missing events in the log, or `None` if their outbox is in another database.
    available: Option<u64>,
    /// Reaches the consumer.
    publisher: Option<BoxPublisher>,
}

impl<'a> Gap<'a> {
    /// Returns `None` if no event is missing, or if the envelope is corrupt.
    pub(super) async fn find(
        context: &Context,
        consumer: &'a str,
        event: &'a ParkedEvent,
        envelope: Option<&'a Envelope>,
    ) -> Result<Option<Self>, PageError> {
        let Some(envelope) = envelope.filter(|_| event.missing_events() > 0) else { return Ok(None) };
        let db = &context.db;
        let key = envelope.context.ordering_key();
        let mut gap = Self { event, consumer, key, available: None, publisher: context.publisher.clone() };
        // Another service may use the same aggregate names and IDs. A sequence that was moved here keeps its producer.
        if context.has(Schema::Outbox).await?
            && (admin::unstable::producer_id(db).await? == key.producer_id
                || admin::unstable::events::find(db, envelope.context.event_id).await?.is_some())
        {
            gap.available = Some(gap.selection().count(db).await?);
            // A consumer that has switched to a broker may still have its subscription.
            let all = consumers::list(context).await?;
            let uses_broker = all.iter().any(|found| found.name == consumer && found.uses_broker);
            if !uses_broker
                && admin::unstable::subscriptions(db)
                    .await?
                    .iter()
                    .any(|subscription| subscription.consumer == consumer)
            {
                gap.publisher = Some(DatabaseTransport::new(db.clone()).boxed());
            }
        }
        Ok(Some(gap))
    }

    /// Returns the first and the last missing sequence.
    fn range(&self) -> (i64, i64) {
        let applied = self.event.last_applied_sequence.unwrap_or(0);
        (applied.saturating_add(1), self.event.aggregate_sequence.saturating_sub(1))
    }

    fn selection(&self) -> Selection {
        let (first, last) = self.range();
        Selection::of(self.key.name).aggregate(self.key.id).sequences(first, last).recipient(self.consumer)
    }

    fn command(&self) -> String {
        let tenant = admin::unstable::tenant_of(self.key.id, &self.event.aggregate_id);
        let id = if tenant.is_some() { &self.event.aggregate_id } else { self.key.id };
        // The sender of the message has chosen these names.
        let quote = |text: &str| text.replace('\'', r"'\''");
        let [consumer, name, id] = [self.consumer, self.key.name, id].map(quote);
        let tenant = tenant.map(|tenant| format!(" --tenant='{}'", quote(&tenant))).unwrap_or_default();
        let (first, last) = self.range();
        format!(
            "outbox replay --to \"$BROKER_URL\" --from 1970-01-01T00:00:00Z \\\n  \
             --consumer='{consumer}' --aggregate-type='{name}' --aggregate-id='{id}'{tenant} --sequences {first} {last}"
        )
    }

    /// Renders the best way to get the missing events.
    pub(super) fn card(&self) -> Markup {
        html! {
            form.card id="replay" method="post" action="replay" {
                h3 { "Replay the missing events" }
                @if let Some(available) = self.available {
                    p.muted { "Missing events that are still in the log: " (number(available)) " of " (number(self.event.missing_events())) "." }
                } @else {
                    p.muted { "The events may still be in the log of producer " code { (self.key.producer_id) } ". Run this on its database:" }
                }
                @if self.available.is_some_and(|available| available > 0) && self.publisher.is_some() {
                    input type="hidden" name="consumer" value=(self.consumer);
                    input type="hidden" name="id" value=(self.event.event_id);
                    p.muted { "Nothing is lost. Other consumers ignore the replay." }
                    button { "Replay" }
                } @else if self.available != Some(0) {
                    pre tabindex="0" { (self.command()) }
                }
            }
        }
    }
}

#[derive(Debug, Deserialize)]
pub(super) struct ReplayForm {
    consumer: String,
    id: Uuid,
}

pub(super) async fn replay(
    Extension(context): Extension<Context>,
    Form(ReplayForm { consumer, id }): Form<ReplayForm>,
) -> PageResult {
    let db = &context.db;
    let target = Target::Consumer(&consumer);
    context.require(target).await?;
    let event = repair::find(db, target, id).await?.ok_or_else(|| AdminError::changed(id))?;
    let envelope = repair::envelope(db, target, id).await?;
    let gap = Gap::find(&context, &consumer, &event, envelope.as_ref()).await?;
    let gap = gap.filter(|gap| gap.available.is_some_and(|available| available > 0));
    let gap = gap.ok_or_else(|| PageError::Conflict("No missing event is in this database's log.".into()))?;
    let publisher =
        gap.publisher.clone().ok_or_else(|| PageError::Invalid("The dashboard has no publisher.".into()))?;
    let replay = Replay::publish(db.clone(), gap.selection(), publisher).accept_gaps();
    let user = context.access.user();
    let replay_id = replay.id().to_string();
    tracing::info!(user, consumer = consumer.as_str(), replay_id = replay_id.as_str(), "replaying missing events");
    let (sent, problem) = match replay.run_until(sleep(MAX_DURATION)).await {
        Ok(outcome) if outcome.was_stopped => (Some(outcome.sent), "The time ran out. Check the broker and try again."),
        Ok(outcome) if !outcome.held.is_empty() => (Some(outcome.sent), "The others have not been published yet."),
        Ok(outcome) => (Some(outcome.sent), ""),
        Err(error) => {
            tracing::warn!(error = admin::unstable::logged_error(&error), "replay failed");
            (None, "The replay failed. The server's log has the details.")
        }
    };
    let tone = if problem.is_empty() { "good" } else { "warning" };
    let body = html! {
        p.notice.(tone) role="status" { @if let Some(sent) = sent { "Events sent: " (number(sent)) ". " } (problem) }
        p { a href=(parked_event_url(&consumer, id)) { "Back to the event" } }
    };
    Ok(context.page("parked", "Replay", &body))
}
