//! Events for which a consumer has no handler.

use std::time::Duration;

use outbox_runtime::{
    __private::test_hooks::advance_clock,
    Consumer, Delivery, HandlerError, Projection, Tx,
    admin::{
        self, ConsumerProgress, Consumption,
        erasure::{self, EraseOptions, ErasureState},
        repair::{Change, EventRepair, Target},
        verify::{Action, EventState, Verdict},
    },
    consumer::{ConsumerBuilder, permanent},
    event::Erased,
    transport::StartFrom,
};
use outbox_test_support::{
    RETRY, TestDb,
    consumer::{run_and_stop, run_parked, shop::publish},
    database_transport::{enable_fanout, publish_to_feed, until_read},
    projection::{
        Activity, Joined, apply, catch_up, caught_up, create_model, join, model, order, rebuild, start, totals,
        until_progress, visit,
    },
    verify::{resolve, verification, verify},
};
use sea_orm::ConnectionTrait as _;
use uuid::Uuid;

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
    [
        db.rows("outbox_consumer_processed").await,
        db.rows("outbox_consumer_positions").await,
        db.rows("outbox_consumer_parked").await,
    ]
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

#[databases(extended(sqlite, postgres, mariadb))]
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
    assert_eq!(db.count("SELECT count(*) FROM outbox_consumer_parked WHERE reason = 'gap'").await, 0);

    advance_clock(&db.conn, HOUR).await.unwrap();
    let new = start(&db, new_release(&db)).await;
    db.until("SELECT count(*) FROM outbox_consumer_parked", 0).await;
    new.stop().await.unwrap();
    assert_eq!(model(&db).await, (USERS, 3 * USERS));
    assert_verifies(&db, Verdict::Lost, &[(EventState::Unhandled, USERS.unsigned_abs())]).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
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
    db.until("SELECT count(*) FROM outbox_consumer_parked", 0).await;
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

    let all =
        "SELECT count(DISTINCT p.xmin::text) FROM outbox_consumer_processed p JOIN outbox_events e USING (event_id)";
    let unhandled = db.count(&format!("{all} WHERE e.event_type = 'user.visited'")).await;
    assert!(unhandled <= 25, "{unhandled} transactions");
    assert_eq!(db.count(all).await, unhandled + 10);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn second_catch_up_does_not_run_an_added_handler_on_earlier_events(db: TestDb) {
    start_and_seed(&db, old_release(&db), 2).await.stop().await.unwrap();
    catch_up(&db, new_release(&db)).await;
    admin::unstable::unsubscribe(&db.conn, "billing", RETRY).await.unwrap();
    order(&db, 1..=1).await;
    publish_to_feed(&db).await;
    let running = start(&db, new_release(&db).batch_size(8)).await;
    caught_up(&running).await;
    running.stop().await.unwrap();
    assert_eq!(model(&db).await, (2, 1));
}

/// Records the number of each erasure.
async fn forget(_: Erased, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    let sequence = delivery.aggregate_sequence();
    tx.execute_unprepared(&format!("INSERT INTO forgotten VALUES ('{sequence}')")).await?;
    Ok(())
}

async fn forgotten(db: &TestDb) -> Vec<String> {
    db.texts("SELECT seq FROM forgotten ORDER BY seq").await
}

/// Like [`start_and_seed`] for three users, but also creates the table of [`forget`] and stops the consumer.
async fn seed_for_erasures<K: 'static>(db: &TestDb, consumer: ConsumerBuilder<K>) {
    db.run("CREATE TABLE forgotten (seq varchar(10))").await;
    start_and_seed(db, consumer, 3).await.stop().await.unwrap();
}

/// Returns the ID of the marker.
async fn erase_buy(db: &TestDb, id: &str) -> Uuid {
    let options = EraseOptions { partial: false, force: true, dry_run: false };
    erasure::erase(&db.conn, "buy", id, RETRY, options).await.unwrap().markers[0]
}

/// Returns the state of the first erasure of `buy` 1.
async fn erasure_state(db: &TestDb) -> Option<ErasureState> {
    let inboxes = [db.conn.clone()];
    erasure::history(&db.conn, "buy", "1", None, &inboxes).await.unwrap()[0].consumers[0].state
}

async fn read_feed<K: 'static>(db: &TestDb, consumer: ConsumerBuilder<K>) {
    let running = start(db, consumer).await;
    until_read(db).await;
    running.stop().await.unwrap();
}

/// Appends the numbers 2 to 5 of `buy` 1: an erasure, an order, another erasure and another order.
async fn erase_twice(db: &TestDb) -> [Uuid; 2] {
    let first = erase_buy(db, "1").await;
    order(db, 1..=1).await;
    let second = erase_buy(db, "1").await;
    order(db, 1..=1).await;
    [first, second]
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn erasures_of_a_filtered_aggregate_are_applied_without_its_other_events(db: TestDb) {
    seed_for_erasures(&db, old_release(&db).on(forget)).await;
    assert_eq!(inbox(&db).await, [3, 3, 0]);
    erase_twice(&db).await;
    // This marker is the first event of its sequence.
    erase_buy(&db, "9").await;
    order(&db, 2..=9).await;
    assert_eq!(erasure_state(&db).await, Some(ErasureState::NotReceived));

    read_feed(&db, old_release(&db).on(forget)).await;
    assert_eq!(forgotten(&db).await, ["1", "2", "4"]);
    assert_eq!(inbox(&db).await, [6, 5, 0]);
    assert_eq!(erasure_state(&db).await, Some(ErasureState::Erasing));
    assert_verifies(&db, Verdict::Complete, &[]).await;

    // A later release joins both erased sequences without a gap.
    order(&db, 1..=9).await;
    erase_buy(&db, "1").await;
    order(&db, 1..=1).await;
    read_feed(&db, new_release(&db).on(forget)).await;
    assert_eq!(forgotten(&db).await, ["1", "2", "4", "7"]);
    assert_eq!((model(&db).await, inbox(&db).await), ((3, 4), [17, 12, 0]));
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn release_without_the_handler_parks_filtered_erasures(db: TestDb) {
    seed_for_erasures(&db, old_release(&db).on(forget)).await;
    erase_twice(&db).await;
    read_feed(&db, old_release(&db)).await;
    assert_eq!(inbox(&db).await, [3, 4, 2]);
    assert_eq!(erasure_state(&db).await, Some(ErasureState::Parked));

    advance_clock(&db.conn, HOUR).await.unwrap();
    order(&db, 1..=1).await;
    let running = start(&db, new_release(&db).on(forget)).await;
    until_read(&db).await;
    db.until("SELECT count(*) FROM outbox_consumer_parked", 0).await;
    running.stop().await.unwrap();
    assert_eq!(forgotten(&db).await, ["2", "4"]);
    assert_eq!(model(&db).await, (3, 1));
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn filtered_erasure_halts_a_projection_and_its_skip_survives_rebuilds(db: TestDb) {
    let users = || Projection::builder(db.conn.clone(), "totals").table("totals").table("forgotten").on(add_user);
    seed_for_erasures(&db, users().on(forget)).await;
    erase_buy(&db, "9").await;
    read_feed(&db, users().on(forget)).await;
    let [first, _] = erase_twice(&db).await;
    let running = start(&db, users().on(async |_: Erased, _: Delivery, _: &Tx| Err(permanent("wrong table")))).await;
    until_progress(&db, |progress| matches!(progress, ConsumerProgress::Halted { .. })).await;
    running.stop().await.unwrap();
    let findings = admin::unstable::examine(&db.conn).await.unwrap();
    assert!(findings.iter().any(|finding| finding.found.contains("2 erasures behind it")), "{findings:?}");

    EventRepair::new(Target::Consumer("totals"), first, Change::Skip).apply(&db.conn, RETRY).await.unwrap();
    read_feed(&db, users().on(forget)).await;
    assert_eq!(inbox(&db).await, [6, 5, 0]);
    assert_eq!(rebuild(&db, users().on(forget)).await.unwrap().skipped, [first]);
    assert_eq!(forgotten(&db).await, ["1", "4"]);
    assert_eq!(inbox(&db).await, [6, 5, 0]);

    rebuild(&db, totals(&db.conn).table("forgotten").on(forget)).await.unwrap();
    assert_eq!(forgotten(&db).await, ["1", "4"]);
    assert_eq!((model(&db).await, inbox(&db).await), ((3, 5), [11, 7, 0]));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn second_catch_up_applies_only_the_erasures_from_before_an_aggregate_was_added(db: TestDb) {
    seed_for_erasures(&db, old_release(&db).on(forget)).await;
    admin::unstable::unsubscribe(&db.conn, "billing", RETRY).await.unwrap();
    erase_twice(&db).await;
    publish_to_feed(&db).await;
    advance_clock(&db.conn, Duration::from_secs(1)).await.unwrap();
    catch_up(&db, new_release(&db).on(forget)).await;
    assert_eq!(forgotten(&db).await, ["2", "4"]);
    assert_eq!((model(&db).await, db.rows("outbox_consumer_parked").await), ((3, 0), 0));
}

/// Switches a consumer that handles erasures and filters out `buy` to a broker.
async fn switch_with_erasure_handler(db: &TestDb) {
    seed_for_erasures(db, old_release(db).on(forget)).await;
    enable_fanout(db).await;
    join(db, 4..=4).await;
    run_and_stop(old_release(db).on(forget), &publish(db).await).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn overtaken_erasures_of_an_added_aggregate_are_applied_once(db: TestDb) {
    switch_with_erasure_handler(&db).await;
    erase_twice(&db).await;
    order(&db, 1..=1).await;
    let events = publish(&db).await;
    run_and_stop(new_release(&db).on(forget), &[3, 2, 0, 2, 4].map(|index| events[index].clone())).await;
    assert_eq!(forgotten(&db).await, ["2", "4"]);
    assert_eq!((model(&db).await, db.rows("outbox_consumer_parked").await), ((4, 2), 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn originals_that_arrive_after_a_filtered_erasure_are_dropped(db: TestDb) {
    switch_with_erasure_handler(&db).await;
    order(&db, 4..=4).await;
    order(&db, 4..=4).await;
    let originals = publish(&db).await;
    erase_buy(&db, "4").await;
    run_and_stop(old_release(&db).on(forget), &publish(&db).await).await;
    for size in [1, 8] {
        run_and_stop(new_release(&db).on(forget).batch_size(size), &originals).await;
        assert_eq!(model(&db).await, (4, 0));
    }
    order(&db, 4..=4).await;
    run_and_stop(new_release(&db).on(forget), &publish(&db).await).await;
    assert_eq!((model(&db).await, db.rows("outbox_consumer_parked").await), ((4, 1), 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn lost_erasure_of_a_filtered_aggregate_is_reported_and_repaired(db: TestDb) {
    switch_with_erasure_handler(&db).await;
    erase_buy(&db, "1").await;
    order(&db, 1..=1).await;
    publish(&db).await;
    assert_verifies(&db, Verdict::Lost, &[(EventState::Missing, 1)]).await;
    assert_eq!(resolve(&verification(&db).outbox(db.conn.clone()), Action::Repair).await.1, 1);
    run_parked(&db, old_release(&db).on(forget)).await;

    erase_buy(&db, "1").await;
    run_and_stop(old_release(&db).on(forget), &publish(&db).await).await;
    assert_eq!(forgotten(&db).await, ["2", "4"]);
    assert_verifies(&db, Verdict::Complete, &[]).await;
}
