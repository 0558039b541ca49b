//! Outside events, which a saga matches by key alone.

use checkout::events::*;
use outbox_runtime::{
    Payload as _,
    admin::{
        repair::{self, RepairFilter, Target},
        sagas,
    },
    saga::{Phase, Repair, Saga},
    testing::{SagaTest, advance_clock},
};

use super::fixture::{HOUR, Orchestrator, builder, charged, envelope, find, placed, sent, wait_for};
use crate::support::{Kind, RETRY, TestDb};

fn saga() -> Saga {
    builder().match_by_key::<Charged>().match_by_key::<Declined>().build().unwrap()
}

#[databases(sqlite, postgres, mariadb)]
async fn early_event_is_kept_until_its_step_even_before_the_start(db: TestDb) {
    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    shop.send(placed(1)).await;
    let deadline = find(&db.conn, 1).await.deadline;
    for order in [1, 2] {
        shop.broker.settle(&envelope(&charged(order))).await;
    }
    assert_eq!(find(&db.conn, 1).await.deadline, deadline);
    assert_eq!(find(&db.conn, 2).await.progress.phase(), Phase::Pending);
    shop.send(placed(2)).await;
    assert_eq!(db.count("SELECT count(finished_at) FROM consumer_sagas").await, 0);
    for order in [1, 2] {
        shop.send(StockReserved { order }).await;
        assert_eq!(sent(&db, order).await, [ReserveStock::TYPE, Charge::TYPE, Ship::TYPE]);
        assert_eq!(find(&db.conn, order).await.progress.state().unwrap().payload["receipt"], "secret receipt");
    }
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn parked_outside_event_holds_only_the_timeout_of_its_instance(db: TestDb) {
    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    for order in [1, 2] {
        shop.send(placed(order)).await;
        shop.send(StockReserved { order }).await;
    }
    let mut after_gap = envelope(&charged(1));
    after_gap.context.aggregate_sequence = 2;
    shop.broker.settle(&after_gap).await;
    advance_clock(&db.conn, HOUR).await.unwrap();
    wait_for(&db.conn, 2, "compensating charge").await;
    wait_for(&db.conn, 1, "running charge stuck").await;
}

#[databases(sqlite, postgres, mariadb)]
async fn abandoning_a_pending_instance_discards_its_events_but_not_its_start(db: TestDb) {
    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    shop.broker.settle(&envelope(&charged(1))).await;
    sagas::repair(&db.conn, &find(&db.conn, 1).await, Repair::Abandon, RETRY).await.unwrap();
    shop.send(placed(1)).await;
    shop.send(StockReserved { order: 1 }).await;
    assert_eq!(sent(&db, 1).await, [ReserveStock::TYPE, Charge::TYPE]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn history_records_an_early_event_whose_step_never_runs(db: TestDb) {
    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    shop.send(placed(1)).await;
    let payment = envelope(&charged(1));
    shop.broker.settle(&payment).await;
    shop.send(OutOfStock { order: 1 }).await;
    let progress = find(&db.conn, 1).await.progress;
    assert_eq!(progress.phase(), Phase::Compensated);
    let ignored = format!("ignored event {}: step_not_reached", payment.context.event_id);
    assert!(progress.history().iter().any(|entry| entry.description() == ignored));
}

#[tokio::test]
async fn early_event_beyond_the_bound_is_quarantined() {
    let db = TestDb::new(Kind::Sqlite).await;
    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    shop.send(placed(1)).await;
    for _ in 0..17 {
        shop.broker.settle(&envelope(&charged(1))).await;
    }
    assert_eq!(db.count("SELECT count(*) FROM consumer_parked WHERE last_error LIKE '%16 early events%'").await, 1);
    shop.send(StockReserved { order: 1 }).await;
    repair::retry_all(&db.conn, Target::Consumer("shop"), &RepairFilter::default(), RETRY).await.unwrap();
    db.until("SELECT count(*) FROM consumer_parked", 0).await;
    assert_eq!(sent(&db, 1).await, [ReserveStock::TYPE, Charge::TYPE, Ship::TYPE]);
}

#[test]
fn early_failure_prevents_the_command() {
    let mut test = SagaTest::new(saga());
    test.deliver(&placed(1)).unwrap();
    test.deliver_caused_by(None, &Declined { order: 1 }).unwrap();
    test.deliver(&StockReserved { order: 1 }).unwrap();
    let sent: Vec<_> = test.take_sent().into_iter().map(|event| event.event_type).collect();
    assert_eq!(sent, [ReserveStock::TYPE, ReleaseStock::TYPE]);
}
