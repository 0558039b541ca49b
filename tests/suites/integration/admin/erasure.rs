//! Erasing an aggregate's sensitive data from the tables of producers and consumers.

use std::{
    collections::BTreeMap,
    process::ExitCode,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::FutureExt as _;
use outbox_runtime::{
    admin::{
        self, AdminError, Cleanup, erasure,
        repair::{Audit, Change, EventRepair, Target},
        unstable::{InboxPolicy, debezium, remove_consumer},
        verify::Verify,
    },
    aggregate::{NotCancelSafe, SaveError, with_tenant},
    consumer::{effects::CallError, permanent},
    event::Erased,
    prelude::*,
    replay::{Replay, Selection},
};
use outbox_test_support::{
    Failed, Kind, RETRY, TestDb, assert_error,
    cli::{outbox, outbox_ok},
    consumer::{Broker, fast_retries, parked},
    database_transport::{connect, new_transport, next, publish_to_feed, run_relay, subscribe},
    fixtures::patient::{
        Address, Admitted, Diet, Examined, Fed, Guest, Insurance, Patient, SECRET, admit, admitted, erase, examine,
        original_and_marker, publish,
    },
    projection::rebuild_on,
    publisher::{Failing, Gated, Recorder},
    relay::long_lease_relay,
    replace,
    verify::assert_report,
    wait::{wait_until_blocked, within},
};
use sea_orm::{ConnectionTrait as _, IsolationLevel, TransactionTrait as _};
use serde_json::{Value, json};
use tokio::sync::Barrier;

use crate::cli::outbox::outbox_unfinished;

const AUDIT: Audit<'static> = Audit::new("ada", "requested");
const QUOTING_AUDIT: Audit<'static> = Audit::new("ada", "s3cr3t is misspelled");
const NOWHERE: [&str; 0] = [];

#[aggregate(name = "outpatient", key = i64, sequence = "clinic", events(Admitted))]
pub struct Outpatient;

#[aggregate(name = "inmate", key = i64, sequence = "home", formerly = "lodger", formerly = "boarder", events(Admitted))]
pub struct Inmate;

#[aggregate(name = "resident", key = i64, events(Admitted), tenant)]
pub struct Resident;

#[aggregate(name = "companion", key = i64, sequence = "lobby", events(Admitted), tenant)]
pub struct Companion;

fn erased_payload(ward: i64) -> Value {
    let address = json!({ "street": "", "floor": 0 });
    json!({ "email": "", "nickname": null, "address": address, "insurance": "Unknown", "ward": ward })
}

/// Searches every column of the database, and returns the tables that contain the secret.
pub async fn leaks(db: &TestDb) -> Vec<String> {
    let list = db.by_kind(
        "SELECT t.name || ' ' || c.name FROM sqlite_master t JOIN pragma_table_info(t.name) c WHERE t.type = 'table'",
        "SELECT CAST(concat(table_name, ' ', column_name) AS text) FROM information_schema.columns \
         WHERE table_schema = 'public'",
        "SELECT CAST(concat(table_name, ' ', column_name) AS text) FROM information_schema.columns \
         WHERE table_schema = DATABASE()",
    );
    let mut conditions = BTreeMap::<String, Vec<String>>::new();
    for line in db.texts(list).await {
        let (table, column) = line.split_once(' ').unwrap();
        conditions.entry(table.to_owned()).or_default().push(format!("CAST(t.{column} AS text) LIKE '%{SECRET}%'"));
    }
    conditions.remove("outbox_status");
    assert!(conditions.len() > 20, "{conditions:?}");
    let mut found = Vec::new();
    for (table, conditions) in conditions {
        if db.count(&format!("SELECT count(*) FROM {table} t WHERE {}", conditions.join(" OR "))).await > 0 {
            found.push(table);
        }
    }
    found
}

/// A consumer's database, and the email addresses that its handler has seen.
struct Clinic {
    db: TestDb,
    seen: Arc<Mutex<Vec<String>>>,
}

impl Clinic {
    async fn new(kind: Kind) -> Self {
        let db = TestDb::new(kind).await;
        db.run("CREATE TABLE contacts (email text)").await;
        Self { db, seen: Arc::default() }
    }

    /// Returns a consumer that fails for every ward but the first, and quotes the event in its errors and responses.
    fn consumer(&self) -> ConsumerBuilder {
        let seen = Arc::clone(&self.seen);
        Consumer::builder(self.db.conn.clone(), "clinic")
            .skip_effects_for_erased_events()
            .effects(async |event: Admitted, _: Delivery, effects: Effects| {
                effects.at_least_once("mail", async move || Ok::<String, CallError>(event.email)).await?;
                Ok(())
            })
            .on(async move |event: Admitted, _: Delivery, tx: &Tx| {
                if event.ward != 1 {
                    return Err(permanent(anyhow::anyhow!("550 no such user {}", event.email)));
                }
                tx.execute_unprepared(&format!("INSERT INTO contacts VALUES ('{}')", event.email)).await?;
                seen.lock().unwrap().push(event.email);
                Ok(())
            })
            .on(async |_: Erased, _: Delivery, tx: &Tx| {
                tx.execute_unprepared("DELETE FROM contacts").await?;
                Ok(())
            })
    }

    /// Returns a consumer that quarantines every admission, even an erased one.
    fn stuck(&self) -> ConsumerBuilder {
        Consumer::builder(self.db.conn.clone(), "clinic")
            .retries(fast_retries().max_attempts(1))
            .on(async |_: Admitted, _: Delivery, _: &Tx| Err(std::io::Error::other("disk failed").into()))
    }

    /// Lets five minutes pass, and runs another instance until the secret is gone.
    async fn assert_cleared(&self) {
        outbox_runtime::__private::test_hooks::advance_clock(&self.db.conn, Duration::from_mins(5)).await.unwrap();
        let (broker, source) = Broker::new();
        let running = tokio::spawn(self.stuck().run(source));
        within(async {
            while !leaks(&self.db).await.is_empty() {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        })
        .await;
        drop(broker);
        within(running).await.unwrap().unwrap();
    }

    async fn steps(&self) -> i64 {
        self.db.count("SELECT count(*) FROM outbox_consumer_effects").await
    }

    async fn omissions(&self) -> Vec<String> {
        let sql = "SELECT CASE WHEN only_effects THEN 'omit_effects' ELSE 'omit' END FROM outbox_consumer_omissions
                   ORDER BY aggregate_sequence";
        self.db.texts(sql).await
    }

    /// Returns a consumer without ordering or handlers.
    fn unordered(&self) -> ConsumerBuilder {
        Consumer::builder(self.db.conn.clone(), "clinic").unordered().skip_effects_for_erased_events()
    }

    /// Delivers `events`, and waits until the parked events of aggregate 1 are the `expected` ones.
    async fn run(&self, consumer: ConsumerBuilder, events: &[Envelope], expected: &[&str]) {
        let (mut broker, source) = Broker::new();
        let running = tokio::spawn(consumer.run(source));
        for event in events {
            broker.settle(event).await;
        }
        within(async {
            while parked(&self.db.conn, "1").await != expected {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        })
        .await;
        drop(broker);
        within(running).await.unwrap().unwrap();
    }

    async fn consume(&self, events: &[Envelope], expected: &[&str]) {
        self.run(self.consumer(), events, expected).await;
    }

    async fn repair(&self, event: &Envelope, change: Change) {
        let target = Target::Consumer("clinic");
        let id = event.context.event_id;
        EventRepair::new(target, id, change).apply(&self.db.conn, QUOTING_AUDIT).await.unwrap();
    }

    async fn parked_payloads(&self) -> Vec<Value> {
        let sql = "SELECT CAST(envelope AS text) FROM outbox_consumer_parked ORDER BY aggregate_sequence";
        let envelopes = self.db.texts(sql).await;
        envelopes.iter().map(|text| serde_json::from_str::<Value>(text).unwrap()["payload"].take()).collect()
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn renamed_and_removed_fields_are_cleared_and_still_decode(db: TestDb) {
    admit(&db, 1, &[1, 2]).await;
    admit(&db, 2, &[3]).await;
    let mut old = json!(admitted(1));
    old["mail"] = old.as_object_mut().unwrap().remove("email").unwrap();
    old["phone"] = SECRET.into();
    let first = "aggregate_id = '1' AND aggregate_sequence = 1";
    db.run(&format!("UPDATE outbox_events SET schema_version = 1, payload = '{old}' WHERE {first}")).await;

    erase(&db.conn, 1).await.unwrap();
    let log = db.log().await;
    assert_eq!(json!([log[0].payload["mail"], log[0].payload["phone"]]), json!(["", ""]));
    assert_eq!(json!(log[0].decode::<Admitted>()), json!([erased_payload(1)]));
    assert_eq!(log[1].payload, erased_payload(2));
    assert_eq!((log[2].event_type.as_str(), log[2].sequence), ("outbox.erased", 3));
    assert_eq!(log[3].payload, json!(admitted(3)));

    erase(&db.conn, 1).await.unwrap();
    assert_eq!(db.log().await[..3], log[..3]);
    erase(&db.conn, 2).await.unwrap();
    assert_eq!(leaks(&db).await, NOWHERE);
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "midwife.assigned", version = 2, redact(home))]
#[changed(in = 2, renamed(home.road => street, clinic.road => street))]
pub struct Assigned {
    home: Address,
    clinic: Address,
}

#[aggregate(name = "midwife", key = i64, events(Assigned))]
pub struct Midwife;

#[databases(sqlite, extended(postgres, mariadb))]
async fn version_before_a_nested_rename_loses_only_redacted_values(db: TestDb) {
    let saved = transact(&db.conn, async |tx: &Tx| {
        Midwife::append(tx, 1_i64, Assigned { home: admitted(1).address, clinic: admitted(1).address }).await?;
        Ok::<(), Failed>(())
    });
    saved.await.unwrap();
    let clinic = json!({ "road": "High Street", "floor": 1 });
    let old = json!({ "home": { "road": SECRET, "floor": 7 }, "clinic": clinic });
    db.run(&format!("UPDATE outbox_events SET schema_version = 1, payload = '{old}'")).await;

    let erased = transact(&db.conn, async |tx: &Tx| {
        Midwife::erase(tx, 1_i64).await?;
        Ok::<(), Failed>(())
    });
    erased.await.unwrap();
    assert_eq!(db.log().await[0].payload, json!({ "home": { "road": "", "floor": 0 }, "clinic": clinic }));
    assert_eq!(leaks(&db).await, NOWHERE);
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Cover {
    holder: String,
    number: Option<u8>,
    insurance: Insurance,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "claimant.covered", version = 2, redact(cover, travel, spare))]
#[changed(
    in = 2,
    renamed(cover.name => holder, cover.plan => insurance, travel::Missing => Unknown),
    retyped(cover.number: u8),
    removed(cover.note: String, spare.diet: Diet)
)]
pub struct Covered {
    cover: Cover,
    travel: Insurance,
    spare: Cover,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "claimant.called", version = 2, redact(phone))]
#[changed(in = 2, external)]
pub struct Called {
    phone: String,
}

#[aggregate(name = "claimant", key = i64, events(Covered, Called))]
pub struct Claimant;

/// Stores version 1 of an event, and erases it.
async fn erase_claimant(db: &TestDb, event_type: &str, payload: Value) -> Result<(), String> {
    let saved = transact(&db.conn, async |tx: &Tx| {
        Claimant::append(tx, 1_i64, Covered::default()).await?;
        Ok::<(), Failed>(())
    });
    saved.await.unwrap();
    db.run(&format!("UPDATE outbox_events SET event_type = '{event_type}', schema_version = 1, payload = '{payload}'"))
        .await;
    let erased = transact(&db.conn, async |tx: &Tx| {
        Claimant::erase(tx, 1_i64).await?;
        Ok::<(), Failed>(())
    });
    erased.await.map_err(|error| format!("{error:?}"))
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn version_before_several_nested_changes_is_erased_and_still_decodes(db: TestDb) {
    let policy = json!({ "Policy": SECRET });
    let old = json!({
        "cover": { "name": SECRET, "number": 7, "plan": policy, "note": SECRET },
        "travel": policy,
        "spare": { "holder": SECRET, "number": 7, "insurance": policy, "diet": "Vegan" },
    });
    erase_claimant(&db, "claimant.covered", old).await.unwrap();
    let erased = &json!(db.log().await[0].decode::<Covered>())[0];
    assert_eq!(json!([erased["cover"]["holder"], erased["travel"]]), json!(["", "Unknown"]));
    assert_eq!(erased["spare"], json!(Cover::default()));
    assert_eq!(leaks(&db).await, NOWHERE);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn version_before_a_json_step_is_refused_with_a_remedy(db: TestDb) {
    let error = erase_claimant(&db, "claimant.called", json!({ "phone": SECRET })).await.unwrap_err();
    assert!(error.contains("use `with`") && error.contains("use `from`"), "{error}");
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn keys_of_a_flattened_map_are_removed(db: TestDb) {
    let saved = transact(&db.conn, async |tx: &Tx| {
        let findings = BTreeMap::from([(SECRET.to_owned(), SECRET.to_owned())]);
        Patient::append(tx, 1_i64, Examined { findings, ward: 4 }).await?;
        Patient::erase(tx, 1_i64).await?;
        Ok::<(), Failed>(())
    });
    saved.await.unwrap();
    assert_eq!(db.log().await[0].payload, json!({ "ward": 4 }));
    assert_eq!(leaks(&db).await, NOWHERE);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn event_that_cannot_be_erased_is_named_and_nothing_changes(db: TestDb) {
    admit(&db, 1, &[1, 1]).await;
    let cases = [
        ("patient.gone", 1, "type is unknown"),
        ("patient.admitted", 4, "version is unknown"),
        ("patient.fed", 1, "`/diet`"),
    ];
    for (event_type, version, cause) in cases {
        let payload = json!(Fed { diet: Diet::Vegan });
        db.run(&format!(
            "UPDATE outbox_events SET event_type = '{event_type}', schema_version = {version}, \
             payload = '{payload}' WHERE aggregate_sequence = 2"
        ))
        .await;
        let log = db.log().await;
        let Err(AdminError::Erase(error)) =
            erasure::erase(&db.conn, "patient", "1", AUDIT, erasure::EraseOptions::default()).await
        else {
            panic!("{event_type} was erased");
        };
        assert_error!(*error, SaveError::Refused, "cannot erase event");
        let message = error.to_string();
        for part in [event_type, cause, log[1].event_id.as_str()] {
            assert!(message.contains(part), "{message}");
        }

        let ignored = transact(&db.conn, async |tx: &Tx| {
            Patient::erase(tx, 1_i64).await.unwrap_err();
            Ok::<(), Failed>(())
        });
        assert!(ignored.await.is_err());
        assert_eq!((db.log().await, db.rows("outbox_audit").await), (log, 0));
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn held_repaired_and_skipped_events_are_cleared(db: TestDb) {
    let decide = |event: &Envelope| {
        let is_rejected = event.event_type == Admitted::TYPE;
        if is_rejected { Err(PublishError::rejected(format!("invalid: {}", event.payload))) } else { Ok(()) }
    };
    let rejecting = || {
        long_lease_relay(&db.conn, Failing { recorder: Recorder::new(), decide })
            .retries(outbox_runtime::RetryPolicy::default().max_attempts(1))
    };
    admit(&db, 1, &[1]).await;
    let relay = rejecting().start().await.unwrap();
    db.until("SELECT count(*) FROM outbox_holds WHERE state = 'quarantined'", 1).await;
    let id = db.log().await[0].event_id.parse().unwrap();
    EventRepair::new(Target::Outbox, id, Change::Skip).apply(&db.conn, QUOTING_AUDIT).await.unwrap();
    db.until("SELECT count(*) FROM outbox_pending", 0).await;
    relay.stop().await.unwrap();
    admit(&db, 2, &[1, 1]).await;
    admit(&db, 3, &[1]).await;
    let relay = rejecting().start().await.unwrap();
    db.until("SELECT count(*) FROM outbox_holds WHERE state = 'quarantined'", 2).await;
    relay.stop().await.unwrap();
    let id = db.log().await[3].event_id.parse().unwrap();
    let change = replace(&admitted(2));
    EventRepair::new(Target::Outbox, id, change).apply(&db.conn, QUOTING_AUDIT).await.unwrap();
    let relay = long_lease_relay(&db.conn, Recorder::new()).start().await.unwrap();
    db.until("SELECT count(*) FROM outbox_pending", 2).await;
    relay.stop().await.unwrap();
    let tables = ["outbox_audit", "outbox_events", "outbox_holds", "outbox_repairs"];
    assert_eq!(leaks(&db).await, tables);

    for id in 1..=3 {
        erase(&db.conn, id).await.unwrap();
    }
    assert_eq!(leaks(&db).await, NOWHERE);
    let sql = "SELECT CAST(payload AS text) FROM outbox_repairs WHERE kind = 'replace'";
    assert_eq!(serde_json::from_str::<Value>(&db.texts(sql).await[0]).unwrap(), erased_payload(2));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn feed_delivers_the_erased_original_of_a_skipped_event(db: TestDb) {
    subscribe(&db, "clinic").await.unwrap();
    admit(&db, 1, &[1]).await;
    let id = super::fanout::quarantine(&db).await;
    EventRepair::new(Target::Outbox, id, Change::Skip).apply(&db.conn, QUOTING_AUDIT).await.unwrap();
    erase(&db.conn, 1).await.unwrap();
    assert_eq!(leaks(&db).await, NOWHERE);

    let mut source = connect(&new_transport(&db), "clinic").await;
    let original = next(&mut source).await;
    assert_eq!(original.envelope().payload, erased_payload(1));
    assert!(original.envelope().is_erased());
    original.acknowledge().await.unwrap();
    assert_eq!(next(&mut source).await.envelope().event_type, Erased::TYPE);
    assert_eq!(erasure::report(&db.conn, "patient", "1", None, &[]).await.unwrap().unwrap().unpublished.len(), 1);
    let published = run_relay(&db).await;
    assert_eq!([&*published[0].event_type, &*published[1].event_type], ["outbox.skipped", Erased::TYPE]);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn replacement_does_not_hide_that_the_original_is_undecodable(db: TestDb) {
    admit(&db, 1, &[1]).await;
    db.run(&format!("UPDATE outbox_events SET payload = '{}'", json!({ "ward": SECRET }))).await;
    let id = super::fanout::quarantine(&db).await;
    EventRepair::new(Target::Outbox, id, replace(&admitted(1))).apply(&db.conn, AUDIT).await.unwrap();
    erase(&db.conn, 1).await.unwrap();
    assert_eq!(db.log().await[1].payload["undecodable"], json!([id]));
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn consumer_clears_its_copies_behind_a_quarantined_event_and_the_log_stays_readable(kind: Kind) {
    let db = TestDb::new(kind).await;
    let clinic = Clinic::new(kind).await;
    admit(&db, 1, &[1, 2, 2, 1]).await;
    let events = publish(&db, 4).await;
    clinic.consume(&events, &["2 quarantined 1", "3 behind_parked 0", "4 behind_parked 0"]).await;
    clinic.repair(&events[1], Change::Skip).await;
    let blocked = ["3 quarantined 1", "4 behind_parked 0", "5 behind_parked 0"];
    clinic.consume(&[], &blocked[..2]).await;
    for change in [Change::Retry, replace(&admitted(3))] {
        clinic.repair(&events[2], change).await;
        clinic.consume(&[], &blocked[..2]).await;
    }
    assert_eq!(
        leaks(&clinic.db).await,
        [
            "contacts",
            "outbox_consumer_attempts",
            "outbox_consumer_effects",
            "outbox_consumer_parked",
            "outbox_consumer_repairs",
        ]
    );

    erase(&db.conn, 1).await.unwrap();
    clinic.run(clinic.stuck(), &publish(&db, 1).await, &blocked).await;
    assert_eq!(leaks(&clinic.db).await, ["contacts"]);
    assert_eq!(clinic.parked_payloads().await[..2], [erased_payload(3), erased_payload(1)]);

    clinic.repair(&events[2], Change::Skip).await;
    clinic.consume(&[], &[]).await;
    // The originals are now duplicates.
    clinic.consume(&events, &[]).await;
    assert_eq!(leaks(&db).await, NOWHERE);
    assert_eq!(leaks(&clinic.db).await, NOWHERE);

    let projection = Projection::builder(clinic.db.conn.clone(), "contacts").unmanaged_tables().order_by_aggregate();
    let projection = projection.outbox(db.conn.clone()).on(async |event: Admitted, _: Delivery, tx: &Tx| {
        tx.execute_unprepared(&format!("INSERT INTO contacts VALUES ('{}')", event.email)).await?;
        Ok(())
    });
    // This delivery is acknowledged after the catch-up.
    clinic.run(projection.into(), &events[..1], &[]).await;
    assert_eq!(clinic.db.texts("SELECT email FROM contacts").await, [""; 4]);
    assert_eq!(leaks(&clinic.db).await, NOWHERE);
    let verification = Verify::new(clinic.db.conn.clone(), "clinic").wait(Duration::ZERO).outbox(db.conn.clone());
    let report = verification.run().await.unwrap();
    assert_eq!(report.sequences, 1);
    assert_report(&report, admin::verify::Verdict::Lost, &["2 skipped"]);

    let recorder = Recorder::new();
    Replay::publish(db.conn.clone(), Selection::all(), recorder.clone()).run().await.unwrap();
    assert_eq!(recorder.sequences("1"), [1, 2, 3, 4, 5]);
    assert!(!json!(recorder.log()).to_string().contains(SECRET));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn removal_clears_copies_and_refuses_to_keep_parked_events(kind: Kind) {
    let db = TestDb::new(kind).await;
    let clinic = Clinic::new(kind).await;
    admit(&db, 1, &[2, 2]).await;
    let events = publish(&db, 2).await;
    clinic.consume(&events, &["1 quarantined 1", "2 behind_parked 0"]).await;
    clinic.repair(&events[0], Change::Skip).await;
    clinic.consume(&[], &["2 quarantined 1"]).await;
    clinic.repair(&events[1], replace(&admitted(3))).await;
    let remove = |inbox| remove_consumer(&clinic.db.conn, "clinic", inbox, AUDIT);
    assert_error!(remove(InboxPolicy::Keep).await, Err(AdminError::Refused), "parked events");
    let preview =
        outbox(&clinic.db, &["consumers", "remove", "clinic", "--actor=ada", "--reason=retired", "--dry-run"]).await;
    assert!(preview.stderr.contains("--delete-inbox"), "{preview:?}");
    assert_eq!(
        leaks(&clinic.db).await,
        ["outbox_consumer_attempts", "outbox_consumer_effects", "outbox_consumer_parked", "outbox_consumer_repairs"]
    );

    clinic.db.run("DELETE FROM outbox_consumer_parked").await;
    let calls = "SELECT state FROM outbox_consumer_effects ORDER BY event_id, step";
    let states = clinic.db.texts(calls).await;
    remove(InboxPolicy::Keep).await.unwrap();
    assert_eq!(leaks(&clinic.db).await, NOWHERE);
    // These keep the consumer from repeating a call if it returns.
    assert_eq!(clinic.db.texts(calls).await, states);

    erase(&db.conn, 1).await.unwrap();
    publish(&db, 1).await;
    let report = outbox_unfinished(&db, &["erasures", "patient", "1", "--inbox", &clinic.db.url, "--json"]).await;
    assert_eq!(report.json()["erasures"][0]["consumers"][0]["state"], "not_received");

    remove(InboxPolicy::Delete).await.unwrap();
    assert_eq!(leaks(&clinic.db).await, NOWHERE);
    let kept = "SELECT kind FROM outbox_consumer_repairs WHERE actor = 'ada' ORDER BY repair_id";
    assert_eq!(clinic.db.texts(kept).await, ["skip", "replace", "remove", "remove"]);
    assert_eq!(clinic.db.count("SELECT count(*) FROM outbox_consumer_repairs WHERE reason = 'requested'").await, 2);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn marker_follows_an_original_that_a_relay_has_buffered(kind: Kind) {
    let db = TestDb::new(kind).await;
    let clinic = Clinic::new(kind).await;
    admit(&db, 1, &[1]).await;
    let publisher = Gated::new();
    let relay = long_lease_relay(&db.conn, publisher.clone()).start().await.unwrap();
    within(publisher.wait_for_arrivals(1)).await;
    erase(&db.conn, 1).await.unwrap();
    publisher.let_through(2);
    within(publisher.recorder.wait_for(2)).await;
    relay.stop().await.unwrap();
    let events = publisher.recorder.log();
    assert_eq!((&events[0].payload, events[1].event_type.as_str()), (&json!(admitted(1)), Erased::TYPE));

    // This consumer has no handler for the marker.
    let strict = Consumer::builder(clinic.db.conn.clone(), "strict")
        .park_unknown_types(true)
        .on(async |_: Admitted, _: Delivery, _: &Tx| Ok(()));
    clinic.run(strict, &events, &[]).await;
    clinic.consume(&events, &[]).await;
    assert_eq!(leaks(&clinic.db).await, NOWHERE);
}

/// Rejects every [`Admitted`] event that passes the gate, and quotes its payload.
struct Quoting(Gated);

impl outbox_runtime::transport::Publisher for Quoting {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        self.0.publish(event).await?;
        let is_rejected = event.event_type == Admitted::TYPE;
        if is_rejected { Err(PublishError::rejected(format!("invalid: {}", event.payload))) } else { Ok(()) }
    }

    fn destination(&self) -> Destination {
        self.0.destination()
    }
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn rejection_of_an_original_that_a_relay_has_buffered_is_not_stored(kind: Kind) {
    let quarantined = "SELECT count(*) FROM outbox_holds WHERE state = 'quarantined'";
    let db = TestDb::new(kind).await;
    let gate = Gated::new();
    admit(&db, 1, &[1]).await;
    let relay = long_lease_relay(&db.conn, Quoting(gate.clone()))
        .retries(outbox_runtime::RetryPolicy::default().max_attempts(1));
    let relay = relay.start().await.unwrap();
    within(gate.wait_for_arrivals(1)).await;
    erase(&db.conn, 1).await.unwrap();
    gate.let_through(100);
    db.until(quarantined, 1).await;
    assert_eq!(db.texts("SELECT last_error FROM outbox_holds").await, ["[erased]"]);

    // The rejection of the erased event is kept, so that an operator can find its cause.
    let id = db.log().await[0].event_id.parse().unwrap();
    EventRepair::new(Target::Outbox, id, Change::Retry).apply(&db.conn, AUDIT).await.unwrap();
    db.until(&format!("{quarantined} AND last_error LIKE '%invalid: %'"), 1).await;
    relay.stop().await.unwrap();
    assert_eq!(leaks(&db).await, NOWHERE);
}

/// SQLite allows one writer at a time.
#[databases(postgres, extended(mariadb))]
async fn rejection_during_an_open_erasure_is_recorded_at_once_without_its_text(kind: Kind) {
    let db = TestDb::new(kind).await;
    let gate = Gated::new();
    admit(&db, 1, &[1]).await;
    let relay = long_lease_relay(&db.conn, Quoting(gate.clone()))
        .retries(outbox_runtime::RetryPolicy::default().max_attempts(1));
    let relay = relay.start().await.unwrap();
    within(gate.wait_for_arrivals(1)).await;
    let eraser = db.connect().await;
    let recorded = "SELECT count(*) FROM outbox_holds";
    let erasing = transact(&eraser, async |tx: &Tx| {
        Patient::erase(tx, 1_i64).await?;
        gate.let_through(100);
        db.until(recorded, 1).await;
        Ok::<(), Failed>(())
    });
    erasing.await.unwrap();
    relay.stop().await.unwrap();
    assert_eq!(leaks(&db).await, NOWHERE);
}

/// SQLite allows one writer at a time.
#[databases(postgres, extended(mariadb))]
async fn rejection_that_is_newer_than_the_snapshot_of_an_erasure_is_not_missed(kind: Kind) {
    let db = TestDb::new(kind).await;
    admit(&db, 1, &[1]).await;
    let eraser = db.connect().await;
    let tx = eraser.begin_with_config(Some(IsolationLevel::RepeatableRead), None).await.unwrap();
    tx.execute_unprepared("SELECT count(*) FROM outbox_sequences").await.unwrap();
    let gate = Gated::new();
    gate.let_through(100);
    let relay =
        long_lease_relay(&db.conn, Quoting(gate)).retries(outbox_runtime::RetryPolicy::default().max_attempts(1));
    let relay = relay.start().await.unwrap();
    db.until("SELECT count(*) FROM outbox_holds", 1).await;
    relay.stop().await.unwrap();

    let erased = Patient::erase(&NotCancelSafe(&tx), 1_i64).await;
    if kind == Kind::Postgres {
        assert!(erased.unwrap_err().to_string().contains("READ COMMITTED"));
        tx.rollback().await.unwrap();
        erase(&db.conn, 1).await.unwrap();
    } else {
        erased.unwrap();
        tx.commit().await.unwrap();
    }
    assert_eq!(leaks(&db).await, NOWHERE);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn timer_is_erased_and_keeps_its_due_time(db: TestDb) {
    admit(&db, 1, &[1]).await;
    let due_at = "2100-01-01T00:00:00Z".parse().unwrap();
    let scheduled = transact(&db.conn, async |tx: &Tx| {
        Patient::schedule_timer_for(tx, 1_i64, "transfer", due_at, admitted(2)).await
    });
    outbox_runtime::with_headers([("user", SECRET)], scheduled).await.unwrap();
    assert!(leaks(&db).await.contains(&"outbox_timers".to_owned()));

    assert_eq!(
        erasure::erase(&db.conn, "patient", "1", AUDIT, erasure::EraseOptions::default()).await.unwrap().events,
        1
    );
    assert_eq!(leaks(&db).await, NOWHERE);
    assert_eq!(publish(&db, 2).await[1].event_type, Erased::TYPE);

    let timer = admin::unstable::timers::list(&db.conn, None, None, 1).await.unwrap().remove(0);
    assert_eq!(timer.due_at, due_at);
    admin::unstable::timers::fire(&db.conn, timer.timer_id, AUDIT).await.unwrap();
    let fired = publish(&db, 1).await.remove(0);
    assert!(fired.is_erased());
    assert!(!json!(fired).to_string().contains(SECRET));
    assert_eq!((fired.context.aggregate_sequence, fired.payload), (3, erased_payload(2)));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn original_that_arrives_after_the_marker_is_erased(kind: Kind) {
    let db = TestDb::new(kind).await;
    let clinic = Clinic::new(kind).await;
    admit(&db, 1, &[1]).await;
    let original = publish(&db, 1).await.remove(0);
    // The consumer's own struct must suffice.
    Cleanup::older_than(Duration::ZERO).run(&db.conn).await.unwrap();
    erase(&db.conn, 1).await.unwrap();
    let events = [publish(&db, 1).await.remove(0), original];
    clinic.consume(&events, &[]).await;
    assert_eq!(*clinic.seen.lock().unwrap(), [""]);

    // Without its inbox row, a duplicate is a conflict.
    clinic.db.run("DELETE FROM outbox_consumer_processed").await;
    clinic.consume(&events[1..], &["1 sequence_conflict 0"]).await;
    assert_eq!(leaks(&clinic.db).await, NOWHERE);

    let unordered = Clinic::new(kind).await;
    unordered.run(unordered.consumer().unordered(), &events, &[]).await;
    assert_eq!(*unordered.seen.lock().unwrap(), [""]);
    assert_eq!(leaks(&unordered.db).await, NOWHERE);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn shared_sequence_is_erased_per_aggregate_without_the_struct(kind: Kind) {
    let db = TestDb::new(kind).await;
    let clinic = Clinic::new(kind).await;
    let saved = transact(&db.conn, async |tx: &Tx| {
        Outpatient::append_all(tx, [(2_i64, admitted(1)), (1, admitted(2)), (2, admitted(3))]).await?;
        Ok::<(), Failed>(())
    });
    saved.await.unwrap();
    let mut events = publish(&db, 3).await;
    assert_eq!(
        erasure::erase(&db.conn, "outpatient", "1", AUDIT, erasure::EraseOptions::default()).await.unwrap().events,
        1
    );
    assert_eq!(db.count("SELECT count(*) FROM outbox_events WHERE CAST(payload AS text) LIKE '%s3cr3t%'").await, 2);

    events.extend(publish(&db, 1).await);
    let text = json!(events[1..]).to_string().replace("patient.admitted", "patient.unlinked");
    let events: Vec<Envelope> = serde_json::from_str(&text).unwrap();
    clinic.consume(&events, &["2 gap 0", "4 behind_parked 0"]).await;
    assert_eq!(clinic.parked_payloads().await[..2], [erased_payload(2), json!(admitted(3))]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn exported_erasures_are_repeated_after_a_restore(kind: Kind) {
    let db = TestDb::new(kind).await;
    let restored = TestDb::new(kind).await;
    for id in [1, 2] {
        admit(&db, id, &[1, 2]).await;
        admit(&restored, id, &[1]).await;
    }
    let command = |target: [&'static str; 2], flag: &'static str| {
        ["erase", target[0], target[1], "--actor", "ada", "--reason", "requested", "--json", flag]
    };
    let planned = outbox_ok(&db, &command(["patient", "1"], "--dry-run")).await.json();
    let expected = json!({
        "aggregates": 1, "events": 2, "dry_run": true, "unchanged": [], "unknown": [], "running_sagas": [],
        "cleared": { "patient.admitted": ["address", "email", "insurance", "nickname"] },
    });
    assert_eq!(planned, expected);
    assert_eq!(outbox(&db, &command(["patient", "1"], "")[..8]).await.code, ExitCode::from(4));
    let unknown = outbox(&db, &command(["patent", "1"], "--yes")).await;
    assert!(unknown.stderr.contains("unknown aggregate type"), "{unknown:?}");
    assert_eq!((db.rows("outbox_events").await, db.rows("outbox_audit").await), (4, 0));
    assert_eq!(db.log().await[0].payload, json!(admitted(1)));

    outbox_ok(&db, &command(["patient", "1"], "--yes")).await;
    let entry = admin::unstable::audit_log(&db.conn, None, 10).await.unwrap().remove(0);
    assert_eq!([entry.kind, entry.actor, entry.reason], ["erase", "ada", "requested"]);
    erase(&db.conn, 2).await.unwrap();

    let file = tempfile::NamedTempFile::new().unwrap();
    let exported = outbox_ok(&db, &["erasures", "--json"]).await.stdout;
    std::fs::write(file.path(), exported).unwrap();
    let path = file.path().to_str().unwrap();
    outbox_ok(&restored, &["erase", "--from", path, "--actor", "ada", "--reason", "restored", "--yes"]).await;
    assert_eq!(leaks(&restored).await, NOWHERE);
    assert_eq!(erasure::list(&restored.conn).await.unwrap().len(), 2);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn report_names_the_subscribers_whose_inboxes_it_has_not_examined(kind: Kind) {
    let db = TestDb::new(kind).await;
    let other = TestDb::new(kind).await;
    admit(&db, 1, &[1]).await;
    erase(&db.conn, 1).await.unwrap();
    db.run("INSERT INTO outbox_subscriptions (consumer_name, subscription_id, next_position) VALUES ('remote', 1, 0)")
        .await;
    let (broker, source) = Broker::new();
    let consumer = Consumer::builder(other.conn.clone(), "remote").on(async |_: Admitted, _: Delivery, _: &Tx| Ok(()));
    drop(broker);
    within(consumer.run(source)).await.unwrap();

    let report = outbox_unfinished(&db, &["erasures", "patient", "1"]).await.stdout;
    assert!(report.contains("Consumers not examined: remote;"), "{report}");
    let report = outbox_unfinished(&db, &["erasures", "patient", "1", "--inbox", &other.url, "--json"]).await.json();
    assert_eq!(report["not_examined"], json!([]));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn undeclared_keys_are_cleared_even_if_the_payload_does_not_decode(db: TestDb) {
    admit(&db, 1, &[1, 1]).await;
    let mut extra = json!(admitted(1));
    let mut misspelt = json!(admitted(1));
    extra["emial"] = SECRET.into();
    misspelt["emial"] = misspelt.as_object_mut().unwrap().remove("email").unwrap();
    for (sequence, payload) in [(1, extra), (2, misspelt)] {
        let sql = format!("UPDATE outbox_events SET payload = '{payload}' WHERE aggregate_sequence = {sequence}");
        db.run(&sql).await;
    }
    erase(&db.conn, 1).await.unwrap();
    assert_eq!(leaks(&db).await, NOWHERE);
    let log = db.log().await;
    assert_eq!(json!(log[0].decode::<Admitted>()), json!([erased_payload(1)]));
    assert_eq!(log[1].payload["ward"], Value::Null);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn secret_in_another_field_of_an_undecodable_payload_is_cleared(kind: Kind) {
    let db = TestDb::new(kind).await;
    let clinic = Clinic::new(kind).await;
    admit(&db, 1, &[1, 1]).await;
    let mut mistyped = json!(admitted(1));
    mistyped["ward"] = SECRET.into();
    let mut events = publish(&db, 2).await;
    db.run(&format!("UPDATE outbox_events SET payload = '{mistyped}' WHERE aggregate_sequence = 1")).await;
    events[0].payload = mistyped;

    erase(&db.conn, 1).await.unwrap();
    events.extend(publish(&db, 1).await);
    clinic.consume(&events, &[]).await;
    assert_eq!(leaks(&db).await, NOWHERE);
    assert_eq!(leaks(&clinic.db).await, NOWHERE);
    assert_eq!(db.log().await[1].payload, erased_payload(1));
    assert_eq!(*clinic.seen.lock().unwrap(), [""]);
    assert_eq!(clinic.omissions().await, ["omit", "omit_effects"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn older_program_does_not_erase_a_field_of_a_compatible_version(db: TestDb) {
    admit(&db, 1, &[1, 1]).await;
    let mut newer = json!(admitted(1));
    let headers = json!({ "compatibleversion": "3" });
    newer["bed"] = 12.into();
    db.run(&format!(
        "UPDATE outbox_events SET schema_version = 4, payload = '{newer}', headers = '{headers}' \
         WHERE aggregate_sequence = 2"
    ))
    .await;
    let log = db.log().await;
    assert!(erase(&db.conn, 1).await.is_err());
    assert_eq!(db.log().await, log);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn shared_sequence_is_erased_under_every_former_name(kind: Kind) {
    let db = TestDb::new(kind).await;
    let clinic = Clinic::new(kind).await;
    let saved = transact(&db.conn, async |tx: &Tx| {
        let events: Vec<(i64, Admitted)> = (1..=4).map(|ward| (1, admitted(ward))).collect();
        Inmate::append_all(tx, events).await?;
        Ok::<(), Failed>(())
    });
    saved.await.unwrap();
    for (number, name) in [(1, "carer"), (2, "lodger"), (3, "boarder")] {
        let sql = format!("UPDATE outbox_events SET aggregate_type = '{name}' WHERE aggregate_sequence = {number}");
        db.run(&sql).await;
    }
    let mut events = publish(&db, 4).await;
    assert_eq!(
        erasure::erase(&db.conn, "inmate", "1", AUDIT, erasure::EraseOptions::default()).await.unwrap().events,
        3
    );
    let intact = "SELECT aggregate_type FROM outbox_events WHERE CAST(payload AS text) LIKE '%s3cr3t%'";
    assert_eq!(db.texts(intact).await, ["carer"]);
    assert_eq!(erasure::list(&db.conn).await.unwrap().len(), 1);

    events.extend(publish(&db, 3).await);
    let mut blocked = vec!["2 gap 0".to_owned()];
    blocked.extend((3..=7).map(|sequence| format!("{sequence} behind_parked 0")));
    clinic.consume(&events[1..], &blocked.iter().map(String::as_str).collect::<Vec<_>>()).await;
    assert_eq!(leaks(&clinic.db).await, NOWHERE);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn copy_keeps_its_other_fields_without_the_struct_and_the_logged_event(kind: Kind) {
    let db = TestDb::new(kind).await;
    let clinic = Clinic::new(kind).await;
    admit(&db, 1, &[1, 2]).await;
    let mut events = publish(&db, 2).await;
    db.run("DELETE FROM outbox_events").await;
    erase(&db.conn, 1).await.unwrap();
    events.extend(publish(&db, 1).await);
    let text = json!(events[1..]).to_string().replace("patient.admitted", "patient.unlinked");
    let events: Vec<Envelope> = serde_json::from_str(&text).unwrap();
    clinic.consume(&events, &["2 gap 0", "3 behind_parked 0"]).await;
    assert_eq!(leaks(&clinic.db).await, NOWHERE);
    assert_eq!(clinic.parked_payloads().await[0]["ward"], 2);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn erased_response_neither_repeats_its_call_nor_drops_an_unfinished_one(kind: Kind) {
    for (ward, expected) in [(1, &[][..]), (2, &["1 quarantined 1", "2 behind_parked 0"][..])] {
        let db = TestDb::new(kind).await;
        let clinic = Clinic::new(kind).await;
        let consumer = || {
            Consumer::builder(clinic.db.conn.clone(), "clinic")
                .retries(outbox_runtime::RetryPolicy::default().max_attempts(1))
                .effects_for_erased_events()
                .effects(async |event: Admitted, _: Delivery, effects: Effects| {
                    let ward = event.ward;
                    effects.at_least_once("mail", async move || Ok::<String, CallError>(event.email)).await?;
                    let bill = async move || if ward == 1 { Ok(()) } else { Err(CallError::rejected("declined")) };
                    effects.at_least_once("bill", bill).await?;
                    Ok(())
                })
                .on(async |event: Admitted, _: Delivery, _: &Tx| {
                    anyhow::ensure!(event.email.is_empty(), "unknown address");
                    Ok(())
                })
        };
        admit(&db, 1, &[ward]).await;
        clinic.run(consumer(), &publish(&db, 1).await, &["1 quarantined 1"]).await;
        // An older release clears the responses of a parked event too.
        clinic.db.run("UPDATE outbox_consumer_effects SET response = NULL, last_error = '[erased]'").await;
        erase(&db.conn, 1).await.unwrap();
        clinic.run(consumer(), &publish(&db, 1).await, expected).await;
        let called_once = "SELECT count(*) FROM outbox_consumer_effects WHERE attempt_count = 1";
        assert_eq!(clinic.db.count(called_once).await, 2);
    }
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn attempt_that_an_erasure_overtakes_is_cleared(kind: Kind) {
    for ward in [1, 2] {
        let clinic = Clinic::new(kind).await;
        let events = original_and_marker(kind, ward).await;
        let (original, marker) = events.split_at(1);
        let barrier = Arc::new(Barrier::new(2));
        let consumer = || {
            let barrier = Arc::clone(&barrier);
            clinic.unordered().effects(move |event: Admitted, _: Delivery, effects: Effects| async move {
                let first = event.email.clone();
                let second = event.email.clone();
                let slow = async move || {
                    barrier.wait().await;
                    barrier.wait().await;
                    Ok::<String, CallError>(first)
                };
                effects.at_least_once("running", slow).await?;
                effects.at_least_once("later", async move || Ok::<String, CallError>(second)).await?;
                if event.ward == 1 { Ok(()) } else { Err(permanent(event.email)) }
            })
        };
        let overtaking = async {
            within(barrier.wait()).await;
            clinic.run(consumer(), marker, &[]).await;
            // The end of the attempt must schedule an erasure pass even if the last one has passed.
            clinic.db.run("UPDATE outbox_consumer_erasures SET next_pass_at = NULL").await;
            within(barrier.wait()).await;
        };
        tokio::join!(clinic.run(consumer(), original, &[]), overtaking);
        clinic.assert_cleared().await;
        assert_eq!(clinic.steps().await, 2);
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn step_that_starts_after_an_erasure_is_cleared(kind: Kind) {
    let clinic = Clinic::new(kind).await;
    let events = original_and_marker(kind, 1).await;
    let (original, marker) = events.split_at(1);
    let barrier = Arc::new(Barrier::new(2));
    let consumer = || {
        let barrier = Arc::clone(&barrier);
        clinic.unordered().effects(move |event: Admitted, _: Delivery, effects: Effects| async move {
            let first = event.email.clone();
            let second = event.email;
            barrier.wait().await;
            barrier.wait().await;
            effects.at_least_once("mail", async move || Ok::<String, CallError>(first)).await?;
            let rejected = async move || Err::<(), CallError>(CallError::rejected(second));
            effects.at_least_once("bill", rejected).await.unwrap_err();
            barrier.wait().await;
            barrier.wait().await;
            Ok(())
        })
    };
    let overtaking = async {
        within(barrier.wait()).await;
        clinic.run(consumer(), marker, &[]).await;
        within(barrier.wait()).await;
        // A crash at this point would leave the rows as they are.
        within(barrier.wait()).await;
        assert_eq!(clinic.steps().await, 2);
        clinic.assert_cleared().await;
        within(barrier.wait()).await;
    };
    tokio::join!(clinic.run(consumer(), original, &[]), overtaking);
}

/// The stalled instance repeats the step `bill`, and is the first to reach `mail`.
#[databases(extended(sqlite, postgres, mariadb))]
async fn stalled_ordered_instance_is_cleared_after_the_marker_is_applied(kind: Kind) {
    for step in ["bill", "mail"] {
        let clinic = Clinic::new(kind).await;
        let events = original_and_marker(kind, 1).await;
        let barrier = Arc::new(Barrier::new(2));
        let stall = Arc::clone(&barrier);
        let stalled = Consumer::builder(clinic.db.conn.clone(), "clinic").skip_effects_for_erased_events().effects(
            move |event: Admitted, _: Delivery, effects: Effects| async move {
                stall.wait().await;
                stall.wait().await;
                effects.at_least_once(step, async move || Ok::<String, CallError>(event.email)).await?;
                stall.wait().await;
                stall.wait().await;
                Ok(())
            },
        );
        let other = Consumer::builder(clinic.db.conn.clone(), "clinic").skip_effects_for_erased_events().effects(
            async |_: Admitted, _: Delivery, effects: Effects| {
                let rejected = async move || Err::<(), CallError>(CallError::rejected("declined"));
                effects.at_least_once("bill", rejected).await.unwrap_err();
                Ok(())
            },
        );
        let overtaking = async {
            within(barrier.wait()).await;
            clinic.run(other, &events, &[]).await;
            within(barrier.wait()).await;
            // A crash at this point would leave the row as it is.
            within(barrier.wait()).await;
            assert_eq!(
                clinic.db.count("SELECT count(*) FROM outbox_consumer_effects WHERE state = 'succeeded'").await,
                1
            );
            clinic.assert_cleared().await;
            within(barrier.wait()).await;
        };
        tokio::join!(clinic.run(stalled, &events[..1], &[]), overtaking);
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn unordered_consumer_keeps_no_response_for_an_event_that_follows_its_marker(kind: Kind) {
    let clinic = Clinic::new(kind).await;
    let [original, marker] = original_and_marker(kind, 1).await;
    let consumer =
        clinic.unordered().effects_for_erased_events().effects(async |_: Admitted, _: Delivery, effects: Effects| {
            effects.at_least_once("lookup", async move || Ok::<String, CallError>(SECRET.to_owned())).await?;
            Ok(())
        });
    clinic.run(consumer, &[marker, original], &[]).await;
    assert_eq!(clinic.steps().await, 1);
    clinic.assert_cleared().await;
    assert_eq!(clinic.db.count("SELECT count(next_pass_at) FROM outbox_consumer_erasures").await, 0);
}

/// In ward 1, a step fails. In ward 2, the handler does. A release without the effects then needs no response.
#[databases(extended(sqlite, postgres, mariadb))]
async fn unordered_consumer_keeps_no_needless_outcome_of_an_event_that_is_quarantined_after_its_marker(kind: Kind) {
    for (ward, attempts) in [(1, 1), (1, 3), (2, 3)] {
        let clinic = Clinic::new(kind).await;
        let [original, marker] = original_and_marker(kind, ward).await;
        let consumer = clinic
            .unordered()
            .retries(fast_retries().max_attempts(attempts))
            .effects_for_erased_events()
            .effects(async |event: Admitted, _: Delivery, effects: Effects| {
                let lookup = async move || Ok::<Option<String>, CallError>(Some(SECRET.to_owned()));
                effects.at_least_once("lookup", lookup).await?;
                let ward = event.ward;
                let bill = async move || if ward == 1 { Err(CallError::rejected(SECRET)) } else { Ok(()) };
                effects.at_least_once("bill", bill).await?;
                Ok(())
            })
            .on(async |event: Admitted, _: Delivery, _: &Tx| {
                anyhow::ensure!(event.ward == 1, std::io::Error::other(SECRET));
                Ok(())
            });
        let quarantined = format!("1 quarantined {attempts}");
        clinic.run(consumer, &[marker, original], &[quarantined.as_str()]).await;
        assert_eq!(clinic.steps().await, 2);
        clinic.assert_cleared().await;
        assert_eq!(clinic.db.count("SELECT count(next_pass_at) FROM outbox_consumer_erasures").await, 1);
    }
}

/// Runs the marker on one instance and the original's step on another. `expected` is what becomes of the original.
async fn overtake_a_step(kind: Kind, configure: fn(ConsumerBuilder) -> ConsumerBuilder, expected: &[&str]) {
    let clinic = Clinic::new(kind).await;
    let events = original_and_marker(kind, 1).await;
    let (original, marker) = events.split_at(1);
    let step = Arc::new(Barrier::new(2));
    let commit = Arc::new(Barrier::new(2));
    let consumer = || {
        let step = Arc::clone(&step);
        let commit = Arc::clone(&commit);
        configure(clinic.unordered())
            .effects(move |event: Admitted, _: Delivery, effects: Effects| async move {
                step.wait().await;
                step.wait().await;
                effects.at_least_once("mail", async move || Ok::<String, CallError>(event.email)).await?;
                step.wait().await;
                step.wait().await;
                Ok(())
            })
            .on(async move |_: Erased, _: Delivery, _: &Tx| {
                commit.wait().await;
                commit.wait().await;
                Ok(())
            })
    };
    let starting_the_step = async {
        within(commit.wait()).await;
        within(step.wait()).await;
        tokio::select! {
            () = wait_until_blocked(&clinic.db) => {}
            () = clinic.db.until("SELECT count(*) FROM outbox_consumer_effects WHERE state = 'succeeded'", 1) => {}
        }
        within(commit.wait()).await;
    };
    let overtaking = async {
        within(step.wait()).await;
        tokio::join!(clinic.run(consumer(), marker, &[]), starting_the_step);
        // A crash at this point would leave the row as it is.
        within(step.wait()).await;
        clinic.assert_cleared().await;
        within(step.wait()).await;
    };
    tokio::join!(clinic.run(consumer(), original, expected), overtaking);
}

#[databases(postgres, extended(mariadb))]
async fn step_that_starts_while_the_marker_is_uncommitted_is_cleared(kind: Kind) {
    // SQLite allows one writer at a time.
    overtake_a_step(kind, |consumer| consumer, &[]).await;
}

#[databases(postgres, extended(mariadb))]
async fn step_that_a_joining_marker_overtakes_is_cleared(kind: Kind) {
    let joining = |consumer: ConsumerBuilder| {
        let ordered = serde_json::from_value(serde_json::json!({ "unordered": false })).unwrap();
        consumer.settings(ordered).join_mid_stream(true)
    };
    overtake_a_step(kind, joining, &["1 sequence_conflict 0"]).await;
}

/// A buffered stream of steps is not polled while the body of its loop runs another step.
#[databases(sqlite, extended(postgres, mariadb))]
async fn step_that_is_not_polled_does_not_block_other_steps(kind: Kind) {
    let clinic = Clinic::new(kind).await;
    let [original, _] = original_and_marker(kind, 1).await;
    let consumer = clinic.unordered().effects(async |_: Admitted, _: Delivery, effects: Effects| {
        let mut paused = Box::pin(effects.at_least_once("paused", async move || Ok::<(), CallError>(())));
        let mut index = 0_u32;
        while paused.as_mut().now_or_never().transpose()?.is_none() {
            index += 1;
            let name = format!("step-{index}");
            effects.at_least_once(&name, async move || Ok::<(), CallError>(())).await?;
        }
        Ok(())
    });
    clinic.run(consumer, &[original], &[]).await;
    assert_eq!(clinic.db.rows("outbox_consumer_processed").await, 1);
}

#[tokio::test]
async fn installed_binary_refuses_to_erase_and_names_the_alternative() {
    let db = TestDb::new(Kind::Sqlite).await;
    admit(&db, 1, &[1]).await;
    let args = ["--database-url", &db.url, "erase", "patient", "1", "--actor", "ada", "--reason", "asked", "--yes"];
    let output = tokio::process::Command::new(env!("CARGO_BIN_EXE_outbox-cli")).args(args).output().await.unwrap();
    assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains("embed `outbox_cli::Cli`"));
    assert_eq!(db.rows("outbox_audit").await, 0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn erasure_affects_only_its_tenant_and_can_be_exported(db: TestDb) {
    use outbox_test_support::fixtures::unchecked::append_as;

    let erase = || transact(&db.conn, async |tx: &Tx| anyhow::Ok(Resident::erase(tx, 1_i64).await?));
    append_as::<Resident>(&db, Some("acme"), 1, admitted(1)).await;
    append_as::<Resident>(&db, Some("zeta"), 1, admitted(2)).await;
    let intact = "SELECT sequence_id FROM outbox_events WHERE CAST(payload AS text) LIKE '%s3cr3t%'";
    assert!(with_tenant("a\0b", erase()).await.is_err());
    with_tenant("acme", erase()).await.unwrap();
    assert_eq!(db.texts(intact).await, ["zeta/1"]);

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), outbox_ok(&db, &["erasures", "--json"]).await.stdout).unwrap();
    for target in [&["--from", file.path().to_str().unwrap()][..], &["resident", "1", "--tenant", "acme"]] {
        append_as::<Resident>(&db, Some("acme"), 1, admitted(1)).await;
        let args = [&["erase", "--actor", "ada", "--reason", "requested", "--yes"][..], target].concat();
        outbox_ok(&db, &args).await;
        assert_eq!(db.texts(intact).await, ["zeta/1"]);
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn erasure_is_refused_if_it_could_miss_events_from_before_or_after_tenants(db: TestDb) {
    outbox_runtime::migrate(&db.conn).await.unwrap();
    for tenant in ["none", "acme", "zeta"] {
        let saved = transact(&db.conn, async |tx: &Tx| {
            Resident::append(tx, 1_i64, admitted(1)).await?;
            Companion::append(tx, 1_i64, admitted(1)).await?;
            Ok::<(), Failed>(())
        });
        with_tenant(tenant, saved).await.unwrap();
        if tenant == "none" {
            db.run("UPDATE outbox_events SET headers = '{}'").await;
            for table in ["outbox_events", "outbox_sequences"] {
                db.run(&format!("UPDATE {table} SET sequence_id = '1' WHERE sequence_id = 'none/1'")).await;
            }
        }
    }
    let refused = transact(&db.conn, async |tx: &Tx| Resident::erase(tx, 1_i64).await);
    with_tenant("acme", refused).await.unwrap_err();

    // The flags, the remedy if the erasure is refused, and the number of events that are intact afterwards.
    let steps: [(&[&str], Option<&str>, i64); 7] = [
        (&[], Some("--tenant"), 3),
        (&["--partial"], Some("--tenant"), 3),
        (&["--tenant", "acme"], Some("--partial"), 3),
        (&["--tenant", "zeta", "--partial"], None, 2),
        (&["--tenant", "acme"], Some("--partial"), 2),
        (&["--no-tenant"], None, 1),
        (&["--tenant", "acme"], None, 0),
    ];
    let command = ["erase", "--actor", "ada", "--reason", "requested", "--yes"];
    for aggregate in ["resident", "companion"] {
        let intact = format!(
            "SELECT count(*) FROM outbox_events WHERE aggregate_type = '{aggregate}' \
             AND CAST(payload AS text) LIKE '%{SECRET}%'"
        );
        for (flags, remedy, expected) in steps {
            let output = outbox(&db, &[&command[..], &[aggregate, "1"][..], flags].concat()).await;
            assert_eq!(output.code == ExitCode::SUCCESS, remedy.is_none(), "{flags:?}: {output:?}");
            assert!(remedy.is_none_or(|flag| output.stderr.contains(flag)), "{output:?}");
            assert_eq!(db.count(&intact).await, expected, "{aggregate} {flags:?}");
        }
        // The report on the earlier events must not pass for one on a tenant's aggregate.
        let refused = outbox(&db, &["erasures", aggregate, "1"]).await;
        assert!(refused.stdout.is_empty() && refused.stderr.contains("add --tenant"), "{refused:?}");
        outbox_unfinished(&db, &["erasures", aggregate, "1", "--no-tenant"]).await;
    }

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), outbox_ok(&db, &["erasures", "--json"]).await.stdout).unwrap();
    db.run("DELETE FROM outbox_audit").await;
    outbox_ok(&db, &[&command[..], &["--from", file.path().to_str().unwrap()][..]].concat()).await;
    assert_eq!(db.rows("outbox_audit").await, 6);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn erasure_in_a_shared_sequence_spares_other_tenants(kind: Kind) {
    let db = TestDb::new(kind).await;
    let clinic = Clinic::new(kind).await;
    for (tenant, ward) in [("acme", 1), ("acme", 2), ("zeta", 3), ("zeta", 4)] {
        let saved = transact(&db.conn, async |tx: &Tx| {
            Companion::append(tx, 1_i64, admitted(ward)).await?;
            Ok::<(), Failed>(())
        });
        with_tenant(tenant, saved).await.unwrap();
    }
    let mut events = publish(&db, 4).await;
    let erased =
        with_tenant("acme", erasure::erase(&db.conn, "companion", "1", AUDIT, erasure::EraseOptions::default())).await;
    assert_eq!(erased.unwrap().events, 2);

    // One event of the other tenant arrives before the marker, and one after it.
    events.insert(3, publish(&db, 1).await.remove(0));
    let blocked = ["2 gap 0", "3 behind_parked 0", "4 behind_parked 0", "5 behind_parked 0"];
    clinic.consume(&events[1..], &blocked).await;
    assert_eq!(clinic.parked_payloads().await[..3], [erased_payload(2), json!(admitted(3)), json!(admitted(4))]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn only_the_current_shard_appends_the_marker(kind: Kind) {
    let old = TestDb::new(kind).await;
    let new = TestDb::new(kind).await;
    admit(&old, 1, &[1]).await;
    erasure::erase(&new.conn, "patient", "1", AUDIT, erasure::EraseOptions::default()).await.unwrap();
    for (source, target) in [(&old, &new), (&new, &old), (&old, &new)] {
        let from = source.begin().await;
        let to = target.begin().await;
        admin::copy_sequence::<Patient>(&from, &to, 1).await.unwrap();
        to.commit().await.unwrap();
        from.commit().await.unwrap();
    }
    let markers = "SELECT count(*) FROM outbox_events WHERE event_type = 'outbox.erased'";
    for (db, expected) in [(&old, 0), (&new, 1)] {
        erase(&db.conn, 1).await.unwrap();
        assert_eq!(db.count(markers).await, expected);
        assert_eq!(leaks(db).await, NOWHERE);
    }
    assert_eq!(erasure::list(&old.conn).await.unwrap()[0].aggregate_id, "1");
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn unread_event_of_the_feed_is_delivered_erased(db: TestDb) {
    admit(&db, 1, &[1]).await;
    subscribe(&db, "stopped").await.unwrap();
    publish_to_feed(&db).await;
    admin::unstable::set_producer_id(&db.conn, "renamed").await.unwrap();
    erase(&db.conn, 1).await.unwrap();
    assert_eq!(leaks(&db).await, NOWHERE);
    let mut source = connect(&new_transport(&db), "stopped").await;
    let event = next(&mut source).await.envelope().clone();
    assert_eq!((event.is_erased(), event.payload), (true, erased_payload(1)));
}

#[databases(postgres)]
async fn erasure_updates_the_stored_size(db: TestDb) {
    admit(&db, 1, &[1]).await;
    erase(&db.conn, 1).await.unwrap();
    let sql = "SELECT size_bytes - octet_length(payload::text) - octet_length(headers::text) FROM outbox_events
               WHERE aggregate_sequence = 1";
    assert_eq!(db.count(sql).await, 0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn event_that_a_reset_has_discarded_is_cleared(kind: Kind) {
    let db = TestDb::new(kind).await;
    let clinic = Clinic::new(kind).await;
    admit(&db, 1, &[1, 1, 1]).await;
    let mut events = publish(&db, 3).await;
    events.remove(1);
    clinic.consume(&events, &["3 gap 0"]).await;
    db.run("DELETE FROM outbox_events WHERE aggregate_sequence > 1").await;
    db.run("UPDATE outbox_sequences SET last_sequence = 1").await;
    admin::unstable::reset_positions(&clinic.db.conn, "clinic", std::slice::from_ref(&db.conn), AUDIT).await.unwrap();
    let kinds = clinic.db.texts("SELECT kind FROM outbox_consumer_repairs ORDER BY kind").await;
    assert_eq!(kinds, ["discard", "reset_positions"]);

    erase(&db.conn, 1).await.unwrap();
    clinic.consume(&publish(&db, 1).await, &[]).await;
    assert_eq!(leaks(&clinic.db).await, NOWHERE);
}

#[tokio::test]
async fn relay_and_replay_hide_rejections_that_may_quote_the_payload() {
    let db = TestDb::new(Kind::Sqlite).await;
    admit(&db, 1, &[1]).await;
    let decide = |event: &Envelope| Err(PublishError::rejected(format!("invalid: {}", event.payload)));
    let publisher = Failing { recorder: Recorder::new(), decide };
    let relay = long_lease_relay(&db.conn, publisher.clone()).start().await.unwrap();
    let error = relay.status().wait_for(|status| status.rejected > 0).await.unwrap().last_error.clone().unwrap();
    assert!(error.contains("[redacted: error group ") && !error.contains(SECRET), "{error}");
    relay.stop().await.unwrap();

    db.run("DELETE FROM outbox_pending").await;
    db.run("DELETE FROM outbox_holds").await;
    for flag in ["--json", "--skip-rejected", "--reveal"] {
        let argv = ["outbox", "--database-url", &db.url, "replay", "--all-consumers", "--to", "bus", "--yes", flag];
        let command = <outbox_cli::Cli as outbox_cli::clap::Parser>::try_parse_from(argv).unwrap();
        let mut out = Vec::new();
        let mut err = Vec::new();
        outbox_cli::run_to(command.publisher("bus", publisher.clone()), &mut out, &mut err).await;
        let text = String::from_utf8([out, err].concat()).unwrap();
        assert_eq!(text.contains(SECRET), flag == "--reveal", "{text}");
    }
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn debezium_receives_only_the_marker() {
    let db = TestDb::new(Kind::Postgres).await;
    let slot = format!("erasure_{}", std::process::id());
    debezium::enable(&db.conn, &slot).await.unwrap();
    admit(&db, 1, &[1, 2]).await;
    db.run(&format!("SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')")).await;
    erase(&db.conn, 1).await.unwrap();
    // Decoding stops at the last flushed record.
    db.run("CHECKPOINT").await;
    let changes = format!(
        "SELECT chr(get_byte(data, 0)) FROM pg_logical_slot_get_binary_changes('{slot}', NULL, NULL, \
         'proto_version', '1', 'publication_names', '{slot}') WHERE chr(get_byte(data, 0)) IN ('I', 'U', 'D')"
    );
    let changes = db.texts(&changes).await;
    db.run(&format!("SELECT pg_drop_replication_slot('{slot}')")).await;
    assert_eq!(changes, ["I"]);
    assert_eq!(leaks(&db).await, NOWHERE);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn marker_cannot_be_discarded_while_an_original_can_arrive(kind: Kind) {
    let clinic = Clinic::new(kind).await;
    let events = original_and_marker(kind, 1).await;
    clinic.consume(&events[1..], &["2 gap 0"]).await;
    let target = Target::Consumer("clinic");
    let marker = events[1].context.event_id;
    let result = EventRepair::new(target, marker, Change::Discard).apply(&clinic.db.conn, AUDIT).await;
    clinic.consume(&events[..1], &[]).await;
    assert_eq!(leaks(&clinic.db).await, NOWHERE);
    assert_error!(result, Err(AdminError::Refused), "cannot remove event", "sequence 1 of");
}

/// Without a tenant, the ID `acme/1` names the sequence of that tenant's ID `1`.
#[databases(sqlite, extended(postgres, mariadb))]
async fn erasure_without_a_tenant_keeps_a_tenants_events(db: TestDb) {
    let saved = transact(&db.conn, async |tx: &Tx| {
        Guest::append(tx, "1".to_owned(), admitted(1)).await?;
        Ok::<(), Failed>(())
    });
    with_tenant("acme", saved).await.unwrap();
    let command = ["erase", "--actor", "ada", "--reason", "requested", "--yes", "--no-tenant", "guest", "acme/1"];
    let output = outbox(&db, &command).await;
    assert_eq!((leaks(&db).await, db.rows("outbox_events").await), (vec!["outbox_events".to_owned()], 1));
    assert!(output.stderr.contains("another tenant"), "{output:?}");
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn skipped_marker_leaves_no_response(kind: Kind) {
    let clinic = Clinic::new(kind).await;
    let events = original_and_marker(kind, 1).await;
    let consumer = || {
        Consumer::builder(clinic.db.conn.clone(), "clinic")
            .retries(fast_retries().max_attempts(1))
            .effects_for_erased_events()
            .effects(async |event: Admitted, _: Delivery, effects: Effects| {
                anyhow::ensure!(event.email.is_empty(), "not yet");
                effects.at_least_once("lookup", async move || Ok::<String, CallError>(SECRET.to_owned())).await?;
                Ok(())
            })
            .on(async |_: Erased, _: Delivery, _: &Tx| Err(permanent("no good")))
    };
    clinic.run(consumer(), &events, &["2 quarantined 1"]).await;
    let target = Target::Consumer("clinic");
    let marker = events[1].context.event_id;
    EventRepair::new(target, marker, Change::Skip).apply(&clinic.db.conn, RETRY).await.unwrap();
    clinic.run(consumer(), &[], &[]).await;
    assert_eq!(clinic.steps().await, 1);
    assert_eq!(leaks(&clinic.db).await, NOWHERE);
}

async fn add_contact(event: Admitted, _: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    anyhow::ensure!(event.email.contains('@'), "invalid address");
    tx.execute_unprepared(&format!("INSERT INTO contacts VALUES ('{}')", event.email)).await?;
    Ok(())
}

async fn delete_contacts(tx: &Tx) -> Result<(), HandlerError> {
    tx.execute_unprepared("DELETE FROM contacts").await?;
    Ok(())
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rebuild_omits_and_reports_an_erased_event_that_its_handler_rejects(kind: Kind) {
    let db = TestDb::new(kind).await;
    let clinic = Clinic::new(kind).await;
    let projection = || {
        Projection::builder(clinic.db.conn.clone(), "contacts")
            .table("contacts")
            .order_by_aggregate()
            .outbox(db.conn.clone())
    };
    admit(&db, 1, &[1]).await;
    let events = publish(&db, 1).await;
    clinic.run(projection().on(add_contact).into(), &events, &[]).await;
    erase(&db.conn, 1).await.unwrap();
    admit(&db, 2, &[1]).await;
    publish(&db, 2).await;

    let (_broker, source) = Broker::new();
    let omitted =
        rebuild_on(&clinic.db.conn, projection().on(add_contact), source, |rebuild| rebuild).await.unwrap().omitted;
    let omitted: Vec<_> = omitted.iter().map(|one| (one.event_id, one.only_effects)).collect();
    assert_eq!(omitted, [(events[0].context.event_id, false)]);
    assert_eq!((clinic.db.rows("contacts").await, clinic.db.rows("outbox_consumer_parked").await), (1, 0));

    let tolerant = projection().on(
        async |event: Admitted, delivery: Delivery, tx: &Tx| {
            if delivery.is_erased() { Ok(()) } else { add_contact(event, delivery, tx).await }
        },
    );
    let (_broker, source) = Broker::new();
    assert!(rebuild_on(&clinic.db.conn, tolerant, source, |rebuild| rebuild).await.unwrap().omitted.is_empty());
    assert_eq!(clinic.db.rows("contacts").await, 1);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn erased_event_gets_the_usual_retries_after_a_plain_error(kind: Kind) {
    let db = TestDb::new(kind).await;
    let clinic = Clinic::new(kind).await;
    admit(&db, 1, &[1]).await;
    erase(&db.conn, 1).await.unwrap();
    let seen = Arc::clone(&clinic.seen);
    let delay = Duration::from_millis(5);
    let consumer = Consumer::builder(clinic.db.conn.clone(), "clinic")
        .retries(outbox_runtime::RetryPolicy::default().backoff(delay, delay))
        .on(async move |event: Admitted, _: Delivery, _: &Tx| {
            let mut seen = seen.lock().unwrap();
            seen.push(event.email);
            anyhow::ensure!(seen.len() == 10, "HTTP 503");
            Ok(())
        });
    clinic.run(consumer, &publish(&db, 2).await, &[]).await;
    assert_eq!(clinic.omissions().await, NOWHERE);
    assert_eq!(*clinic.seen.lock().unwrap(), [""; 10]);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn rejected_erased_event_and_its_dependant_do_not_block_the_marker(kind: Kind) {
    let db = TestDb::new(kind).await;
    let clinic = Clinic::new(kind).await;
    let consumer = || {
        Consumer::builder(clinic.db.conn.clone(), "clinic")
            .retries(fast_retries())
            .on(add_contact)
            .on(async |_: Examined, _: Delivery, _: &Tx| Err(permanent("row not found")))
            .on(async |_: Erased, _: Delivery, tx: &Tx| delete_contacts(tx).await)
    };
    admit(&db, 1, &[1]).await;
    let mut events = publish(&db, 1).await;
    admit(&db, 1, &[1]).await;
    examine(&db).await;
    erase(&db.conn, 1).await.unwrap();
    events.extend(publish(&db, 3).await);
    clinic.run(consumer(), &events[..3], &["3 quarantined 1"]).await;
    assert_eq!(leaks(&clinic.db).await, ["contacts"]);
    clinic.run(consumer(), &events[3..], &[]).await;
    assert_eq!(leaks(&clinic.db).await, NOWHERE);
    assert_eq!(clinic.omissions().await, ["omit"; 2]);
    // Only the second error was marked as permanent.
    let verification = Verify::new(clinic.db.conn.clone(), "clinic").wait(Duration::ZERO).outbox(db.conn.clone());
    let report = verification.run().await.unwrap();
    assert_report(&report, admin::verify::Verdict::Lost, &["1 unhandled"]);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn effects_are_omitted_only_for_an_event_that_has_lost_a_value(kind: Kind) {
    let db = TestDb::new(kind).await;
    let clinic = Clinic::new(kind).await;
    admit(&db, 1, &[1]).await;
    examine(&db).await;
    erase(&db.conn, 1).await.unwrap();
    let consumer = clinic.consumer().effects(async |_: Examined, _: Delivery, effects: Effects| {
        effects.at_least_once("bill", async move || Ok::<(), CallError>(())).await?;
        Ok(())
    });
    clinic.run(consumer, &publish(&db, 3).await, &[]).await;
    assert_eq!(clinic.db.texts("SELECT step FROM outbox_consumer_effects").await, ["bill"]);
    assert_eq!(clinic.omissions().await, ["omit_effects"]);
    assert_eq!(*clinic.seen.lock().unwrap(), [""]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn intact_event_blocks_the_marker_and_keeps_its_response_until_it_is_repaired(kind: Kind) {
    let db = TestDb::new(kind).await;
    let clinic = Clinic::new(kind).await;
    examine(&db).await;
    erase(&db.conn, 1).await.unwrap();
    let events = publish(&db, 2).await;
    let consumer = clinic.consumer().effects(async |_: Examined, _: Delivery, effects: Effects| {
        let found = effects.at_least_once("lookup", async move || Ok::<String, CallError>(SECRET.to_owned())).await?;
        Err(permanent(found))
    });
    clinic.run(consumer, &events, &["1 quarantined 1", "2 behind_parked 0"]).await;
    assert_eq!(clinic.db.texts("SELECT error FROM outbox_consumer_attempts").await, ["[erased]"]);
    assert_eq!(clinic.db.texts("SELECT response FROM outbox_consumer_effects").await, [json!(SECRET).to_string()]);
    clinic.repair(&events[0], Change::Skip).await;
    clinic.consume(&[], &[]).await;
    assert_eq!(leaks(&clinic.db).await, NOWHERE);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn erased_event_starts_no_saga(db: TestDb) {
    use outbox_test_support::saga::{Orchestrator, envelope, placed, saga};

    let mut event = envelope(&placed(1));
    event.context.headers.insert(outbox_runtime::event::ERASED_HEADER.into(), "true".into());
    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    shop.broker.settle(&event).await;
    shop.stop().await;
    assert_eq!(db.rows("outbox_events").await, 0);
    assert_eq!(db.count("SELECT count(*) FROM outbox_consumer_omissions WHERE only_effects").await, 1);
    assert_eq!((db.rows("outbox_consumer_omissions").await, db.rows("outbox_consumer_repairs").await), (1, 0));
}
