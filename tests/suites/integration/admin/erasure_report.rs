//! The results and reports of erasures, including those of sagas and unknown IDs.

use std::process::ExitCode;

use outbox_runtime::{
    __private::test_hooks::advance_clock,
    admin::{
        erasure::{self, EraseOptions, ErasureState},
        repair::Audit,
        sagas,
        unstable::{InboxPolicy, remove_consumer},
    },
    consumer::permanent,
    event::Erased,
    prelude::*,
    saga::{Repair, Saga},
};
use outbox_test_support::{
    Failed, Kind, TestDb,
    cli::{outbox, outbox_ok},
    consumer::{Broker, run_and_stop, run_parked},
    fixtures::patient::{admit, publish},
    saga::{HOUR, Orchestrator, envelope, prepaid},
    wait::within,
};
use sea_orm::ConnectionTrait as _;
use serde_json::{Value, json};

use super::erasure::{Outpatient, leaks};
use crate::cli::outbox::outbox_unfinished;

const AUDIT: Audit<'static> = Audit::new("ada", "requested");

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "donor.enrolled", version = 1, redact(address))]
pub struct Enrolled {
    id: i64,
    address: String,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "donor.thanked", version = 1)]
pub struct Thanked {
    id: i64,
    note: String,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "donor.send_letter", version = 1, redact(address))]
pub struct SendLetter {
    address: String,
}

#[aggregate(name = "donor", key = i64, events(Enrolled, Thanked))]
pub struct Donor;

#[aggregate(name = "benefactor", key = i64, sequence = "clinic", events(Enrolled))]
pub struct Benefactor;

fn enrolled(address: &str) -> Enrolled {
    Enrolled { id: 1, address: address.into() }
}

fn erase_command<'a>(target: &[&'a str]) -> Vec<&'a str> {
    [&["erase", "--actor", "ada", "--reason", "requested", "--yes"][..], target].concat()
}

fn export(targets: &[[&str; 2]]) -> tempfile::NamedTempFile {
    let entries: Value =
        targets.iter().map(|[name, id]| json!({ "aggregate_type": name, "aggregate_id": id })).collect();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), entries.to_string()).unwrap();
    file
}

/// Appends three events with a custom header. Only the first has a value to clear.
async fn enrol(db: &TestDb) {
    let saved = transact(&db.conn, async |tx: &Tx| {
        Donor::append(tx, 1_i64, enrolled("s3cr3t")).await?;
        Donor::append(tx, 1_i64, enrolled("")).await?;
        Donor::append(tx, 1_i64, Thanked { id: 1, note: "thanks".into() }).await?;
        Ok::<(), Failed>(())
    });
    outbox_runtime::with_headers([("request", "7")], saved).await.unwrap();
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn only_events_that_lose_a_value_are_marked_and_reported(db: TestDb) {
    enrol(&db).await;
    for dry_run in [true, false, false] {
        let options = EraseOptions { partial: false, force: false, dry_run };
        let erased = erasure::erase(&db.conn, "donor", "1", AUDIT, options).await.unwrap();
        assert_eq!(json!(erased.cleared), json!({ "donor.enrolled": ["address"] }));
        assert_eq!(json!(erased.unchanged), json!(["donor.thanked"]));
        assert_eq!((erased.is_known, erased.markers.is_empty()), (true, dry_run));
    }
    let marks: Vec<bool> = publish(&db, 5).await.iter().map(Envelope::is_erased).collect();
    assert_eq!(marks, [true, false, false, false, false]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn unknown_id_is_reported_and_fails_only_an_unforced_command(db: TestDb) {
    admit(&db, 42, &[1]).await;
    let refused = outbox(&db, &erase_command(&["patient", "042"])).await;
    assert!(refused.code == ExitCode::FAILURE && refused.stderr.contains("--force"), "{refused:?}");
    assert_eq!(db.rows("outbox_audit").await, 0);

    let file = export(&[["patient", "042"]]);
    for (id, target) in
        [("043", &["patient", "043", "--force"][..]), ("042", &["--from", file.path().to_str().unwrap()])]
    {
        let output = outbox_ok(&db, &erase_command(target)).await;
        assert!(output.stdout.contains(&format!("Unknown to this outbox: patient {id}")), "{output:?}");
    }
    assert_eq!(db.texts("SELECT aggregate_id FROM outbox_events WHERE event_type = 'outbox.erased'").await, ["043"]);
    assert_eq!(db.rows("outbox_audit").await, 2);
    let report = outbox_unfinished(&db, &["erasures", "patient", "042", "--no-tenant"]).await.stdout;
    assert!(report.contains("Nothing was erased"), "{report}");

    let erased = transact(&db.conn, async |tx: &Tx| {
        assert!(!Donor::erase(tx, 1_i64).await?.is_known);
        Benefactor::append(tx, 1_i64, enrolled("s3cr3t")).await?;
        assert!(!Outpatient::erase(tx, 1_i64).await?.is_known);
        assert!(Benefactor::erase(tx, 1_i64).await?.is_known);
        Ok::<(), Failed>(())
    });
    erased.await.unwrap();

    // A sequence outlives its events.
    publish(&db, 6).await;
    db.run("DELETE FROM outbox_events").await;
    outbox_ok(&db, &erase_command(&["patient", "42"])).await;
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn saga_is_erased_unless_it_is_running(db: TestDb) {
    let saga = Saga::builder::<Enrolled, i64>("letters")
        .starts_on(|event: Enrolled| (event.id, event))
        .step("send", HOUR, |state| SendLetter { address: state.address.clone() })
        .done_on(|event: &Thanked| event.id)
        .irreversible();
    let mut shop = Orchestrator::start(&db.conn, saga.build().unwrap()).await;
    let thanked = |id| envelope(&Thanked { id, note: "s3cr3t".into() });
    shop.broker.settle(&envelope(&enrolled("s3cr3t"))).await;
    shop.broker.settle(&envelope(&Enrolled { id: 2, ..enrolled("s3cr3t") })).await;
    let second = sagas::find(&db.conn, "letters", "2").await.unwrap().unwrap();
    sagas::repair(&db.conn, &second, Repair::Abandon, AUDIT).await.unwrap();
    let refused = outbox(&db, &erase_command(&["letters", "1"])).await;
    assert!(refused.stderr.contains("it is running"), "{refused:?}");

    // A list continues with the finished instance.
    let file = export(&[["letters", "1"], ["letters", "2"]]);
    let listed = outbox(&db, &erase_command(&["--from", file.path().to_str().unwrap()])).await;
    assert!(
        listed.code == ExitCode::FAILURE && listed.stdout.contains("running or has buffered events: letters 1"),
        "{listed:?}"
    );

    let instance = sagas::find(&db.conn, "letters", "1").await.unwrap().unwrap();
    sagas::repair(&db.conn, &instance, Repair::Abandon, Audit::new("ada", "s3cr3t has moved")).await.unwrap();
    let refused = outbox(&db, &erase_command(&["letters", "1", "--tenant", "acme"])).await;
    assert!(refused.stderr.contains("another tenant"), "{refused:?}");
    assert_eq!(leaks(&db).await, ["outbox_consumer_repairs", "outbox_consumer_sagas", "outbox_events"]);

    outbox_ok(&db, &erase_command(&["letters", "1"])).await;
    shop.broker.settle(&envelope(&enrolled("s3cr3t"))).await;
    shop.broker.settle(&thanked(1)).await;
    shop.stop().await;
    assert_eq!(leaks(&db).await, [""; 0]);
    let sent = db.texts("SELECT event_type FROM outbox_events ORDER BY aggregate_id, aggregate_sequence").await;
    assert_eq!(sent, ["donor.send_letter", "outbox.erased"].repeat(2));
}

#[databases(sqlite, postgres, mariadb)]
async fn report_follows_a_consumer_and_outlives_the_log(kind: Kind) {
    let db = TestDb::new(kind).await;
    let inbox = TestDb::new(kind).await;
    let consumer = || {
        Consumer::builder(inbox.conn.clone(), "mailer")
            .skip_effects_for_erased_events()
            .effects(async |_: Enrolled, _: Delivery, _: Effects| Ok(()))
    };
    let command = ["erasures", "donor", "1", "--inbox", &inbox.url, "--json"];
    enrol(&db).await;
    assert_eq!(outbox(&db, &command).await.code, ExitCode::FAILURE);
    outbox_ok(&db, &erase_command(&["donor", "1"])).await;
    let report = outbox_unfinished(&db, &command).await.json();
    assert_eq!(report["erasures"][0]["unpublished"], json!([db.log().await[3].event_id]));

    let events = publish(&db, 4).await;
    let (mut broker, source) = Broker::new();
    let running = tokio::spawn(consumer().run(source));
    for (event, state) in events.iter().zip(["not_received", "not_received", "not_received", "erasing"]) {
        broker.settle(event).await;
        assert_eq!(outbox_unfinished(&db, &command).await.json()["erasures"][0]["consumers"][0]["state"], state);
    }
    drop(broker);
    within(running).await.unwrap().unwrap();

    advance_clock(&inbox.conn, HOUR).await.unwrap();
    let (broker, source) = Broker::new();
    let running = tokio::spawn(consumer().run(source));
    inbox.until("SELECT count(next_pass_at) FROM outbox_consumer_erasures", 0).await;
    drop(broker);
    within(running).await.unwrap().unwrap();

    db.run("DELETE FROM outbox_events").await;
    let text = outbox_unfinished(&db, &command[..5]).await.stdout;
    assert!(text.contains(": needs a handler\n  may keep the erased values; add a handler for `Erased`"), "{text}");
    run_and_stop(consumer().stores_no_personal_data(), &[]).await;
    let text = outbox_ok(&db, &command[..5]).await.stdout;
    assert!(text.contains(": finished\n  omitted"), "{text}");
    let omitted = format!("\n  omitted the effects of donor.enrolled {}\n\n", events[0].context.event_id);
    for part in ["by ada: requested", "Cleared in donor.enrolled: address", "types: donor.thanked", &omitted] {
        assert!(text.contains(part), "{text}");
    }
    assert!(!text.contains("Not yet published"), "{text}");

    let inboxes = [inbox.conn.clone()];
    assert!(erasure::report(&db.conn, "donor", "1", None, &inboxes).await.unwrap().unwrap().is_finished());
    assert!(!erasure::report(&db.conn, "donor", "1", None, &[]).await.unwrap().unwrap().is_finished());
    assert_eq!(erasure::report(&db.conn, "donor", "2", None, &inboxes).await.unwrap(), None);
    db.run("INSERT INTO outbox_subscriptions (consumer_name, subscription_id, next_position) VALUES ('remote', 1, 0)")
        .await;
    assert_eq!(outbox_unfinished(&db, &command).await.json()["is_finished"], false);
}

#[databases(sqlite, postgres, mariadb)]
async fn consumer_that_starts_after_an_erasure_leaves_it_finished(kind: Kind) {
    let db = TestDb::new(kind).await;
    let inbox = TestDb::new(kind).await;
    enrol(&db).await;
    outbox_ok(&db, &erase_command(&["donor", "1"])).await;
    publish(&db, 4).await;
    let mailer = Consumer::builder(inbox.conn.clone(), "mailer").start_from(StartFrom::Now);
    run_and_stop(mailer.on(async |_: Enrolled, _: Delivery, _: &Tx| Ok(())), &[]).await;
    let inboxes = [inbox.conn.clone()];
    for (micros, date, state) in [
        ("946684800000000", "'2000-01-01'", None),
        ("4102444800000000", "'2100-01-01'", Some(ErasureState::NotReceived)),
    ] {
        db.run(&format!("UPDATE outbox_audit SET repaired_at = {}", db.by_kind(micros, date, date))).await;
        let report = erasure::report(&db.conn, "donor", "1", None, &inboxes).await.unwrap().unwrap();
        assert_eq!((report.consumers[0].state, report.is_finished()), (state, state.is_none()));
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn report_does_not_credit_a_handler_that_was_added_later(db: TestDb) {
    let old = || Consumer::builder(db.conn.clone(), "mailer").on(async |_: Enrolled, _: Delivery, _: &Tx| Ok(()));
    let new = || old().on(async |_: Erased, _: Delivery, _: &Tx| Ok(()));
    let states = async || {
        let report = outbox_unfinished(&db, &["erasures", "donor", "1", "--json"]).await.json();
        let erasures = report["erasures"].as_array().unwrap();
        erasures.iter().map(|erasure| erasure["consumers"][0]["state"].clone()).collect::<Vec<_>>()
    };
    enrol(&db).await;
    outbox_ok(&db, &erase_command(&["donor", "1"])).await;
    let events = publish(&db, 4).await;
    run_and_stop(old(), &events).await;
    assert_eq!(states().await, ["erasing"]);
    run_and_stop(new(), &events).await;
    assert_eq!(states().await, ["unconfirmed"]);
    let asks_to_repeat =
        async || outbox_unfinished(&db, &["erasures", "donor", "1"]).await.stdout.contains("the ID again");
    assert!(asks_to_repeat().await);

    outbox_ok(&db, &erase_command(&["donor", "1"])).await;
    run_and_stop(new(), &publish(&db, 1).await).await;
    assert_eq!(states().await, ["unconfirmed", "erasing"]);
    assert!(!asks_to_repeat().await);
    // The report outlives the inbox's retention.
    db.run("DELETE FROM outbox_consumer_processed").await;
    assert_eq!(states().await, ["unconfirmed", "erasing"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn verification_finds_erasures_whose_handler_has_not_run(db: TestDb) {
    db.run("CREATE TABLE forgotten (id bigint)").await;
    let old = || Consumer::builder(db.conn.clone(), "mailer").on(async |_: Enrolled, _: Delivery, _: &Tx| Ok(()));
    let broken = old().on(async |_: Erased, _: Delivery, _: &Tx| Err(permanent("wrong table")));
    let new = || {
        old().on(async |_: Erased, _: Delivery, tx: &Tx| {
            tx.execute_unprepared("INSERT INTO forgotten VALUES (1)").await?;
            Ok(())
        })
    };
    let run = async |command: &str| {
        let line = format!("{command} --consumer mailer --json");
        outbox(&db, &line.split(' ').collect::<Vec<_>>()).await.json()
    };
    let change = async |command: &str| run(&format!("{command} --actor ada --reason late --yes")).await;
    enrol(&db).await;
    for _ in 0..3 {
        outbox_ok(&db, &erase_command(&["donor", "1"])).await;
    }
    let events = publish(&db, 6).await;
    let [dismissed, unhandled, skipped] = [3, 4, 5].map(|index| events[index].context.event_id);
    run_and_stop(old(), &events[..5]).await;
    assert_eq!(run("verify --wait 0s").await["events"], json!({ "pending": 1 }));

    run_and_stop(broken, &events[5..]).await;
    change("parked skip --all").await;
    run_parked(&db, new()).await;
    assert_eq!(run("verify --wait 0s").await["events"], json!({ "unhandled": 2, "skipped": 1 }));

    change(&format!("verify --wait 0s --dismiss --event {dismissed}")).await;
    change(&format!("verify --wait 0s --run-unhandled --event {unhandled} --event {skipped}")).await;
    run_parked(&db, new()).await;
    assert_eq!(db.rows("forgotten").await, 2);
    assert_eq!(run("verify --wait 0s").await["verdict"], "complete");
    let report = outbox_unfinished(&db, &["erasures", "donor", "1", "--json"]).await.json();
    let states = [0, 1, 2].map(|index| report["erasures"][index]["consumers"][0]["state"].clone());
    assert_eq!(states, ["skipped", "erasing", "erasing"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn report_names_a_removed_consumer_whose_saga_has_buffered_events(db: TestDb) {
    let mut shop = Orchestrator::start(&db.conn, prepaid::saga()).await;
    shop.send(prepaid::paid(1, "a")).await;
    shop.stop().await;
    remove_consumer(&db.conn, "shop", InboxPolicy::Delete, AUDIT).await.unwrap();

    enrol(&db).await;
    outbox_ok(&db, &erase_command(&["donor", "1"])).await;
    let mailer = || Consumer::builder(db.conn.clone(), "mailer").on(async |_: Enrolled, _: Delivery, _: &Tx| Ok(()));
    run_and_stop(mailer().stores_no_personal_data(), &publish(&db, 4).await).await;
    db.run("UPDATE outbox_consumer_erasures SET next_pass_at = NULL").await;
    let command = ["erasures", "donor", "1"];
    let text = outbox_unfinished(&db, &command).await.stdout;
    assert!(text.lines().any(|line| line.starts_with("Consumer shop") && line.ends_with("not received")), "{text}");

    db.run("DELETE FROM outbox_consumer_saga_buffer").await;
    outbox_ok(&db, &command).await;
}
