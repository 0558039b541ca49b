//! Waiting for a source that is unavailable.

use std::{pin::pin, time::Duration};

use tokio::time::{Instant, sleep_until};

use super::{in_time, outage};
use crate::{
    backoff::Backoff,
    consumer::status::Counter,
    telemetry::chain,
    transport::{Incoming, Source, SourceError},
};

/// A source that was unavailable and says nothing for so long waits for events: librdkafka repeats an error after 30 s.
const SILENCE: Duration = Duration::from_secs(35);

/// Reads the source, with pauses while it is unavailable. Cancel safe.
#[derive(Debug)]
pub(in crate::consumer) struct Reader<S> {
    source: S,
    delays: Backoff,
    again_at: Option<Instant>,
    /// Since when it is asked again after it was unavailable. One that waits for events does not say that it is back.
    asked_since: Option<Instant>,
    counter: Counter,
}

impl<S: Source> Reader<S> {
    pub(in crate::consumer) fn new(source: S, counter: Counter) -> Self {
        Self { source, delays: outage(), again_at: None, asked_since: None, counter }
    }

    pub(in crate::consumer) async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        loop {
            if let Some(again_at) = self.again_at {
                sleep_until(again_at).await;
                self.again_at = None;
                self.asked_since = Some(Instant::now());
            }
            let mut next = pin!(self.source.next());
            let soon = match self.asked_since {
                Some(since) => in_time(since + SILENCE, &mut next).await,
                None => None,
            };
            let answer = if let Some(answer) = soon {
                answer
            } else {
                if self.asked_since.take().is_some() {
                    self.counter.source_unavailable(false);
                }
                next.await
            };
            match answer {
                Err(SourceError::Unavailable { source }) => {
                    let cause = chain(&*source);
                    tracing::warn!(cause, "the source is unavailable, trying again");
                    drop(cause);
                    self.again_at = Some(Instant::now() + self.delays.next());
                    self.counter.source_unavailable(true);
                }
                answer => {
                    if self.asked_since.take().is_some() {
                        self.counter.source_unavailable(false);
                    }
                    self.delays = outage();
                    return answer;
                }
            }
        }
    }
}
