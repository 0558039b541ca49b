//! Measures ordered batches: one aggregate is published to a Redis server that is 2 ms away.

use std::time::{Duration, Instant};

use anyhow::Result;
use outbox_brokers::{RedisPublisher, redis};
use outbox_runtime::{
    Envelope, Relay,
    transport::{PublishError, Publisher},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::mpsc,
};

use super::{BrokersArguments, server::Server};
use crate::{
    database::{BenchDatabase, DatabaseKind},
    report::{Case, Goal, Side},
};

const DELAY: Duration = Duration::from_millis(2);

/// Hides the publisher's support for batches.
struct OneByOne(RedisPublisher);

impl Publisher for OneByOne {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        self.0.publish(event).await
    }
}

pub(super) async fn measure(BrokersArguments { events, options, .. }: &BrokersArguments) -> Result<()> {
    let (events, server, listener) = (events / 20, Server::redis().await?, TcpListener::bind("127.0.0.1:0").await?);
    let publisher = RedisPublisher::new(redis::Client::open(format!("redis://{}/", listener.local_addr()?))?);
    let port = server.port;
    let proxy = tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(forward(client, port));
        }
    });
    let database = BenchDatabase::create(DatabaseKind::Postgres).await?;
    database.fill_log(events, 1).await?;
    let name = "relaying one aggregate to Redis, 2 ms away".to_owned();
    let mut case = Case::pair("brokers", name, "events/s", "batches", "one round trip per event", Goal::AtLeast(10.0));
    let run_once = async |side| {
        database.fill_queue().await?;
        let publisher =
            if side == Side::Ours { publisher.clone().boxed() } else { OneByOne(publisher.clone()).boxed() };
        let relay = Relay::builder(database.conn.clone(), publisher).start().await?;
        let started = Instant::now();
        relay.status().wait_for(|status| status.published >= events.into()).await?;
        let rate = f64::from(events) / started.elapsed().as_secs_f64();
        relay.stop().await?;
        Ok(rate)
    };
    case.measure(options, run_once).await?;
    case.print(options);
    proxy.abort();
    database.drop().await
}

/// Forwards requests immediately, and replies after [`DELAY`].
async fn forward(mut client: TcpStream, port: u16) -> Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
    client.set_nodelay(true).and(server.set_nodelay(true))?;
    let ((mut requests, mut to_client), (mut replies, mut to_server)) = (client.split(), server.split());
    let (delayed, mut due) = mpsc::unbounded_channel::<(Instant, Vec<u8>)>();
    let receive = async {
        let mut chunk = Vec::with_capacity(16 << 10);
        while replies.read_buf(&mut chunk).await? > 0 {
            delayed.send((Instant::now() + DELAY, std::mem::replace(&mut chunk, Vec::with_capacity(16 << 10))))?;
        }
        Ok(())
    };
    let deliver = async {
        while let Some((at, chunk)) = due.recv().await {
            // Tokio's timer would add up to a millisecond.
            tokio::task::spawn_blocking(move || std::thread::sleep(at.saturating_duration_since(Instant::now())))
                .await?;
            to_client.write_all(&chunk).await?;
        }
        Ok(())
    };
    tokio::select! {
        result = tokio::io::copy(&mut requests, &mut to_server) => Ok(result.map(drop)?),
        result = receive => result,
        result = deliver => result,
    }
}
