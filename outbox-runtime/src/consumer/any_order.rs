//! Without order: what the inbox does not know is applied when it comes, or when its own time has come.

use std::sync::Arc;

use super::{
    deliver::{Deliver, Waiting},
    handlers::Dispatch,
    line::Key,
    settled::{Cause, Known, Settled, Through},
};
use crate::{db::Tx, event::RawEvent};

impl<H: Dispatch> Deliver<H> {
    pub(super) async fn delivered_in_any_order(
        &self,
        tx: &Tx,
        event: &Arc<RawEvent>,
        through: Through,
        known: &Known,
    ) -> Result<Settled, Cause> {
        let context = &event.context;
        let (aggregate, sequence) = ((&*context.aggregate_type, &*context.aggregate_id), context.aggregate_sequence);
        // The lock keeps two runs with the same event apart.
        let mark = self.inbox.positions.lock(tx, aggregate, sequence.saturating_sub(1)).await?;
        if self.inbox.parked.get(tx, context.event_id).await?.is_some() {
            return Ok(Settled::Duplicate { more: false });
        }
        // Another run may have applied it while this one failed at it. Of what the inbox has forgotten a redelivery cannot tell.
        let is_forgotten = matches!(through, Through::Redelivery { .. }) && sequence <= mark;
        if known.failed().is_some() || is_forgotten {
            if self.inbox.processed.contains(tx, context.event_id).await? {
                return Ok(Settled::Duplicate { more: false });
            }
            if is_forgotten {
                return Ok(Settled::Passed);
            }
        }
        let settled = self.next(tx, event, known, Waiting { this: false, others: false, mark }).await?;
        Ok(if sequence == mark.saturating_add(1) { settled } else { settled.out_of_turn() })
    }

    /// Takes up what is due for the longest time, or writes down that it has failed.
    pub(super) async fn parked_in_any_order(&self, tx: &Tx, key: &Key, known: &Known) -> Result<Settled, Cause> {
        let aggregate = (&*key.0, &*key.1);
        let find = async || match known.failed() {
            Some(failed) => self.inbox.parked.get(tx, failed.subject.event_id).await,
            None => self.inbox.parked.earliest_due(tx, aggregate).await,
        };
        // Once more under the lock.
        let Some(found) = find().await? else { return Ok(Settled::Stays) };
        self.alone_with(tx, aggregate, known).await?;
        let mark = self.inbox.positions.lock(tx, aggregate, found.sequence.saturating_sub(1)).await?;
        let Some(found) = find().await? else { return Ok(Settled::Stays) };
        let is_next = found.sequence == mark.saturating_add(1);
        let settled = self.take_up(tx, key, found, Waiting { this: true, others: false, mark }, known, true).await?;
        // Others may be due as well: the next look tells.
        let settled = settled.and_more();
        Ok(if is_next { settled } else { settled.out_of_turn() })
    }
}
