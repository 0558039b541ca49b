//! A fake broker that acknowledges every event after an optional delay and counts ordering violations.

use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicU64, Ordering},
    },
    time::Duration,
};

use outbox_runtime::{
    Envelope,
    transport::{Destination, PublishError, Publisher},
};

#[derive(Clone, Debug)]
pub(crate) struct FakeBroker {
    ack_delay: Duration,
    /// Highest sequence seen per aggregate, indexed by the numeric aggregate ID.
    last_sequence: Arc<[AtomicI64]>,
    out_of_order: Arc<AtomicU64>,
}

impl FakeBroker {
    pub(crate) fn new(aggregates: u32, ack_delay: Duration) -> Self {
        let last_sequence = (0..aggregates).map(|_| AtomicI64::new(0)).collect();
        Self { ack_delay, last_sequence, out_of_order: Arc::default() }
    }

    /// Returns the number of events published after a later event of the same aggregate.
    pub(crate) fn out_of_order(&self) -> u64 {
        self.out_of_order.load(Ordering::Relaxed)
    }
}

impl Publisher for FakeBroker {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        let context = &event.context;
        let number: usize = context.aggregate_id.parse().map_err(PublishError::rejected)?;
        let last_sequence =
            self.last_sequence.get(number).ok_or_else(|| PublishError::rejected("unknown aggregate"))?;
        if last_sequence.fetch_max(context.aggregate_sequence, Ordering::Relaxed) > context.aggregate_sequence {
            self.out_of_order.fetch_add(1, Ordering::Relaxed);
        }
        if !self.ack_delay.is_zero() {
            tokio::time::sleep(self.ack_delay).await;
        }
        Ok(())
    }

    fn destination(&self) -> Destination {
        Destination::unchecked()
    }
}
