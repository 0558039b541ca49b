//! Deliveries that share a transaction: what goes as expected goes together, and everything else by itself.

use std::{error::Error, sync::Arc};

use futures_util::future::join_all;

use super::{
    Delivery, UnknownTypes,
    deliver::{Deliver, subject},
    effect::Needs,
    handlers::Dispatch,
    line::{Key, Parcel},
    retry::{Bell, reruns},
    settled::Settled,
};
use crate::{
    db::{Tx, default_options},
    event::{RawEvent, SKIPPED_EVENT, UNREADABLE_EVENT},
    fault::{FaultPoint, reach},
    store::inbox::batch::AggregatePosition,
    telemetry::{span, span::Instrument as _},
};

/// Deliveries of one aggregate, in their order.
pub(super) type Lot = (Key, Vec<Parcel>);

/// Why nothing of a batch was committed.
enum Undone {
    /// A rerun may succeed.
    Transient,
    /// One of the deliveries is not like the others: by itself each tells.
    Other,
}

impl<E: Error> From<E> for Undone {
    fn from(_: E) -> Self {
        Self::Other
    }
}

impl<H: Dispatch> Deliver<H> {
    /// Applies and acknowledges what is the next of its aggregate and gives no trouble. What comes back, for each aggregate, is
    /// to be settled one by one.
    pub(super) async fn together(&self, mut lots: Vec<Lot>, bell: &Bell) -> Vec<Lot> {
        // All runs lock in this order.
        lots.sort_by(|(one, _), (other, _)| one.cmp(other));
        let events = |(_, parcels): &Lot| parcels.iter().map(|parcel| Arc::clone(&parcel.event)).collect();
        let settled = self.surely_together(lots.iter().map(events).collect(), bell).await;
        let mut settled = settled.into_iter();
        let ended = lots.into_iter().map(|(key, parcels)| {
            let done = settled.next().unwrap_or_default();
            for one in &done {
                self.counter.count(one);
            }
            async move {
                let mut parcels = parcels.into_iter();
                for parcel in parcels.by_ref().take(done.len()) {
                    parcel.acknowledge(&self.counter).await;
                }
                (key, parcels.map(Parcel::alone).collect())
            }
        });
        join_all(ended).await
    }

    /// What was committed of each lot: its first events, perhaps none.
    async fn surely_together(&self, lots: Vec<Vec<Arc<RawEvent>>>, bell: &Bell) -> Vec<Vec<Settled>> {
        let mut delays = reruns();
        loop {
            match self.try_together(&lots).await {
                Ok(settled) => return settled,
                Err(Undone::Transient) => match delays.next() {
                    Some(delay) if bell.pause(delay).await.is_ok() => {}
                    _ => return Vec::new(),
                },
                Err(Undone::Other) => return Vec::new(),
            }
        }
    }

    async fn try_together(&self, lots: &[Vec<Arc<RawEvent>>]) -> Result<Vec<Vec<Settled>>, Undone> {
        let tx = Tx::open(&self.db, default_options(&self.db)).await?;
        let applied = self.apply_together(&tx, lots).await;
        let is_transient = tx.saw_transient_failure();
        let undone = match applied {
            Ok(settled) => match tx.finish().await {
                Ok(()) => return Ok(settled),
                Err(refusal) if refusal.is_transient(&self.db) => Undone::Transient,
                Err(refusal) => refusal.into(),
            },
            Err(undone) => {
                tx.abort().await;
                undone
            }
        };
        Err(if is_transient { Undone::Transient } else { undone })
    }

    async fn apply_together(&self, tx: &Tx, lots: &[Vec<Arc<RawEvent>>]) -> Result<Vec<Vec<Settled>>, Undone> {
        let rebuild = self.inbox.rebuild_lock.try_share(tx).await?;
        self.counter.kept_out(rebuild.as_deref());
        if rebuild.is_some() {
            return Err(Undone::Other);
        }
        let starts: Vec<AggregatePosition<'_>> = lots.iter().filter_map(|events| place(events.first()?, -1)).collect();
        let progress = self.inbox.batches.lock(tx, &starts).await?;
        // Of each lot the events that follow each other from the mark on.
        let next: Vec<&[Arc<RawEvent>]> = lots
            .iter()
            .zip(progress)
            .map(|(events, progress)| {
                let wanted = progress.position.saturating_add(1)..;
                let fits = |(event, wanted): &(&Arc<RawEvent>, i64)| {
                    event.context.aggregate_sequence == *wanted
                        && event.ty != UNREADABLE_EVENT
                        && matches!(self.needs(event), Ok(Needs::Nothing))
                };
                let count = if progress.has_parked { 0 } else { events.iter().zip(wanted).take_while(fits).count() };
                events.get(..count).unwrap_or_default()
            })
            .collect();
        let ends: Vec<AggregatePosition<'_>> = next.iter().filter_map(|events| place(events.last()?, 0)).collect();
        if ends.is_empty() {
            return Err(Undone::Other);
        }
        let ids = next.iter().flat_map(|events| events.iter()).map(|event| event.context.event_id);
        self.inbox.batches.record(tx, ids.collect(), &ends).await?;
        let mut settled = Vec::with_capacity(next.len());
        for events in next {
            let mut of_lot = Vec::with_capacity(events.len());
            for event in events {
                let span = span::deliver(&event.context, &event.ty, 1, &self.consumer);
                of_lot.push(self.apply_in_batch(tx, event).instrument(span).await?);
            }
            settled.push(of_lot);
        }
        Ok(settled)
    }

    async fn apply_in_batch(&self, tx: &Tx, event: &Arc<RawEvent>) -> Result<Settled, Undone> {
        let (subject, more) = (subject(event, 1), false);
        let delivery = Delivery::new(Arc::clone(event), Arc::clone(&self.consumer), 1);
        reach(FaultPoint::AfterInbox).await?;
        match self.hand_over(event, &delivery, tx).await {
            Ok(Ok(true)) => Ok(Settled::Applied { subject, more, in_turn: true }),
            Ok(Ok(false)) if self.unknown_types == UnknownTypes::Skip || event.ty == SKIPPED_EVENT => {
                Ok(Settled::Ignored { subject, more })
            }
            _ => Err(Undone::Other),
        }
    }
}

#[allow(clippy::unnecessary_wraps, reason = "for `filter_map`")]
fn place(event: &RawEvent, shift: i64) -> Option<AggregatePosition<'_>> {
    let context = &event.context;
    Some(((&context.aggregate_type, &context.aggregate_id), context.aggregate_sequence.saturating_add(shift)))
}
