//! What a replay sends to.

use std::time::Duration;

use uuid::Uuid;

use super::{ReplayError, Selection};
use crate::{
    consumer::Strictness,
    event::{BoxError, DecodeError, Envelope},
    transport::publish_with_timeout as in_time,
    transport::{PublishError, Publisher},
};

/// What a replay can send to: a [`Publisher`], or a consumer by way of [`Redelivery`](super::Redelivery) or
/// [`Rebuild`](super::Rebuild). Sealed.
///
/// ```
/// use outbox_runtime::{replay::Replay, replay::Target};
///
/// fn id_of<T: Target>(replay: &Replay<T>) -> uuid::Uuid {
///     replay.id()
/// }
/// ```
pub trait Target: Receive {}

impl<T: Receive> Target for T {}

/// Which replay begins, or goes on.
#[derive(Clone, Copy, Debug)]
pub struct Beginning<'r> {
    pub(super) id: Uuid,
    pub(super) selected: &'r Selection,
    /// Some events have been sent by a run before.
    pub(super) is_under_way: bool,
    pub(super) instead_of: Option<Uuid>,
}

/// How an event is to be taken.
#[derive(Clone, Copy, Debug)]
pub struct Manner {
    pub(super) id: Uuid,
    pub(super) strict: Strictness,
    pub(super) over_gaps: bool,
    pub(super) publish_timeout: Duration,
}

/// What became of an event.
#[derive(Debug)]
pub enum Receipt {
    /// Acknowledged or settled.
    Taken,
    /// Settled by being put aside, with this error.
    PutAside(String),
    /// To be tried again.
    Unavailable,
    /// To be tried again a limited number of times.
    RejectedForNow(PublishError, Option<Duration>),
    /// For good.
    Rejected(PublishError),
    /// The handler failed, and nothing was committed.
    Failed(BoxError),
    /// The target cannot read it, and nothing was committed.
    Undecodable(DecodeError),
    /// Passed long ago: nothing changes.
    Passed,
    /// The one with this number is missing before it.
    Hole(i64),
}

/// Why there is no receipt.
#[derive(Debug)]
pub enum Broken {
    /// The replay was stopped.
    Stopped,
    /// It cannot go on.
    Error(ReplayError),
}

impl From<ReplayError> for Broken {
    fn from(error: ReplayError) -> Self {
        Self::Error(error)
    }
}

/// Seals [`Target`].
#[allow(async_fn_in_trait)] // Whether the future is `Send` follows from the target.
pub trait Receive {
    /// The name under which the replay is stored, so that it is resumed into the same. `None`: some publisher.
    fn name(&self) -> Option<String>;

    /// Whether each event is to say that this replay has sent it.
    fn marks(&self) -> bool;

    /// Conditions that the target cannot do with, by name.
    fn refuses(&self, selected: &Selection) -> Option<&'static str>;

    /// Before the first event of a run. `false`: the replay was at its end already.
    async fn begin(&self, beginning: Beginning<'_>) -> Result<bool, Broken>;

    async fn receive(&self, event: &Envelope, manner: Manner) -> Result<Receipt, Broken>;

    /// After the last event.
    async fn end(&self, id: Uuid) -> Result<(), Broken>;
}

impl<P: Publisher> Receive for P {
    fn name(&self) -> Option<String> {
        None
    }

    fn marks(&self) -> bool {
        true
    }

    fn refuses(&self, _: &Selection) -> Option<&'static str> {
        None
    }

    async fn begin(&self, _: Beginning<'_>) -> Result<bool, Broken> {
        Ok(true)
    }

    async fn receive(&self, event: &Envelope, manner: Manner) -> Result<Receipt, Broken> {
        let publishing = async { self.publish(event).await.map_or_else(|error| (0, Err(error)), |()| (1, Ok(()))) };
        Ok(match in_time(manner.publish_timeout, publishing).await.1 {
            Ok(()) => Receipt::Taken,
            Err(PublishError::Unavailable { .. }) => Receipt::Unavailable,
            Err(error @ PublishError::Rejected { retryable: true, retry_after, .. }) => {
                Receipt::RejectedForNow(error, retry_after)
            }
            Err(error) => Receipt::Rejected(error),
        })
    }

    async fn end(&self, _: Uuid) -> Result<(), Broken> {
        Ok(())
    }
}
