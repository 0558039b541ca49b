//! Passes the IDs of changed aggregates to browsers.

use std::{convert::Infallible, time::Duration};

use axum::response::{
    IntoResponse as _, Response,
    sse::{Event, KeepAlive, Sse},
};
use futures_util::{Stream, StreamExt as _, stream};
use outbox_runtime::{
    admin::{Consumption, wait_for_consumer, wait_until_caught_up},
    live::LiveStream,
    prelude::*,
};
use sea_orm::DatabaseConnection;

// ANCHOR: events
/// Sends only IDs, because the events can contain personal data.
pub(crate) fn server_sent_events<E>(changes: impl Stream<Item = Watched<E>> + Send + 'static) -> Response {
    let events = changes.map(|item| {
        let (name, data) = match &item {
            Watched::Event(_, delivery) => ("changed", delivery.aggregate_id()),
            // Browsers ignore an event without data.
            Watched::Resync => ("reload", "all"),
            Watched::Interrupted => ("offline", "all"),
        };
        Ok::<_, Infallible>(Event::default().event(name).data(data))
    });
    Sse::new(events).keep_alive(KeepAlive::default()).into_response()
}
// ANCHOR_END: events

/// Delays each item until the projection `name` has applied it, so that the browser does not load an old row.
///
/// After `timeout`, it yields `Resync` and ends. The browser then reconnects, and its new stream waits again.
pub(crate) fn after_projection<E: Send + Sync>(
    changes: LiveStream<E>,
    db: DatabaseConnection,
    name: &'static str,
    timeout: Duration,
) -> impl Stream<Item = Watched<E>> + Send {
    stream::unfold(Some((changes, db)), move |state| async move {
        let (mut changes, db) = state?;
        let item = changes.next().await?;
        let is_applied = match &item {
            Watched::Event(_, delivery) => {
                let result = wait_for_consumer(&db, name, delivery.event_id(), timeout).await;
                matches!(result, Ok(Consumption::Applied | Consumption::Unhandled))
            }
            Watched::Resync => wait_until_caught_up(&db, name, timeout).await.is_ok(),
            Watched::Interrupted => true,
        };
        Some(if is_applied { (item, Some((changes, db))) } else { (Watched::Resync, None) })
    })
}
