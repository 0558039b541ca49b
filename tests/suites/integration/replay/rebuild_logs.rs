//! Rebuilds from several logs, and from a log that lacks events which the consumer has received.

use outbox_runtime::{
    Consumer, Delivery, Envelope, HandlerError, Tx,
    consumer::ConsumerBuilder,
    replay::{Gaps, Replay, ReplayError, Selection},
};
use sea_orm::ConnectionTrait as _;
use uuid::Uuid;

use crate::{
    consumer::{
        fixture::{Broker, effects, make_ledger, parked, within},
        shop::{Change, book, booked, bookings, publish, raise, shop, unbook},
    },
    fixtures::{self, order::Order},
    relay::fast_relay,
    support::{Kind, TestDb, database_server::DatabaseServer, publisher::Recorder},
};

fn billing(db: &TestDb) -> ConsumerBuilder {
    Consumer::builder(db.conn.clone(), "billing").on(book)
}

/// Creates a rebuild of the consumer in the first database, from the logs in brackets.
macro_rules! rebuild {
    ($db:expr, [$first:expr $(, $other:expr)*]) => {
        Replay::rebuild($first.conn.clone(), Selection::all(), billing(&$db), unbook)$(.add_log($other.conn.clone()))*
    };
}

fn start(db: &TestDb) -> Broker {
    let (broker, source) = Broker::new();
    tokio::spawn(billing(db).run(source));
    broker
}

async fn settle(broker: &mut Broker, events: &[Envelope]) {
    for event in events {
        broker.settle(event).await;
    }
}

async fn shard(kind: Kind) -> TestDb {
    let db = TestDb::new(kind).await;
    fixtures::create_tables(&db).await;
    db
}

/// Saves and publishes an order with `events` events.
async fn place(db: &TestDb, id: Uuid, events: i64) -> Vec<Envelope> {
    let mut order = Order::place_as(id, 0);
    (1..events).for_each(|by| order.raise(by));
    order.save(&db.conn).await.unwrap();
    publish(db).await
}

/// Saves and publishes `events` more events of an order.
async fn extend(db: &TestDb, id: Uuid, events: i64) -> Vec<Envelope> {
    for _ in 0..events {
        raise(&db.conn, id, 1).await;
    }
    publish(db).await
}

/// Gives `to` a copy of the order whose events are `history`, with its sequence and log rows. `to` also takes over
/// the producer ID, as a copied database does.
async fn copy(history: &[Envelope], to: &TestDb) {
    let (own, first) = (to.texts("SELECT producer_id FROM outbox_meta").await.remove(0), &history[0].context);
    to.run(&format!("UPDATE outbox_meta SET producer_id = '{}'", first.producer_id)).await;
    let copies = place(to, first.aggregate_id.parse().unwrap(), history.len().try_into().unwrap()).await;
    for (copied, original) in copies.iter().zip(history) {
        let (from, id) = (copied.context.event_id, original.context.event_id);
        to.run(&format!("UPDATE outbox_events SET event_id = '{id}' WHERE event_id = '{from}'")).await;
    }
    // Another order makes this log hold two producer IDs.
    to.run(&format!("UPDATE outbox_meta SET producer_id = '{own}'")).await;
    place(to, Uuid::now_v7(), 1).await;
    to.run(&format!("UPDATE outbox_meta SET producer_id = '{}'", first.producer_id)).await;
}

/// Moves the order whose events are `history` without its log rows.
async fn relocate(history: &[Envelope], to: &TestDb) {
    copy(history, to).await;
    to.run(&format!("DELETE FROM outbox_events WHERE aggregate_id = '{}'", history[0].context.aggregate_id)).await;
}

/// Removes the events of an order that follow `last`, as if they had never been committed.
async fn lose_after(db: &TestDb, id: Uuid, last: i64) {
    db.run(&format!("DELETE FROM outbox_events WHERE sequence_id = '{id}' AND aggregate_sequence > {last}")).await;
    db.run(&format!("UPDATE outbox_sequences SET last_sequence = {last} WHERE sequence_id = '{id}'")).await;
    db.run("DELETE FROM outbox_sequences WHERE last_sequence = 0").await;
}

#[databases(sqlite, postgres, mariadb)]
async fn rebuild_from_half_of_a_copied_database_is_refused(a: TestDb) {
    let ((ids, live), b) = (shop(&a, 1, 2).await, shard(a.kind).await);
    let (mut broker, kept) = (start(&a), Uuid::now_v7());
    settle(&mut broker, &live).await;
    settle(&mut broker, &place(&a, kept, 2).await).await;
    copy(&live, &b).await;
    settle(&mut broker, &extend(&b, ids[0], 1).await).await;

    // The first shard has a stale copy of the order, and then none.
    for last in [2, 0] {
        lose_after(&a, ids[0], last).await;
        let result = within(rebuild!(a, [a]).gaps(Gaps::Accept).run()).await;
        let Err(ReplayError::ConsumerAhead { ordering_key, position: 3, .. }) = &result else { panic!("{result:?}") };
        assert_eq!(*ordering_key, live[0].context.ordering_key().to_string());
        assert_eq!(booked(&a, ids[0]).await, bookings("live", 1..=3));
    }
    settle(&mut broker, &extend(&a, kept, 1).await).await;
    assert_eq!(booked(&a, kept).await, bookings("live", 1..=3));

    within(rebuild!(a, [a, b]).run()).await.unwrap();
    for id in [ids[0], kept] {
        assert_eq!(booked(&a, id).await, bookings("replay", 1..=3));
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn rebuild_reads_two_services_that_use_the_same_ids(a: TestDb) {
    let ((ids, live), b) = (shop(&a, 1, 2).await, shard(a.kind).await);
    let mut broker = start(&a);
    settle(&mut broker, &live).await;
    settle(&mut broker, &place(&b, ids[0], 2).await).await;
    // Accepting lost events does not excuse a missing log.
    let result = within(rebuild!(a, [a]).accept_lost_events(true).run()).await;
    assert!(matches!(result, Err(ReplayError::OtherProducer { .. })), "{result:?}");
    let result = within(rebuild!(a, [a, b, a]).run()).await;
    assert!(matches!(result, Err(ReplayError::InvalidConfig(_))), "{result:?}");

    assert_eq!(within(rebuild!(a, [a, b]).run()).await.unwrap().sent, 4);
    assert_eq!(booked(&a, ids[0]).await, ["replay 1", "replay 2", "replay 1", "replay 2"]);
    // One service's event does not fill a gap of the other.
    b.run("DELETE FROM outbox_events WHERE aggregate_sequence = 1").await;
    let result = within(rebuild!(a, [a, b]).run()).await;
    assert!(matches!(result, Err(ReplayError::HistoryGap { expected: 1, .. })), "{result:?}");
    assert_eq!(a.rows("ledger").await, 4);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn split_and_copied_histories_are_applied_once_in_order(a: TestDb) {
    let ((ids, live), b) = (shop(&a, 1, 2).await, shard(a.kind).await);
    let (mut broker, moved, copied) = (start(&a), ids[0], Uuid::now_v7());
    settle(&mut broker, &live).await;
    let history = place(&a, copied, 2).await;
    settle(&mut broker, &history).await;
    copy(&history, &b).await;
    settle(&mut broker, &extend(&b, copied, 1).await).await;
    // One order moves to the second shard and back.
    relocate(&live, &b).await;
    settle(&mut broker, &extend(&b, moved, 2).await).await;
    a.run(&format!("UPDATE outbox_sequences SET last_sequence = 4 WHERE sequence_id = '{moved}'")).await;
    settle(&mut broker, &extend(&a, moved, 1).await).await;

    for gaps in [Gaps::Reject, Gaps::Accept] {
        for (first, second) in [(&a, &b), (&b, &a)] {
            within(rebuild!(a, [first, second]).gaps(gaps).run()).await.unwrap();
            assert_eq!(booked(&a, moved).await, bookings("replay", 1..=5));
            assert_eq!(booked(&a, copied).await, bookings("replay", 1..=3));
        }
    }
    // A gap in the middle of an applied sequence is found before anything is cleared.
    b.run(&format!("DELETE FROM outbox_events WHERE sequence_id = '{moved}' AND aggregate_sequence = 3")).await;
    let result = within(rebuild!(a, [a, b]).run()).await;
    assert!(matches!(result, Err(ReplayError::HistoryGap { expected: 3, found: Some(4), .. })), "{result:?}");
    assert_eq!(booked(&a, moved).await, bookings("replay", 1..=5));
    within(rebuild!(a, [a, b]).gaps(Gaps::Accept).run()).await.unwrap();
    assert_eq!(effects(&a.conn, &moved.to_string()).await, [1, 2, 4, 5]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rebuild_waits_for_a_predecessor_that_is_pending_in_another_log(a: TestDb) {
    let ((ids, live), b) = (shop(&a, 1, 2).await, shard(a.kind).await);
    relocate(&live, &b).await;
    raise(&a.conn, ids[0], 1).await;
    b.run(&format!("UPDATE outbox_sequences SET last_sequence = 3 WHERE sequence_id = '{}'", ids[0])).await;
    extend(&b, ids[0], 1).await;
    let (pass, mut passes) = tokio::sync::watch::channel(0);
    let replay = rebuild!(a, [b, a]).on_progress(move |progress| {
        pass.send_replace(progress.pass);
    });
    let running = tokio::spawn(replay.run());
    within(passes.wait_for(|pass| *pass >= 2)).await.unwrap();
    assert_eq!(booked(&a, ids[0]).await, bookings("replay", 1..=2));
    let relay = fast_relay(&a.conn, Recorder::new()).start().await.unwrap();
    within(running).await.unwrap().unwrap();
    relay.stop().await.unwrap();
    assert_eq!(booked(&a, ids[0]).await, bookings("replay", 1..=4));
}

/// Runs a rebuild that fails at the first event with sequence 3. Returns its ID.
async fn interrupt_rebuild(a: &TestDb, b: &TestDb) -> Uuid {
    let failing = async |change: Change, delivery: Delivery, tx: &Tx| {
        if delivery.aggregate_sequence() == 3 {
            return Err(outbox_runtime::consumer::permanent("no good"));
        }
        book(change, delivery, tx).await
    };
    let consumer = Consumer::builder(a.conn.clone(), "billing").on(failing);
    let replay = Replay::rebuild(a.conn.clone(), Selection::all(), consumer, unbook).add_log(b.conn.clone());
    let id = replay.id();
    let result = within(replay.run()).await;
    assert!(matches!(result, Err(ReplayError::Failed { .. })), "{result:?}");
    id
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rebuild_from_several_logs_resumes_only_with_all_of_them(a: TestDb) {
    let ((ids, _), b, other) = (shop(&a, 1, 2).await, shard(a.kind).await, Uuid::now_v7());
    place(&b, other, 4).await;
    let id = interrupt_rebuild(&a, &b).await;
    let reset = async |_: &Tx| Err(HandlerError::msg("reset must not run again"));
    let resume = || Replay::resume_rebuild(b.conn.clone(), id, billing(&a), reset);
    let result = within(resume().run()).await;
    assert!(matches!(result, Err(ReplayError::InvalidConfig(_))), "{result:?}");
    assert_eq!(within(resume().add_log(a.conn.clone()).run()).await.unwrap().sent, 6);
    assert_eq!(booked(&a, ids[0]).await, bookings("replay", 1..=2));
    assert_eq!(booked(&a, other).await, bookings("replay", 1..=4));
    for log in [&a, &b] {
        assert_eq!(log.texts("SELECT state FROM outbox_replays").await, ["done"]);
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn replacement_must_cover_the_state_before_the_first_rebuild(a: TestDb) {
    let ((_, live), b, other) = (shop(&a, 1, 3).await, shard(a.kind).await, Uuid::now_v7());
    let mut broker = start(&a);
    settle(&mut broker, &live).await;
    settle(&mut broker, &place(&b, other, 2).await).await;
    // This one fails in the first log, so no current position refers to the second.
    let narrow = rebuild!(a, [a]).replaces(interrupt_rebuild(&a, &b).await);
    let refused = narrow.id();
    let result = within(narrow.run()).await;
    assert!(matches!(result, Err(ReplayError::OtherProducer { .. })), "{result:?}");
    within(rebuild!(a, [a, b]).replaces(refused).run()).await.unwrap();
    assert_eq!(booked(&a, other).await, bookings("replay", 1..=2));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rebuild_after_a_failover_discards_lost_events(db: TestDb) {
    let (ids, live) = shop(&db, 3, 1).await;
    let mut broker = start(&db);
    settle(&mut broker, &live).await;
    // The consumer applies the lost event of the first order, and parks one each of the others behind a gap.
    settle(&mut broker, &extend(&db, ids[0], 1).await).await;
    for id in &ids[1..] {
        broker.settle(&extend(&db, *id, 2).await[1]).await;
    }
    lose_after(&db, ids[0], 1).await;
    lose_after(&db, ids[1], 2).await;
    lose_after(&db, ids[2], 2).await;
    // The new primary reuses the last order's number. Only one of its new events reaches the consumer.
    broker.settle(&extend(&db, ids[2], 2).await[1]).await;

    let result = within(rebuild!(db, [db]).run()).await;
    assert!(matches!(result, Err(ReplayError::ConsumerAhead { position: 2, .. })), "{result:?}");
    assert_eq!(parked(&db.conn, &ids[1].to_string()).await, ["3 gap 0"]);
    within(rebuild!(db, [db]).accept_lost_events(true).run()).await.unwrap();
    db.until("SELECT count(*) FROM consumer_parked", 0).await;
    assert_eq!(booked(&db, ids[0]).await, ["replay 1"]);
    assert_eq!(booked(&db, ids[1]).await, ["replay 1", "replay 2"]);
    assert_eq!(booked(&db, ids[2]).await, ["replay 1", "replay 2", "replay 3", "live 4"]);
    assert_eq!(db.texts("SELECT kind FROM consumer_repairs").await, ["discard", "discard"]);
}

/// Follows the runbook "After a failover" for a consumer that has not yet read the lost events.
async fn assert_consumer_matches_promoted_standby(kind: Kind) {
    let old_server = DatabaseServer::start(kind).await;
    let old = TestDb::empty_on(kind, old_server.url()).await;
    old.migrate().await;
    let (ids, mut backlog) = shop(&old, 2, 2).await;
    let new_server = old_server.start_copy().await;
    new_server.kill().await;
    for id in &ids {
        backlog.extend(extend(&old, *id, 1).await);
    }
    old_server.kill().await;
    new_server.restart().await;
    let mut new = old.share();
    new.url = old.url_at(new_server.address());
    new.conn = new.connect().await;
    if kind == Kind::Postgres {
        new.conn.execute_unprepared("SELECT pg_promote()").await.unwrap();
    }
    assert_eq!(new.rows("outbox_events").await, 4);
    // The relay publishes a reused number before the operator stops it.
    raise(&new.conn, ids[0], 70).await;
    backlog.extend(publish(&new).await);

    let db = TestDb::new(Kind::Sqlite).await;
    make_ledger(&db.conn).await;
    let mut broker = start(&db);
    settle(&mut broker, &backlog).await;
    within(rebuild!(db, [new]).accept_lost_events(true).run()).await.unwrap();
    db.until("SELECT count(*) FROM consumer_parked", 0).await;
    assert_eq!(booked(&db, ids[1]).await, bookings("replay", 1..=2));
    settle(&mut broker, &extend(&new, ids[1], 1).await).await;
    for id in &ids {
        assert_eq!(booked(&db, *id).await, ["replay 1", "replay 2", "live 3"]);
    }
    assert_eq!(db.count("SELECT max(amount) FROM ledger").await, 70);
    new_server.kill().await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn consumer_matches_the_log_of_a_lagging_postgres_standby() {
    Box::pin(assert_consumer_matches_promoted_standby(Kind::Postgres)).await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn consumer_matches_the_log_of_a_lagging_mariadb_copy() {
    Box::pin(assert_consumer_matches_promoted_standby(Kind::MariaDb)).await;
}
