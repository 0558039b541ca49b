//! The stream that an application reads, and its items.

use std::{
    future::poll_fn,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    vec,
};

use futures_util::Stream;

use super::watcher::{Step, Watcher};
use crate::{
    consumer::Delivery,
    event::{DecodeError, Envelope},
};

/// The number of steps without an item after which a stream lets other tasks run.
const MAX_STEPS: usize = 128;

/// An item of a [`LiveStream`].
#[derive(Clone, Debug)]
pub enum Watched<E> {
    /// The next committed event. Its redacted fields are not masked. The delivery's consumer is `live`.
    Event(E, Delivery),
    /// The stream may have missed events, and yields all that commit later. Reload or discard any derived state.
    Resync,
    /// The stream receives no events until its next `Resync`. The log has the cause.
    Interrupted,
}

/// An event's values, and the envelope of their delivery.
pub(super) type Decoded<E> = Result<(Vec<E>, Arc<Envelope>), DecodeError>;
type Decode<E> = dyn Fn(Arc<Envelope>) -> Decoded<E> + Send + Sync;

/// The events that [`Live::watch`](super::Live::watch) or [`Watch::watch`](super::Watch::watch) has selected.
///
/// It begins with [`Watched::Resync`] once its service has started. It then yields each later event in the order of the
/// feed, until it yields another `Resync` or [`Watched::Interrupted`]. It yields at most one `Resync` per second. It
/// ends when its [`Live`](super::Live) is closed.
///
/// An event that does not decode is replaced with a `Resync`, and costs no other event. If the previous `Resync` was
/// less than a second ago, later events can arrive before the new one.
#[derive(derive_more::Debug)]
#[debug("LiveStream {{ .. }}")]
#[must_use = "a stream does nothing unless it is read"]
pub struct LiveStream<E> {
    watcher: Watcher,
    decode: Box<Decode<E>>,
    /// The remaining values of the last event, which has several if it is split.
    parts: Option<(vec::IntoIter<E>, Delivery)>,
}

impl<E> LiveStream<E> {
    pub(super) fn new(watcher: Watcher, decode: impl Fn(Arc<Envelope>) -> Decoded<E> + Send + Sync + 'static) -> Self {
        Self { watcher, decode: Box::new(decode), parts: None }
    }

    /// Waits for the next item, like `StreamExt::next`. Returns `None` once the stream has ended. Cancel safe.
    pub async fn next(&mut self) -> Option<Watched<E>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }
}

impl<E> Unpin for LiveStream<E> {}

impl<E> Stream for LiveStream<E> {
    type Item = Watched<E>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Watched<E>>> {
        let Self { watcher, decode, parts } = self.get_mut();
        for _ in 0..MAX_STEPS {
            match ready!(watcher.poll(context, parts.is_some())) {
                // An upcaster can panic.
                Step::Event(event) => match catch_unwind(AssertUnwindSafe(|| decode(Arc::clone(&event)))) {
                    Ok(Ok((values, event))) => *parts = Some((values.into_iter(), new_delivery(event))),
                    Ok(Err(DecodeError::UnknownType { .. })) => {}
                    Ok(Err(_)) | Err(_) => watcher.skip_undecodable(&event),
                },
                Step::Parts => {
                    let Some((mut values, delivery)) = parts.take() else { continue };
                    let Some(value) = values.next() else { continue };
                    *parts = (!values.as_slice().is_empty()).then(|| (values, delivery.clone()));
                    return Poll::Ready(Some(Watched::Event(value, delivery)));
                }
                Step::Resync => {
                    *parts = None;
                    return Poll::Ready(Some(Watched::Resync));
                }
                Step::Interrupted => return Poll::Ready(Some(Watched::Interrupted)),
                Step::Closed => return Poll::Ready(None),
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }
}

fn new_delivery(event: Arc<Envelope>) -> Delivery {
    Delivery::new(event, "live".into(), 1)
}
