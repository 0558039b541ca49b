//! Finding, running and dismissing the events that a consumer has left unhandled or skipped.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use chrono::{DateTime, Utc};
use outbox_runtime::{
    __private::test_hooks::advance_clock,
    Consumer, Delivery, HandlerError, Projection, RetryPolicy, Tx,
    admin::{
        self, AdminError,
        repair::{Change, EventRepair, Target},
        verify::{Action, Verdict, Verify},
    },
    consumer::{ConsumerBuilder, effects::Effects},
};
use outbox_test_support::{
    TestDb, assert_error,
    consumer::{
        Broker, effects, last_sequence, run_and_stop, run_parked,
        shop::{book, publish, raise, shop},
    },
    fixtures::order::{OrderPlaced, OrderRaised},
    projection::rebuild_on,
    verify::{AUDIT, assert_report, resolve, verification, verify},
    wait::within,
};

const HOUR: Duration = Duration::from_hours(1);

/// Has no handler for `order.raised`.
fn old_release(db: &TestDb) -> ConsumerBuilder {
    Consumer::builder(db.conn.clone(), "billing").on(async |_: OrderPlaced, _: Delivery, _: &Tx| Ok(()))
}

fn new_release(db: &TestDb) -> ConsumerBuilder {
    Consumer::builder(db.conn.clone(), "billing").on(book)
}

fn since(db: &TestDb, time: DateTime<Utc>) -> Verify {
    verification(db).outbox(db.conn.clone()).since(time)
}

async fn run_unhandled(db: &TestDb) -> u64 {
    resolve(&since(db, DateTime::UNIX_EPOCH), Action::RunUnhandled).await.1
}

#[databases(sqlite, postgres, mariadb)]
async fn events_that_preceded_their_handler_run_once_with_their_effects(db: TestDb) {
    let (ids, live) = shop(&db, 2, 3).await;
    run_and_stop(old_release(&db), &live).await;
    assert_report(&verify(&db).await, Verdict::Complete, &[]);

    let calls = Arc::new(AtomicUsize::new(0));
    let consumer = || {
        let calls = Arc::clone(&calls);
        new_release(&db).effects(async move |_: OrderRaised, _: Delivery, effects: Effects| {
            effects.idempotent("mail", async |_| Ok(calls.fetch_add(1, Ordering::Relaxed))).await?;
            Ok(())
        })
    };
    // A redelivery does not run them.
    run_and_stop(consumer(), &live).await;
    let report = verify(&db).await;
    assert_report(&report, Verdict::Lost, &["4 unhandled"]);
    assert_eq!((report.affected(Action::RunUnhandled), report.affected(Action::Repair)), (4, 0));
    let refused = verification(&db).outbox(db.conn.clone()).resolve(&report, Action::RunUnhandled, AUDIT).await;
    assert_error!(refused, Err(AdminError::Invalid), "without a start time");

    assert_eq!(run_unhandled(&db).await, 4);
    assert_report(&verify(&db).await, Verdict::Unknown, &["4 pending"]);
    run_parked(&db, consumer()).await;
    assert_eq!(since(&db, DateTime::UNIX_EPOCH).resolve(&report, Action::RunUnhandled, AUDIT).await.unwrap(), 0);
    for id in ids {
        assert_eq!(effects(&db.conn, &id.to_string()).await, [2, 3]);
    }
    assert_eq!(calls.load(Ordering::Relaxed), 4);
    assert_report(&verify(&db).await, Verdict::Complete, &[]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn events_before_the_start_time_are_reported_until_dismissed(db: TestDb) {
    let (ids, mut live) = shop(&db, 1, 3).await;
    advance_clock(&db.conn, 2 * HOUR).await.unwrap();
    raise(&db.conn, ids[0], 1).await;
    live.extend(publish(&db).await);
    run_and_stop(old_release(&db), &live).await;
    run_and_stop(new_release(&db), &live[..1]).await;
    assert_eq!(resolve(&since(&db, Utc::now() - HOUR), Action::RunUnhandled).await.1, 1);
    run_parked(&db, new_release(&db)).await;

    // An event that has left the log can still be dismissed.
    db.run("DELETE FROM outbox_events WHERE aggregate_sequence < 3").await;
    let (report, dismissed) = resolve(&verification(&db).outbox(db.conn.clone()), Action::Dismiss).await;
    assert_report(&report, Verdict::Lost, &["2 unhandled"]);
    assert_eq!((report.affected(Action::RunUnhandled), dismissed, run_unhandled(&db).await), (1, 2, 0));
    assert_report(&verify(&db).await, Verdict::Complete, &[]);
    assert_eq!(effects(&db.conn, &ids[0].to_string()).await, [4]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn release_without_a_handler_hides_no_event(db: TestDb) {
    let (ids, live) = shop(&db, 1, 3).await;
    run_and_stop(new_release(&db), &live[..1]).await;
    run_and_stop(old_release(&db), &live[1..]).await;
    assert_report(&verify(&db).await, Verdict::Unknown, &["2 pending"]);

    admin::unstable::drop_event_type(&db.conn, "billing", "order.raised", AUDIT).await.unwrap();
    run_parked(&db, old_release(&db)).await;
    assert_report(&verify(&db).await, Verdict::Complete, &[]);
    run_and_stop(new_release(&db), &live[..1]).await;
    assert_report(&verify(&db).await, Verdict::Lost, &["2 unhandled"]);
    assert_eq!(run_unhandled(&db).await, 2);
    run_parked(&db, new_release(&db)).await;
    assert_eq!(effects(&db.conn, &ids[0].to_string()).await, [1, 2, 3]);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn old_replica_leaves_a_late_event_to_a_new_one(db: TestDb) {
    let (ids, live) = shop(&db, 1, 2).await;
    run_and_stop(old_release(&db), &live).await;
    let (_broker, source) = Broker::new();
    let old = within(old_release(&db).start(source)).await.unwrap();
    run_and_stop(new_release(&db), &live[..1]).await;
    assert_eq!(run_unhandled(&db).await, 1);
    db.until("SELECT count(*) FROM outbox_consumer_parked WHERE reason = 'newer_version'", 1).await;
    within(old.stop()).await.unwrap();
    assert_report(&verify(&db).await, Verdict::Unknown, &["1 pending"]);

    advance_clock(&db.conn, HOUR).await.unwrap();
    run_parked(&db, new_release(&db)).await;
    assert_eq!(effects(&db.conn, &ids[0].to_string()).await, [2]);
    assert_report(&verify(&db).await, Verdict::Complete, &[]);
}

async fn reject(_: OrderRaised, _: Delivery, _: &Tx) -> Result<(), HandlerError> {
    anyhow::bail!("unlucky")
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn skipped_event_is_counted_and_can_run_out_of_order(db: TestDb) {
    let (ids, live) = shop(&db, 1, 3).await;
    run_and_stop(old_release(&db).on(reject).retries(RetryPolicy::default().max_attempts(1)), &live).await;
    let skipped = live[1].context.event_id;
    EventRepair::new(Target::Consumer("billing"), skipped, Change::Skip).apply(&db.conn, AUDIT).await.unwrap();
    run_parked(&db, new_release(&db)).await;
    assert_report(&verify(&db).await, Verdict::Lost, &["1 skipped"]);

    assert_eq!(run_unhandled(&db).await, 1);
    run_parked(&db, new_release(&db)).await;
    let id = ids[0].to_string();
    assert_eq!((effects(&db.conn, &id).await, last_sequence(&db.conn, &id).await), (vec![3, 2], Some(3)));
    assert_report(&verify(&db).await, Verdict::Complete, &[]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn projection_must_rebuild_instead(db: TestDb) {
    let (_, live) = shop(&db, 1, 2).await;
    let projection = || Projection::builder(db.conn.clone(), "billing").table("ledger").order_by_aggregate();
    run_and_stop(projection().on(async |_: OrderPlaced, _: Delivery, _: &Tx| Ok(())).into(), &live).await;
    run_and_stop(projection().on(book).into(), &live[..1]).await;
    let report = verify(&db).await;
    assert_eq!((report.verdict(), report.is_projection), (Verdict::Lost, true), "{report:?}");
    let refused = since(&db, DateTime::UNIX_EPOCH).resolve(&report, Action::RunUnhandled, AUDIT).await;
    assert_error!(refused, Err(AdminError::Refused), "missing or unhandled events");
    assert_eq!(db.rows("outbox_consumer_parked").await, 0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rebuild_clears_a_stored_loss(db: TestDb) {
    let (_, live) = shop(&db, 1, 2).await;
    let projection = || {
        let builder = Projection::builder(db.conn.clone(), "billing")
            .table("ledger")
            .order_by_aggregate()
            .outbox(db.conn.clone());
        builder.on(async |_: OrderPlaced, _: Delivery, _: &Tx| Ok(()))
    };
    run_and_stop(projection().into(), &live).await;
    db.run("UPDATE outbox_consumer_processed SET unhandled_type = 'order.placed'").await;
    assert_eq!(verify(&db).await.verdict(), Verdict::Lost);
    assert!(admin::consumer_health(&db.conn).await.unwrap()[0].verification.is_some());

    let (_broker, source) = Broker::new();
    let omitted = rebuild_on(&db.conn, projection(), source, |rebuild| rebuild).await.unwrap().omitted;
    assert!(omitted.is_empty());
    assert_eq!(admin::consumer_health(&db.conn).await.unwrap()[0].verification, None);
}
