//! The live updates of `examples/axum-service`.

#[path = "../../../../examples/axum-service/src/live/updates.rs"]
mod updates;

use std::{future::ready, io, time::Duration};

use axum::{Router, extract::State, response::IntoResponse as _, routing::get};
use futures_util::StreamExt as _;
use outbox_runtime::prelude::*;
use outbox_test_support::{
    TestDb,
    fixtures::{
        self,
        order::{Order, OrderPlaced},
    },
};
use tokio::{
    net::TcpListener,
    sync::oneshot,
    task::JoinHandle,
    time::{sleep, timeout},
};

use self::updates::Updates;

const TIMEOUT: Duration = Duration::from_secs(30);
const RESYNC: &str = "event: resync\ndata: all\n\n";

fn changed(id: i64) -> String {
    format!("event: changed\ndata: {id}\n\n")
}

/// A server with one connected client.
struct Replica {
    updates: Updates,
    client: reqwest::Response,
    received: String,
    stop: oneshot::Sender<()>,
    server: JoinHandle<io::Result<()>>,
}

impl Replica {
    async fn start(url: &str) -> Self {
        let updates = Updates::new();
        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://{}", socket.local_addr().unwrap());
        let app = Router::new().route("/", get(updates::subscribe)).with_state(updates.clone());
        let (start, started) = oneshot::channel();
        let (stop, stopped) = oneshot::channel();
        let listening = Box::pin(updates.clone().run_until(url.to_owned(), stopped));
        let server = axum::serve(socket, app).with_graceful_shutdown(async move {
            started.await.unwrap();
            listening.await;
        });
        let server = tokio::spawn(server.into_future());
        let client = reqwest::get(address).await.unwrap();
        let mut replica = Self { updates, client, received: String::new(), stop, server };
        assert_eq!(replica.receive().await, RESYNC, "a new client must load its data");
        replica.read(1, "old").await;
        assert_eq!(replica.read(1, "new").await, "new", "cached without a listener");
        start.send(()).unwrap();
        assert_eq!(replica.receive().await, RESYNC);
        replica
    }

    /// Returns the client's next event, without keep-alive comments.
    async fn receive(&mut self) -> String {
        let event = async {
            loop {
                if let Some(start) = self.received.find("event:")
                    && let Some(length) = self.received[start..].find("\n\n")
                {
                    return self.received.drain(..start + length + 2).skip(start).collect();
                }
                self.received += str::from_utf8(&self.client.chunk().await.unwrap().unwrap()).unwrap();
            }
        };
        timeout(TIMEOUT, event).await.unwrap()
    }

    /// Reads a row whose current value is `stored` through the cache.
    async fn read(&self, id: i64, stored: &str) -> String {
        self.updates.cached(id, ready(Ok(Some(stored.to_owned())))).await.unwrap().unwrap()
    }
}

#[databases(postgres)]
async fn only_committed_attempt_updates_every_replica(db: TestDb) {
    async fn fail_once(_: OrderPlaced, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
        updates::notify(tx, delivery.attempt().into()).await?;
        if delivery.attempt() == 1 { Err(io::Error::other("first attempt").into()) } else { Ok(()) }
    }

    fixtures::create_tables(&db).await;
    let mut replicas = [Replica::start(&db.url).await, Replica::start(&db.url).await];
    for replica in &replicas {
        replica.read(1, "old").await;
        replica.read(2, "old").await;
    }
    let service = Service::builder(db.conn.clone());
    let service = service.consumer("kitchen", |consumer| consumer.on(fail_once)).start().await.unwrap();
    Order::place(1).save(&db.conn).await.unwrap();
    for replica in &mut replicas {
        assert_eq!(replica.receive().await, changed(2));
        assert_eq!([replica.read(1, "new").await, replica.read(2, "new").await], ["old", "new"]);
    }
    service.stop().await.unwrap();
}

#[databases(postgres)]
async fn killed_listener_resyncs(db: TestDb) {
    let separator = if db.url.contains('?') { '&' } else { '?' };
    let mut replica = Replica::start(&format!("{}{separator}application_name=live", db.url)).await;
    replica.read(1, "old").await;
    super::listener::terminate_backends(&db, "live").await;
    assert_eq!(replica.receive().await, RESYNC);
    assert_eq!(replica.read(1, "new").await, "new");
    db.run("NOTIFY tickets, '1'").await;
    assert_eq!(replica.receive().await, changed(1));
}

#[databases(extended(postgres))]
async fn idle_listener_stays_connected(db: TestDb) {
    let mut replica = Replica::start(&db.url).await;
    sleep(Duration::from_secs(7)).await;
    db.run("NOTIFY tickets, '1'").await;
    assert_eq!(replica.receive().await, changed(1));
}

#[databases(postgres)]
async fn value_that_changes_during_its_load_is_not_cached(db: TestDb) {
    let mut replica = Replica::start(&db.url).await;
    let updates = replica.updates.clone();
    let load = Box::pin(async {
        db.run("NOTIFY tickets, '1'").await;
        assert_eq!(replica.receive().await, changed(1));
        Ok(Some("old".to_owned()))
    });
    updates.cached(1, load).await.unwrap();
    assert_eq!(replica.read(1, "new").await, "new");
}

#[databases(postgres)]
async fn slow_client_resyncs(db: TestDb) {
    let mut replica = Replica::start(&db.url).await;
    let response = updates::subscribe(State(replica.updates.clone())).await.into_response();
    let mut slow = response.into_body().into_data_stream();
    assert_eq!(slow.next().await.unwrap().unwrap(), RESYNC);
    for _ in 0..2 {
        db.run("SELECT pg_notify('tickets', id::text) FROM generate_series(1, 200) id").await;
        for id in 1..=200 {
            assert_eq!(replica.receive().await, changed(id));
        }
    }
    assert_eq!(slow.next().await.unwrap().unwrap(), RESYNC);
}

#[databases(postgres)]
async fn shutdown_ends_open_streams(db: TestDb) {
    let replica = Replica::start(&db.url).await;
    replica.stop.send(()).unwrap();
    timeout(TIMEOUT, replica.server).await.unwrap().unwrap().unwrap();
    replica.client.text().await.unwrap();
}
