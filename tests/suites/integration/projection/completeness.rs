//! A projection never claims to have caught up if it may lack events.

use outbox_runtime::{
    admin::{ConsumerProgress, RebuildError},
    consumer::ConsumerState,
    prelude::*,
    transport::StartFrom,
};
use outbox_test_support::{
    TestDb, assert_error,
    consumer::{
        Broker,
        shop::{self, Gate},
        until,
    },
    database_transport::{new_transport, until_read},
    projection::{
        Activity, Joined, apply, assert_waits_for, catch_up, caught_up, create_model, expire, gated, is_caught_up,
        join, model, order, rebuild, rebuild_on_broker, rebuild_running, seed, start, start_on_broker, totals,
        until_progress, visit,
    },
    retention::{age, published_long_ago},
    wait::within,
};

#[databases(sqlite, extended(postgres, mariadb))]
async fn expired_events_make_a_projection_wait_while_its_service_runs(db: TestDb) {
    seed(&db, 2).await;
    assert_eq!(expire(&db).await, 4);
    let ignore = async |_: Activity, _: Delivery, _: &Tx| Ok(());
    let service = Service::builder(db.conn.clone())
        .transport(new_transport(&db))
        .projection("totals", |projection| projection.table("totals").on(apply))
        .consumer("mailer", |consumer| consumer.start_from(StartFrom::Now).on(ignore));
    let service = within(service.start()).await.unwrap();
    assert_waits_for(&db, "accept_partial_history").await;
    join(&db, 3..=3).await;
    order(&db, 1..=3).await;
    until(&mut service.status().consumer("mailer").unwrap(), |status| status.applied == 4).await;
    until(&mut service.status().consumer("totals").unwrap(), |status| {
        status.state() == ConsumerState::Waiting && status.health().ready
    })
    .await;
    assert_eq!((model(&db).await, is_caught_up(&db).await), ((0, 0), false));
    within(service.stop()).await.unwrap();

    catch_up(&db, totals(&db.conn).accept_partial_history(true)).await;
    assert_eq!(model(&db).await, (1, 1));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn expired_unrelated_event_prevents_no_catch_up_or_rebuild(db: TestDb) {
    visit(&db, 1..=1).await;
    published_long_ago(&db).await;
    assert_eq!(expire(&db).await, 1);
    seed(&db, 2).await;
    catch_up(&db, totals(&db.conn)).await;
    assert_eq!(model(&db).await, (2, 2));
    rebuild(&db, totals(&db.conn)).await.unwrap();
    assert_eq!(model(&db).await, (2, 2));

    let billing = Consumer::builder(db.conn.clone(), "billing").start_from(StartFrom::Beginning);
    catch_up(&db, billing.on(apply)).await;
    assert_eq!(db.rows("totals").await, 4);
}

/// Deletes 4,000 events, which is more than a catch-up reads ahead, while its first handler runs.
async fn expire_during_catch_up(db: &TestDb) -> (Consumer, Broker) {
    create_model(db).await;
    // Cleanup keeps this event, because it is pending. In the feed, it would also keep all later ones.
    join(db, 0..=0).await;
    age(db, "outbox_events", "recorded_at", 3, "aggregate_id = '0'").await;
    let gate = Gate::new(|delivery| delivery.aggregate_id() == "0");
    let instance = start_on_broker(gated(db, &gate).outbox(db.conn.clone()).batch_size(64)).await;
    gate.wait_for_arrivals(1).await;
    assert_eq!(expire(db).await, 4_000);
    gate.open();
    instance
}

#[databases(extended(postgres, mariadb))]
async fn needed_events_that_expire_during_a_catch_up_stop_it(db: TestDb) {
    join(&db, 1..=4_000).await;
    published_long_ago(&db).await;
    let _instance = expire_during_catch_up(&db).await;
    assert_waits_for(&db, "`user.joined`").await;
    assert!(!is_caught_up(&db).await);
}

#[databases(extended(postgres, mariadb))]
async fn unrelated_events_that_expire_during_a_catch_up_do_not_stop_it(db: TestDb) {
    visit(&db, 1..=3_999).await;
    visit(&db, 4_000..=4_000).await;
    published_long_ago(&db).await;
    join(&db, 4_000..=4_000).await;
    let (instance, _broker) = expire_during_catch_up(&db).await;
    caught_up(&instance).await;
    assert_eq!(model(&db).await, (2, 0));
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn projection_with_only_a_broker_has_unknown_completeness(db: TestDb) {
    seed(&db, 1).await;
    // The broker retains only the user's second event.
    join(&db, 1..=1).await;
    let (instance, mut broker) = start_on_broker(totals(&db.conn)).await;
    broker.settle(&shop::publish(&db).await[0]).await;
    until_progress(&db, |progress| matches!(progress, ConsumerProgress::Unknown { .. })).await;
    let refused = rebuild_running(&db, "totals").await;
    assert_error!(refused, Err(RebuildError::Refused), "without a log");
    assert_eq!((model(&db).await, is_caught_up(&db).await), ((1, 0), false));
    within(instance.stop()).await.unwrap();

    let with_log = || totals(&db.conn).order_by_aggregate().outbox(db.conn.clone());
    rebuild_on_broker(&db.conn, with_log()).await.unwrap();
    let (instance, _broker) = start_on_broker(with_log()).await;
    caught_up(&instance).await;
    assert_eq!(model(&db).await, (2, 1));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn event_of_a_producer_without_a_log_makes_completeness_unknown(db: TestDb) {
    let other = TestDb::new(db.kind).await;
    seed(&db, 1).await;
    let (instance, mut broker) = start_on_broker(totals(&db.conn).outbox(db.conn.clone())).await;
    caught_up(&instance).await;
    join(&other, 2..=2).await;
    broker.settle(&shop::publish(&other).await[0]).await;
    until_progress(&db, |progress| matches!(progress, ConsumerProgress::Unknown { .. })).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn added_handler_with_earlier_events_needs_a_rebuild(db: TestDb) {
    seed(&db, 2).await;
    let users = async |event: Joined, delivery: Delivery, tx: &Tx| apply(Activity::Joined(event), delivery, tx).await;
    catch_up(&db, Projection::builder(db.conn.clone(), "totals").table("totals").on(users)).await;
    let instance = start(&db, totals(&db.conn)).await;
    let progress = until_progress(&db, |progress| matches!(progress, ConsumerProgress::NeedsRebuild { .. })).await;
    assert!(progress.to_string().contains("`buy.ordered`"), "{progress}");
    order(&db, 1..=1).await;
    until_read(&db).await;
    assert_eq!((model(&db).await, is_caught_up(&db).await), ((2, 1), false));

    rebuild_running(&db, "totals").await.unwrap();
    caught_up(&instance).await;
    assert_eq!(model(&db).await, (2, 3));
}
