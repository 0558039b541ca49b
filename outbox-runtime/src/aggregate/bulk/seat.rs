//! Suspends the save of one root at each request, so that its owner can merge that with the requests of others.

use std::{
    future::poll_fn,
    sync::{Mutex, PoisonError},
    task::Poll,
};

use futures_util::future::BoxFuture;
use sea_orm::DbErr;
use tokio::sync::oneshot;

use super::request::{Outcome, Request};
use crate::aggregate::hook_connection::Gate;

#[derive(Default)]
pub(in crate::aggregate) struct Seat {
    posted: Mutex<Option<Posted>>,
    /// Stops any statement other than a request.
    pub(super) gate: Gate,
}

pub(in crate::aggregate) struct Posted {
    pub(in crate::aggregate) request: Request,
    pub(in crate::aggregate) reply: oneshot::Sender<Vec<Outcome>>,
}

/// The reason for which a save has stopped.
pub(in crate::aggregate) enum Step<T> {
    Posted(Posted),
    /// A hook is about to send a statement of its own. The owner drops the save, because the hook could ignore an error.
    Sql,
    Done(T),
}

impl Seat {
    /// Runs `save`, which uses this seat, until it needs the seat's owner.
    pub(in crate::aggregate) async fn advance<T>(&self, save: &mut BoxFuture<'_, T>) -> Step<T> {
        poll_fn(|context| match save.as_mut().poll(context) {
            Poll::Ready(output) => Poll::Ready(Step::Done(output)),
            Poll::Pending => match self.posted.lock().unwrap_or_else(PoisonError::into_inner).take() {
                Some(posted) => Poll::Ready(Step::Posted(posted)),
                None if self.gate.was_reached() => Poll::Ready(Step::Sql),
                None => Poll::Pending,
            },
        })
        .await
    }

    pub(super) async fn post(&self, request: Request) -> Result<Vec<Outcome>, DbErr> {
        let (reply, outcomes) = oneshot::channel();
        *self.posted.lock().unwrap_or_else(PoisonError::into_inner) = Some(Posted { request, reply });
        outcomes.await.map_err(|_| DbErr::Custom("the shared transaction has rolled back".into()))
    }
}
