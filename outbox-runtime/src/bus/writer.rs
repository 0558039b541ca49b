//! Queues the publishes that arrive during one statement with the next one.

use std::sync::Arc;

use futures_util::FutureExt as _;
use sea_orm::DatabaseConnection;
use tokio::sync::{mpsc::UnboundedReceiver, oneshot};

use super::{error::DatabaseBusError, feed::Wakeups, task::run_query};
use crate::{
    db::is_invalid_data,
    event::Envelope,
    store::outbox::deliveries::{self, NewDelivery},
    transport::PublishError,
};

/// Limits a statement with several publishes. Far below MariaDB's default packet limit, even after escaping.
const MAX_GROUP_BYTES: usize = 1 << 20;

/// One call of the publisher.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) events: Vec<NewDelivery>,
    pub(super) reply: oneshot::Sender<Result<(), PublishError>>,
}

impl Request {
    fn bytes(&self) -> usize {
        self.events.iter().map(|event| event.envelope.len()).sum()
    }
}

pub(super) fn encode(event: &Envelope) -> Result<NewDelivery, serde_json::Error> {
    let key_hash = deliveries::key_hash(event.context.ordering_key());
    Ok(NewDelivery { key_hash, envelope: serde_json::to_string(event)? })
}

pub(super) async fn run(db: DatabaseConnection, wakeups: Arc<Wakeups>, mut requests: UnboundedReceiver<Request>) {
    let mut next = requests.recv().await;
    while let Some(first) = next.take() {
        let (mut bytes, mut group) = (first.bytes(), vec![first]);
        while let Ok(request) = requests.try_recv() {
            bytes += request.bytes();
            if bytes > MAX_GROUP_BYTES {
                next = Some(request);
                break;
            }
            group.push(request);
        }
        // A cancelled publish must not be sent later.
        group.retain(|request| !request.reply.is_closed());
        if !group.is_empty() {
            write(&db, &wakeups, group).await;
        }
        if next.is_none() {
            next = requests.recv().await;
        }
    }
}

async fn write(db: &DatabaseConnection, wakeups: &Wakeups, group: Vec<Request>) {
    let events: Vec<&NewDelivery> = group.iter().flat_map(|request| &request.events).collect();
    let result = run_query(deliveries::insert(db, &events).boxed()).await;
    // The cause cannot be attributed within a group, whose events are small anyway.
    let is_rejected =
        events.len() == 1 && result.as_ref().is_err_and(|error| error.database_error().is_some_and(is_invalid_data));
    let error = match result {
        Ok(true) => None,
        Ok(false) => Some(Arc::new(DatabaseBusError::NoSubscriptions)),
        Err(error) => Some(Arc::new(DatabaseBusError::Store(error))),
    };
    for request in group {
        let _ = request.reply.send(match error.clone() {
            None => Ok(()),
            Some(error) if is_rejected => Err(PublishError::rejected(error)),
            Some(error) => Err(PublishError::unavailable(error)),
        });
    }
    if error.is_none() {
        wakeups.published();
    }
}
