//! Passes the IDs of changed rows to the cache and the clients of every replica.

use std::{collections::HashMap, convert::Infallible, future::ready, sync::Arc, time::Duration};

use anyhow::Context as _;
use axum::{
    extract::State,
    response::{
        IntoResponse,
        sse::{Event, KeepAlive, Sse},
    },
};
use futures_util::{StreamExt, stream};
use outbox_runtime::prelude::Tx;
use sea_orm::{
    ConnectionTrait, DbBackend, DbErr, Statement,
    sqlx::{Executor, postgres::PgListener},
};
use tokio::{
    sync::{Mutex, OnceCell, broadcast},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

const CHANNEL: &str = "tickets";
const MAX_CACHED: usize = 10_000;
const TIMEOUT: Duration = Duration::from_secs(5);

type Cache = HashMap<i64, Arc<OnceCell<Option<String>>>>;

/// Notifies every replica if `tx` commits. Sends only the ID, because any user of the database can listen.
pub(crate) async fn notify(tx: &Tx, id: i64) -> Result<(), DbErr> {
    let values = [CHANNEL.into(), id.to_string().into()];
    tx.execute_raw(Statement::from_sql_and_values(DbBackend::Postgres, "SELECT pg_notify($1, $2)", values)).await?;
    Ok(())
}

/// The cache and the connected clients of one replica.
#[derive(Clone)]
pub(crate) struct Updates {
    /// `None` while the listener is disconnected, because nothing would evict stale entries.
    cache: Arc<Mutex<Option<Cache>>>,
    clients: broadcast::Sender<Event>,
    stopped: CancellationToken,
}

impl Updates {
    pub(crate) fn new() -> Self {
        Self { cache: Arc::default(), clients: broadcast::Sender::new(256), stopped: CancellationToken::new() }
    }

    /// Returns the cached value, or else awaits `load`.
    pub(crate) async fn cached(
        &self,
        id: i64,
        load: impl Future<Output = Result<Option<String>, DbErr>>,
    ) -> Result<Option<String>, DbErr> {
        // Insert the cell before loading. If the row changes meanwhile, the stale value goes into an evicted cell.
        let cell = self.cache.lock().await.as_mut().map(|cache| {
            if cache.len() >= MAX_CACHED {
                cache.clear();
            }
            Arc::clone(cache.entry(id).or_default())
        });
        cell.unwrap_or_default().get_or_try_init(|| load).await.cloned()
    }

    /// Listens until `shutdown` completes. Then ends the streams, which would block a graceful shutdown forever.
    pub(crate) async fn run_until(self, url: String, shutdown: impl Future) {
        let listening = async {
            loop {
                let Err(error) = self.listen(&url).await;
                *self.cache.lock().await = None;
                tracing::warn!(%error, "listening for updates failed; retrying");
                sleep(Duration::from_secs(1)).await;
            }
        };
        tokio::select! {
            () = listening => {}
            _ = shutdown => self.stopped.cancel(),
        }
    }

    async fn listen(&self, url: &str) -> anyhow::Result<Infallible> {
        let mut listener = PgListener::connect(url).await?;
        listener.eager_reconnect(false);
        timeout(TIMEOUT, listener.listen(CHANNEL)).await??;
        // Reload only after `LISTEN`, so that no change falls between the two.
        *self.cache.lock().await = Some(Cache::new());
        let _ = self.clients.send(resync()); // fails only if there are no clients
        loop {
            // `recv` would reconnect without reporting that notifications were lost.
            let Ok(received) = timeout(TIMEOUT, listener.try_recv()).await else {
                // Only a query distinguishes an idle connection from a dead one.
                timeout(TIMEOUT, listener.execute("SELECT 1")).await??;
                continue;
            };
            let id: i64 = received?.context("the connection was closed")?.payload().parse()?;
            if let Some(cache) = self.cache.lock().await.as_mut() {
                cache.remove(&id);
            }
            let _ = self.clients.send(Event::default().event("changed").data(id.to_string()));
        }
    }
}

/// Streams `changed` with an ID, or `resync` if the client may have missed changes and must reload everything.
///
/// Every client receives every ID. A real service must authenticate the client and filter the stream.
pub(crate) async fn subscribe(State(updates): State<Updates>) -> impl IntoResponse {
    let changes = stream::unfold(updates.clients.subscribe(), |mut receiver| async move {
        match receiver.recv().await {
            Ok(event) => Some((event, receiver)),
            Err(broadcast::error::RecvError::Lagged(_)) => Some((resync(), receiver.resubscribe())),
            Err(broadcast::error::RecvError::Closed) => None,
        }
    });
    let events = stream::once(ready(resync())).chain(changes).take_until(updates.stopped.cancelled_owned());
    Sse::new(events.map(Ok::<_, Infallible>)).keep_alive(KeepAlive::default())
}

fn resync() -> Event {
    // Browsers ignore an event without data.
    Event::default().event("resync").data("all")
}
