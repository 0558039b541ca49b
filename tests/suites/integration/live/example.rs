//! The server-sent events and the cache of `examples/axum-service`, which the guide shows.

#[path = "../../../../examples/axum-service/src/live/cache.rs"]
mod cache;
#[path = "../../../../examples/axum-service/src/live/updates.rs"]
mod updates;

use std::{future::ready, pin::pin, sync::Arc, time::Duration};

use axum::{Router, routing::get};
use futures_util::{FutureExt as _, StreamExt as _};
use outbox_runtime::prelude::*;
use outbox_test_support::{
    TestDb,
    database_transport::{create_tables, record},
    fixtures::tally::TallyEvent,
    wait::within,
};
use tokio::{
    net::TcpListener,
    sync::{Semaphore, oneshot},
};

use self::{
    cache::Cache,
    updates::{after_projection, server_sent_events},
};
use super::replica::{Replica, next, raise};

/// Asserts that the response continues with `expected`.
async fn receive(response: &mut reqwest::Response, expected: &str) {
    let mut body = String::new();
    while body.len() < expected.len() {
        body += str::from_utf8(&within(response.chunk()).await.unwrap().unwrap()).unwrap();
        // Removes keep-alive comments.
        body = body.replace(":\n\n", "");
    }
    assert_eq!(body, expected);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn browser_receives_ids_until_the_shutdown(db: TestDb) {
    let Replica { live, service } = Replica::start(&db).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let watched = live.clone();
    let router = Router::new().route("/", get(move || ready(server_sent_events(watched.watch::<TallyEvent>()))));
    let (stop, stopped) = oneshot::channel();
    let server = axum::serve(listener, router).with_graceful_shutdown(async move {
        stopped.await.unwrap();
        live.close();
    });
    let running = tokio::spawn(service.run_until(server));

    let mut response = reqwest::get(url).await.unwrap();
    receive(&mut response, "event: reload\ndata: all\n\n").await;
    raise(&db.conn, 7).await;
    receive(&mut response, "event: changed\ndata: 7\n\n").await;
    stop.send(()).unwrap();
    within(running).await.unwrap().unwrap().unwrap();
    response.text().await.unwrap();
}

/// Reads a row whose current value is `stored` through the cache.
async fn read(cache: &Cache<&'static str>, id: i64, stored: &'static str) -> &'static str {
    cache.get(id.to_string(), ready(Ok(stored))).await.unwrap()
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn cache_evicts_changes_and_is_disabled_without_its_stream(db: TestDb) {
    let replica = Replica::start(&db).await;
    let cache = Cache::default();
    assert_eq!([read(&cache, 1, "old").await, read(&cache, 1, "new").await], ["old", "new"]);
    let mut following = pin!(tokio::task::unconstrained(cache.clone().follow(replica.live.watch::<TallyEvent>())));
    let mut follow = || assert!(following.as_mut().now_or_never().is_none());
    follow();
    let mut stream = replica.watch::<TallyEvent>().await;
    read(&cache, 1, "old").await;
    read(&cache, 2, "old").await;

    // Row 3 changes while it is being loaded.
    let load = async {
        raise(&db.conn, 2).await;
        raise(&db.conn, 3).await;
        assert_eq!([next(&mut stream).await, next(&mut stream).await], ["2/1", "3/1"]);
        follow();
        Ok("old")
    };
    cache.get("3".into(), load).await.unwrap();
    for (id, expected) in [(1, "old"), (2, "new"), (3, "new")] {
        assert_eq!(read(&cache, id, "new").await, expected);
    }
    replica.service.stop().await.unwrap();
    follow();
    assert_eq!([read(&cache, 1, "new").await, read(&cache, 1, "newer").await], ["new", "newer"]);
}

/// Starts a projection whose handler needs a permit for each event.
async fn with_slow_projection(db: &TestDb) -> (Replica, Arc<Semaphore>) {
    create_tables(db).await;
    let permits = Arc::new(Semaphore::new(0));
    let shared = Arc::clone(&permits);
    let handler = async move |event: TallyEvent, delivery: Delivery, tx: &Tx| {
        shared.acquire().await.unwrap().forget();
        record(event, delivery, tx).await
    };
    let service = Service::builder(db.connect().await);
    (Replica::of(service.projection("totals", |projection| projection.table("applied").on(handler))).await, permits)
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn stream_waits_for_the_projection(db: TestDb) {
    let (replica, permits) = with_slow_projection(&db).await;
    let mut direct = replica.watch::<TallyEvent>().await;
    let changes = replica.live.watch::<TallyEvent>();
    let mut delayed = Box::pin(after_projection(changes, db.conn.clone(), "totals", Duration::from_mins(1)));
    assert!(matches!(delayed.next().await, Some(Watched::Resync)));
    raise(&db.conn, 1).await;
    assert_eq!(next(&mut direct).await, "1/1");
    assert!(delayed.next().now_or_never().is_none());
    permits.add_permits(1);
    assert!(matches!(delayed.next().await, Some(Watched::Event(..))));
    assert_eq!(db.rows("applied").await, 1);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn timeout_of_the_projection_reloads_and_reconnects(db: TestDb) {
    let (replica, _permits) = with_slow_projection(&db).await;
    let changes = replica.watch::<TallyEvent>().await;
    raise(&db.conn, 1).await;
    let delayed = after_projection(changes, db.conn.clone(), "totals", Duration::from_millis(50));
    assert!(matches!(within(delayed.collect::<Vec<_>>()).await[..], [Watched::Resync]));
}
