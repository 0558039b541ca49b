//! The in-process broker, which acknowledges an event once every declared consumer has committed or parked it.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use outbox_runtime::{
    Consumer, Delivery, Tx,
    testing::{LocalTransport, LocalTransportError},
    transport::{PublishError, Publisher, Source, Transport},
};
use outbox_test_support::{
    ConsumerBuilderExt as _, TestDb,
    consumer::{Added, add, effects, event, fast_retries, make_ledger, until},
    wait::within,
};

#[test]
fn transport_validates_consumer_names() {
    assert_eq!(LocalTransport::new(Vec::<String>::new()).err(), Some(LocalTransportError::NoConsumers));
    assert_eq!(LocalTransport::new(["a", "b", "a"]).err(), Some(LocalTransportError::DuplicateConsumer("a".into())));
    let transport = LocalTransport::new(["a"]).expect("bus");
    assert_eq!(transport.source("b").err(), Some(LocalTransportError::UnknownConsumer("b".into())));
    assert!(Transport::source(&transport, "b").is_err());
}

#[tokio::test]
async fn publish_is_unavailable_unless_all_consumers_acknowledge() {
    let transport = LocalTransport::new(["a", "b"]).expect("bus");
    let mut a = transport.source("a").expect("source");
    assert!(matches!(transport.publish(&event("x", 1)).await, Err(PublishError::Unavailable { .. })));
    let ready = tokio::spawn({
        let transport = transport.clone();
        async move { transport.ready().await }
    });
    let b = transport.source("b").expect("source");
    within(ready).await.expect("ready");

    let publishing = tokio::spawn({
        let transport = transport.clone();
        async move { transport.publish(&event("x", 1)).await }
    });
    let copy = within(a.next()).await.expect("source failed").expect("source ended");
    drop(b); // Its copy is still unread.
    assert!(matches!(within(publishing).await.expect("task panicked"), Err(PublishError::Unavailable { .. })));
    drop(copy);

    let mut b = transport.source("b").expect("source");
    let publishing = tokio::spawn({
        let transport = transport.clone();
        async move { transport.publish(&event("x", 1)).await }
    });
    within(a.next()).await.expect("source failed").expect("source ended").acknowledge().await.expect("acknowledged");
    drop(within(b.next()).await.expect("source failed").expect("source ended")); // Not acknowledged.
    assert!(matches!(within(publishing).await.expect("task panicked"), Err(PublishError::Unavailable { .. })));

    drop(transport);
    assert!(
        within(a.next()).await.expect("source failed").is_none(),
        "source should end when the transport is dropped"
    );
}

#[tokio::test]
async fn cancelled_publish_leaves_no_queued_copy() {
    let transport = LocalTransport::new(["a"]).expect("bus");
    let mut a = transport.source("a").expect("source");
    let first = event("x", 1);
    let second = event("x", 2);
    for _ in 0..1_000 {
        let publishing = transport.publish(&first);
        let dropped = tokio::select! { biased; _ = publishing => false, () = std::future::ready(()) => true };
        assert!(dropped);
    }
    let publishing = tokio::spawn(async move { transport.publish(&second).await.map(|()| second) });
    let copy = within(a.next()).await.expect("source failed").expect("source ended");
    assert_eq!(copy.envelope().context.aggregate_sequence, 2);
    copy.acknowledge().await.expect("acknowledged");
    within(publishing).await.expect("task panicked").expect("published");
}

#[databases(sqlite, postgres, mariadb)]
async fn failing_consumer_does_not_affect_others(db: TestDb) {
    make_ledger(&db.conn).await;
    let transport = LocalTransport::new(["billing", "loyalty"]).expect("bus");
    let billing = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
    let fails = Arc::new(AtomicBool::new(true));
    let failing = Arc::clone(&fails);
    let loyalty = Consumer::builder(db.conn.clone(), "loyalty").retries(fast_retries().max_attempts(100)).on(
        async move |event: Added, delivery: Delivery, tx: &Tx| {
            if failing.load(Ordering::SeqCst) {
                anyhow::bail!("not yet");
            }
            add(event, delivery, tx).await
        },
    );
    let mut first = billing.status();
    let mut second = loyalty.status();
    let runs = [
        tokio::spawn(billing.run(transport.source("billing").expect("source"))),
        tokio::spawn(loyalty.run(transport.source("loyalty").expect("source"))),
    ];
    within(transport.ready()).await;
    for sequence in 1..=3 {
        within(transport.publish(&event("a", sequence))).await.expect("committed or parked by both");
    }
    let status = until(&mut first, |status| status.applied == 3).await;
    assert_eq!(status.duplicates, 0);
    until(&mut second, |status| status.failures > 0).await;
    fails.store(false, Ordering::SeqCst);
    until(&mut second, |status| status.applied == 3).await;
    drop(transport);
    for run in runs {
        within(run).await.expect("task panicked").expect("consumer failed");
    }
    assert_eq!(effects(&db.conn, "a").await.len(), 6);
}
