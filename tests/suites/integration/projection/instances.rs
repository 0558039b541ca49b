//! Several instances of a projection, and what its transactions may do.

use outbox_runtime::{
    consumer::{ConsumerError, ConsumerState},
    prelude::*,
};
use outbox_test_support::{
    Kind, TestDb,
    consumer::{
        Broker, fast_retries, last_errors,
        shop::{self, Gate},
        until,
    },
    database_server::DatabaseServer,
    database_transport::{new_transport, until_read},
    projection::{
        Joined, LEASE, User, Visited, apply, catch_up, caught_up, create_model, join, model, order, require_user, seed,
        start, start_on_broker, totals, totals_then,
    },
    wait::within,
};
use sea_orm::TransactionTrait as _;

#[databases(sqlite, postgres, mariadb)]
async fn standby_is_ready_and_takes_over_after_a_stop(db: TestDb) {
    seed(&db, 10).await;
    let active = start(&db, totals(&db.conn)).await;
    caught_up(&active).await;
    let standby = start(&db, totals(&db.conn)).await;
    assert!(until(&mut standby.status(), |status| status.state() == ConsumerState::Standby).await.health().ready);
    order(&db, 1..=10).await;
    until_read(&db).await;
    assert_eq!(model(&db).await, (10, 20));
    assert_eq!(standby.status().borrow().applied, 0);

    within(active.stop()).await.unwrap();
    order(&db, 1..=10).await;
    until_read(&db).await;
    assert_eq!(model(&db).await, (10, 30));
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn stale_instance_applies_nothing_after_a_takeover(db: TestDb) {
    seed(&db, 1).await;
    let pool = db.connect_with(1).await;
    let (stale, mut broker) = start_on_broker(totals(&pool).outbox(db.conn.clone()).lease(LEASE)).await;
    caught_up(&stale).await;
    order(&db, 1..=1).await;
    let live = shop::publish(&db).await;

    // Without its only connection, the instance can neither send a heartbeat nor notice the takeover.
    let frozen = pool.begin().await.unwrap();
    broker.deliver(&live[0]).await;
    let (successor, mut redelivery) = start_on_broker(totals(&db.conn).outbox(db.conn.clone())).await;
    until(&mut successor.status(), |status| status.caught_up && status.state() == ConsumerState::Running).await;
    frozen.rollback().await.unwrap();
    until(&mut stale.status(), |status| status.state() == ConsumerState::Standby).await;
    assert!(broker.no_more_acks());
    assert_eq!(model(&db).await, (1, 1));
    redelivery.settle(&live[0]).await;
    assert_eq!(model(&db).await, (1, 2));
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn concurrent_projection_runs_on_every_instance(db: TestDb) {
    seed(&db, 20).await;
    let retries = fast_retries().max_attempts(1_000);
    let projection = || {
        totals_then(&db, require_user)
            .outbox(db.conn.clone())
            .order_by_aggregate()
            .concurrency(4)
            .retries(retries.clone())
    };
    let mut instances = [start_on_broker(projection()).await, start_on_broker(projection()).await];
    for (instance, broker) in &mut instances {
        until(&mut instance.status(), |status| status.caught_up && status.state() == ConsumerState::Running).await;
        order(&db, 1..=1).await;
        broker.settle(&shop::publish(&db).await[0]).await;
    }
    assert_eq!(model(&db).await, (20, 22));
}

/// The counter belongs to the server, so the test needs its own.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn concurrent_deliveries_create_no_multixacts() {
    const MULTIXACTS: &str = "SELECT CAST(mxid_age('1'::xid) AS bigint)";
    let server = DatabaseServer::start(Kind::Postgres).await;
    let db = TestDb::empty_on(Kind::Postgres, server.url()).await;
    db.migrate().await;
    join(&db, 1..=32).await;
    let events = shop::publish(&db).await;
    let pool = db.connect_with(40).await;
    let projection = Projection::builder(pool.clone(), "totals").unmanaged_tables().order_by_aggregate();
    let kinds = [Consumer::builder(pool, "billing"), projection.into()];
    let before = db.count(MULTIXACTS).await;
    for builder in kinds {
        let gate = Gate::new(|_| true);
        let (broker, source) = Broker::new();
        let handler_gate = gate.clone();
        let builder = builder.concurrency(16).on(async move |_: Joined, delivery: Delivery, _: &Tx| {
            handler_gate.pass(&delivery).await;
            Ok(())
        });
        let instance = within(builder.start(source)).await.unwrap();
        for event in &events {
            broker.deliver(event).await;
        }
        gate.wait_for_arrivals(16).await;
        gate.open();
        until(&mut instance.status(), |status| status.applied == 32).await;
        within(instance.stop()).await.unwrap();
        assert_eq!(db.count(MULTIXACTS).await, before);
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn projection_cannot_emit_or_change_timers(db: TestDb) {
    seed(&db, 2).await;
    let act = async |Joined { user }: Joined, _: Delivery, tx: &Tx| {
        if user == 1 {
            User::append(tx, user, Visited { user }).await?;
        } else {
            User::cancel_timer_for(tx, user, "reminder").await?;
        }
        Ok(())
    };
    let instance = start(&db, totals_then(&db, act).order_by_aggregate().retries(fast_retries().max_attempts(1))).await;
    until(&mut instance.status(), |status| status.quarantined == 2).await;
    for user in ["1", "2"] {
        let error = last_errors(&db.conn, user).await.concat();
        assert!(error.contains("use a consumer"), "{error}");
    }
    assert_eq!((model(&db).await, db.rows("outbox_events").await), ((0, 0), 4));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn name_cannot_change_its_kind(db: TestDb) {
    create_model(&db).await;
    let consumer = |name: &str| Consumer::builder(db.conn.clone(), name).on(apply);
    catch_up(&db, totals(&db.conn)).await;
    catch_up(&db, consumer("billing")).await;
    let projection = Projection::builder(db.conn.clone(), "billing").unmanaged_tables().on(apply);
    for changed in [consumer("totals"), projection.into()] {
        let refused = within(changed.start(new_transport(&db).source())).await;
        let Err(ConsumerError::InvalidConfig(problem)) = &refused else { panic!("{refused:?}") };
        assert!(problem.contains("cannot change"), "{problem}");
    }
}
