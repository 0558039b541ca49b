//! Runs the services of `examples/checkout` as processes on PostgreSQL and NATS, and kills them at random.

use std::{collections::BTreeSet, env, time::Duration};

use checkout::{
    events::{Charge, Charged, Declined, PurchasePlaced, ReserveStock, Ship, Shipped, StockReserved, Undeliverable},
    payments,
    shop::{self, Checkout},
    warehouse,
};
use outbox_runtime::{Consumer, Relay, ServiceBuilder, admin, saga::Saga, testing::conformance::Broker as _};
use outbox_test_support::{Kind, TestDb, child::Child, wait::until};
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tokio::time::{Instant, sleep};

use super::{case_filter, program::connect, report, seed};
use crate::brokers::adapters::Nats;

const INITIAL_STOCK: i32 = 10_000;
const TIMEOUT: Duration = Duration::from_secs(20);
/// The orchestrator has two replicas.
const ROLES: [&str; 4] = ["shop", "shop", "warehouse", "payments"];

/// The checkout saga, except that it neither releases stock nor refunds a charge.
fn without_compensations() -> Saga {
    Saga::builder("checkout")
        .starts_on(|event: PurchasePlaced| (event.order, Checkout::from(event)))
        .step("reserve", TIMEOUT, |state| ReserveStock { order: state.order, discs: state.discs })
        .done_on(|event: &StockReserved| event.order)
        .read_only()
        .step("charge", TIMEOUT, |state| Charge { order: state.order, cents: state.cents })
        .done_on(|event: &Charged| event.order)
        .failed_on(|event: &Declined| event.order)
        .read_only()
        .step("ship", TIMEOUT, |state| Ship { order: state.order })
        .done_on(|event: &Shipped| event.order)
        .failed_on(|event: &Undeliverable| event.order)
        .irreversible()
        .build()
        .unwrap()
}

/// Entry point of a service's process.
#[tokio::test]
#[ignore = "runs as a child process of other tests"]
async fn child_process() {
    let setting = |name| env::var(format!("OUTBOX_CHILD_{name}"));
    let Ok(role) = setting("ROLE") else { return };
    let db = connect(setting("URL").unwrap()).await;
    let nats = Nats::at(setting("PORT").unwrap().parse().unwrap());
    let relay = Relay::builder(db.clone(), nats.publisher().await.unwrap())
        .lease(Duration::from_secs(8))
        .publish_timeout(Duration::from_millis(6_200));
    let consumer = Consumer::builder(db, &role);
    let source = nats.source(&role).await.unwrap();
    let consumer = consumer.start_from(outbox_runtime::transport::StartFrom::Beginning);
    let service = ServiceBuilder::default().add_relay(relay);
    let service = match &*role {
        "warehouse" => service.add_consumer(consumer.on(warehouse::handle), source),
        "payments" => service.add_consumer(consumer.on(payments::handle), source),
        _ if setting("COMPENSATE").unwrap() == "false" => {
            service.add_consumer(consumer.saga(without_compensations()), source)
        }
        _ => service.add_consumer(consumer.saga(shop::checkout(TIMEOUT).build().unwrap()), source),
    };
    service.start().await.unwrap().run_until(std::future::pending::<()>()).await.unwrap();
}

/// Runs `orders` sagas and returns the violated properties.
async fn run(orders: i32, compensate: bool) -> Vec<&'static str> {
    let mut random = StdRng::seed_from_u64(seed());
    let nats = Nats::start().await;
    let new_database = || TestDb::new(Kind::Postgres);
    let shop = new_database().await;
    let warehouse = new_database().await;
    let payments = new_database().await;
    warehouse::create_tables(&warehouse.conn, INITIAL_STOCK).await.unwrap();
    payments::create_tables(&payments.conn).await.unwrap();
    let port = nats.port().to_string();
    let compensate = compensate.to_string();
    let start = |index: usize| {
        let url = &[&shop, &shop, &warehouse, &payments][index].url;
        let settings = [("ROLE", ROLES[index]), ("URL", url), ("PORT", &port), ("COMPENSATE", &compensate)];
        Child::start_program("crash::saga::child_process", &settings, &[])
    };
    let mut children = [0, 1, 2, 3].map(start);

    let settled = "SELECT count(*) FROM outbox_consumer_sagas WHERE deadline IS NULL";
    let mut kills = 0;
    let mut victims = Vec::new();
    let mut last_kill = Instant::now();
    for order in 1..=orders {
        // A longer backlog would make every step time out.
        until(&shop, Duration::from_mins(2), settled, |count| count + 100 >= i64::from(order)).await;
        shop::place(&shop.conn, order, random.random_range(1..=5), random.random_range(500..=11_000)).await.unwrap();
        if order % 50 == 0 {
            // Every process is killed once per round, in random order.
            if victims.is_empty() {
                victims.extend(0..ROLES.len());
            }
            let victim = victims.swap_remove(random.random_range(0..victims.len()));
            sleep(Duration::from_millis(random.random_range(500..1_000)).saturating_sub(last_kill.elapsed())).await;
            assert_eq!(children[victim].exit_status(), None, "{} exited", ROLES[victim]);
            children[victim].kill().await;
            children[victim] = start(victim);
            (kills, last_kill) = (kills + 1, Instant::now());
        }
    }
    // A saga that is stuck after a timeout resumes when its reply arrives, so only failed refunds remain.
    let ended = format!("{settled} AND (finished_at IS NOT NULL OR stuck_reason LIKE '%`charge` failed')");
    until(&shop, Duration::from_mins(3), &ended, |count| count == i64::from(orders)).await;
    drop(children);

    let keys = async |db: &TestDb, sql: &str| BTreeSet::from_iter(db.texts(sql).await);
    let sagas =
        async |condition| keys(&shop, &format!("SELECT saga_key FROM outbox_consumer_sagas WHERE {condition}")).await;
    let completed = sagas("phase = 'completed'").await;
    let stuck = sagas("stuck_reason IS NOT NULL").await;
    let compensated = sagas("phase = 'compensated'").await.len();
    report(&format!(
        "sagas={orders} kills={kills} completed={} compensated={compensated} stuck={}",
        completed.len(),
        stuck.len()
    ));
    assert!(completed.len() > 2 * compensated && compensated > 0, "the run must mostly succeed, but not always");

    let reservations = async |status| {
        keys(&warehouse, &format!("SELECT order_id::text FROM reservations WHERE status = '{status}'")).await
    };
    let charged = keys(&payments, "SELECT order_id::text FROM charges WHERE status = 'charged'").await;
    let stock = "SELECT available + (SELECT sum(discs) FROM reservations WHERE status IN ('reserved', 'shipped'))
                 FROM stock";
    let surplus = "SELECT cents - (SELECT sum(cents) FROM charges WHERE status = 'charged')::bigint FROM balance";
    let reported: u64 = admin::unstable::status(&shop.conn).await.unwrap().sagas.iter().map(|saga| saga.stuck).sum();
    let properties = [
        ("stock is conserved", warehouse.count(stock).await == i64::from(INITIAL_STOCK)),
        ("money is conserved", payments.count(surplus).await == 0),
        ("exactly the completed orders are shipped", reservations("shipped").await == completed),
        ("exactly the stuck orders hold stock", reservations("reserved").await == stuck),
        ("exactly the completed and stuck orders are charged", charged == &completed | &stuck),
        ("every reply matches its command", sagas("record LIKE '%unrelated_reply%'").await.is_empty()),
        ("stuck sagas are reported", reported == stuck.len() as u64),
    ];
    properties.into_iter().filter(|(_, holds)| !holds).map(|(name, _)| name).collect()
}

#[stage(crash_matrix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn money_and_stock_are_conserved_despite_kills() {
    if !"postgres+nats/kills".contains(&case_filter()) {
        return;
    }
    assert_eq!(run(1_000, true).await, [""; 0]);
}

#[stage(mutations)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn omitted_compensation_is_detected() {
    let expected = ["exactly the stuck orders hold stock", "exactly the completed and stuck orders are charged"];
    assert_eq!(run(160, false).await, expected);
}
