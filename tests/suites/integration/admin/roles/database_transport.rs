//! The additional privileges for reading a log and for the database transport.

use std::time::Duration;

use outbox_runtime::{
    Consumer, Delivery, HandlerError, Projection, Tx,
    admin::{
        self, Consumption, Rebuild,
        verify::{Action, Verdict, Verify},
    },
    replay::{Replay, Selection},
    transport::{DatabaseTransport, StartFrom},
};
use outbox_test_support::{
    RETRY,
    consumer::{AUDIT, Broker, run_and_stop, shop::publish, until},
    database_transport::{publish_to_feed, subscribe},
    fixtures::order::{Order, OrderEvent},
    publisher::Recorder,
    relay::{long_lease_relay, save_orders},
    verify::{assert_report, resolve},
    wait::within,
};

use super::{grants, on_both_databases};
use crate::admin::verify::billing;

const READING_A_LOG: &str = "\n## Reading a log\n";
const TIMEOUT: Duration = Duration::from_secs(30);

async fn handle(_: OrderEvent, _: Delivery, _: &Tx) -> Result<(), HandlerError> {
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn database_transport_privileges_are_sufficient() {
    on_both_databases(false, async |fixture| {
        let db = &fixture.db;
        let transport = grants::statements("\n## Database transport\n", true);
        for statement in [grants::statements(READING_A_LOG, false), transport].concat() {
            db.run(&fixture.prefix_roles(&statement)).await;
        }
        let consumer = fixture.login_as(&["outbox_consumer"]).await.db;
        let operator = fixture.login_as(&["outbox_operator"]).await.db;
        let feed = DatabaseTransport::new(consumer.clone());
        subscribe(db, "obsolete").await.unwrap();
        // The consumer must read this event from the log.
        Order::place(1).save(&db.conn).await.unwrap();
        publish_to_feed(db).await;

        let billing = Consumer::builder(consumer, "billing").start_from(StartFrom::Beginning).on(handle);
        let billing = billing.start(feed.source()).await.unwrap();
        db.until("SELECT count(*) FROM outbox_consumer_processed", 1).await;
        let event_id = Order::place(1).save(&db.conn).await.unwrap().events[0].event_id;
        let consumption = admin::wait_for_consumer(&operator, "billing", event_id, TIMEOUT).await.unwrap();
        assert_eq!(consumption, Consumption::Applied);
        admin::wait_until_caught_up(&operator, "billing", TIMEOUT).await.unwrap();
        let unread = "SELECT count(*) FROM outbox_subscriptions
                      WHERE next_position < (SELECT max(next_position) FROM outbox_feed)";
        db.until(unread, 1).await;
        db.until("SELECT count(*) FROM outbox_pending", 0).await;
        billing.stop().await.unwrap();

        let replay = Replay::publish(operator.clone(), Selection::all(), DatabaseTransport::new(operator.clone()));
        assert_eq!(within(replay.run()).await.unwrap().sent, 2);
        assert_eq!(admin::unstable::subscriptions(&operator).await.unwrap().len(), 2);
        assert!(admin::unstable::unsubscribe(&operator, "obsolete", RETRY).await.unwrap() >= 2);
    })
    .await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn privileges_are_sufficient_to_add_and_retire_either_side() {
    on_both_databases(false, async |fixture| {
        let db = &fixture.db;
        for part in [READING_A_LOG, "\n## Database transport\n", "\n## A relay with the feed\n"] {
            for statement in grants::statements(part, true) {
                db.run(&fixture.prefix_roles(&statement)).await;
            }
        }
        let relay = fixture.login_as(&["outbox_relay"]).await.db;
        let consumer = fixture.login_as(&["outbox_consumer"]).await.db;
        let operator = fixture.login_as(&["outbox_operator"]).await.db;
        let publish_one = async || {
            Order::place(1).save(&db.conn).await.unwrap();
            let running = within(long_lease_relay(&relay, Recorder::new()).beside_feed().start()).await.unwrap();
            db.until("SELECT count(*) FROM outbox_pending", 0).await;
            running.stop().await.unwrap();
        };
        publish_one().await;
        within(admin::unstable::retire_feed(&operator, RETRY)).await.unwrap();
        // The feed now starts after a published event.
        publish_one().await;

        Order::place(1).save(&db.conn).await.unwrap();
        let billing = Consumer::builder(consumer.clone(), "billing").start_from(StartFrom::Beginning).on(handle);
        let billing = within(billing.start(DatabaseTransport::new(consumer).source())).await.unwrap();
        db.until("SELECT count(*) FROM outbox_consumer_processed", 3).await;
        db.until("SELECT count(*) FROM outbox_pending WHERE in_feed", 1).await;
        billing.stop().await.unwrap();
        assert!(admin::unstable::status(&operator).await.unwrap().has_relay_beside_feed);
        assert_eq!(within(admin::unstable::retire_relay(&operator, true, RETRY)).await.unwrap(), 1);
        assert_eq!(db.rows("outbox_pending").await, 0);
    })
    .await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn log_privileges_are_sufficient_to_catch_up_and_rebuild() {
    on_both_databases(true, async |fixture| {
        for statement in grants::statements(READING_A_LOG, true) {
            fixture.db.run(&fixture.prefix_roles(&statement)).await;
        }
        Order::place(1).save(&fixture.db.conn).await.unwrap();
        let consumer = fixture.login_as(&["outbox_consumer"]).await.db;
        let totals = Projection::builder(consumer.clone(), "totals")
            .unmanaged_tables()
            .reset(async |_: &Tx| Ok(()))
            .order_by_aggregate()
            .outbox(consumer)
            .on(handle);
        let (_broker, source) = Broker::new();
        let projection = within(totals.start(source)).await.unwrap();
        until(&mut projection.status(), |status| status.applied == 1).await;

        let operator = fixture.login_as(&["outbox_operator"]).await.db;
        within(Rebuild::new("totals").run(&operator, AUDIT)).await.unwrap();
        projection.stop().await.unwrap();
        assert_eq!(fixture.db.rows("outbox_consumer_processed").await, 1);
    })
    .await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn verification_privileges_are_sufficient() {
    on_both_databases(false, async |fixture| {
        let db = &fixture.db;
        for statement in [READING_A_LOG, "\n## Verification\n"].map(|part| grants::statements(part, false)).concat() {
            db.run(&fixture.prefix_roles(&statement)).await;
        }
        save_orders(db, 1, 3).await;
        run_and_stop(billing(db), &publish(db).await[..1]).await;
        db.run("DELETE FROM outbox_events WHERE aggregate_sequence < 3").await;
        let verify_as = async |roles: &[&str]| {
            let client = fixture.login_as(roles).await.db;
            Verify::new(client.clone(), "billing").outbox(client).wait(Duration::ZERO)
        };
        let report = verify_as(&["outbox_consumer"]).await.run().await.unwrap();
        assert_report(&report, Verdict::Unknown, &["2 pending"]);
        let operator = verify_as(&["outbox_operator"]).await.assume_drained();
        assert_eq!(resolve(&operator, Action::AcceptLoss).await.1, 1);
        let combined = verify_as(&["outbox_operator", "outbox_consumer"]).await.assume_drained();
        assert_eq!(resolve(&combined, Action::Repair).await.1, 1);
    })
    .await;
}
