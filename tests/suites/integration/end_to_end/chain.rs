//! A handler that saves an aggregate commits the new event atomically with its other writes.

use outbox_runtime::{Consumer, Delivery, Tx, testing::LocalTransport};
use outbox_test_support::{
    ConsumerBuilderExt as _, TestDb,
    fixtures::{
        self,
        account::{Account, AccountEvent},
        order::{Order, OrderEvent},
    },
    relay::fast_relay,
};

#[databases(sqlite, postgres, mariadb)]
async fn event_emitted_by_handler_reaches_next_consumer(db: TestDb) {
    fixtures::create_tables(&db).await;
    db.run("CREATE TABLE seen (cents bigint)").await;
    let transport = LocalTransport::new(["ledger", "audit"]).unwrap();
    let ledger = Consumer::builder(db.conn.clone(), "ledger").on(async |event: OrderEvent, _: Delivery, tx: &Tx| {
        if let OrderEvent::OrderPlaced(placed) = event {
            let mut account = match Account::load_optional(tx, 1_i64).await? {
                Some(account) => account,
                None => Account::open(1),
            };
            account.credit(placed.total_cents);
            account.save(tx).await?;
        }
        Ok(())
    });
    let audit = Consumer::builder(db.conn.clone(), "audit").on(async |event: AccountEvent, _: Delivery, tx: &Tx| {
        let AccountEvent::Credited(credited) = event;
        sea_orm::ConnectionTrait::execute_unprepared(tx, &format!("INSERT INTO seen VALUES ({})", credited.cents))
            .await?;
        Ok(())
    });
    let mut ledger_status = ledger.status();
    let mut audit_status = audit.status();
    tokio::spawn(ledger.run(transport.source("ledger").unwrap()));
    tokio::spawn(audit.run(transport.source("audit").unwrap()));
    let relay = fast_relay(&db.conn, transport).start().await.unwrap();
    for cents in 1..=20 {
        Order::place(cents).save(&db.conn).await.unwrap();
    }
    ledger_status.wait_for(|status| status.applied == 20 && status.unhandled == 20).await.unwrap();
    audit_status.wait_for(|status| status.applied == 20 && status.unhandled == 20).await.unwrap();
    relay.status().wait_for(|status| status.caught_up).await.unwrap();
    relay.stop().await.unwrap();
    assert_eq!(db.count("SELECT CAST(sum(cents) AS bigint) FROM seen").await, 210);
    assert_eq!(db.count("SELECT balance_cents FROM accounts WHERE id = 1").await, 210);
}
