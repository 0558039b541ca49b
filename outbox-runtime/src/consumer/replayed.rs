//! A consumer that is given events of a log instead of a source's.

use std::sync::Arc;

use tokio::sync::watch;

use super::{
    deliver::Deliver,
    handlers::Dispatch,
    retry::{Bell, Halt},
    settled::{Failed, Known, Matter, Settled, Through},
};
use crate::{
    db::StoreError,
    event::{BoxError, DecodeError, Envelope},
};

/// A consumer, and who may stop it.
#[derive(Debug)]
pub(crate) struct Replayed<H> {
    pub(super) deliver: Deliver<H>,
    pub(super) bell: Bell,
}

/// What is given back instead of being parked.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Strictness {
    pub(crate) undecodable: bool,
    pub(crate) failed: bool,
}

/// What became of an event of the log. Nothing was committed of those from `Hole` on.
#[derive(Debug)]
pub(crate) enum Received {
    /// Applied, known before, or parked behind another.
    Settled,
    /// Parked, since the handler failed or could not read it; how.
    Parked(String),
    /// Passed long ago, and not in the inbox.
    Passed,
    /// The one with this number is missing before it.
    Hole(i64),
    /// Another rebuild has the consumer.
    TakenOver,
    Undecodable(DecodeError),
    Failed(BoxError),
    /// The database takes others.
    Refused(StoreError),
}

impl Received {
    pub(super) fn of(settled: Settled, known: Known) -> Self {
        match (settled, known) {
            (Settled::Passed, _) => Self::Passed,
            (Settled::Hole(wanted), _) => Self::Hole(wanted),
            (Settled::TakenOver, _) => Self::TakenOver,
            (Settled::Parked { is_failure: true, .. }, Known::Failed(Failed { failure, .. })) => {
                Self::Parked(failure.text())
            }
            _ => Self::Settled,
        }
    }
}

impl<H> Replayed<H> {
    pub(super) fn new(deliver: Deliver<H>, stop: watch::Sender<bool>) -> Self {
        Self { deliver, bell: Bell::stopped_by(stop) }
    }

    pub(crate) fn name(&self) -> &str {
        &self.deliver.consumer
    }
}

impl<H: Dispatch> Replayed<H> {
    /// Looks whether the tables are there.
    pub(crate) async fn open(&self) -> Result<(), Halt> {
        self.deliver.open(&self.bell).await
    }

    /// Settles one event. It ends early only if it is stopped, or by an error that no wait can mend.
    pub(crate) async fn receive(
        &self,
        event: Envelope,
        through: Through,
        strict: Strictness,
    ) -> Result<Received, Halt> {
        let matter = Matter::Delivered(Arc::new(event.into_raw()), through);
        self.deliver.settle_replayed(&matter, strict, &self.bell).await
    }
}
