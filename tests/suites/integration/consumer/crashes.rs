//! An event that kills its process is quarantined, and an instance that cannot take work gives up its assignment.

use std::{env, future::pending, time::Duration};

use outbox_runtime::{
    Consumer, Delivery, Tx,
    consumer::effects::Effects,
    event::{DecodeError, Envelope, EventSet},
    transport::{DatabaseTransport, StartFrom},
};
use outbox_test_support::{
    TestDb,
    child::Child,
    consumer::{fast_retries, last_errors},
    database_transport::{
        consumer, create_tables, new_transport, open, publish_to_feed, record, register, until_applied,
        until_instances, until_read,
    },
    fixtures::tally::{Raised, TallyEvent},
};
use sea_orm::Database;
use tokio::{
    sync::{oneshot, watch},
    time::{Instant, sleep},
};

const QUARANTINED: &str = "SELECT count(*) FROM outbox_consumer_parked WHERE reason = 'quarantined'";
const ISOLATED: &str = "SELECT count(isolated_event) FROM outbox_consumer_instances";

/// Runs two consumers. `billing` cannot handle tally 7, in the way that `MODE` selects.
#[tokio::test]
#[ignore = "runs as a child process of other tests"]
async fn child_process() {
    let (Ok(url), Ok(mode)) = (env::var("OUTBOX_CHILD_URL"), env::var("OUTBOX_CHILD_MODE")) else { return };
    let db = Database::connect(url).await.unwrap();
    let transport = DatabaseTransport::new(db.clone()).lease(Duration::from_secs(2));
    let fails_first = mode == "retry";
    let billing = Consumer::builder(db.clone(), "billing")
        .start_from(StartFrom::Beginning)
        .retries(fast_retries())
        .batch_size(if mode == "batch" { 20 } else { 1 })
        .on(async move |event: TallyEvent, delivery: Delivery, tx: &Tx| {
            if delivery.aggregate_id() == "7" {
                anyhow::ensure!(!fails_first || delivery.attempt() > 1, "first attempt failed");
                // Like an abort, this runs no destructors, but it leaves no core dump.
                std::process::exit(1);
            }
            record(event, delivery, tx).await
        });
    let _audit = consumer(&db, "audit").start(transport.source()).await.unwrap();
    let _billing = billing.start(transport.source()).await.unwrap();
    pending::<()>().await;
}

/// Restarts each replica as soon as it ends, until `is_done` holds. Returns the number of crashes.
async fn supervise(db: &TestDb, mode: &str, replicas: usize, is_done: impl AsyncFn() -> bool) -> usize {
    let settings = [("URL", db.url.as_str()), ("MODE", mode)];
    let start = || Child::start_program("consumer::crashes::child_process", &settings, &[]);
    let mut children: Vec<_> = (0..replicas).map(|_| start()).collect();
    let started_at = Instant::now();
    let mut crashes = 0;
    while !is_done().await {
        assert!(started_at.elapsed() < Duration::from_mins(3), "not done after {crashes} crashes");
        for child in &mut children {
            if child.exit_status().is_some() {
                crashes += 1;
                *child = start();
            }
        }
        sleep(Duration::from_millis(50)).await;
    }
    crashes
}

async fn assert_only_fatal_event_is_quarantined(db: &TestDb, mode: &str) {
    create_tables(db).await;
    if mode != "catch-up" {
        register(db, "audit").await;
        register(db, "billing").await;
    }
    for id in 1..=20 {
        let _ = open(db, id, 2).await;
    }
    publish_to_feed(db).await;
    let is_done = async || db.count(QUARANTINED).await > 0 && db.rows("applied").await == 78;
    let crashes = supervise(db, mode, 2, is_done).await;
    // Two crashes make the event a suspect, and three more quarantine it.
    assert!((5..=16).contains(&crashes), "{crashes} crashes");
    assert_eq!(db.count(QUARANTINED).await, 1);
    assert!(last_errors(&db.conn, "7").await[0].contains("the process crashed"));
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn event_that_crashes_a_batch_is_quarantined(db: TestDb) {
    assert_only_fatal_event_is_quarantined(&db, "batch").await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn event_that_crashes_its_retry_is_quarantined(db: TestDb) {
    assert_only_fatal_event_is_quarantined(&db, "retry").await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn event_that_crashes_a_catch_up_is_quarantined(db: TestDb) {
    assert_only_fatal_event_is_quarantined(&db, "catch-up").await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn event_that_succeeds_after_two_isolated_crashes_is_applied(db: TestDb) {
    create_tables(&db).await;
    register(&db, "billing").await;
    let _ = open(&db, 7, 1).await;
    let isolated = format!("{ISOLATED} WHERE consumer_name = 'billing'");
    supervise(&db, "single", 1, async || db.count(&isolated).await == 2).await;
    let _fixed = consumer(&db.conn, "billing").start(new_transport(&db).source()).await.unwrap();
    until_applied(&db, "billing", 1).await;
    db.until(&isolated, 0).await;
    assert_eq!(db.rows("outbox_consumer_parked").await, 0);
}

/// Adds 2 MB to the payload of each aggregate's first event.
async fn enlarge_first_events(db: &TestDb) {
    let payload = db.by_kind(
        "json_set(payload, '$.note', hex(zeroblob(1000000)))",
        "payload || jsonb_build_object('note', repeat('0', 2000000)), size_bytes = 2000000",
        "json_set(payload, '$.note', repeat('0', 2000000))",
    );
    db.run(&format!("UPDATE outbox_events SET payload = {payload} WHERE aggregate_sequence = 1")).await;
}

#[databases(sqlite, postgres, mariadb)]
async fn large_event_reaches_its_handler(db: TestDb) {
    create_tables(&db).await;
    register(&db, "billing").await;
    for id in 1..=3 {
        let _ = open(&db, id, 2).await;
    }
    enlarge_first_events(&db).await;
    let billing = consumer(&db.conn, "billing").batch_size(20);
    let _billing = billing.start(new_transport(&db).source()).await.unwrap();
    until_applied(&db, "billing", 6).await;
    assert_eq!(db.rows("outbox_consumer_attempts").await, 0);
}

/// Selects events by their payload, and lists no types.
struct WithNote(TallyEvent);

impl EventSet for WithNote {
    fn decode(raw: &Envelope) -> Result<Vec<Self>, DecodeError> {
        raw.payload.get("note").ok_or_else(|| DecodeError::unknown_type(raw.event_type.as_str()))?;
        Ok(TallyEvent::decode(raw)?.into_iter().map(Self).collect())
    }
}

#[databases(sqlite)]
async fn large_event_reaches_a_set_that_decides_by_the_payload(db: TestDb) {
    create_tables(&db).await;
    let billing = || {
        Consumer::builder(db.conn.clone(), "billing")
            .start_from(StartFrom::Beginning)
            .on(async |event: WithNote, delivery: Delivery, tx: &Tx| record(event.0, delivery, tx).await)
    };
    // A catch-up would read the payload itself.
    let running = billing().start(new_transport(&db).source()).await.unwrap();
    db.until(r#"SELECT count(*) FROM outbox_consumer_registry WHERE record LIKE '%"stage":"live"%'"#, 1).await;
    running.stop().await.unwrap();

    let _ = open(&db, 1, 2).await;
    enlarge_first_events(&db).await;
    let _billing = billing().start(new_transport(&db).source()).await.unwrap();
    until_applied(&db, "billing", 1).await;
}

/// The payload is not valid JSON, so parsing it would quarantine the event.
#[databases(sqlite)]
async fn large_payload_is_not_parsed_for_a_consumer_without_a_handler(db: TestDb) {
    create_tables(&db).await;
    let billing = || {
        Consumer::builder(db.conn.clone(), "billing").start_from(StartFrom::Beginning).on(
            async |event: Raised, delivery: Delivery, tx: &Tx| record(TallyEvent::Raised(event), delivery, tx).await,
        )
    };
    let running = billing().start(new_transport(&db).source()).await.unwrap();
    let mut tally = open(&db, 1, 2).await;
    until_applied(&db, "billing", 1).await;
    db.until(r#"SELECT count(*) FROM outbox_consumer_registry WHERE record LIKE '%"stage":"live"%'"#, 1).await;
    until_read(&db).await;
    running.stop().await.unwrap();

    tally.pay();
    tally.raise(1);
    tally.save(&db.conn).await.unwrap();
    db.run("UPDATE outbox_events SET payload = hex(zeroblob(1000000)) WHERE event_type = 'tally.paid'").await;
    let _billing = billing().start(new_transport(&db).source()).await.unwrap();
    until_applied(&db, "billing", 2).await;
    assert_eq!(db.rows("outbox_consumer_parked").await, 0);
}

/// The fourth crash is that of the instance that reads the payload only to park it.
#[databases(sqlite)]
async fn large_event_is_quarantined_with_its_payload_unless_reading_it_crashes(db: TestDb) {
    create_tables(&db).await;
    register(&db, "billing").await;
    for id in 3..=5 {
        let _ = open(&db, id, 2).await;
    }
    enlarge_first_events(&db).await;
    let crashed_at = (chrono::Utc::now() - Duration::from_mins(1)).timestamp_micros();
    for id in [3, 3, 3, 4, 4, 4, 4] {
        let instance_id = uuid::Uuid::new_v4();
        db.run(&format!(
            "INSERT INTO outbox_consumer_instances
               (consumer_name, instance_id, state, started_at, heartbeat_at, expires_at, isolated_event)
             SELECT 'billing', '{instance_id}', 'running', {crashed_at}, {crashed_at}, {crashed_at}, event_id
             FROM outbox_events WHERE aggregate_id = '{id}' AND aggregate_sequence = 1"
        ))
        .await;
    }
    let _billing = consumer(&db.conn, "billing").start(new_transport(&db).source()).await.unwrap();
    until_applied(&db, "billing", 2).await;
    db.until("SELECT count(*) FROM outbox_consumer_parked WHERE reason = 'behind_parked'", 2).await;
    let quarantined = "SELECT aggregate_id || ' ' || event_type || ' ' || (length(envelope) > 2000000)
        FROM outbox_consumer_parked WHERE reason = 'quarantined' ORDER BY aggregate_id";
    assert_eq!(db.texts(quarantined).await, ["3 tally.opened 1", "4 outbox.unreadable 0"]);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn saturated_instance_gives_up_its_assignment_until_a_job_ends(db: TestDb) {
    create_tables(&db).await;
    register(&db, "billing").await;
    let (release, is_released) = watch::channel(false);
    // The closure stops polling its step, so no timeout can end the job.
    let stuck = consumer(&db.conn, "billing").concurrency(1).handler_timeout(Duration::from_secs(2)).effects(
        async move |_: TallyEvent, _: Delivery, effects: Effects| {
            let (mut in_step, mut in_closure) = (is_released.clone(), is_released.clone());
            let (start, started) = oneshot::channel();
            let call =
                async move |_| Ok(start.send(()).is_ok() && in_step.wait_for(|released| *released).await.is_ok());
            let effects = effects.timeout(Duration::from_secs(1));
            let mut step = Box::pin(effects.idempotent("mail", call));
            tokio::select! {
                result = &mut step => return Ok(result.map(drop)?),
                _ = started => {}
            }
            in_closure.wait_for(|released| *released).await.map(drop)?;
            step.await?;
            Ok(())
        },
    );
    let _stuck = stuck.start(new_transport(&db).source()).await.unwrap();
    for id in 1..=60 {
        let _ = open(&db, id, 1).await;
    }
    db.until("SELECT count(*) FROM outbox_consumer_effects", 1).await;
    let _healthy = consumer(&db.conn, "billing").start(new_transport(&db).source()).await.unwrap();
    until_applied(&db, "billing", 60).await;
    until_instances(&db, 1).await;
    release.send_replace(true);
    until_instances(&db, 2).await;
    assert_eq!(db.rows("applied").await, 60);
}
