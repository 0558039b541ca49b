//! A service with live streams, and functions that save events and read streams.

use futures_util::future::BoxFuture;
use outbox_runtime::{ServiceBuilder, event::EventOf, live::LiveStream, prelude::*};
use outbox_test_support::{
    Failed, TestDb,
    fixtures::tally::{Raised, Tally},
    wait::within,
};
use sea_orm::DatabaseConnection;

pub(super) struct Replica {
    pub(super) live: Live,
    pub(super) service: Service,
}

impl Replica {
    /// Starts a service without consumers. It has its own pool and transport, like another process.
    pub(super) async fn start(db: &TestDb) -> Self {
        Self::of(Service::builder(db.connect().await)).await
    }

    pub(super) fn of(service: ServiceBuilder) -> BoxFuture<'static, Self> {
        Box::pin(async move {
            let live = Live::new();
            let service = within(service.live(&live).start()).await.unwrap();
            Self { live, service }
        })
    }

    /// Returns a stream that has yielded its first item.
    pub(super) async fn watch<E: EventSet + 'static>(&self) -> LiveStream<E> {
        opened(self.live.watch()).await
    }
}

/// Appends an event to the tally `id`.
pub(super) fn raise(db: &DatabaseConnection, id: i64) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        let append = async |tx: &Tx| Ok::<_, Failed>(Tally::append(tx, id, Raised { by: 1, total: 1 }).await?);
        transact(db, append).await.unwrap();
    })
}

pub(super) async fn save<A: Append<Key = i64>, E: EventOf<A> + Clone>(db: &TestDb, id: i64, event: E) {
    transact(&db.conn, async move |tx: &Tx| Ok::<_, Failed>(A::append(tx, id, event).await?)).await.unwrap();
}

/// Describes the next item. An event is described by its aggregate's ID and its sequence number, as in `7/1`.
pub(super) async fn next<E>(stream: &mut LiveStream<E>) -> String {
    match within(stream.next()).await {
        Some(Watched::Event(_, delivery)) => format!("{}/{}", delivery.aggregate_id(), delivery.aggregate_sequence()),
        Some(Watched::Resync) => "resync".into(),
        Some(Watched::Interrupted) => "interrupted".into(),
        None => "end".into(),
    }
}

pub(super) async fn take<E>(stream: &mut LiveStream<E>, count: usize) -> Vec<String> {
    let mut items = Vec::new();
    while items.len() < count {
        items.push(next(stream).await);
    }
    items
}

pub(super) async fn opened<E>(mut stream: LiveStream<E>) -> LiveStream<E> {
    assert_eq!(next(&mut stream).await, "resync");
    stream
}

/// Asserts that the next item is `Resync`, apart from an interruption.
pub(super) async fn expect_resync<E>(stream: &mut LiveStream<E>) {
    let mut item = next(stream).await;
    if item == "interrupted" {
        item = next(stream).await;
    }
    assert_eq!(item, "resync");
}
