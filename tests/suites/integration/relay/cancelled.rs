//! Cancelling, rescheduling and releasing scheduled events.

use std::time::Duration;

use chrono::{DateTime, Utc};
use outbox_runtime::{
    Consumer, Tx,
    admin::{
        AdminError, events,
        repair::{self, Audit, Change, Target},
    },
    aggregate::{Schedule as _, ScheduleOutcome, TxPolicy},
    event::SKIPPED_EVENT,
    replay::{Replay, Selection},
    testing::advance_clock,
    transact,
};
use uuid::Uuid;

use super::{long_lease_relay, save_orders};
use crate::{
    consumer::{
        fixture::{effects, last_sequence, make_ledger, within},
        shop::{book, unbook},
    },
    fixtures,
    fixtures::order::{Order, OrderPlaced, OrderRaised},
    support::{
        Failed, Kind, TestDb,
        publisher::{Gated, Recorder},
    },
};

const AUDIT: Audit<'static> = Audit::new("ada", "the customer called");
const HELD: &str = "SELECT count(*) FROM outbox_holds WHERE state = 'scheduled'";
const YEAR: Duration = Duration::from_hours(365 * 24);
const CANCELLED: [&str; 3] = ["order.placed", SKIPPED_EVENT, "order.raised"];
const PUBLISHED: [&str; 3] = ["order.placed", "order.raised", "order.raised"];

/// Saves an order with three events, the second of which is scheduled. Returns the IDs of the order and that event.
pub async fn save_scheduled(db: &TestDb, at: DateTime<Utc>) -> (Uuid, Uuid) {
    let mut order = Order::place(0);
    order.emit_at(at, OrderRaised { by_cents: 2 });
    order.raise(3);
    let saved = order.save(&db.conn).await.unwrap();
    (saved.id, saved.events[1].event_id)
}

async fn cancel(db: &TestDb, event_id: Uuid) -> ScheduleOutcome {
    let cancelled = transact(&db.conn, TxPolicy::default(), async |tx: &Tx| {
        Ok::<_, Failed>(Order::cancel_scheduled(tx, event_id).await?)
    });
    cancelled.await.unwrap()
}

async fn reschedule(db: &TestDb, event_id: Uuid, at: DateTime<Utc>) -> ScheduleOutcome {
    let moved = transact(&db.conn, TxPolicy::default(), async |tx: &Tx| {
        Ok::<_, Failed>(Order::reschedule(tx, event_id, at).await?)
    });
    moved.await.unwrap()
}

/// Makes relays poll their holds now, instead of within three seconds.
async fn wake(db: &TestDb) {
    advance_clock(&db.conn, Duration::ZERO).await.unwrap();
}

fn types(recorder: &Recorder, order: Uuid) -> Vec<String> {
    let events = recorder.log().into_iter().filter(|event| event.context.aggregate_id == order.to_string());
    events.map(|event| event.event_type).collect()
}

#[databases(sqlite, postgres, mariadb)]
async fn cancelled_event_unblocks_its_aggregate_and_stays_cancelled_in_a_rebuild(db: TestDb) {
    fixtures::create_tables(&db).await;
    make_ledger(&db.conn).await;
    let (order, event_id) = save_scheduled(&db, Utc::now() + YEAR).await;
    let recorder = Recorder::new();
    let relay = long_lease_relay(&db.conn, recorder.clone()).start().await.unwrap();
    db.until(HELD, 1).await;

    let rolled_back = transact(&db.conn, TxPolicy::default(), async |tx: &Tx| {
        let found = Order::scheduled_events(tx, order).await?;
        assert_eq!(found.iter().map(|event| event.event_id).collect::<Vec<_>>(), [event_id]);
        assert!(found[0].is::<OrderRaised>() && !found[0].is::<OrderPlaced>());
        assert_eq!(Order::cancel_scheduled(tx, event_id).await?, ScheduleOutcome::Changed);
        Err::<(), _>(Failed::OnPurpose)
    });
    assert!(matches!(rolled_back.await, Err(Failed::OnPurpose)));
    assert!(events::scheduled_for(&db.conn, event_id).await.unwrap().is_some());
    assert_eq!(db.rows("outbox_repairs").await, 0);

    assert_eq!(cancel(&db, event_id).await, ScheduleOutcome::Changed);
    assert_eq!(cancel(&db, event_id).await, ScheduleOutcome::NotScheduled);
    assert_eq!(reschedule(&db, event_id, Utc::now() + YEAR).await, ScheduleOutcome::NotScheduled);
    wake(&db).await;
    db.until("SELECT count(*) FROM outbox_pending", 0).await;
    relay.stop().await.unwrap();
    assert_eq!(types(&recorder, order), CANCELLED);
    assert_eq!(recorder.sequences(&order.to_string()), [1, 2, 3]);

    let consumer = Consumer::builder(db.conn.clone(), "billing").on(book);
    within(Replay::rebuild(db.conn.clone(), Selection::all(), consumer, unbook).run()).await.unwrap();
    assert_eq!(effects(&db.conn, &order.to_string()).await, [1, 3]);
    assert_eq!(last_sequence(&db.conn, &order.to_string()).await, Some(3));
}

/// The scheduled events are due and have no holds, because their predecessors are still being published.
#[databases(sqlite, postgres, mariadb)]
async fn change_wins_over_a_buffered_copy(db: TestDb) {
    fixtures::create_tables(&db).await;
    let past = Utc::now() - Duration::from_hours(1);
    let (cancelled, first) = save_scheduled(&db, past).await;
    let (postponed, second) = save_scheduled(&db, past).await;
    let publisher = Gated::new();
    let relay = long_lease_relay(&db.conn, publisher.clone()).start().await.unwrap();
    within(publisher.wait_for_arrivals(2)).await;
    assert_eq!(cancel(&db, first).await, ScheduleOutcome::Changed);
    assert_eq!(reschedule(&db, second, Utc::now() + YEAR).await, ScheduleOutcome::Changed);
    publisher.let_through(100);
    db.until("SELECT count(*) FROM outbox_pending WHERE NOT held", 0).await;
    db.until("SELECT count(*) FROM outbox_pending", 2).await;
    assert_eq!(types(&publisher.recorder, cancelled), CANCELLED);
    assert_eq!(types(&publisher.recorder, postponed), ["order.placed"]);

    assert_eq!(reschedule(&db, second, past).await, ScheduleOutcome::Changed);
    wake(&db).await;
    db.until("SELECT count(*) FROM outbox_pending", 0).await;
    relay.stop().await.unwrap();
    assert_eq!(types(&publisher.recorder, postponed), PUBLISHED);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn publication_in_flight_wins_over_a_change(db: TestDb) {
    fixtures::create_tables(&db).await;
    let (order, event_id) = save_scheduled(&db, Utc::now() - Duration::from_hours(1)).await;
    let publisher = Gated::new();
    publisher.let_through(1);
    let relay = long_lease_relay(&db.conn, publisher.clone()).start().await.unwrap();
    within(publisher.wait_for_arrivals(2)).await;
    assert_eq!(cancel(&db, event_id).await, ScheduleOutcome::NotScheduled);
    assert_eq!(reschedule(&db, event_id, Utc::now() + YEAR).await, ScheduleOutcome::NotScheduled);
    let result = repair::apply(&db.conn, Target::Outbox, event_id, None, Change::Cancel, AUDIT).await;
    assert!(matches!(result, Err(AdminError::NotScheduled(_))), "{result:?}");
    publisher.let_through(100);
    db.until("SELECT count(*) FROM outbox_pending", 0).await;
    relay.stop().await.unwrap();
    assert_eq!(types(&publisher.recorder, order), PUBLISHED);
    assert_eq!(db.rows("outbox_audit").await, 0);
}

/// SQLite has one writer, so a relay cannot run during the transaction.
#[databases(postgres, mariadb)]
async fn open_cancellation_delays_only_its_own_due_event(db: TestDb) {
    fixtures::create_tables(&db).await;
    let (cancelled, event_id) = save_scheduled(&db, Utc::now() + YEAR).await;
    let (other, _) = save_scheduled(&db, Utc::now() + YEAR).await;
    let relay = long_lease_relay(&db.conn, Recorder::new()).start().await.unwrap();
    db.until(HELD, 2).await;
    db.until("SELECT count(*) FROM outbox_pending WHERE NOT held", 0).await;
    relay.stop().await.unwrap();
    advance_clock(&db.conn, YEAR * 2).await.unwrap();

    let recorder = Recorder::new();
    let started = transact(&db.conn, TxPolicy::default(), async |tx: &Tx| {
        assert_eq!(Order::cancel_scheduled(tx, event_id).await?, ScheduleOutcome::Changed);
        let relay = long_lease_relay(&db.conn, recorder.clone()).start().await.unwrap();
        recorder.wait_for(2).await;
        assert_eq!((types(&recorder, other).len(), types(&recorder, cancelled).len()), (2, 0));
        Ok::<_, Failed>(relay)
    });
    let relay = started.await.unwrap();
    wake(&db).await;
    db.until("SELECT count(*) FROM outbox_pending", 0).await;
    relay.stop().await.unwrap();
    assert_eq!(types(&recorder, cancelled), [SKIPPED_EVENT, "order.raised"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn operator_cancels_a_waiting_event_and_releases_the_head(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut order = Order::place(0);
    order.emit_at(Utc::now() + YEAR, OrderRaised { by_cents: 2 });
    order.emit_at(Utc::now() + YEAR, OrderRaised { by_cents: 3 });
    let saved = order.save(&db.conn).await.unwrap();
    let (head, waiting) = (saved.events[1].event_id, saved.events[2].event_id);
    let recorder = Recorder::new();
    let relay = long_lease_relay(&db.conn, recorder.clone()).start().await.unwrap();
    db.until(HELD, 1).await;

    repair::check(&db.conn, Target::Outbox, waiting, &Change::Cancel).await.unwrap();
    repair::apply(&db.conn, Target::Outbox, waiting, None, Change::Cancel, AUDIT).await.unwrap();
    let result = repair::apply(&db.conn, Target::Outbox, waiting, None, Change::Release, AUDIT).await;
    assert!(matches!(result, Err(AdminError::NotScheduled(_))), "{result:?}");
    save_orders(&db, 1, 1).await;
    recorder.wait_for(2).await;
    assert_eq!(types(&recorder, saved.id), ["order.placed"]);

    repair::apply(&db.conn, Target::Outbox, head, None, Change::Release, AUDIT).await.unwrap();
    db.until("SELECT count(*) FROM outbox_pending", 0).await;
    relay.stop().await.unwrap();
    assert_eq!(types(&recorder, saved.id), ["order.placed", "order.raised", SKIPPED_EVENT]);
    let audit = db.texts("SELECT kind FROM outbox_audit WHERE actor = 'ada' ORDER BY kind").await;
    assert_eq!(audit, ["cancel", "release"]);
}

/// The events have no holds yet, so the relay's first write of holds meets the locks of the transaction.
#[databases(postgres, mariadb)]
async fn open_change_does_not_delay_the_holds_of_other_aggregates(db: TestDb) {
    fixtures::create_tables(&db).await;
    let (cancelled, first) = save_scheduled(&db, Utc::now() + YEAR).await;
    let (postponed, second) = save_scheduled(&db, Utc::now() + YEAR).await;
    let (other, _) = save_scheduled(&db, Utc::now() - Duration::from_hours(1)).await;
    let recorder = Recorder::new();
    let started = transact(&db.conn, TxPolicy::default(), async |tx: &Tx| {
        assert_eq!(Order::cancel_scheduled(tx, first).await?, ScheduleOutcome::Changed);
        assert_eq!(Order::reschedule(tx, second, Utc::now() + YEAR * 2).await?, ScheduleOutcome::Changed);
        let relay = long_lease_relay(&db.conn, recorder.clone()).start().await.unwrap();
        recorder.wait_for(5).await;
        db.until(HELD, 2).await;
        assert_eq!(types(&recorder, other), PUBLISHED);
        Ok::<_, Failed>(relay)
    });
    let relay = started.await.unwrap();
    wake(&db).await;
    db.until("SELECT count(*) FROM outbox_pending", 2).await;
    // The remaining hold takes the new time, so the relay stops polling it.
    let is_exact = "SELECT count(*) FROM outbox_holds h
                    JOIN outbox_pending p ON p.event_id = h.event_id AND p.available_at = h.retry_at";
    db.until(is_exact, 1).await;
    relay.stop().await.unwrap();
    assert_eq!(types(&recorder, cancelled), CANCELLED);
    assert_eq!(types(&recorder, postponed), ["order.placed"]);
}

#[tokio::test]
async fn rescheduled_event_states_when_it_left_the_outbox() {
    let db = TestDb::new(Kind::Sqlite).await;
    fixtures::create_tables(&db).await;
    let (_, event_id) = save_scheduled(&db, Utc::now() - YEAR).await;
    let due = Utc::now();
    assert_eq!(reschedule(&db, event_id, due).await, ScheduleOutcome::Changed);
    let recorder = Recorder::new();
    let relay = long_lease_relay(&db.conn, recorder.clone()).start().await.unwrap();
    recorder.wait_for(3).await;
    relay.stop().await.unwrap();
    let stated: DateTime<Utc> = recorder.log()[1].context.headers["outbox-scheduled"].parse().unwrap();
    assert!(stated >= due, "a saga would take the event for one from {stated}");
}
