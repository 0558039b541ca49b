//! Events for which a consumer has no handler.

use std::time::Duration;

use outbox_runtime::{
    __private::test_hooks::advance_clock,
    Consumer, Delivery, HandlerError, Projection, Tx,
    admin::{
        self, ConsumerProgress, Consumption,
        verify::{Action, EventState, Verdict},
    },
    consumer::ConsumerBuilder,
    transport::StartFrom,
};
use outbox_test_support::{
    RETRY, TestDb,
    bus::{enable_fanout, publish_to_feed, until_read},
    consumer::{run_and_stop, shop::publish},
    projection::{
        Activity, Joined, apply, catch_up, caught_up, create_model, join, model, order, rebuild, start, totals,
        until_progress, visit,
    },
    verify::{resolve, verification, verify},
};

const HOUR: Duration = Duration::from_hours(1);

async fn add_user(event: Joined, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    apply(Activity::Joined(event), delivery, tx).await
}

fn builder(db: &TestDb) -> ConsumerBuilder {
    Consumer::builder(db.conn.clone(), "billing").start_from(StartFrom::Beginning)
}

/// Reads `user` and filters out `buy`.
fn old_release(db: &TestDb) -> ConsumerBuilder {
    builder(db).on(add_user)
}

/// Reads both aggregates.
fn new_release(db: &TestDb) -> ConsumerBuilder {
    builder(db).on(apply)
}

/// Starts a consumer, and waits until it has read that `users` users have joined and ordered once each.
async fn start_and_seed<K: 'static>(db: &TestDb, consumer: ConsumerBuilder<K>, users: i64) -> Consumer {
    create_model(db).await;
    let running = start(db, consumer).await;
    caught_up(&running).await;
    join(db, 1..=users).await;
    order(db, 1..=users).await;
    until_read(db).await;
    running
}

/// Returns the numbers of processed events, positions and parked events.
async fn inbox(db: &TestDb) -> [i64; 3] {
    [db.rows("consumer_processed").await, db.rows("consumer_positions").await, db.rows("consumer_parked").await]
}

async fn assert_verifies(db: &TestDb, verdict: Verdict, events: &[(EventState, u64)]) {
    let report = verify(db).await;
    assert_eq!(report.verdict(), verdict, "{report:?}");
    assert_eq!(report.events.into_iter().collect::<Vec<_>>(), events);
}

/// Returns the state of the only event that matches `condition`.
async fn consumption(db: &TestDb, condition: &str) -> Consumption {
    let ids = db.texts(&format!("SELECT CAST(event_id AS text) FROM outbox_events WHERE {condition}")).await;
    admin::wait_for_consumer(&db.conn, "billing", ids[0].parse().unwrap(), Duration::ZERO).await.unwrap()
}

#[databases(sqlite, postgres, mariadb)]
async fn filtered_aggregate_leaves_no_inbox_rows_and_is_not_missing(db: TestDb) {
    start_and_seed(&db, old_release(&db), 1).await.stop().await.unwrap();
    assert_eq!(inbox(&db).await, [1, 1, 0]);
    assert_verifies(&db, Verdict::Complete, &[]).await;
    assert_eq!(consumption(&db, "event_type = 'buy.ordered'").await, Consumption::Unhandled);
    visit(&db, 1..=1).await;
    assert_eq!(consumption(&db, "event_type = 'user.visited'").await, Consumption::TimedOut);
}

#[databases(sqlite, postgres, mariadb)]
async fn rollout_and_rollback_miss_no_event_of_an_added_aggregate(db: TestDb) {
    const USERS: i64 = 16;
    let old = start_and_seed(&db, old_release(&db), USERS).await;
    let new = start(&db, new_release(&db)).await;
    order(&db, 1..=USERS).await;
    until_read(&db).await;
    // After the rollback, the old instance receives every event.
    new.stop().await.unwrap();
    order(&db, 1..=USERS).await;
    until_read(&db).await;
    old.stop().await.unwrap();
    // A restart of the old release must not remove the aggregate.
    let old = start(&db, old_release(&db)).await;
    order(&db, 1..=USERS).await;
    until_read(&db).await;
    old.stop().await.unwrap();
    assert_eq!(db.count("SELECT count(*) FROM consumer_parked WHERE reason = 'gap'").await, 0);

    advance_clock(&db.conn, HOUR).await.unwrap();
    let new = start(&db, new_release(&db)).await;
    db.until("SELECT count(*) FROM consumer_parked", 0).await;
    new.stop().await.unwrap();
    assert_eq!(model(&db).await, (USERS, 3 * USERS));
    assert_verifies(&db, Verdict::Lost, &[(EventState::Unhandled, USERS.unsigned_abs())]).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn filtered_and_lost_events_of_an_added_aggregate_are_reported_and_run(db: TestDb) {
    start_and_seed(&db, old_release(&db), 2).await.stop().await.unwrap();
    catch_up(&db, new_release(&db)).await;
    assert_verifies(&db, Verdict::Lost, &[(EventState::Unhandled, 2)]).await;

    advance_clock(&db.conn, Duration::from_secs(1)).await.unwrap();
    order(&db, 1..=2).await;
    db.run("DELETE FROM outbox_pending").await;
    let running = start(&db, new_release(&db)).await;
    order(&db, 1..=1).await;
    until_read(&db).await;
    running.stop().await.unwrap();
    advance_clock(&db.conn, HOUR).await.unwrap();
    let events = [(EventState::Missing, 1), (EventState::Unhandled, 3)];
    assert_verifies(&db, Verdict::Lost, &events).await;

    let check = verification(&db).outbox(db.conn.clone()).since(chrono::DateTime::UNIX_EPOCH);
    assert_eq!(resolve(&check, Action::RunUnhandled).await.1, 3);
    assert_eq!(resolve(&check, Action::Repair).await.1, 1);
    let running = start(&db, new_release(&db)).await;
    db.until("SELECT count(*) FROM consumer_parked", 0).await;
    running.stop().await.unwrap();
    assert_eq!(model(&db).await, (2, 5));
    assert_verifies(&db, Verdict::Complete, &[]).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn handled_type_of_an_unlisted_aggregate_is_applied(db: TestDb) {
    let consumer = || old_release(&db).aggregates(["user"]);
    start_and_seed(&db, consumer(), 1).await.stop().await.unwrap();
    // In another program, `buy` also emits the handled type.
    order(&db, 1..=1).await;
    db.run("UPDATE outbox_events SET event_type = 'user.joined' WHERE aggregate_sequence = 2").await;
    order(&db, 1..=1).await;
    assert_eq!(consumption(&db, "aggregate_sequence = 2").await, Consumption::TimedOut);

    let running = start(&db, consumer()).await;
    until_read(&db).await;
    running.stop().await.unwrap();
    assert_eq!((model(&db).await, inbox(&db).await), ((2, 0), [3, 2, 0]));
    assert_verifies(&db, Verdict::Complete, &[]).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rebuild_reads_the_filtered_events_of_an_added_aggregate(db: TestDb) {
    let users = Projection::builder(db.conn.clone(), "totals").table("totals").on(add_user);
    start_and_seed(&db, users, 2).await.stop().await.unwrap();
    assert_eq!(inbox(&db).await, [2, 2, 0]);
    let running = start(&db, totals(&db.conn)).await;
    order(&db, 1..=1).await;
    until_read(&db).await;
    until_progress(&db, |progress| matches!(progress, ConsumerProgress::NeedsRebuild { .. })).await;
    running.stop().await.unwrap();
    assert_eq!(model(&db).await, (2, 1));

    rebuild(&db, totals(&db.conn)).await.unwrap();
    catch_up(&db, totals(&db.conn)).await;
    assert_eq!((model(&db).await, inbox(&db).await), ((2, 3), [5, 4, 0]));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn aggregate_stays_filtered_after_a_switch_to_a_broker(db: TestDb) {
    start_and_seed(&db, old_release(&db), 1).await.stop().await.unwrap();
    enable_fanout(&db).await;
    join(&db, 2..=2).await;
    order(&db, 1..=2).await;
    run_and_stop(old_release(&db), &publish(&db).await).await;
    assert_eq!((model(&db).await, inbox(&db).await), ((2, 0), [2, 2, 0]));
    assert_verifies(&db, Verdict::Complete, &[]).await;
}

#[databases(postgres)]
async fn only_unhandled_events_share_transactions_by_default(db: TestDb) {
    create_model(&db).await;
    catch_up(&db, old_release(&db)).await;
    visit(&db, 1..=100).await;
    join(&db, 96..=105).await;
    let running = start(&db, old_release(&db)).await;
    until_read(&db).await;
    running.stop().await.unwrap();
    assert_eq!(inbox(&db).await, [110, 105, 0]);

    let all = "SELECT count(DISTINCT p.xmin::text) FROM consumer_processed p JOIN outbox_events e USING (event_id)";
    let unhandled = db.count(&format!("{all} WHERE e.event_type = 'user.visited'")).await;
    assert!(unhandled <= 25, "{unhandled} transactions");
    assert_eq!(db.count(all).await, unhandled + 10);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn second_catch_up_does_not_run_an_added_handler_on_earlier_events(db: TestDb) {
    start_and_seed(&db, old_release(&db), 2).await.stop().await.unwrap();
    catch_up(&db, new_release(&db)).await;
    admin::unsubscribe(&db.conn, "billing", RETRY).await.unwrap();
    order(&db, 1..=1).await;
    publish_to_feed(&db).await;
    let running = start(&db, new_release(&db).batch_size(8)).await;
    caught_up(&running).await;
    running.stop().await.unwrap();
    assert_eq!(model(&db).await, (2, 1));
}
