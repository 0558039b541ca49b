//! Publishes the events of one database, through its real feed, to the simulated broker, or both.

use std::{collections::HashMap, mem, sync::Arc};

use sea_orm::DatabaseConnection;
use uuid::Uuid;

use super::{error::TestError, queue::Message, recorder::Recorder, schedule::Schedule, worker::Worker};
use crate::{
    database_transport::{page, subscribe::prepare_tail, tail::TailSink as _},
    db::StoreError,
    event::{LOCAL_EVENT, has_redacted_fields, is_erasure},
    seed,
    service::{AddedLive, Duty},
    store::{
        outbox::{
            cursors, fanout,
            feed::{self, Batch, MAX_EVENTS},
            feed_writer::FeedWriter,
            history,
            route::Route,
            subscriptions,
        },
        stepping,
    },
};

pub(super) struct Outbox {
    db: DatabaseConnection,
    duties: Vec<Duty>,
    /// The last batch that the consumers have received. `None` unless they, a `Live` or the relay use the feed.
    last: Option<Batch>,
    live: Vec<AddedLive>,
    /// The events that await the broker.
    unpublished: Vec<Message>,
    /// Whether an erasure has changed the log since the queued events were read.
    has_erased: bool,
}

impl Outbox {
    pub(super) fn new(db: DatabaseConnection) -> Self {
        Self { db, duties: Vec::new(), last: None, live: Vec::new(), unpublished: Vec::new(), has_erased: false }
    }

    pub(super) fn db(&self) -> &DatabaseConnection {
        &self.db
    }

    pub(super) fn add_duty(&mut self, duty: Duty) {
        self.duties.push(duty);
    }

    pub(super) fn fires_timers(&self) -> bool {
        self.duties.contains(&Duty::Relay) || self.duties.contains(&Duty::Timers)
    }

    /// Returns whether the events go to the broker.
    fn is_relayed(&self) -> bool {
        self.duties.contains(&Duty::Relay)
            || (self.duties.contains(&Duty::Debezium) && !self.duties.contains(&Duty::Feed) && self.last.is_none())
    }

    /// Takes over the relay's backlog. Beside the feed, a relay publishes events to the feed even if no consumer reads
    /// them.
    pub(super) async fn start_relay(&mut self) -> Result<(), StoreError> {
        if self.duties.contains(&Duty::Fanout) {
            fanout::enable(&self.db).await?;
        }
        if self.duties.contains(&Duty::Relay) {
            self.unpublished = self.read(Route::Relay, &stepping::in_feed(&self.db).await?).await?;
        }
        if subscriptions::feed_state(&self.db).await?.has_fanout {
            self.last = feed::last(&self.db).await?;
        }
        Ok(())
    }

    /// Passes the feed's later events to the streams of `live`. Call this after the consumers have subscribed.
    pub(super) async fn add_live(&mut self, live: AddedLive) -> Result<(), StoreError> {
        prepare_tail(&self.db, live.may_claim_feed).await?;
        if subscriptions::feed_state(&self.db).await?.receives_events() {
            self.last = feed::last(&self.db).await?;
            live.inlet.resync();
        } else {
            live.inlet.interrupt();
        }
        self.live.push(live);
        Ok(())
    }

    /// Adds the new events to the transcript. Returns whether there were any.
    pub(super) async fn observe(&mut self, recorder: &mut Recorder, emitter: &str) -> Result<bool, TestError> {
        let mut ids = stepping::pending(&self.db, Route::Feed).await?;
        ids.retain(|id| recorder.find(*id).is_none());
        if ids.is_empty() {
            return Ok(false);
        }
        stepping::date_events(&self.db, &ids).await?;
        let mut messages = self.read(Route::Relay, &ids).await?;
        self.unpublished.extend_from_slice(&messages);
        // The transcript shows local events instead of their markers.
        if messages.iter().any(|message| message.event.event_type == LOCAL_EVENT) {
            messages = self.read(Route::Feed, &ids).await?;
        }
        for message in messages {
            self.has_erased |= is_erasure(&message.event);
            recorder.record_event(&message.event, emitter)?;
        }
        Ok(true)
    }

    /// Publishes the observed events to the broker, and returns them. Call [`publish_to_feed`](Self::publish_to_feed)
    /// first.
    pub(super) async fn publish(&mut self) -> Result<Vec<Message>, StoreError> {
        let messages = mem::take(&mut self.unpublished);
        if !self.is_relayed() {
            return Ok(Vec::new());
        }
        let ids: Vec<_> = messages.iter().map(|message| message.event.context.event_id).collect();
        stepping::complete(&self.db, &ids).await?;
        Ok(messages)
    }

    /// Publishes the pending events to the feed, and returns its new messages, including replays.
    pub(super) async fn publish_to_feed(&mut self) -> Result<Vec<Message>, StoreError> {
        let Some(last) = &mut self.last else { return Ok(Vec::new()) };
        let start = last.end;
        let mut feed_writer = FeedWriter::default();
        loop {
            let poll = feed_writer.poll(&self.db, last.id, true).await?;
            *last = poll.last;
            if !poll.has_more {
                break;
            }
        }
        if last.end > start {
            stepping::date_batches(&self.db, start).await?;
        }
        let messages = self.read_feed(start).await?;
        let events: Vec<_> = messages.iter().map(|message| &message.event).collect();
        for live in &self.live {
            live.inlet.receive(&events);
        }
        Ok(messages)
    }

    /// Reads the queued events again after an erasure, because a late consumer finds them erased.
    ///
    /// After an erasure `by_handler`, an exploration also runs the seeds that put each reader last.
    pub(super) async fn update_queues(
        &mut self,
        workers: &mut [Worker],
        schedule: &Schedule,
        by_handler: bool,
    ) -> Result<(), StoreError> {
        if !mem::take(&mut self.has_erased) {
            return Ok(());
        }
        if by_handler {
            let count = workers.len();
            seed::with_plan(|plan| plan.readers = plan.readers.max(count));
        }
        for worker in workers {
            let route = if worker.feed().is_some() { Route::Feed } else { Route::Relay };
            for queue in worker.unread(schedule.is_relay_late()) {
                let ids: Vec<_> = queue.event_ids().collect();
                let messages = self.read(route, &ids).await?;
                let logged: HashMap<_, _> =
                    messages.into_iter().map(|Message { event, .. }| (event.context.event_id, event)).collect();
                queue.replace(&logged);
            }
        }
        Ok(())
    }

    /// Begins to publish through the feed, and returns its events from the position `start`.
    pub(super) async fn open_feed(&mut self, start: i64) -> Result<Vec<Message>, StoreError> {
        self.last = feed::last(&self.db).await?;
        self.read_feed(start).await
    }

    /// Stores that a subscription has processed the feed before `position`, or else all of it.
    pub(super) async fn acknowledge(&self, subscription: i64, position: Option<i64>) -> Result<(), StoreError> {
        let Some(last) = &self.last else { return Ok(()) };
        cursors::raise_floors(&self.db, last.id, &[(subscription, position.unwrap_or(last.end))]).await
    }

    /// Returns the events that earlier deployments have published to the broker.
    pub(super) async fn retained(&self) -> Result<Vec<Message>, StoreError> {
        let state = subscriptions::feed_state(&self.db).await?;
        if !self.is_relayed() && !state.has_fanout {
            return Ok(Vec::new());
        }
        let ids = stepping::published(&self.db, state.relay_since.unwrap_or_default()).await?;
        self.read(Route::Relay, &ids).await
    }

    /// Returns the events of the log whose types have redacted fields.
    pub(super) async fn redacted_events(&self) -> Result<Vec<Message>, StoreError> {
        let logged = stepping::logged(&self.db).await?;
        let ids: Vec<_> = logged.into_iter().filter(|(_, name)| has_redacted_fields(name)).map(|(id, _)| id).collect();
        self.read(Route::Feed, &ids).await
    }

    async fn read_feed(&self, mut start: i64) -> Result<Vec<Message>, StoreError> {
        let mut messages = Vec::new();
        while let Some(last) = self.last.as_ref().filter(|last| start < last.end) {
            let found = page::read(&self.db, last, start, usize::MAX).await?;
            let (entries, next) = found.ok_or(StoreError::RowMissing { table: "outbox_feed" })?;
            messages.extend(
                entries.into_iter().map(|entry| Message { event: entry.event, position: Some(entry.position) }),
            );
            start = next;
        }
        Ok(messages)
    }

    async fn read(&self, route: Route, ids: &[Uuid]) -> Result<Vec<Message>, StoreError> {
        const MAX_BYTES: usize = 1 << 30;
        let mut messages = Vec::new();
        for chunk in ids.chunks(MAX_EVENTS) {
            let rows = history::read_ids(&self.db, route, chunk, MAX_BYTES).await?.rows;
            messages
                .extend(rows.into_iter().map(|row| Message { event: Arc::new(row.into_envelope()), position: None }));
        }
        Ok(messages)
    }
}
