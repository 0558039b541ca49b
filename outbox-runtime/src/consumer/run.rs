//! The loop of a running consumer: takes deliveries, keeps each aggregate in line, ends gracefully.

use std::{future::Future, pin::pin, sync::Arc};

use futures_util::{
    FutureExt as _,
    future::OptionFuture,
    stream::{FuturesUnordered, StreamExt as _},
};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{
    ConsumeError,
    batch::Lot,
    deliver::Deliver,
    handlers::Dispatch,
    line::{Key, Lines, Parcel, Started, Work},
    retention::InboxRetention,
    retry::{Bell, HANGS, Halt, Reader, in_time},
    settled::{Matter, Through},
    slot::{Slot, Slots},
    status::Counter,
};
use crate::{
    fault::{FaultPoint, reach},
    telemetry::chain,
    transport::{Incoming, Source, SourceError},
};

/// Deliveries taken from the source ahead of those in work: a hot aggregate must not hide the others behind it. Those
/// that the database refuses count among them: all are in memory, and unacknowledged.
pub(super) const AHEAD: usize = 256;

/// What happened next.
enum Turn {
    /// And deliveries that are to be settled by themselves; or an aggregate that has more parked events whose time has come.
    Ended(Vec<Lot>, Result<Option<Key>, Halt>),
    Due(Vec<Key>),
    Came(Result<Option<Incoming>, SourceError>),
    Stop,
    /// A place at work is free.
    Freed,
    /// The inbox is left alone from now on.
    Cleaned,
}

/// Everything runs inside this one future: dropping it drops every delivery in work, unacknowledged, and its
/// transaction with it.
pub(super) async fn run<H: Dispatch, S: Source>(
    deliver: Deliver<H>,
    (concurrency, batch): (usize, usize),
    retention: InboxRetention,
    source: S,
    shutdown: impl Future,
) -> Result<(), ConsumeError> {
    let (bell, slots) = (Bell::new(), Slots::new(concurrency));
    let mut shutdown = pin!(shutdown);
    let mut opening = pin!(deliver.open(&bell));
    let opened = tokio::select! {
        opened = &mut opening => opened,
        _ = &mut shutdown => {
            bell.stop();
            // One that is cut off may leave its connection out of step, on `MariaDB`; one that hangs is cut off.
            in_time(Instant::now() + HANGS, opening).await;
            return Ok(());
        }
    };
    if let Err(Halt::Broken(error)) = opened {
        return Err(error);
    }
    let _running = Running::new(&deliver);

    let mut reader = Reader::new(source, deliver.counter.clone());
    let mut lines = Lines::default();
    let mut in_work = FuturesUnordered::new();
    let end = CancellationToken::new();
    let mut due = Some(Box::pin(deliver.due(&bell, &end, false, 0)));
    let mut cleaning =
        retention.cleanup_future(&deliver.db, &deliver.consumer, deliver.counter.clone(), end.clone())?;
    let mut is_closed = false;
    let mut broken = None;
    loop {
        if broken.is_some() {
            // Nobody waits any longer for what the database refuses.
            bell.stop();
        }
        let is_stopping = bell.is_stopped();
        if is_stopping {
            lines.give_back();
        }
        // What is there already may share a transaction.
        while batch > 1
            && !is_closed
            && !is_stopping
            && lines.waiting() + slots.aside() < AHEAD
            && let Some(came) = reader.next().now_or_never()
        {
            is_closed = !arrive(&mut lines, came, &mut broken);
        }
        if broken.is_some() && !is_stopping {
            continue;
        }
        while lines.is_ready()
            && let Some(slot) = slots.take()
            && let Some(started) = lines.start(batch)
        {
            in_work.push(work_on(&deliver, &bell, slot, started));
        }
        let takes = !is_closed && !is_stopping;
        if !takes {
            end.cancel();
            if in_work.is_empty() && cleaning.is_none() && due.is_none() {
                break;
            }
        }
        let turn = tokio::select! {
            Some((lots, ended)) = in_work.next(), if !in_work.is_empty() => Turn::Ended(lots, ended),
            keys = async { OptionFuture::from(due.as_mut()).await.unwrap_or_default() }, if due.is_some() => Turn::Due(keys),
            came = reader.next(), if takes && lines.waiting() + slots.aside() < AHEAD => Turn::Came(came),
            () = slots.freed() => Turn::Freed,
            Some(()) = async { OptionFuture::from(cleaning.as_mut()).await }, if cleaning.is_some() => Turn::Cleaned,
            _ = &mut shutdown, if !is_stopping => Turn::Stop,
        };
        match turn {
            Turn::Ended(lots, ended) => {
                match ended {
                    Ok(None) | Err(Halt::Stopped) => {}
                    Ok(Some(key)) => lines.due_later(key),
                    Err(Halt::Broken(error)) => {
                        broken.get_or_insert(error);
                    }
                }
                for lot in lots {
                    lines.finish(lot);
                }
            }
            Turn::Due(_) if !takes => due = None,
            Turn::Due(keys) => {
                let all_busy = keys.iter().all(|key| lines.is_busy(key));
                due = Some(Box::pin(deliver.due(&bell, &end, all_busy, in_work.len())));
                for key in keys {
                    lines.due(key);
                }
            }
            Turn::Came(came) => is_closed = !arrive(&mut lines, came, &mut broken),
            Turn::Stop => bell.stop(),
            Turn::Freed => {}
            Turn::Cleaned => cleaning = None,
        }
    }
    broken.map_or(Ok(()), Err)
}

/// `false`: nothing more comes.
fn arrive(lines: &mut Lines, came: Result<Option<Incoming>, SourceError>, broken: &mut Option<ConsumeError>) -> bool {
    match came {
        Ok(Some(incoming)) => lines.deliver(incoming),
        Ok(None) => return false,
        Err(error) => {
            broken.get_or_insert(error.into());
            return false;
        }
    }
    true
}

async fn work_on<H: Dispatch>(
    deliver: &Deliver<H>,
    bell: &Bell,
    mut slot: Slot<'_>,
    started: Started,
) -> (Vec<Lot>, Result<Option<Key>, Halt>) {
    let (key, work) = match started {
        Started::One(key, work) => (key, work),
        Started::Together(lots) => return (deliver.together(lots, bell).await, Ok(None)),
    };
    let ended = match work {
        Work::Delivery(parcel) => take(deliver, bell, &mut slot, &key, parcel).await,
        Work::Due(key) => deliver.follow(key, bell, &mut slot).await,
    };
    (vec![(key, Vec::new())], ended)
}

/// Settles one delivery, acknowledges it and its copies, and goes on with what waited for it.
async fn take<H: Dispatch>(
    deliver: &Deliver<H>,
    bell: &Bell,
    slot: &mut Slot<'_>,
    key: &Key,
    parcel: Parcel,
) -> Result<Option<Key>, Halt> {
    let matter = Matter::Delivered(Arc::clone(&parcel.event), Through::Source);
    let settled = deliver.settle_surely(&matter, bell, slot).await?;
    if reach(FaultPoint::AfterEffect).await.is_ok() {
        parcel.acknowledge(&deliver.counter).await;
    }
    if settled.more() { deliver.follow(key.clone(), bell, slot).await } else { Ok(None) }
}

/// Tells the status that the run has ended, also if it has never begun.
pub(super) struct Ending {
    consumer: Arc<str>,
    counter: Counter,
}

impl Ending {
    pub(super) fn new(consumer: &Arc<str>, counter: Counter) -> Self {
        Self { consumer: Arc::clone(consumer), counter }
    }

    /// A task that nobody waits for takes its error with it.
    pub(super) fn because_of(self, ended: Result<(), ConsumeError>) -> Result<(), ConsumeError> {
        if let Err(error) = &ended {
            let (consumer, cause) = (&*self.consumer, chain(error));
            tracing::error!(consumer, cause, "the consumer has ended, and takes nothing more");
            drop((consumer, cause));
        }
        ended
    }
}

impl Drop for Ending {
    fn drop(&mut self) {
        self.counter.ended();
    }
}

/// Tells the status whether deliveries are taken.
struct Running<'d, H>(&'d Deliver<H>);

impl<'d, H> Running<'d, H> {
    fn new(deliver: &'d Deliver<H>) -> Self {
        deliver.counter.running(true);
        Self(deliver)
    }
}

impl<H> Drop for Running<'_, H> {
    fn drop(&mut self) {
        self.0.counter.running(false);
    }
}
