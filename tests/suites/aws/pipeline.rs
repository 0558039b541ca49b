//! Sends many events from a relay to consumers.

use std::{collections::BTreeMap, time::Duration};

use outbox_brokers::{AwsTransport, SqsSource};
use outbox_runtime::{
    Projection, Service,
    admin::{self, Rebuild, repair::Audit},
    consumer::ConsumerState,
};
use sea_orm::{ConnectionTrait as _, DbBackend, Statement};

use crate::{
    GROUP,
    account::{Account, KINDS, Kind},
    database::{Db, PurchaseMade, backlog, from_beginning, record},
    input, until,
};

/// AWS bills each call. The minimum is 0.3: one publish, one receive and one delete for 10 events.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires moto"]
async fn backlog_needs_few_api_calls() {
    for kind in KINDS {
        let account = Account::emulated(kind).await;
        let db = Db::new().await;
        account.subscribe(GROUP).await;
        db.append(&backlog(1_000, 2)).await;
        let before = account.counters();

        let relay = db.start_relay(&account).await;
        until("the outbox is empty", async || db.count("outbox_pending").await == 0).await;
        relay.stop().await.unwrap();
        let source = SqsSource::new(&account.config, &account.arn).unwrap();
        let consumer = from_beginning(db.conn.clone()).on(record).start(source).await.unwrap();
        until("all events are applied", async || consumer.status().borrow().applied >= 2_000).await;
        consumer.stop().await.unwrap();

        let mut after = account.counters();
        for (operation, count) in &mut after.calls {
            *count -= before.calls_of(operation);
        }
        let per_event = f64::from(after.total()) / 2_000.0;
        println!(
            "{kind:?}: {per_event:.3} API calls per event for 2,000 events of 1,000 aggregates: {:?}",
            after.calls
        );
        assert!(per_event <= 0.35);
        assert_eq!(account.depth(GROUP).await, (0, 0));
        db.assert_applied(2_000).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires moto"]
async fn late_projection_catches_up_hands_over_and_rebuilds() {
    let account = Account::start(Kind::Topic).await;
    let db = Db::new().await;
    // The first events go only to another consumer's queue.
    account.subscribe("mail").await;
    db.append(&backlog(10, 2)).await;
    let relay = db.start_relay(&account).await;
    until("the outbox is empty", async || db.count("outbox_pending").await == 0).await;
    account.subscribe(GROUP).await;
    let projection = || {
        Projection::builder(db.conn.clone(), GROUP)
            .table("applied")
            .order_by_aggregate()
            .outbox(db.conn.clone())
            .on(record)
    };
    let round = backlog(10, 1);
    let append_and_expect = async |events: i64| {
        db.append(&round).await;
        until("all events are applied", async || db.count("applied").await >= events).await;
        db.assert_applied(events).await;
    };

    let first = projection().start(account.new_source()).await.unwrap();
    until("the projection has caught up", async || first.status().borrow().caught_up).await;
    let second = projection().start(account.new_source()).await.unwrap();
    until("the second instance stands by", async || second.status().borrow().state() == ConsumerState::Standby).await;
    append_and_expect(30).await;
    first.stop().await.unwrap();
    append_and_expect(40).await;

    db.conn.execute_unprepared("UPDATE applied SET sequence = 0").await.unwrap();
    let rebuild = Rebuild::new(GROUP);
    let rebuilding = rebuild.run(&db.conn, Audit::new("ada", "wrong sequences"));
    let traffic = async {
        for _ in 0..5 {
            db.append(&round).await;
        }
    };
    let (rebuilt, ()) = tokio::join!(rebuilding, traffic);
    rebuilt.unwrap();
    append_and_expect(100).await;
    admin::wait_until_caught_up(&db.conn, GROUP, Duration::from_mins(1)).await.unwrap();
    second.stop().await.unwrap();
    relay.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires moto"]
async fn feed_and_topic_both_deliver() {
    let account = Account::start(Kind::Topic).await;
    account.subscribe(GROUP).await;
    let local = Db::new().await;
    let remote = Db::new().await;
    let service = Service::builder(local.conn.clone())
        .publish_to(AwsTransport::new(&account.config, &account.arn).unwrap())
        .projection("totals", |projection| projection.table("applied").on(record));
    let service = service.start().await.unwrap();
    let consumer = remote.start_consumer(&account).await;
    local.append(&backlog(10, 3)).await;
    for db in [&local, &remote] {
        until("all events are applied", async || db.count("applied").await >= 30).await;
        db.assert_applied(30).await;
    }
    consumer.stop().await.unwrap();
    service.stop().await.unwrap();
}

/// Returns the amount that `consumer` recorded for each customer.
async fn totals(db: &Db, consumer: &str) -> BTreeMap<i32, i64> {
    let sql = "SELECT customer, sum(cents) FROM applied WHERE consumer = ? GROUP BY customer";
    let statement = Statement::from_sql_and_values(DbBackend::Sqlite, sql, [consumer.into()]);
    let rows = db.conn.query_all_raw(statement).await.unwrap();
    rows.iter().map(|row| (row.try_get_by_index(0).unwrap(), row.try_get_by_index(1).unwrap())).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires moto"]
async fn real_purchases_reach_two_consumers_through_a_topic() {
    let account = Account::start(Kind::Topic).await;
    let db = Db::new().await;
    let names = ["revenue", "loyalty"];
    let mut service =
        Service::builder(db.conn.clone()).transport(AwsTransport::new(&account.config, &account.arn).unwrap());
    for name in names {
        account.subscribe(name).await;
        service = service.consumer(name, |consumer| consumer.batch_size(64).on(record));
    }
    let service = service.start().await.unwrap();

    let purchases = input::purchases().unwrap();
    let mut expected = BTreeMap::<i32, i64>::new();
    let mut deliveries = 0;
    // moto's time per message grows with the length of the queue.
    for chunk in purchases.chunks(500) {
        let mut events = Vec::new();
        for purchase in chunk {
            events.push((purchase.customer, PurchaseMade { cents: purchase.cents, note: purchase.date.to_string() }));
            *expected.entry(purchase.customer).or_default() += purchase.cents;
            deliveries += 2;
        }
        db.append(&events).await;
        until("both consumers have caught up", async || db.count("applied").await >= deliveries).await;
    }
    for name in names {
        until("the queue is empty", async || account.depth(name).await == (0, 0)).await;
    }
    service.stop().await.unwrap();

    db.assert_applied(2 * 6_919).await;
    for name in names {
        let actual = totals(&db, name).await;
        let cents: i64 = actual.values().sum();
        println!("{name}: {} purchases of {} customers, {cents} cents", purchases.len(), actual.len());
        assert_eq!((actual.len(), cents), (2_357, 24_409_194));
        assert_eq!(actual, expected, "{name}");
    }
}
