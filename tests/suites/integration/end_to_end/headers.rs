//! Custom headers, from `emit` and `save` to a handler.

use outbox_runtime::{
    Consumer, Delivery, Envelope, Tx, aggregate::SaveError, correlated, event::Headers, testing::LocalTransport,
    with_headers,
};
use outbox_test_support::{
    TestDb,
    fixtures::{
        self,
        order::{Order, OrderRaised},
    },
    relay::fast_relay,
    wait::within,
};

const ACTOR: &str = " \"Ada\"\r\n\\ 🦀";

fn headers(entries: &[(&str, &str)]) -> Headers {
    entries.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect()
}

async fn forward_tenant(_: OrderRaised, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
    with_headers([("tenant", &delivery.headers()["tenant"])], Order::place(1).save(tx)).await?;
    Ok(())
}

#[databases(sqlite, postgres, mariadb)]
async fn headers_reach_handler_and_are_forwarded_only_explicitly(db: TestDb) {
    fixtures::create_tables(&db).await;
    let inner = with_headers([("actor", "inner")], async { Order::place(1) });
    let mut order = with_headers([("actor", "outer"), ("X-Region", "eu")], inner).await;
    order.emit(OrderRaised { by_cents: 1 }).with_header("actor", ACTOR);
    let save = with_headers([("tenant", "acme"), ("actor", "save")], order.save(&db.conn));
    let cause = correlated("request-17", save).await.unwrap().events[1].event_id.to_string();

    let transport = LocalTransport::new(["audit"]).unwrap();
    let (sender, mut received) = tokio::sync::mpsc::unbounded_channel();
    let consumer = Consumer::builder(db.conn.clone(), "audit")
        .on(forward_tenant)
        .on(async move |_: Envelope, delivery: Delivery, _: &Tx| Ok(sender.send(delivery.headers().clone())?));
    tokio::spawn(consumer.run(transport.source("audit").unwrap()));
    let relay = fast_relay(&db.conn, transport).start().await.unwrap();
    let tenant = ("tenant", "acme");
    let request = ("correlationid", "request-17");
    for expected in [
        headers(&[tenant, request, ("actor", "inner"), ("X-Region", "eu")]),
        headers(&[tenant, request, ("actor", ACTOR)]),
        headers(&[tenant, request, ("causationid", cause.as_str())]),
    ] {
        assert_eq!(within(received.recv()).await, Some(expected));
    }
    relay.stop().await.unwrap();
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn invalid_header_fails_save_and_keeps_events(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut order = Order::place(1);
    let error = with_headers([("outbox-replay", "1")], order.save(&db.conn)).await.unwrap_err();
    assert!(
        matches!(&error, SaveError::Header { source, .. } if source.to_string().contains("is reserved")),
        "{error:?}"
    );
    let error = correlated("x".repeat(1025), order.save(&db.conn)).await.unwrap_err();
    assert!(
        matches!(&error, SaveError::Header { source, .. } if source.to_string().contains("but the limit is")),
        "{error:?}"
    );

    order.emit(OrderRaised { by_cents: 1 }).with_header("actor", "x".repeat(1025));
    let error = order.save(&db.conn).await.unwrap_err();
    let SaveError::Header { event_id, .. } = error else { panic!("{error:?}") };
    assert_eq!(db.count("SELECT count(*) FROM orders").await, 0);
    assert!(order.retract(event_id));
    assert_eq!(order.save(&db.conn).await.unwrap().events.len(), 1);
}
