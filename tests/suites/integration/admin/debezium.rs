//! The mode in which Debezium publishes the log. `brokers::debezium` runs the real connector.

use std::time::Duration;

use chrono::Utc;
use outbox_runtime::{
    __private::test_hooks::advance_clock,
    Envelope,
    admin::{
        self, AdminError, Cleanup, CleanupError, Schema,
        repair::{Change, EventRepair, Target},
        unstable::{
            Severity, SlotState, debezium,
            events::{self, EventFilter, EventState},
        },
    },
    event::SKIPPED_EVENT,
    relay::lane_of,
    transport::PublishError,
};
use outbox_test_support::{
    Kind, RETRY, TestDb, assert_error,
    cli::outbox_ok,
    fixtures::{
        self,
        tally::{Paid, Tally},
    },
    publisher::{Failing, Recorder},
    relay::{fast_relay, hold_for_an_hour, long_lease_relay, pending, save_orders},
    wait::{wait_until_blocked, within},
};
use sea_orm::{ConnectionTrait as _, IsolationLevel, TransactionTrait as _};

async fn postgres() -> TestDb {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    db
}

#[tokio::test]
async fn other_databases_are_rejected() {
    let db = TestDb::new(Kind::Sqlite).await;
    assert_error!(debezium::enable(&db.conn, "shop").await, Err(AdminError::Refused), "requires PostgreSQL");
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn events_bypass_the_queue_and_are_not_reported_as_published() {
    let db = postgres().await;
    let old_snapshot = db.conn.begin_with_config(Some(IsolationLevel::RepeatableRead), None).await.unwrap();
    old_snapshot.execute_unprepared("SELECT 1").await.unwrap();
    for _ in 0..2 {
        outbox_ok(&db, &["debezium", "enable", "--slot", "shop"]).await;
    }
    Tally::open(1, 0).save(&old_snapshot).await.unwrap();
    old_snapshot.commit().await.unwrap();
    save_orders(&db, 2, 2).await;
    db.run("SET LOCAL session_replication_role = replica; SELECT outbox_append('tally', '1', 'tally.paid', 1, '{}')")
        .await;
    let mut tally = Tally::open(2, 0);
    tally.schedule_timer("payment", Utc::now() + Duration::from_hours(1), Paid { total: 0 });
    tally.save(&db.conn).await.unwrap();
    assert_eq!(db.rows("outbox_events").await, 7);
    advance_clock(&db.conn, Duration::from_hours(2)).await.unwrap();
    assert_eq!((pending(&db).await, db.rows("outbox_timers").await), (0, 0));

    let listed = events::list(&db.conn, &EventFilter::default(), 10).await.unwrap();
    assert_eq!(listed.into_iter().map(|event| event.state).collect::<Vec<_>>(), vec![EventState::Delegated; 8]);
    assert_eq!(admin::unstable::status(&db.conn).await.unwrap().debezium_slot.unwrap().state, SlotState::Missing);
    let status = outbox_ok(&db, &["status"]).await.stdout;
    assert!(status.contains("Debezium") && !status.contains("No relay"), "{status}");
    let findings = admin::unstable::examine(&db.conn).await.unwrap();
    let problems: Vec<_> = findings.iter().filter(|finding| finding.severity == Severity::Problem).collect();
    assert!(matches!(problems[..], [finding] if finding.found == "slot `shop` is missing"), "{problems:?}");
    assert!(matches!(Cleanup::older_than(Duration::ZERO).run(&db.conn).await, Err(CleanupError::Paused { .. })));

    admin::drop_tables(&db.conn, Schema::Outbox).await.unwrap();
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn enabling_is_refused_if_it_would_publish_early_or_abandon_a_slot() {
    let db = postgres().await;
    assert_error!(debezium::connector_config(&db.conn, "outbox").await, Err(AdminError::Refused), "is not enabled");
    assert_error!(debezium::enable(&db.conn, "a\"; --").await, Err(AdminError::Invalid), "invalid slot name");
    save_orders(&db, 1, 1).await;
    hold_for_an_hour(&db, "true").await;
    assert_error!(debezium::enable(&db.conn, "shop").await, Err(AdminError::Refused), "events are parked");
    db.run("TRUNCATE outbox_holds, outbox_pending, outbox_events, outbox_sequences").await;
    save_orders(&db, 1, 1).await;
    let decide =
        |event: &Envelope| if event.event_type == SKIPPED_EVENT { Ok(()) } else { Err(PublishError::rejected("no")) };
    let relay = fast_relay(&db.conn, Failing { recorder: Recorder::new(), decide }).start().await.unwrap();
    relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
    let event_id = db.log().await[0].event_id.parse().unwrap();
    EventRepair::new(Target::Outbox, event_id, Change::Skip).apply(&db.conn, RETRY).await.unwrap();
    db.until("SELECT count(*) FROM outbox_pending", 0).await;
    relay.stop().await.unwrap();
    assert_error!(debezium::enable(&db.conn, "shop").await, Err(AdminError::Refused), "repaired events");
    Cleanup::older_than(Duration::ZERO).run(&db.conn).await.unwrap();
    db.run("TRUNCATE outbox_sequences").await;
    debezium::enable(&db.conn, "shop").await.unwrap();
    admin::unstable::set_producer_id(&db.conn, "renamed").await.unwrap();
    assert_error!(debezium::enable(&db.conn, "other").await, Err(AdminError::Refused), "through slot `shop`");
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn disabling_queues_the_whole_log_in_its_lanes() {
    let db = postgres().await;
    save_orders(&db, 1, 2).await;
    debezium::enable(&db.conn, "shop").await.unwrap();
    let orders = save_orders(&db, 5, 3).await;
    assert_eq!(debezium::disable(&db.conn).await.unwrap(), 15);
    for id in &orders {
        let expected = lane_of("order", &id.to_string(), outbox_runtime::relay::DEFAULT_LANES).unwrap();
        assert_eq!(outbox_test_support::relay::lane_of(&db, *id).await, i64::from(expected));
    }
    save_orders(&db, 1, 1).await;
    let recorder = Recorder::new();
    let relay = long_lease_relay(&db.conn, recorder.clone()).start().await.unwrap();
    within(recorder.wait_for(18)).await;
    relay.stop().await.unwrap();
    assert!(orders.iter().all(|id| recorder.sequences(&id.to_string()) == [1, 2, 3]));
    assert_eq!(debezium::disable(&db.conn).await.unwrap(), 0);
}

#[stage(extended)]
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn changing_the_publication_pauses_cleanup_and_forces_a_new_snapshot() {
    let db = postgres().await;
    let slot = format!("shop_{}", std::process::id());
    let count = format!("SELECT count(*) FROM pg_replication_slots WHERE slot_name = '{slot}'");
    debezium::enable(&db.conn, &slot).await.unwrap();
    let create_slot = format!("SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')");
    for change in [
        "DROP PUBLICATION NAME",
        "ALTER PUBLICATION NAME SET TABLE outbox_events WHERE (aggregate_type <> 'order')",
        "ALTER PUBLICATION NAME DROP TABLE outbox_events; ALTER PUBLICATION NAME ADD TABLE outbox_events",
        "ALTER PUBLICATION NAME SET (publish = 'update'); ALTER PUBLICATION NAME SET (publish = 'insert')",
    ] {
        db.run(&create_slot).await;
        db.run("VACUUM (FULL, FREEZE) pg_publication, pg_publication_rel").await;
        debezium::enable(&db.conn, &slot).await.unwrap();
        assert_eq!(db.count(&count).await, 1);
        let taken = debezium::enable(&postgres().await.conn, &slot).await;
        assert_error!(taken, Err(AdminError::Refused), "already exists");

        db.run(&change.replace("NAME", &slot)).await;
        let error = Cleanup::older_than(Duration::ZERO).run(&db.conn).await.unwrap_err();
        assert!(error.to_string().contains("altered or missing publication"), "{change}: {error}");
        assert!(
            admin::unstable::examine(&db.conn)
                .await
                .unwrap()
                .iter()
                .any(|finding| finding.found.contains("was altered"))
        );
        debezium::enable(&db.conn, &slot).await.unwrap();
        assert_eq!(db.count(&count).await, 0, "{change}");
    }
}

#[databases(postgres)]
async fn local_types_and_events_of_another_program_prevent_the_mode(db: TestDb) {
    db.run("INSERT INTO outbox_local_types VALUES ('order.noted')").await;
    assert_error!(debezium::enable(&db.conn, "shop").await, Err(AdminError::Refused), "local event types");

    db.run("DELETE FROM outbox_local_types").await;
    db.run("SELECT outbox_append('order', '1', 'order.noted', 1, '{}')").await;
    db.run(r#"UPDATE outbox_events SET headers = '{"outbox-local": "true"}'"#).await;
    assert_error!(debezium::enable(&db.conn, "shop").await, Err(AdminError::Refused), "local event types");
}

#[databases(postgres)]
async fn local_event_that_commits_while_the_mode_is_being_enabled_prevents_it(db: TestDb) {
    let tx = db.begin().await;
    tx.execute_unprepared("SELECT outbox_append('order', '1', 'order.noted', 1, '{}')").await.unwrap();
    tx.execute_unprepared(r#"UPDATE outbox_events SET headers = '{"outbox-local": "true"}'"#).await.unwrap();
    let commit = async {
        wait_until_blocked(&db).await;
        tx.commit().await.unwrap();
    };
    let (enabled, ()) = tokio::join!(debezium::enable(&db.conn, "shop"), commit);
    assert_error!(enabled, Err(AdminError::Refused), "local event types");
}
