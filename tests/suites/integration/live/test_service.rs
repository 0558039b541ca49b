//! Live streams in a `TestService`.

use futures_util::FutureExt as _;
use outbox_runtime::{prelude::*, testing::TestService};
use outbox_test_support::{
    TestDb,
    fixtures::tally::{Paid, Raised, Tally, TallyEvent},
    test_service::service,
};

use super::replica::{next, raise, take};

async fn pay(_: Raised, _: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    Tally::append(tx, 2, Paid { total: 1 }).await?;
    Ok(())
}

#[databases(sqlite, postgres, mariadb)]
async fn settle_fills_the_streams(db: TestDb) {
    let live = Live::new();
    let mut stream = live.watch::<TallyEvent>();
    let app =
        TestService::new(service(&db).consumer("cashier", |consumer| consumer.on(pay)).live(&live)).await.unwrap();
    raise(&db.conn, 1).await;
    app.settle().await.unwrap();
    assert_eq!(take(&mut stream, 3).await, ["resync", "1/1", "2/1"]);
    assert!(stream.next().now_or_never().is_none());
    drop(app);
    assert_eq!(next(&mut stream).await, "interrupted");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn service_without_consumers_fills_the_streams(db: TestDb) {
    let live = Live::new();
    let app = TestService::new(service(&db).live(&live)).await.unwrap();
    let mut stream = Tally::watch(&live, 1);
    raise(&db.conn, 1).await;
    assert_eq!(next(&mut stream).await, "resync");
    assert!(stream.next().now_or_never().is_none());
    app.settle().await.unwrap();
    assert_eq!(next(&mut stream).await, "1/1");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn unused_feed_interrupts_the_streams(db: TestDb) {
    let live = Live::new();
    let _app = TestService::new(service(&db).without_relay().live(&live)).await.unwrap();
    assert_eq!(take(&mut Tally::watch(&live, 1), 2).await, ["resync", "interrupted"]);
}
