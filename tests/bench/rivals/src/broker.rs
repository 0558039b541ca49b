//! A fake broker that records every event and acknowledges immediately.

use std::{
    sync::{Mutex, PoisonError},
    time::Instant,
};

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use uuid::Uuid;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Placed {
    pub id: Uuid,
    pub aggregate: u32,
    pub sequence: u32,
    pub note: String,
}

impl Placed {
    pub fn new(aggregate: u32, sequence: u32) -> Self {
        Self { id: Uuid::now_v7(), aggregate, sequence, note: "a payload of an ordinary size".into() }
    }
}

#[derive(Default)]
pub struct Broker {
    received: Mutex<Vec<(Placed, Instant)>>,
    count: watch::Sender<usize>,
}

impl Broker {
    pub fn publish(&self, event: Placed) {
        let mut received = self.received.lock().unwrap_or_else(PoisonError::into_inner);
        received.push((event, Instant::now()));
        self.count.send_replace(received.len());
    }

    pub async fn wait_for(&self, events: usize) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.count.subscribe().wait_for(|count| *count >= events).await;
    }

    pub fn received(&self) -> Vec<(Placed, Instant)> {
        self.received.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
