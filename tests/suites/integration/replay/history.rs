//! External effects and emitted events happen once, and never for history.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use outbox_runtime::{
    admin::repair::{self, Audit, Target},
    consumer::{GapAction, OrderPolicy},
    event::{REDELIVERY_HEADER, REPLAY_HEADER},
    prelude::*,
    replay::{Replay, ReplayError, Selection},
    transport::{ConsumerInfo, Incoming, Source, SourceError, StartFrom},
};
use sea_orm::{ConnectionTrait as _, TransactionSession as _, TransactionTrait as _};

use crate::{
    consumer::{
        fixture::{Broker, fast_retries, parked, until, within},
        shop::{Change, book, booked, bookings, expire_inbox, publish, shop, unbook},
    },
    fixtures::order::{Order, OrderPlaced},
    relay::save_orders,
    support::{ConsumerBuilderExt as _, Failed, TestDb, publisher::Recorder},
};

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "entry.made", version = 1)]
pub struct EntryMade {}

#[aggregate(name = "receipt", key = String, events(EntryMade))]
pub struct Receipt;

#[aggregate(name = "trolley", key = String, events(EntryMade))]
pub struct Trolley;

#[aggregate(name = "visitor", key = String, events(EntryMade))]
pub struct Visitor;

#[derive(Debug, EventSet)]
enum Entry {
    Made(EntryMade),
}

const RECEIPTS: &str = "SELECT count(*) FROM outbox_events WHERE aggregate_type = 'receipt'";
const QUARANTINED: &str = "SELECT count(*) FROM consumer_parked WHERE reason = 'quarantined'";
const PARKED: &str = "SELECT count(*) FROM consumer_parked";

/// The sequences of the events whose effects have run. The closure bypasses the journal, which would hide a repetition.
#[derive(Clone, Default)]
struct Mail(Arc<Mutex<Vec<i64>>>);

impl Mail {
    fn sent(&self) -> Vec<i64> {
        self.0.lock().unwrap().clone()
    }
}

/// Returns a consumer that sends a mail, books a ledger row and emits an event for each event.
fn billing(db: &TestDb, mail: &Mail) -> ConsumerBuilder {
    let mail = mail.clone();
    Consumer::builder(db.conn.clone(), "billing")
        .retries(fast_retries())
        .effects(async move |_: Change, delivery: Delivery, _: Effects| {
            mail.0.lock().unwrap().push(delivery.aggregate_sequence());
            Ok(())
        })
        .on(book)
        .on(async |_: Change, delivery: Delivery, tx: &Tx| {
            Receipt::append(tx, delivery.aggregate_id().to_owned(), EntryMade {}).await?;
            Ok(())
        })
}

fn start(consumer: ConsumerBuilder) -> Broker {
    let (broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker
}

async fn rebuild(db: &TestDb, consumer: ConsumerBuilder) {
    within(Replay::rebuild(db.conn.clone(), Selection::of("order"), consumer, unbook).run()).await.unwrap();
}

async fn apply_repair(db: &TestDb, event: &Envelope, change: repair::Change) {
    let (billing, audit) = (Target::Consumer("billing"), Audit::new("ada", "checked"));
    repair::apply(&db.conn, billing, event.context.event_id, None, change, audit).await.unwrap();
}

fn as_history(event: &Envelope) -> Envelope {
    let mut event = event.clone();
    event.context.headers.insert(REPLAY_HEADER.into(), "7".into());
    event
}

#[databases(sqlite, postgres, mariadb)]
async fn rebuild_runs_no_effects_for_events_that_predate_the_consumer(db: TestDb) {
    let (_, oldest) = shop(&db, 1, 1).await;
    save_orders(&db, 20, 1).await;
    publish(&db).await;
    save_orders(&db, 1, 1).await;
    let (newest, mail) = (publish(&db).await, Mail::default());
    let mut broker = start(billing(&db, &mail));
    broker.settle(&newest[0]).await;
    broker.settle(&oldest[0]).await;
    rebuild(&db, billing(&db, &mail)).await;
    assert_eq!((mail.sent().len(), db.count(RECEIPTS).await, db.rows("ledger").await), (2, 2, 22));
}

#[databases(sqlite, postgres, mariadb)]
async fn events_in_the_broker_during_rebuilds_have_their_effects_once(db: TestDb) {
    let (ids, held) = shop(&db, 1, 2).await;
    save_orders(&db, 1, 1).await;
    let (newer, mail) = (publish(&db).await, Mail::default());
    let mut broker = start(billing(&db, &mail));
    broker.settle(&newer[0]).await;
    for _ in 0..2 {
        rebuild(&db, billing(&db, &mail)).await;
    }
    assert_eq!((mail.sent(), db.count(RECEIPTS).await), (vec![1], 1));
    for _ in 0..2 {
        for event in held.iter().chain(&held) {
            broker.settle(event).await;
        }
        assert_eq!((mail.sent(), db.count(RECEIPTS).await), (vec![1, 1, 2], 3));
        assert_eq!(booked(&db, ids[0]).await, bookings("replay", 1..=2));
        rebuild(&db, billing(&db, &mail)).await;
    }
    assert_eq!(db.rows("consumer_history").await, 0);
}

#[databases(sqlite, postgres, mariadb)]
async fn rebuild_does_not_emit_again(db: TestDb) {
    let ((_, live), mail) = (shop(&db, 5, 1).await, Mail::default());
    let mut broker = start(billing(&db, &mail));
    for event in &live {
        broker.settle(event).await;
    }
    // The positions outlast the inbox rows.
    expire_inbox(&db, Duration::from_millis(1)).await;
    rebuild(&db, billing(&db, &mail)).await;
    broker.settle(&live[0]).await;
    assert_eq!((mail.sent().len(), db.count(RECEIPTS).await, db.rows("ledger").await), (5, 5, 5));
}

#[databases(sqlite, postgres, mariadb)]
async fn live_copy_of_parked_history_has_its_effects(db: TestDb) {
    let ((ids, live), mail) = (shop(&db, 1, 3).await, Mail::default());
    let mut broker = start(billing(&db, &mail));
    for event in [&as_history(&live[1]), &as_history(&live[2]), &live[2], &live[1], &as_history(&live[0])] {
        broker.settle(event).await;
    }
    db.until(PARKED, 0).await;
    assert_eq!(booked(&db, ids[0]).await, ["replay 1", "live 2", "live 3"]);
    assert_eq!((mail.sent(), db.count(RECEIPTS).await), (vec![2, 3], 2));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn live_deliveries_during_an_interrupted_rebuild_have_their_effects_once(db: TestDb) {
    let ((ids, live), mail) = (shop(&db, 1, 4).await, Mail::default());
    let mut broker = start(billing(&db, &mail));
    broker.settle(&live[0]).await;
    let failing = billing(&db, &mail).on(async |_: Change, delivery: Delivery, _: &Tx| {
        if delivery.aggregate_sequence() == 3 { Err(HandlerError::msg("no good")) } else { Ok(()) }
    });
    let replay = Replay::rebuild(db.conn.clone(), Selection::of("order"), failing, unbook);
    let id = replay.id();
    within(replay.run()).await.unwrap_err();
    // A duplicate, an event that was applied as history, and one that is parked as history.
    for event in [&live[0], &live[1], &live[3]] {
        broker.settle(event).await;
    }
    assert_eq!((mail.sent(), parked(&db.conn, &ids[0].to_string()).await.len()), (vec![1], 4));
    within(Replay::resume_rebuild(db.conn.clone(), id, billing(&db, &mail), unbook).run()).await.unwrap();
    db.until(PARKED, 0).await;
    assert_eq!(booked(&db, ids[0]).await, ["replay 1", "replay 2", "replay 3", "live 4"]);
    assert_eq!((mail.sent(), db.count(RECEIPTS).await), (vec![1, 2, 4], 3));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rebuild_tolerates_foreign_keys_between_aggregate_types(db: TestDb) {
    db.run("CREATE TABLE visitors (id varchar(8) PRIMARY KEY)").await;
    db.run("CREATE TABLE trolleys (id varchar(8) NOT NULL, FOREIGN KEY (id) REFERENCES visitors (id))").await;
    let saved = transact(&db.conn, TxPolicy::default(), async |tx: &Tx| {
        for id in ["a", "b"] {
            Visitor::append(tx, id, EntryMade {}).await?;
            Trolley::append_all(tx, [(id, EntryMade {}), (id, EntryMade {})]).await?;
        }
        Ok::<_, Failed>(())
    });
    saved.await.unwrap();
    publish(&db).await;
    let consumer = |rejected: &'static str| {
        Consumer::builder(db.conn.clone(), "store").on(async move |entry: Entry, delivery: Delivery, tx: &Tx| {
            let Entry::Made(EntryMade {}) = entry;
            let (table, id) = (delivery.aggregate_type(), delivery.aggregate_id());
            anyhow::ensure!(table != rejected, "no good");
            tx.execute_unprepared(&format!("INSERT INTO {table}s VALUES ('{id}')")).await?;
            Ok(())
        })
    };
    let reset = async |tx: &Tx| {
        tx.execute_unprepared("DELETE FROM trolleys").await?;
        tx.execute_unprepared("DELETE FROM visitors").await?;
        Ok(())
    };
    let replay = Replay::rebuild(db.conn.clone(), Selection::all(), consumer(""), reset);
    let outcome = within(replay.run()).await.unwrap();
    assert_eq!((outcome.sent, outcome.rejected, db.rows("trolleys").await), (6, 0, 4));

    let replay = Replay::rebuild(db.conn.clone(), Selection::all(), consumer("visitor"), reset);
    let id = replay.id();
    let result = within(replay.run()).await;
    assert!(matches!(result, Err(ReplayError::Failed { .. })), "{result:?}");
    within(Replay::resume_rebuild(db.conn.clone(), id, consumer(""), reset).run()).await.unwrap();
    assert_eq!((db.rows("trolleys").await, db.count(PARKED).await), (4, 0));
}

#[databases(sqlite, postgres, mariadb)]
async fn redelivery_through_the_broker_runs_the_missing_effects_once(db: TestDb) {
    let ((ids, live), mail) = (shop(&db, 1, 5).await, Mail::default());
    let mut broker = start(billing(&db, &mail));
    broker.settle(&live[0]).await;
    broker.settle(&live[4]).await;
    for _ in 0..2 {
        let recorder = Recorder::new();
        let lost = Selection::of("order").recipient("billing");
        let replay = Replay::publish_redelivery(db.conn.clone(), lost, recorder.clone());
        let id = replay.id();
        within(replay.run()).await.unwrap();
        for event in recorder.log() {
            assert_eq!(event.deduplication_id(), format!("{}:{id}", event.context.event_id));
            broker.settle(&event).await;
        }
        db.until(PARKED, 0).await;
        assert_eq!((mail.sent(), db.count(RECEIPTS).await), (vec![1, 2, 3, 4, 5], 5));
    }
    assert_eq!(booked(&db, ids[0]).await, bookings("live", 1..=5));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn redelivery_without_a_recipient_is_refused(db: TestDb) {
    shop(&db, 1, 1).await;
    let recorder = Recorder::new();
    let replay = Replay::publish_redelivery(db.conn.clone(), Selection::all(), recorder.clone());
    let error = within(replay.run()).await.unwrap_err();
    assert!(matches!(&error, ReplayError::InvalidConfig(text) if text.contains("recipient")), "{error}");
    assert_eq!((recorder.log().len(), db.rows("outbox_replays").await), (0, 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn emitting_again_is_an_explicit_choice(db: TestDb) {
    let ((_, live), mail) = (shop(&db, 1, 2).await, Mail::default());
    let mut broker = start(billing(&db, &mail));
    broker.settle(&live[0]).await;
    rebuild(&db, billing(&db, &mail).emit_during_replay(true)).await;
    broker.settle(&live[1]).await;
    assert_eq!((mail.sent(), db.count(RECEIPTS).await), (vec![1, 2], 3));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn save_during_history_writes_the_row_and_withholds_the_events(db: TestDb) {
    let (_, live) = shop(&db, 1, 1).await;
    let place = async |_: Change, _: Delivery, tx: &Tx| {
        let discarded = tx.begin().await?;
        Order::place(1).save(&discarded).await?;
        discarded.rollback().await?;
        let kept = tx.begin().await?;
        Order::place(2).save(&kept).await?;
        kept.commit().await?;
        Ok(())
    };
    let mut broker = start(Consumer::builder(db.conn.clone(), "billing").batch_size(8).on(place));
    let rows = async || (db.rows("orders").await, db.rows("outbox_sequences").await, db.rows("outbox_events").await);
    broker.settle(&as_history(&live[0])).await;
    assert_eq!(rows().await, (2, 1, 1));
    broker.settle(&live[0]).await;
    assert_eq!(rows().await, (2, 2, 2));
    let emitted = publish(&db).await;
    assert_eq!((emitted[0].context.aggregate_sequence, emitted[0].payload["total_cents"].as_i64()), (1, Some(2)));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn handler_that_missed_a_response_needs_a_rebuild(db: TestDb) {
    let ((ids, live), mail) = (shop(&db, 1, 1).await, Mail::default());
    let consumer = || {
        let mail = mail.clone();
        Consumer::builder(db.conn.clone(), "billing")
            .effects(async move |_: Change, _: Delivery, effects: Effects| {
                let charge = async || {
                    mail.0.lock().unwrap().push(1);
                    Ok(7_i64)
                };
                effects.at_least_once("charge", charge).await?;
                Ok(())
            })
            .on(async |_: Change, delivery: Delivery, tx: &Tx| {
                let receipt: Option<i64> = delivery.response("charge")?;
                if let Some(number) = receipt {
                    Receipt::append(tx, number.to_string(), EntryMade {}).await?;
                }
                Ok(())
            })
    };
    let mut broker = start(consumer());
    broker.settle(&as_history(&live[0])).await;
    broker.settle(&live[0]).await;
    assert_eq!(parked(&db.conn, &ids[0].to_string()).await, ["1 quarantined 1"]);
    assert_eq!((mail.sent(), db.count(RECEIPTS).await), (vec![1], 0));
    rebuild(&db, consumer()).await;
    db.until(PARKED, 0).await;
    assert_eq!((mail.sent(), db.count(RECEIPTS).await), (vec![1], 1));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn live_copy_that_is_queued_behind_history_has_its_effects(db: TestDb) {
    let ((_, live), mail) = (shop(&db, 1, 3).await, Mail::default());
    let mut broker = start(billing(&db, &mail));
    for event in &live {
        broker.deliver(&as_history(event)).await;
        broker.deliver(event).await;
    }
    for _ in 0..6 {
        broker.acknowledged().await;
    }
    assert_eq!((mail.sent(), db.count(RECEIPTS).await, db.rows("ledger").await), (vec![1, 2, 3], 3, 3));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn unordered_consumer_runs_the_effects_of_an_overtaken_event(db: TestDb) {
    let ((_, live), mail) = (shop(&db, 1, 2).await, Mail::default());
    let consumer = || billing(&db, &mail).order(OrderPolicy::Ignore);
    let mut broker = start(consumer());
    broker.settle(&live[1]).await;
    rebuild(&db, consumer()).await;
    for event in &live {
        broker.settle(event).await;
    }
    assert_eq!((mail.sent(), db.count(RECEIPTS).await, db.rows("ledger").await), (vec![2, 1], 2, 2));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn timers_change_only_with_the_live_delivery(db: TestDb) {
    const NAMES: &str = "SELECT name FROM outbox_timers";
    let (_, live) = shop(&db, 1, 1).await;
    let (id, tomorrow) = (uuid::Uuid::now_v7(), chrono::Utc::now() + chrono::TimeDelta::days(1));
    let mut order = Order::draft(id, 1);
    order.schedule_timer("old", tomorrow, OrderPlaced { total_cents: 1 });
    order.save(&db.conn).await.unwrap();
    let replace = async move |_: Change, _: Delivery, tx: &Tx| {
        anyhow::ensure!(!Order::cancel_timer_for(tx, id, "old").await?);
        Order::schedule_timer_for(tx, id, "new", tomorrow, OrderPlaced { total_cents: 2 }).await?;
        Ok(())
    };
    let mut broker = start(Consumer::builder(db.conn.clone(), "billing").on(replace));
    broker.settle(&as_history(&live[0])).await;
    assert_eq!(db.rows("processed_events").await, 1);
    assert_eq!(db.texts(NAMES).await, ["old"]);
    broker.settle(&live[0]).await;
    assert_eq!(db.rows("consumer_parked").await, 0);
    assert_eq!(db.texts(NAMES).await, ["new"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn live_delivery_is_quarantined_after_history_has_listed_timers(db: TestDb) {
    let ((ids, live), id) = (shop(&db, 1, 1).await, uuid::Uuid::now_v7());
    let mut order = Order::draft(id, 1);
    order.schedule_timer("start", chrono::Utc::now() + chrono::TimeDelta::days(1), OrderPlaced { total_cents: 1 });
    order.save(&db.conn).await.unwrap();
    let list = async move |_: Change, _: Delivery, tx: &Tx| {
        anyhow::ensure!(Order::timers_for(tx, id).await?.is_empty());
        Ok(())
    };
    let mut broker = start(Consumer::builder(db.conn.clone(), "billing").on(list));
    broker.settle(&as_history(&live[0])).await;
    assert_eq!(db.rows("processed_events").await, 1);
    broker.settle(&live[0]).await;
    assert_eq!(parked(&db.conn, &ids[0].to_string()).await, ["1 quarantined 1"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rebuild_applies_an_event_whose_late_duplicate_was_skipped(db: TestDb) {
    let ((ids, live), mail) = (shop(&db, 1, 1).await, Mail::default());
    let mut broker = start(billing(&db, &mail));
    broker.settle(&live[0]).await;
    db.run("DELETE FROM processed_events").await;
    broker.settle(&live[0]).await;
    assert_eq!(parked(&db.conn, &ids[0].to_string()).await, ["1 sequence_conflict 0"]);
    apply_repair(&db, &live[0], repair::Change::Skip).await;
    rebuild(&db, billing(&db, &mail)).await;
    broker.settle(&live[0]).await;
    assert_eq!(booked(&db, ids[0]).await, ["replay 1"]);
    assert_eq!((mail.sent(), db.count(RECEIPTS).await), (vec![1], 1));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rebuild_applies_history_whose_live_delivery_was_discarded(db: TestDb) {
    let (ids, live) = shop(&db, 1, 1).await;
    let consumer = || {
        Consumer::builder(db.conn.clone(), "billing")
            .retries(outbox_runtime::RetryPolicy::default().max_attempts(1))
            .effects(async |_: Change, _: Delivery, _: Effects| Err(HandlerError::msg("no good")))
            .on(book)
    };
    let mut broker = start(consumer());
    broker.settle(&as_history(&live[0])).await;
    broker.settle(&live[0]).await;
    apply_repair(&db, &live[0], repair::Change::Discard).await;
    rebuild(&db, consumer()).await;
    broker.settle(&live[0]).await;
    assert_eq!(booked(&db, ids[0]).await, ["replay 1"]);
    assert_eq!(db.count(PARKED).await, 0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn unordered_consumer_quarantines_a_redelivery_that_may_have_expired(db: TestDb) {
    let ((ids, mut live), mail) = (shop(&db, 1, 3).await, Mail::default());
    let day = Duration::from_hours(24);
    let consumer = billing(&db, &mail).order(OrderPolicy::Ignore).redelivery_window(day).inbox_retention(day);
    let mut broker = start(consumer);
    live[0].context.occurred_at -= chrono::TimeDelta::days(2);
    broker.settle(&live[0]).await;
    db.run("DELETE FROM processed_events").await;
    broker.settle(&live[2]).await;
    for event in &mut live {
        event.context.headers.insert(REDELIVERY_HEADER.into(), "7".into());
        broker.settle(event).await;
    }
    assert_eq!((mail.sent(), db.count(RECEIPTS).await), (vec![1, 3, 2], 3));
    assert_eq!(parked(&db.conn, &ids[0].to_string()).await, ["1 quarantined 0"]);
    apply_repair(&db, &live[0], repair::Change::Skip).await;
    rebuild(&db, billing(&db, &mail).order(OrderPolicy::Ignore)).await;
    assert_eq!(booked(&db, ids[0]).await, bookings("replay", 1..=3));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn consumer_does_not_join_at_an_impossible_sequence(db: TestDb) {
    let ((ids, live), mail) = (shop(&db, 1, 2).await, Mail::default());
    let mut broker = start(billing(&db, &mail).join_mid_stream(true));
    let mut wild = live[0].clone();
    (wild.context.event_id, wild.context.aggregate_sequence) = (uuid::Uuid::now_v7(), i64::MAX);
    broker.settle(&wild).await;
    broker.settle(&live[1]).await;
    assert_eq!(parked(&db.conn, &ids[0].to_string()).await, [format!("{} gap 0", i64::MAX)]);
    apply_repair(&db, &wild, repair::Change::Discard).await;
    assert_eq!((mail.sent(), db.count(PARKED).await), (vec![2], 0));
}

fn as_redelivery(event: &Envelope) -> Envelope {
    let mut event = event.clone();
    event.context.headers.insert(REDELIVERY_HEADER.into(), "7".into());
    event
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn consumer_that_starts_from_now_omits_earlier_events(db: TestDb) {
    let ((ids, live), mail) = (shop(&db, 1, 5).await, Mail::default());
    let consumer = || billing(&db, &mail).start_from(StartFrom::Now);
    let mut broker = start(consumer());
    for event in [&live[3], &as_history(&live[0]), &as_redelivery(&live[1]), &live[2], &live[4]] {
        broker.settle(event).await;
    }
    assert_eq!((mail.sent(), db.count(PARKED).await), (vec![4, 5], 0));
    assert_eq!(booked(&db, ids[0]).await, bookings("live", 4..=5));
    // A rebuild applies the omitted events, but their effects are not owed.
    rebuild(&db, consumer()).await;
    broker.settle(&as_redelivery(&live[1])).await;
    assert_eq!((mail.sent(), db.count(RECEIPTS).await, db.count(PARKED).await), (vec![4, 5], 2, 0));
    assert_eq!(booked(&db, ids[0]).await, bookings("replay", 1..=5));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn joined_consumer_omits_replays_but_reports_a_late_event(db: TestDb) {
    let ((ids, live), mail) = (shop(&db, 1, 4).await, Mail::default());
    let consumer = billing(&db, &mail).join_mid_stream(true);
    let mut status = consumer.status();
    let mut broker = start(consumer);
    for event in [&live[3], &as_history(&live[0]), &as_redelivery(&live[1]), &live[2]] {
        broker.settle(event).await;
    }
    assert_eq!(parked(&db.conn, &ids[0].to_string()).await, ["3 sequence_conflict 0"]);
    assert_eq!(mail.sent(), [4]);
    assert_eq!(until(&mut status, |status| status.conflicts == 1).await.omitted, 2);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn replay_is_omitted_while_the_first_event_is_parked(db: TestDb) {
    let ((ids, live), mail) = (shop(&db, 1, 3).await, Mail::default());
    let mut broker = start(billing(&db, &mail).start_from(StartFrom::Now));
    let mut unreadable = live[2].clone();
    unreadable.payload = serde_json::json!({ "by_cents": "x" });
    for event in [&unreadable, &as_redelivery(&live[0]), &as_history(&live[1])] {
        broker.settle(event).await;
    }
    assert_eq!(parked(&db.conn, &ids[0].to_string()).await.len(), 1);
    assert_eq!((mail.sent().len(), db.rows("ledger").await), (0, 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn event_of_an_accepted_gap_is_a_conflict_unless_it_is_history(db: TestDb) {
    let ((ids, live), mail) = (shop(&db, 1, 5).await, Mail::default());
    let mut broker = start(billing(&db, &mail).start_from(StartFrom::Now));
    broker.settle(&live[1]).await;
    broker.settle(&live[4]).await;
    apply_repair(&db, &live[4], repair::Change::AcceptGap).await;
    db.until(PARKED, 0).await;
    broker.settle(&as_history(&live[2])).await;
    broker.settle(&as_redelivery(&live[3])).await;
    assert_eq!(parked(&db.conn, &ids[0].to_string()).await, ["4 sequence_conflict 0"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn reused_sequence_in_the_broker_during_a_rebuild_has_its_effects(db: TestDb) {
    let ((_, live), mail) = (shop(&db, 1, 1).await, Mail::default());
    let mut broker = start(billing(&db, &mail));
    broker.settle(&live[0]).await;
    let (mut reissued, id) = (live[0].clone(), uuid::Uuid::now_v7());
    reissued.context.event_id = id;
    db.run(&format!("UPDATE outbox_events SET event_id = '{id}' WHERE aggregate_type = 'order'")).await;
    rebuild(&db, billing(&db, &mail)).await;
    for _ in 0..2 {
        broker.settle(&reissued).await;
        assert_eq!((mail.sent(), db.count(RECEIPTS).await, db.rows("ledger").await), (vec![1, 1], 2, 1));
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rebuilds_leave_a_delivery_that_may_have_expired_to_the_operator(db: TestDb) {
    let ((ids, live), mail) = (shop(&db, 1, 2).await, Mail::default());
    let mut broker = start(billing(&db, &mail));
    for event in &live {
        broker.settle(event).await;
    }
    expire_inbox(&db, Duration::from_millis(1)).await;
    broker.settle(&live[0]).await;
    for _ in 0..2 {
        rebuild(&db, billing(&db, &mail)).await;
        assert_eq!((mail.sent(), db.count(QUARANTINED).await), (vec![1, 2], 1));
    }
    apply_repair(&db, &live[0], repair::Change::Retry).await;
    db.until(PARKED, 0).await;
    assert_eq!((mail.sent(), db.count(RECEIPTS).await), (vec![1, 2, 1], 3));
    assert_eq!(booked(&db, ids[0]).await, bookings("replay", 1..=2));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn unordered_rebuild_repeats_no_effects_of_an_expired_redelivery(db: TestDb) {
    let ((ids, mut live), mail) = (shop(&db, 1, 3).await, Mail::default());
    let consumer = || billing(&db, &mail).order(OrderPolicy::Ignore);
    let (mut broker, source) = Broker::new();
    let running = tokio::spawn(consumer().run(source));
    for event in &mut live {
        broker.settle(event).await;
        event.context.occurred_at -= chrono::TimeDelta::days(2);
        event.context.headers.insert(REDELIVERY_HEADER.into(), "7".into());
    }
    drop(broker);
    within(running).await.unwrap().unwrap();
    expire_inbox(&db, Duration::from_millis(1)).await;
    let day = Duration::from_hours(24);
    let mut broker = start(consumer().redelivery_window(day).inbox_retention(day));
    // One redelivery is quarantined before the rebuild, and one arrives after the rebuild has applied its event.
    broker.settle(&live[0]).await;
    let failing =
        consumer().on(
            async |_: Change, delivery: Delivery, _: &Tx| {
                if delivery.aggregate_sequence() == 3 { Err(HandlerError::msg("no good")) } else { Ok(()) }
            },
        );
    let replay = Replay::rebuild(db.conn.clone(), Selection::of("order"), failing, unbook);
    let id = replay.id();
    within(replay.run()).await.unwrap_err();
    broker.settle(&live[1]).await;
    within(Replay::resume_rebuild(db.conn.clone(), id, consumer(), unbook).run()).await.unwrap();
    db.until(QUARANTINED, 2).await;
    for event in &live[..2] {
        apply_repair(&db, event, repair::Change::Skip).await;
    }
    assert_eq!((mail.sent(), db.count(RECEIPTS).await, db.count(PARKED).await), (vec![1, 2, 3], 3, 0));
    assert_eq!(booked(&db, ids[0]).await, bookings("replay", 1..=3));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rebuild_tolerates_a_foreign_key_to_a_parked_live_event(db: TestDb) {
    db.run("CREATE TABLE visitors (id varchar(8) PRIMARY KEY)").await;
    db.run("CREATE TABLE trolleys (id varchar(8) NOT NULL, FOREIGN KEY (id) REFERENCES visitors (id))").await;
    let saved = transact(&db.conn, TxPolicy::default(), async |tx: &Tx| {
        Visitor::append(tx, "a", EntryMade {}).await?;
        Trolley::append(tx, "a", EntryMade {}).await?;
        Ok::<_, Failed>(())
    });
    saved.await.unwrap();
    let (live, mail) = (publish(&db).await, Mail::default());
    let consumer = |is_broken: bool| {
        let mail = mail.clone();
        Consumer::builder(db.conn.clone(), "store")
            .retries(fast_retries())
            .effects(async move |_: Entry, delivery: Delivery, _: Effects| {
                anyhow::ensure!(!is_broken, "no good");
                mail.0.lock().unwrap().push(delivery.aggregate_sequence());
                Ok(())
            })
            .on(async |_: Entry, delivery: Delivery, tx: &Tx| {
                tx.execute_unprepared(&format!("INSERT INTO {}s VALUES ('a')", delivery.aggregate_type())).await?;
                Ok(())
            })
    };
    let (mut broker, source) = Broker::new();
    let running = tokio::spawn(consumer(true).run(source));
    broker.settle(live.iter().find(|event| event.context.aggregate_type == "visitor").unwrap()).await;
    drop(broker);
    within(running).await.unwrap().unwrap();

    let reset = async |tx: &Tx| {
        tx.execute_unprepared("DELETE FROM visitors").await?;
        Ok(())
    };
    within(Replay::rebuild(db.conn.clone(), Selection::all(), consumer(false), reset).run()).await.unwrap();
    assert_eq!((db.rows("trolleys").await, mail.sent().len()), (1, 0));
    let _broker = start(consumer(false));
    db.until(PARKED, 0).await;
    assert_eq!((db.rows("visitors").await, mail.sent()), (1, vec![1]));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn reconciler_emits_only_with_the_live_delivery(db: TestDb) {
    let ((_, live), mail) = (shop(&db, 1, 2).await, Mail::default());
    let order = OrderPolicy::reconcile(|gap, tx| {
        Box::pin(async move {
            Receipt::append(tx, gap.aggregate_id, EntryMade {}).await?;
            Ok(GapAction::Apply)
        })
    });
    let mut broker = start(billing(&db, &mail).order(order));
    broker.settle(&as_history(&live[1])).await;
    assert_eq!((db.rows("ledger").await, db.count(RECEIPTS).await), (1, 0));
    broker.settle(&live[1]).await;
    assert_eq!((mail.sent(), db.count(RECEIPTS).await), (vec![2], 2));
}

/// Records where it is asked to start, and then closes.
#[derive(Clone, Default)]
struct Starts(Arc<Mutex<Vec<StartFrom>>>);

impl Source for Starts {
    async fn connect(&mut self, consumer: &ConsumerInfo) -> Result<(), SourceError> {
        self.0.lock().unwrap().push(consumer.start_from);
        Ok(())
    }

    async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        Ok(None)
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn only_the_first_subscription_starts_from_now_even_after_a_rebuild(db: TestDb) {
    shop(&db, 1, 1).await;
    let (mail, starts) = (Mail::default(), Starts::default());
    let consumer = || billing(&db, &mail).start_from(StartFrom::Now);
    rebuild(&db, consumer()).await;
    for _ in 0..2 {
        within(consumer().run(starts.clone())).await.unwrap();
    }
    assert_eq!(*starts.0.lock().unwrap(), [StartFrom::Now, StartFrom::Beginning]);
}

/// Another instance, or an earlier release, had a shorter retention.
#[databases(sqlite, extended(postgres, mariadb))]
async fn redelivery_is_not_applied_again_after_the_retention_was_removed(db: TestDb) {
    let ((_, mut live), mail) = (shop(&db, 1, 1).await, Mail::default());
    let mut broker = start(billing(&db, &mail).order(OrderPolicy::Ignore));
    broker.settle(&live[0]).await;
    expire_inbox(&db, Duration::from_millis(1)).await;
    live[0].context.occurred_at -= chrono::TimeDelta::days(2);
    live[0].context.headers.insert(REDELIVERY_HEADER.into(), "7".into());
    broker.settle(&live[0]).await;
    assert_eq!((mail.sent(), db.count(QUARANTINED).await), (vec![1], 1));
}
