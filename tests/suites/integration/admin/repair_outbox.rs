//! Repairs of events that the broker rejects.

use outbox_runtime::{
    Envelope,
    admin::{
        AdminError,
        repair::{self, Audit, EventRepair, RepairFilter, Replacement, Target},
    },
    event::TENANT_HEADER,
    transport::PublishError,
};
use outbox_test_support::{
    RETRY, TestDb, assert_error,
    fixtures::{
        self,
        order::{OrderPlaced, OrderRaised},
    },
    publisher::{Failing, Recorder},
    relay::{fast_relay, hold_for_an_hour, long_lease_relay, pending, save_orders},
    replace_json,
    retention::{SHORTEST, relay_with_retention},
};
use sea_orm::ConnectionTrait as _;
use serde_json::json;
use uuid::Uuid;

const AUDIT: Audit<'static> = Audit::new("ada", "the amount was wrong");

/// Returns a publisher that rejects events with `by_cents == 13`.
fn rejecting_publisher() -> Failing<impl Fn(&Envelope) -> Result<(), PublishError> + Clone> {
    Failing {
        recorder: Recorder::new(),
        decide: |event: &Envelope| match event.payload["by_cents"].as_i64() {
            Some(13) => Err(PublishError::rejected("unlucky")),
            _ => Ok(()),
        },
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn replace_publishes_new_payload_and_keeps_original(db: TestDb) {
    fixtures::create_tables(&db).await;
    let id = save_orders(&db, 1, 20).await[0].to_string();
    let publisher = rejecting_publisher();
    let relay = long_lease_relay(&db.conn, publisher.clone()).start().await.unwrap();
    relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
    let held = repair::list(&db.conn, Target::Outbox, None, 10).await.unwrap();
    let [event] = &*held else { panic!("{held:?}") };
    assert_eq!((event.event_type.as_str(), event.aggregate_sequence, event.attempts), ("order.raised", 14, 1));
    let stored = repair::envelope(&db.conn, Target::Outbox, event.event_id).await.unwrap().unwrap();
    assert_eq!(stored.payload, json!({ "by_cents": 13 }));
    assert!(event.error.as_deref().unwrap().contains("unlucky"));

    let event_id = event.event_id;
    let placed = outbox_test_support::replace(&OrderPlaced { total_cents: 1 });
    let checked = repair::check(&db.conn, Target::Outbox, event_id, &placed).await;
    assert_error!(checked, Err(AdminError::Invalid), "but the replacement is");
    let raised = outbox_test_support::replace(&OrderRaised { by_cents: 1 });
    let stale = EventRepair::new(Target::Outbox, event_id, raised)
        .expect_revision(event.revision + 1)
        .apply(&db.conn, AUDIT)
        .await;
    assert_error!(stale, Err(AdminError::Changed), "another repair");
    let other = EventRepair::new(Target::Outbox, event_id, placed).apply(&db.conn, AUDIT).await;
    assert_error!(other, Err(AdminError::Invalid), "but the replacement is");
    let invalid = json!({ "by_cents": "x" });
    let undecodable = Replacement::from_json("order.raised", 1, &invalid);
    assert!(matches!(undecodable, Err(AdminError::Undecodable(_))), "{undecodable:?}");
    let no_actor =
        EventRepair::new(Target::Outbox, event_id, repair::Change::Skip).apply(&db.conn, Audit::new("", "x")).await;
    assert_error!(no_actor, Err(AdminError::Invalid), "actor and reason");
    let unknown = EventRepair::new(Target::Outbox, Uuid::now_v7(), repair::Change::Retry).apply(&db.conn, RETRY).await;
    assert_error!(unknown, Err(AdminError::NotFound), "not quarantined");
    let still_held = repair::list(&db.conn, Target::Outbox, None, 10).await.unwrap();
    assert_eq!(still_held, held, "a failed repair must change nothing");
    assert_eq!(db.rows("outbox_repairs").await, 0);

    EventRepair::new(Target::Outbox, event_id, replace_json("order.raised", 1, &json!({ "by_cents": 14 })))
        .apply(&db.conn, AUDIT)
        .await
        .unwrap();
    publisher.recorder.wait_for(20).await;
    let log = publisher.recorder.log();
    assert_eq!(publisher.recorder.sequences(&id), (1..=20).collect::<Vec<i64>>());
    assert_eq!((log[13].context.event_id, &log[13].payload), (event_id, &json!({ "by_cents": 14 })));
    relay.stop().await.unwrap();
    let original = db.texts("SELECT CAST(payload AS text) FROM outbox_events WHERE aggregate_sequence = 14").await;
    assert_eq!(serde_json::from_str::<serde_json::Value>(&original[0]).unwrap(), json!({ "by_cents": 13 }));
    assert_eq!(db.texts("SELECT actor FROM outbox_repairs").await, ["ada"]);
    assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn audit_rows_outlive_the_event(db: TestDb) {
    fixtures::create_tables(&db).await;
    let id = save_orders(&db, 1, 16).await[0].to_string();
    let publisher = rejecting_publisher();
    let relay = relay_with_retention(&db, publisher.clone(), SHORTEST).start().await.unwrap();
    relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
    let event_id = repair::list(&db.conn, Target::Outbox, None, 10).await.unwrap()[0].event_id;
    EventRepair::new(Target::Outbox, event_id, outbox_test_support::replace(&OrderRaised { by_cents: 13 }))
        .apply(&db.conn, AUDIT)
        .await
        .unwrap();
    relay.status().wait_for(|status| status.quarantined == 2).await.unwrap();
    let second_audit = Audit::new("bob", "twice unlucky");
    EventRepair::new(Target::Outbox, event_id, repair::Change::Skip).apply(&db.conn, second_audit).await.unwrap();
    publisher.recorder.wait_for(16).await;
    db.until("SELECT count(*) FROM outbox_events", 0).await;
    relay.stop().await.unwrap();
    assert_eq!((db.rows("outbox_repairs").await, db.rows("outbox_audit").await), (0, 2));
    for (actor, kind, reason) in [("ada", "replace", AUDIT.reason), ("bob", "skip", "twice unlucky")] {
        let audit_sql = format!(
            "SELECT count(*) FROM outbox_audit WHERE actor = '{actor}' AND kind = '{kind}' AND reason = '{reason}' \
               AND event_id = '{event_id}' AND event_type = 'order.raised' AND aggregate_type = 'order' \
               AND aggregate_id = '{id}' AND aggregate_sequence = 14"
        );
        assert_eq!(db.count(&audit_sql).await, 1, "{actor}");
    }
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn unknown_event_type_can_be_skipped_but_not_replaced(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 1, 16).await;
    db.run("UPDATE outbox_events SET event_type = 'order.forgotten' WHERE aggregate_sequence = 14").await;
    let publisher = rejecting_publisher();
    let relay = fast_relay(&db.conn, publisher.clone()).start().await.unwrap();
    relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
    let event_id = repair::list(&db.conn, Target::Outbox, None, 10).await.unwrap()[0].event_id;
    let unlinked = Replacement::from_json("order.forgotten", 1, &json!({}));
    assert_error!(unlinked, Err(AdminError::Invalid), "unknown to this program");
    let typed = EventRepair::new(Target::Outbox, event_id, outbox_test_support::replace(&OrderRaised { by_cents: 1 }))
        .apply(&db.conn, AUDIT)
        .await;
    assert_error!(typed, Err(AdminError::Invalid), "but the replacement is");
    EventRepair::new(Target::Outbox, event_id, repair::Change::Skip).apply(&db.conn, AUDIT).await.unwrap();
    publisher.recorder.wait_for(16).await;
    let log = publisher.recorder.log();
    assert_eq!(
        (log[13].context.event_id, log[13].event_type.as_str()),
        (event_id, outbox_runtime::event::SKIPPED_EVENT)
    );
    assert_eq!(
        log[13].payload,
        json!({ "event_type": "order.forgotten", "schema_version": 1, "reason": AUDIT.reason })
    );
    relay.stop().await.unwrap();
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn event_missing_from_log_can_be_skipped(db: TestDb) {
    fixtures::create_tables(&db).await;
    let id = save_orders(&db, 1, 16).await[0].to_string();
    let publisher = rejecting_publisher();
    let relay = long_lease_relay(&db.conn, publisher.clone()).start().await.unwrap();
    relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
    db.run("DELETE FROM outbox_events WHERE aggregate_sequence = 14").await;
    let event_id = repair::list(&db.conn, Target::Outbox, None, 10).await.unwrap()[0].event_id;
    let replaced =
        EventRepair::new(Target::Outbox, event_id, outbox_test_support::replace(&OrderRaised { by_cents: 1 }))
            .apply(&db.conn, AUDIT)
            .await;
    assert_error!(replaced, Err(AdminError::Refused), "missing from the log");
    EventRepair::new(Target::Outbox, event_id, repair::Change::Skip).apply(&db.conn, AUDIT).await.unwrap();
    publisher.recorder.wait_for(16).await;
    assert_eq!(publisher.recorder.sequences(&id), (1..=16).collect::<Vec<i64>>());
    let marker = publisher.recorder.log().remove(13);
    assert_eq!((marker.context.event_id, &*marker.event_type), (event_id, outbox_runtime::event::SKIPPED_EVENT));
    assert_eq!((&*marker.context.aggregate_type, &marker.payload["reason"]), ("order", &json!(AUDIT.reason)));
    relay.stop().await.unwrap();
    assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn corrupt_event_without_a_hold_can_be_skipped(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut order = fixtures::order::Order::place(0);
    order.raise(2);
    order.raise(3);
    let saved = order.save(&db.conn).await.unwrap();
    let corrupt = saved.events[1].event_id;
    let intact = saved.events[2].event_id;
    db.run("UPDATE outbox_events SET headers = '[1]' WHERE aggregate_sequence = 2").await;

    let refused = EventRepair::new(Target::Outbox, intact, repair::Change::Skip).apply(&db.conn, AUDIT).await;
    assert_error!(refused, Err(AdminError::NotFound), "not quarantined");
    let found = repair::find(&db.conn, Target::Outbox, corrupt).await.unwrap().unwrap();
    repair::check(&db.conn, Target::Outbox, corrupt, &repair::Change::Skip).await.unwrap();
    EventRepair::new(Target::Outbox, corrupt, repair::Change::Skip)
        .expect_revision(found.revision)
        .apply(&db.conn, AUDIT)
        .await
        .unwrap();

    let recorder = Recorder::new();
    let relay = long_lease_relay(&db.conn, recorder.clone()).start().await.unwrap();
    recorder.wait_for(3).await;
    relay.stop().await.unwrap();
    assert_eq!(recorder.sequences(&saved.id.to_string()), [1, 2, 3]);
    assert_eq!(recorder.log()[1].event_type, outbox_runtime::event::SKIPPED_EVENT);
    assert_eq!(db.texts("SELECT kind FROM outbox_audit").await, ["skip"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn retry_all_publishes_quarantined_events_in_order(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 40, 15).await;
    let publisher = rejecting_publisher();
    let relay = long_lease_relay(&db.conn, publisher.clone()).start().await.unwrap();
    relay.status().wait_for(|status| status.quarantined == 40).await.unwrap();
    relay.stop().await.unwrap();
    assert_eq!(repair::list(&db.conn, Target::Outbox, None, 100).await.unwrap().len(), 40);
    let page = repair::list(&db.conn, Target::Outbox, None, 15).await.unwrap();
    let next = repair::list(&db.conn, Target::Outbox, page.last().map(|event| event.event_id), 100).await.unwrap();
    assert_eq!((page.len(), next.len()), (15, 25));
    let groups = repair::groups(&db.conn, Target::Outbox, &RepairFilter::default(), 10).await.unwrap();
    let [group] = &groups[..] else { panic!("{groups:?}") };
    assert_eq!((group.count.events, &*group.event_type, group.error_group.len()), (40, "order.raised", 16));
    let mut filter = RepairFilter::default();
    filter.event_type = Some(&group.event_type);
    filter.reason = Some(&group.reason);
    filter.error_group = Some(&group.error_group);
    assert_eq!(repair::count_parked(&db.conn, Target::Outbox, &filter).await.unwrap(), group.count);
    let mut none = RepairFilter::default();
    none.event_type = Some("order.placed");
    assert_eq!(repair::retry_all(&db.conn, Target::Outbox, &none, RETRY).await.unwrap(), 0);
    let mut all = RepairFilter::default();
    all.event_type = Some("order.raised");
    all.aggregate_type = Some("order");
    assert_eq!(repair::retry_all(&db.conn, Target::Outbox, &all, RETRY).await.unwrap(), 40);
    // The broker now accepts every event.
    let healthy = publisher.recorder.clone();
    let relay = long_lease_relay(&db.conn, healthy.clone()).start().await.unwrap();
    healthy.wait_for(600).await;
    for id in ids {
        assert_eq!(healthy.sequences(&id.to_string()), (1..=15).collect::<Vec<i64>>());
    }
    relay.stop().await.unwrap();
    assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn repair_does_not_affect_another_database(db_a: TestDb) {
    let db_b = TestDb::new(db_a.kind).await;
    let publisher = rejecting_publisher();
    let other_publisher = rejecting_publisher();
    let mut relays = Vec::new();
    for (db, publisher) in [(&db_a, &publisher), (&db_b, &other_publisher)] {
        fixtures::create_tables(db).await;
        save_orders(db, 1, 16).await;
        let relay = fast_relay(&db.conn, publisher.clone()).start().await.unwrap();
        relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
        relays.push(relay);
    }
    let before = repair::list(&db_b.conn, Target::Outbox, None, 10).await.unwrap();
    let event_id = repair::list(&db_a.conn, Target::Outbox, None, 10).await.unwrap()[0].event_id;
    let result = EventRepair::new(Target::Outbox, event_id, outbox_test_support::replace(&OrderRaised { by_cents: 1 }))
        .apply(&db_b.conn, AUDIT)
        .await;
    assert_error!(result, Err(AdminError::NotFound), "not quarantined");
    EventRepair::new(Target::Outbox, event_id, outbox_test_support::replace(&OrderRaised { by_cents: 1 }))
        .apply(&db_a.conn, AUDIT)
        .await
        .unwrap();
    publisher.recorder.wait_for(16).await;
    assert_eq!(publisher.recorder.ids().iter().filter(|id| **id == event_id).count(), 1);
    assert_eq!(repair::list(&db_b.conn, Target::Outbox, None, 10).await.unwrap(), before);
    assert_eq!((db_b.rows("outbox_repairs").await, other_publisher.recorder.ids().len()), (0, 13));
    for relay in relays {
        relay.stop().await.unwrap();
    }
}

/// Runs `sql` on another connection and waits for it, for use in a synchronous callback.
fn run_blocking(url: &str, sql: &str) {
    let run = || {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
            let other = sea_orm::Database::connect(url).await.unwrap();
            other.execute_unprepared(sql).await.unwrap();
            other.close().await.unwrap();
        });
    };
    std::thread::scope(|scope| scope.spawn(run).join().unwrap());
}

#[databases(sqlite, postgres, mariadb)]
async fn skip_all_writes_pages_and_leaves_out_a_changed_event(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 300, 1).await;
    db.run(&format!("UPDATE outbox_events SET headers = '{}'", json!({ TENANT_HEADER: "acme" }))).await;
    hold_for_an_hour(&db, "true").await;
    db.run("UPDATE outbox_holds SET state = 'quarantined', retry_at = NULL, attempt_count = 3").await;
    let filter = RepairFilter::default();
    let counted = repair::count_parked(&db.conn, Target::Outbox, &filter).await.unwrap();
    let changed = repair::list(&db.conn, Target::Outbox, None, 10).await.unwrap()[5].event_id;

    let mut pool = db.connect_with(3).await;
    let (sender, statements) = std::sync::mpsc::channel();
    let (url, once) = (db.url.clone(), std::sync::Once::new());
    let other_repair = format!(
        "INSERT INTO outbox_audit (audit_id, event_id, kind, actor, reason) \
         VALUES ('{changed}', '{changed}', 'retry', 'bob', 'again')"
    );
    pool.set_metric_callback(move |info| {
        // The first such statement has read the expected revisions.
        if info.statement.sql.contains("AS revision") {
            once.call_once(|| run_blocking(&url, &other_repair));
        }
        drop(sender.send(info.statement.sql.clone()));
    });
    let report = repair::skip_all(&pool, Target::Outbox, &filter, counted, AUDIT).await.unwrap();
    assert_eq!((report.skipped, report.not_skipped), (299, 1));
    assert!(matches!(&*report.errors, [(id, AdminError::Changed(_))] if *id == changed), "{report:?}");
    let statements: Vec<_> = statements.try_iter().collect();
    assert!(statements.len() <= 30, "{statements:#?}");

    assert_eq!((db.rows("outbox_repairs").await, db.rows("outbox_audit").await), (299, 300));
    let complete = format!(
        "SELECT count(DISTINCT e.event_id) FROM outbox_events e \
         JOIN outbox_holds h ON h.sequence_name = e.sequence_name AND h.sequence_id = e.sequence_id \
         JOIN outbox_repairs r ON r.event_id = e.event_id JOIN outbox_audit a ON a.event_id = e.event_id \
         WHERE h.state = 'retrying' AND h.attempt_count = 0 AND h.retry_at IS NOT NULL \
           AND r.kind = 'skip' AND r.schema_version = 1 AND r.actor = 'ada' AND r.reason = '{reason}' \
           AND a.kind = 'skip' AND a.actor = 'ada' AND a.reason = '{reason}' AND a.tenant = 'acme' \
           AND a.aggregate_type = 'order' AND a.aggregate_id = e.aggregate_id \
           AND a.event_type = 'order.placed' AND a.aggregate_sequence = 1",
        reason = AUDIT.reason
    );
    assert_eq!(db.count(&complete).await, 299);
    let marker = json!({ "event_type": "order.placed", "schema_version": 1, "reason": AUDIT.reason });
    for payload in db.texts("SELECT CAST(payload AS text) FROM outbox_repairs").await {
        assert_eq!(serde_json::from_str::<serde_json::Value>(&payload).unwrap(), marker);
    }
    let untouched = format!(
        "SELECT count(*) FROM outbox_holds \
         WHERE event_id = '{changed}' AND state = 'quarantined' AND attempt_count = 3 AND retry_at IS NULL"
    );
    assert_eq!(db.count(&untouched).await, 1);
}
