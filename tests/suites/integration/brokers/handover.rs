//! Handover from a stopping consumer instance to its successor.

use std::{collections::BTreeSet, future::ready, time::Duration};

use futures_util::StreamExt as _;
use outbox_brokers::{NatsSource, async_nats::ConnectOptions};
use outbox_runtime::{
    Delivery, Tx,
    testing::conformance::Broker as _,
    transport::{Publisher as _, Source as _},
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    consumer::{Added, add, event, make_ledger, shop::Gate},
    wait::within,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::{oneshot, watch},
    time::timeout,
};

use super::{adapters::Nats, from_beginning};

/// When the stopping instance acknowledges its last message, the server sends it the next one. The successor must
/// receive that message without waiting for `ack_wait`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn stopped_nats_consumer_does_not_block_its_partition() {
    let nats = Nats::start().await;
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    let publisher = nats.publisher().await.unwrap();
    for sequence in 1..=3 {
        publisher.publish(&event("a", sequence)).await.unwrap();
    }
    let client = nats.client().await;
    // `ack_wait` exceeds the test's timeout, so its expiry cannot make the test pass.
    let source = || NatsSource::new(client.clone()).ack_wait(Duration::from_mins(5));
    let gate = Gate::new(|_| true);
    let handler_gate = gate.clone();
    let first = from_beginning(db.conn.clone(), "ledger").on(async move |added: Added, delivery: Delivery, tx: &Tx| {
        handler_gate.pass(&delivery).await;
        add(added, delivery, tx).await
    });
    let (stop, stopped) = oneshot::channel();
    let mut status = first.status();
    let run = tokio::spawn(first.run_until(source(), stopped));
    gate.wait_for_arrivals(1).await;
    stop.send(()).unwrap();
    gate.open();
    within(run).await.unwrap().unwrap();
    assert!(status.borrow_and_update().applied < 3);
    tokio::spawn(from_beginning(db.conn.clone(), "ledger").on(add::<1>).run(source()));
    db.until("SELECT count(*) FROM ledger", 3).await;
}

/// Forwards one connection to `port`, and holds back the server's data while `paused` is `true`. Returns its own port.
async fn pausable_proxy(port: u16, mut paused: watch::Receiver<bool>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut from_client, mut to_client) = listener.accept().await.unwrap().0.into_split();
        let (mut from_server, mut to_server) = TcpStream::connect(("127.0.0.1", port)).await.unwrap().into_split();
        tokio::spawn(async move { tokio::io::copy(&mut from_client, &mut to_server).await });
        let mut buffer = vec![0; 65_536];
        while let Ok(length @ 1..) = from_server.read(&mut buffer).await {
            let is_open = paused.wait_for(|paused| !*paused).await.is_ok();
            if !is_open || to_client.write_all(&buffer[..length]).await.is_err() {
                break;
            }
        }
    });
    address.port()
}

/// Under load, a message that the server has sent can arrive long after its source was dropped.
#[tokio::test]
#[ignore = "requires a broker"]
async fn dropped_nats_source_returns_a_message_that_arrives_late() {
    let nats = Nats::start().await;
    let (pause, paused) = watch::channel(false);
    let publisher = nats.publisher().await.unwrap();
    let source = |client| NatsSource::new(client).group("ledger").ack_wait(Duration::from_mins(5));
    let mut first = source(Nats::at(pausable_proxy(nats.port(), paused).await).client().await);
    publisher.publish(&event("a", 1)).await.unwrap();
    within(first.next()).await.unwrap().unwrap().acknowledge().await.unwrap();
    pause.send_replace(true);
    publisher.publish(&event("a", 2)).await.unwrap();
    drop(first);
    tokio::time::sleep(Duration::from_millis(500)).await;
    pause.send_replace(false);
    assert!(within(source(nats.client().await).next()).await.unwrap().is_some());
}

/// Resubscribing could drop a message that the leaving instance has just returned.
#[stage(extended)]
#[tokio::test]
#[ignore = "requires a broker"]
async fn nats_rebalance_keeps_the_subscriptions_of_retained_partitions() {
    let nats = Nats::start().await;
    let options = ConnectOptions::new().custom_inbox_prefix("staying");
    let client = options.connect(format!("127.0.0.1:{}", nats.port())).await.unwrap();
    // Each subscription has its own reply subject.
    let requests = client.subscribe("$JS.API.CONSUMER.MSG.NEXT.>").await.unwrap();
    let mut requests = requests.filter(|request| ready(request.reply.as_ref().unwrap().starts_with("staying")));
    let join = async |client| {
        let mut source = NatsSource::new(client);
        source.connect(&super::reordering("ledger")).await.unwrap();
        source
    };
    let leaving = join(nats.client().await).await;
    let mut staying = join(client).await;
    tokio::spawn(async move { staying.next().await.map(drop) });
    let mut leaving = Some(leaving);
    let mut subjects = BTreeSet::new();
    let mut subscriptions = BTreeSet::new();
    loop {
        let request = if subjects.len() < 32 {
            within(requests.next()).await
        } else {
            timeout(Duration::from_secs(1), requests.next()).await.unwrap_or_default()
        };
        let Some(request) = request else { break };
        subjects.insert(request.subject.to_string());
        subscriptions.insert(request.reply.unwrap().to_string());
        if subjects.len() == 16 {
            drop(leaving.take());
        }
    }
    assert_eq!(subscriptions.len(), 32);
}

/// A slow consumer would otherwise spend its time on redeliveries, which delays it further.
#[stage(extended)]
#[tokio::test]
#[ignore = "requires a broker"]
async fn nats_source_returns_a_redelivery_only_if_the_first_delivery_was_dropped() {
    let nats = Nats::start().await;
    nats.publisher().await.unwrap().publish(&event("a", 1)).await.unwrap();
    let ack_wait = Duration::from_millis(100);
    let quiet = Duration::from_secs(1);
    let mut source = NatsSource::new(nats.client().await).group("ledger").ack_wait(ack_wait);
    let first = within(source.next()).await.unwrap().unwrap();
    assert!(timeout(quiet, source.next()).await.is_err());
    drop(first);
    let second = within(source.next()).await.unwrap().unwrap();
    // Let copies accumulate in the client's buffer.
    tokio::time::sleep(quiet).await;
    second.acknowledge().await.unwrap();
    assert!(timeout(quiet, source.next()).await.is_err());
}
