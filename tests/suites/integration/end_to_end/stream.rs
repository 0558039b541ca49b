//! Global ordering of the aggregates in a shared sequence.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, Ordering},
};

use outbox_runtime::{
    __private::test_hooks::advance_clock,
    admin::{
        self,
        repair::{self, Audit, Change, EventRepair, RepairFilter, Target},
        unstable::{
            Severity,
            events::{self, EventFilter},
        },
    },
    aggregate::NotCancelSafe,
    prelude::*,
    replay::{Replay, ReplayError, Selection},
    testing::{LocalTransport, MockOutbox},
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    consumer::until,
    fixtures::{
        self,
        ledger::{self, Booked, Fee, Wallet},
        tally::Tally,
        transfers::transfer_concurrently,
    },
    publisher::{Failing, Recorder},
    relay::fast_relay,
    wait::within,
};
use sea_orm::{DbBackend, DbErr, MockDatabase, MockExecResult};

#[databases(extended(sqlite, postgres, mariadb))]
async fn events_are_applied_in_commit_order_without_deadlocks(db: TestDb) {
    let transport = LocalTransport::new(["audit"]).unwrap();
    let applied = Arc::new(Mutex::new(Vec::new()));
    let inbox = TestDb::new(Kind::Sqlite).await;
    let journal = Arc::clone(&applied);
    let consumer = Consumer::builder(inbox.conn.clone(), "audit").batch_size(16).on(
        async move |_: Booked, event: Delivery, _: &Tx| {
            assert!(event.aggregate_type() == "wallet" && event.aggregate_id().parse::<i64>().is_ok());
            journal.lock().unwrap().push((event.aggregate_sequence(), event.event_id().to_string()));
            Ok(())
        },
    );
    let mut status = consumer.status();
    tokio::spawn(consumer.run(transport.source("audit").unwrap()));
    let relay = fast_relay(&db.conn, transport).start().await.unwrap();
    let committed = transfer_concurrently(&db, 4).await;
    let status = until(&mut status, |status| status.applied == committed.len() as u64).await;
    assert_eq!(*applied.lock().unwrap(), (1..).zip(committed).collect::<Vec<_>>());
    assert_eq!(status.parked, 0);
    relay.stop().await.unwrap();
}

/// Stores the events `wallet 1`, `wallet 2`, `fee 1` and `wallet 1` in the shared sequence, and one event outside it.
async fn fill(db: &TestDb) {
    fixtures::create_tables(db).await;
    db.create_table(ledger::Entity).await;
    let mut wallets = [Wallet::open(1), Wallet::open(2)];
    for wallet in &mut wallets {
        wallet.book(5);
    }
    save_all(&mut wallets, &db.conn).await.unwrap();
    let tx = db.begin().await;
    Fee::append(&NotCancelSafe(&tx), 1, Booked { cents: -1 }).await.unwrap();
    tx.commit().await.unwrap();
    wallets[0].book(-5).delete(&db.conn).await.unwrap();
    Tally::open(1, 0).save(&db.conn).await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn searches_and_replays_see_the_real_aggregates(db: TestDb) {
    fill(&db).await;
    let search = async |aggregate_type, aggregate_id| {
        let mut filter = EventFilter::default();
        filter.aggregate_type = aggregate_type;
        filter.aggregate_id = aggregate_id;
        let found = events::list(&db.conn, &filter, 10).await.unwrap().into_iter().rev();
        let found =
            found.map(|event| format!("{} {} #{}", event.aggregate_type, event.aggregate_id, event.aggregate_sequence));
        found.collect::<Vec<_>>()
    };
    assert_eq!(search(Some("wallet"), None).await, ["wallet 1 #1", "wallet 2 #2", "wallet 1 #4"]);
    assert_eq!(search(Some("wallet"), Some("2")).await, ["wallet 2 #2"]);
    assert_eq!(search(None, Some("1")).await, ["wallet 1 #1", "fee 1 #3", "wallet 1 #4", "tally 1 #1"]);
    let lanes = "SELECT count(DISTINCT p.lane) FROM outbox_pending p JOIN outbox_events e ON e.event_id = p.event_id
                 WHERE e.aggregate_type <> 'tally'";
    assert_eq!(db.count(lanes).await, 1);
    let findings = admin::unstable::examine(&db.conn).await.unwrap();
    assert!(findings.iter().all(|finding| finding.subject != "sequences" || finding.severity == Severity::Good));

    let relay = fast_relay(&db.conn, Recorder::new()).start().await.unwrap();
    db.until("SELECT count(*) FROM outbox_pending", 0).await;
    relay.stop().await.unwrap();
    let replay = |selection| Replay::publish(db.conn.clone(), selection, Recorder::new()).run();
    assert_eq!(within(replay(Selection::of("fee"))).await.unwrap().sent, 4);
    let partial = within(replay(Selection::of("wallet").aggregate("1"))).await;
    assert!(matches!(partial, Err(ReplayError::InvalidConfig(_))), "{partial:?}");
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn poison_event_stops_only_the_stream_until_it_is_repaired(db: TestDb) {
    fill(&db).await;
    let recorder = Recorder::new();
    let is_broken = Arc::new(AtomicBool::new(true));
    let broken = Arc::clone(&is_broken);
    let decide = move |event: &Envelope| match event.context.aggregate_id.as_str() {
        "2" if broken.load(Ordering::SeqCst) => Err(PublishError::rejected("poison")),
        _ => Ok(()),
    };
    let relay = fast_relay(&db.conn, Failing { recorder: recorder.clone(), decide }).start().await.unwrap();
    db.until("SELECT count(*) FROM outbox_holds WHERE state = 'quarantined'", 1).await;
    db.until("SELECT count(*) FROM outbox_pending", 3).await;
    let stuck = repair::list(&db.conn, Target::Outbox, None, 10).await.unwrap();
    assert_eq!((&*stuck[0].aggregate_type, &*stuck[0].aggregate_id), ("wallet", "2"));
    let mut filter = RepairFilter::default();
    filter.aggregate_type = Some("wallet");
    assert_eq!(repair::count_parked(&db.conn, Target::Outbox, &filter).await.unwrap().events, 1);
    assert_eq!(db.count("SELECT count(*) FROM outbox_status WHERE state = 'parked'").await, 2);

    is_broken.store(false, Ordering::SeqCst);
    EventRepair::new(Target::Outbox, stuck[0].event_id, Change::Skip)
        .apply(&db.conn, Audit::new("ada", "poison"))
        .await
        .unwrap();
    within(recorder.wait_for(5)).await;
    let published = recorder.log();
    let stream = published.iter().filter(|event| event.context.ordering_key().name == "outbox.shared.ledger");
    assert_eq!(stream.map(|event| event.context.aggregate_sequence).collect::<Vec<_>>(), [1, 2, 3, 4]);
    relay.stop().await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn timer_takes_its_place_in_the_sequence_when_it_fires(db: TestDb) {
    db.create_table(ledger::Entity).await;
    let hour = std::time::Duration::from_hours(1);
    let mut wallet = Wallet::open(1);
    wallet.schedule_timer("interest", chrono::Utc::now() + hour, Booked { cents: 1 });
    wallet.save(&db.conn).await.unwrap();
    Wallet::open(2).book(5).save(&db.conn).await.unwrap();
    advance_clock(&db.conn, 2 * hour).await.unwrap();
    assert_eq!(db.texts("SELECT aggregate_id FROM outbox_events ORDER BY aggregate_sequence").await, ["2", "1"]);
    assert_eq!(db.count("SELECT last_sequence FROM outbox_sequences").await, 2);
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn sql_function_appends_to_the_stream() {
    let db = TestDb::new(Kind::Postgres).await;
    fill(&db).await;
    db.run(r#"SELECT outbox_append('fee', '9', 'wallet.booked', 1, '{"cents": 1}')"#).await;
    let sql = "SELECT concat_ws(' ', p.lane, e.sequence_id, max(e.aggregate_sequence))
               FROM outbox_events e JOIN outbox_pending p USING (event_id)
               WHERE e.sequence_name = 'outbox.shared.ledger' GROUP BY p.lane, e.sequence_id";
    let groups = db.texts(sql).await;
    assert!(groups.len() == 1 && groups[0].ends_with(" all 5"), "{groups:?}");
}

#[tokio::test]
async fn mock_numbers_a_stream() {
    for backend in [DbBackend::Postgres, DbBackend::MySql, DbBackend::Sqlite] {
        let mock = MockDatabase::new(backend).append_query_results([[ledger::Model { id: 1, cents: 5 }]]);
        let (db, outbox) =
            MockOutbox::connect(mock.append_exec_results([MockExecResult { last_insert_id: 1, rows_affected: 1 }]));
        Wallet::open(1).book(5).save(&db).await.unwrap();
        let append = async |tx: &Tx| Fee::append(tx, 2, Booked { cents: 1 }).await.map_err(DbErr::from);
        assert_eq!(transact(&db, append).await.unwrap().aggregate_sequence, 2);
        assert_eq!(outbox.events()[1].context.aggregate_sequence, 2);
    }
}
