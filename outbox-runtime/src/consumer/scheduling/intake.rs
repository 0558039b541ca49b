//! Takes and gives up an instance's assignment, in the way that its source allows.

use std::future::pending;

use futures_util::future::BoxFuture;
use tokio::time::timeout;

use super::{
    lag::LagMonitor,
    reader::Reader,
    state::{Origin, Phase},
};
use crate::{
    consumer::instance::{retry::UNRESPONSIVE_AFTER, shared::Instance},
    db::is_blocked_by_handler,
    transport::{Incoming, SourceError},
};

/// The source of one turn.
pub(crate) struct Intake<'a, 's> {
    instance: &'a Instance,
    origin: Origin,
    monitor: LagMonitor,
    /// `None` while `disconnecting` has it.
    reader: Option<&'a mut Reader<'s>>,
    /// A broker's source may wait for its unacknowledged deliveries, so it disconnects while the loop continues.
    disconnecting: Option<BoxFuture<'a, &'a mut Reader<'s>>>,
}

impl<'a, 's> Intake<'a, 's> {
    pub(crate) fn new(instance: &'a Instance, reader: &'a mut Reader<'s>) -> Self {
        let origin = match reader.subscription() {
            Some(_) => Origin::Feed,
            None if instance.turn().is_catch_up => Origin::Logs,
            None => Origin::Broker,
        };
        let monitor =
            LagMonitor::new(instance.status.clone(), instance.config.is_read_model() && origin != Origin::Feed);
        Self { instance, origin, monitor, reader: Some(reader), disconnecting: None }
    }

    pub(crate) fn origin(&self) -> Origin {
        self.origin
    }

    /// Takes an assignment. A broker's source reconnects with the next read.
    pub(crate) fn join(&mut self) {
        self.monitor.restart();
        self.instance.presence.set_withdrawn(false);
        if self.origin == Origin::Feed {
            self.instance.presence.assignment.join();
        }
    }

    pub(crate) fn leave(&mut self, phase: Phase, keeps_lease: bool) {
        let is_stalled = phase == Phase::Stalled;
        if is_stalled && !is_blocked_by_handler(&self.instance.db) {
            tracing::warn!(consumer = &*self.instance.name, "instance cannot take work; leaving its events to others");
        }
        // A measurement that is no longer polled could keep a connection.
        self.monitor.restart();
        self.instance.presence.set_withdrawn(!keeps_lease);
        self.instance.presence.assignment.leave();
        if let Some(reader) = self.reader.take_if(|_| self.origin == Origin::Broker) {
            self.disconnecting = Some(Box::pin(async move {
                if is_stalled {
                    let _ = timeout(UNRESPONSIVE_AFTER, reader.disconnect()).await;
                } else {
                    reader.disconnect().await;
                }
                reader
            }));
        }
    }

    /// Like [`LagMonitor::receive`], but does not connect in a phase that needs no source. Cancel safe.
    pub(crate) async fn receive(
        &mut self,
        phase: Phase,
        can_read: bool,
        is_idle: bool,
    ) -> Result<Option<Incoming>, SourceError> {
        if let Some(disconnecting) = &mut self.disconnecting {
            self.reader = Some(disconnecting.await);
            self.disconnecting = None;
        }
        match (&mut self.reader, phase) {
            (Some(reader), Phase::Working | Phase::Paused) => self.monitor.receive(reader, can_read, is_idle).await,
            _ => pending().await,
        }
    }

    /// Ends the turn. Call this once its deliveries have been acknowledged or dropped.
    pub(crate) async fn finish(self) {
        let Instance { config, presence, shutdown, .. } = self.instance;
        presence.assignment.leave();
        presence.set_withdrawn(shutdown.is_cancelled());
        if let Some(disconnecting) = self.disconnecting {
            let _ = timeout(UNRESPONSIVE_AFTER.min(config.shutdown_timeout), disconnecting).await;
        }
    }
}
