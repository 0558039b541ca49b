//! The interface between a replay and its destination.

use std::time::Duration;

use sea_orm::DatabaseConnection;
use uuid::Uuid;

use super::{config::ReplayConfig, error::Interrupt, selection::Selection};
use crate::{
    event::{BoxError, DecodeError, Envelope},
    transport::{PublishError, Publisher, publish_with_timeout},
};

/// The destination of a replay: a [`Publisher`], a [`Redelivery`](super::Redelivery) or a [`Rebuild`](super::Rebuild).
///
/// This trait is sealed. Implement [`Publisher`] to replay to another destination.
pub trait ReplayTarget: Receive {}

impl<T: Receive> ReplayTarget for T {}

/// Describes the run that is starting.
#[derive(Clone, Copy, Debug)]
pub struct RunInfo<'r> {
    pub(super) id: Uuid,
    pub(super) logs: &'r [DatabaseConnection],
    pub(super) selection: &'r Selection,
    /// Whether an earlier run has sent events or finished the initial scan.
    pub(super) has_progress: bool,
    pub(super) config: &'r ReplayConfig,
}

/// The settings that a target needs to process an event.
#[derive(Clone, Copy, Debug)]
pub struct ReceiveOptions {
    /// The ID of the replay.
    pub(super) id: Uuid,
    /// Whether a consumer returns decoding errors instead of parking the event.
    pub(super) stop_on_undecodable: bool,
    /// Whether a consumer returns handler errors instead of parking the event.
    pub(super) stop_on_failure: bool,
    pub(super) accept_gaps: bool,
    pub(super) publish_timeout: Duration,
}

/// The result of one attempt to deliver an event.
#[derive(Debug)]
pub enum Receipt {
    /// The publisher acknowledged the event, or the consumer processed it.
    Accepted,
    /// The consumer parked the event because of this error.
    Parked(String),
    /// The publisher is unavailable, and may have requested a delay. Retried indefinitely.
    Unavailable(PublishError, Option<Duration>),
    /// A temporary rejection, with the delay that the publisher requested. Retried a limited number of times.
    RejectedRetryable(PublishError, Option<Duration>),
    /// A permanent rejection.
    Rejected(PublishError),
    /// The consumer could not apply the event. Nothing was committed.
    Failed(BoxError),
    /// The consumer could not decode the event. Nothing was committed.
    Undecodable(DecodeError),
    /// The consumer's position is past the event, but the event is not in its inbox. Nothing changed.
    Stale,
    /// The consumer first needs the event with this sequence number.
    Gap(i64),
}

/// The operations of a [`ReplayTarget`]. Not exported, which seals that trait.
#[allow(async_fn_in_trait, reason = "whether the futures are `Send` depends on the target")]
pub trait Receive {
    /// Returns the name that is stored with the replay and must match on resume, or `None` for a publisher.
    fn name(&self) -> Option<String>;

    /// Returns the name of a filter in `selection` that this target does not support.
    fn unsupported_filter(&self, selection: &Selection) -> Option<&'static str>;

    /// Prepares the target for a run. Returns `false` if the target has already completed this replay.
    async fn begin(&self, run: RunInfo<'_>) -> Result<bool, Interrupt>;

    /// Discards the events that the target has put aside and the logs have lost, if the run accepts such losses.
    async fn discard_lost(&self, _: RunInfo<'_>) -> Result<(), Interrupt> {
        Ok(())
    }

    /// Delivers one event.
    async fn receive(&self, event: &Envelope, options: ReceiveOptions) -> Result<Receipt, Interrupt>;

    /// Retries the events that the target has put aside, after the last event. Returns those that still fail.
    async fn retry_deferred(&self, options: ReceiveOptions) -> Result<Vec<(Envelope, BoxError)>, Interrupt>;

    /// Completes the replay after its last event. Not called if the run is stopped or fails.
    async fn end(&self, id: Uuid) -> Result<(), Interrupt>;
}

impl<P: Publisher> Receive for P {
    fn name(&self) -> Option<String> {
        None
    }

    fn unsupported_filter(&self, _: &Selection) -> Option<&'static str> {
        None
    }

    async fn begin(&self, _: RunInfo<'_>) -> Result<bool, Interrupt> {
        Ok(true)
    }

    async fn receive(&self, event: &Envelope, options: ReceiveOptions) -> Result<Receipt, Interrupt> {
        let publish = async { self.publish(event).await.map_or_else(|error| (0, Err(error)), |()| (1, Ok(()))) };
        let (_, result) = publish_with_timeout(options.publish_timeout, publish).await;
        Ok(match result {
            Ok(()) => Receipt::Accepted,
            Err(error @ PublishError::Unavailable { retry_after, .. }) => Receipt::Unavailable(error, retry_after),
            Err(error @ PublishError::Rejected { retryable: true, retry_after, .. }) => {
                Receipt::RejectedRetryable(error, retry_after)
            }
            Err(error) => Receipt::Rejected(error),
        })
    }

    async fn retry_deferred(&self, _: ReceiveOptions) -> Result<Vec<(Envelope, BoxError)>, Interrupt> {
        Ok(Vec::new())
    }

    async fn end(&self, _: Uuid) -> Result<(), Interrupt> {
        Ok(())
    }
}
