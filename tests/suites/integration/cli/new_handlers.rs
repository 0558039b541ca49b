//! The warning about the events that a consumer has passed before it gained their handler, and its commands.

use std::{process::ExitCode, time::Duration};

use outbox_runtime::{
    __private::test_hooks::advance_clock,
    admin::unstable::{Finding, Severity, examine, examine_quickly},
    prelude::*,
};
use outbox_test_support::{
    Kind, TestDb,
    cli::{outbox, outbox_ok},
    consumer::{Broker, run_and_stop, shop::shop},
    database_transport::{create_tables, new_transport, open, publish_to_feed, until_applied, until_read},
    fixtures::{
        order::{self, Order, OrderPaid, OrderPlaced, OrderRaised},
        tally::Opened,
    },
    test_service::{DAY, deploy},
    wait::within,
};
use sea_orm::{ConnectionTrait as _, DatabaseConnection};
use serde_json::Value;
use tokio::time::sleep;
use uuid::Uuid;

const LEASE: Duration = Duration::from_secs(2);
const IS_LIVE: &str = r#"SELECT count(*) FROM outbox_consumer_registry WHERE record LIKE '%"stage":"live"%'"#;

/// Records the event under `label`.
async fn apply(label: &str, tx: &Tx) -> anyhow::Result<()> {
    tx.execute_unprepared(&format!("INSERT INTO applied VALUES ('{label}')")).await?;
    Ok(())
}

/// Reads orders, and filters out tallies.
fn old_release(db: &DatabaseConnection) -> ConsumerBuilder {
    Consumer::builder(db.clone(), "billing").lease(LEASE).on(async |_: OrderPlaced, _: Delivery, _: &Tx| Ok(()))
}

fn with_raises(db: &DatabaseConnection) -> ConsumerBuilder {
    old_release(db).on(async |_: OrderRaised, _: Delivery, tx: &Tx| apply("raised", tx).await)
}

fn new_release(db: &DatabaseConnection) -> ConsumerBuilder {
    with_raises(db)
        .on(async |_: OrderPaid, _: Delivery, tx: &Tx| apply("paid", tx).await)
        .on(async |_: Opened, _: Delivery, tx: &Tx| apply("opened", tx).await)
}

async fn prepare(db: &TestDb) {
    create_tables(db).await;
    db.create_table(order::Entity).await;
}

async fn start(db: &TestDb, consumer: ConsumerBuilder) -> Consumer {
    let running = within(consumer.start(new_transport(db).source())).await.unwrap();
    db.until(IS_LIVE, 1).await;
    running
}

/// Saves an order with one raise, and returns the ID of that event.
async fn raise_order(db: &TestDb) -> Uuid {
    let mut order = Order::place(1);
    order.raise(1);
    order.save(&db.conn).await.unwrap().events[1].event_id
}

async fn finding(db: &TestDb, text: &str) -> Option<Finding> {
    examine(&db.conn).await.unwrap().into_iter().find(|finding| finding.found.contains(text))
}

async fn until_found(db: &TestDb, text: &str) -> Finding {
    let polling = async {
        loop {
            match finding(db, text).await {
                Some(found) => return found,
                None => sleep(Duration::from_millis(100)).await,
            }
        }
    };
    within(polling).await
}

async fn reported(db: &TestDb) -> Vec<String> {
    let findings = examine(&db.conn).await.unwrap().into_iter();
    findings.filter(|finding| finding.subject == "new handlers").map(|finding| finding.found).collect()
}

/// Runs the command in `message` that has `flag`. Returns the number of events that it has changed.
async fn follow(db: &TestDb, message: &str, flag: &str) -> Value {
    let command = message.split('`').find(|part| part.starts_with("outbox ") && part.contains(flag)).unwrap();
    let words = shell_words::split(command).unwrap();
    let words: Vec<_> = words.iter().skip(1).map(String::as_str).chain(["--actor=ada", "--yes", "--json"]).collect();
    outbox(db, &words).await.json()["resolved"].clone()
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn search_counts_no_backlog(db: TestDb) {
    prepare(&db).await;
    let old = start(&db, old_release(&db.conn)).await;
    raise_order(&db).await;
    let _ = open(&db, 1, 1).await;
    let _ = open(&db, 2, 1).await;
    until_read(&db).await;
    old.stop().await.unwrap();
    outbox_ok(&db, &["consumers", "pause", "billing", "--actor=ada", "--reason=test", "-y"]).await;
    raise_order(&db).await;
    let _ = open(&db, 3, 1).await;
    publish_to_feed(&db).await;

    // The events that were filtered out cannot be told from the backlog yet.
    let new = start(&db, new_release(&db.conn)).await;
    until_found(&db, "passed 1 `order.raised` event ").await;
    until_found(&db, "may have passed `tally.opened` events").await;
    assert_eq!(db.rows("applied").await, 0);

    outbox_ok(&db, &["consumers", "resume", "billing", "--actor=ada", "--reason=test", "-y"]).await;
    until_applied(&db, "raised", 1).await;
    until_applied(&db, "opened", 1).await;
    let raised = until_found(&db, "passed 1 `order.raised` event ").await;
    let opened = until_found(&db, "passed 2 `tally.opened` events").await;
    // The dashboard repeats the quick checks, so they must not search.
    assert!(examine_quickly(&db.conn).await.unwrap().iter().all(|finding| finding.subject != "new handlers"));
    assert_eq!(follow(&db, &raised.remedy, "--run-unhandled").await, 1);
    assert_eq!(follow(&db, &opened.remedy, "--run-unhandled").await, 2);
    until_applied(&db, "raised", 2).await;
    until_applied(&db, "opened", 3).await;
    assert_eq!(reported(&db).await, [""; 0]);
    new.stop().await.unwrap();
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn commands_select_exactly_the_reported_events(db: TestDb) {
    prepare(&db).await;
    let old = start(&db, old_release(&db.conn)).await;
    raise_order(&db).await;
    let _ = open(&db, 1, 1).await;
    until_read(&db).await;
    old.stop().await.unwrap();
    advance_clock(&db.conn, 8 * DAY).await.unwrap();

    let old = start(&db, old_release(&db.conn)).await;
    raise_order(&db).await;
    let skipped = raise_order(&db).await;
    let mut paid = Order::place(1);
    paid.pay(Uuid::nil()).unwrap();
    paid.save(&db.conn).await.unwrap();
    let _ = open(&db, 2, 2).await;
    let _ = open(&db, 3, 1).await;
    until_read(&db).await;
    old.stop().await.unwrap();
    db.run(&format!("UPDATE outbox_consumer_processed SET skipped = true WHERE event_id = '{skipped}'")).await;

    let replicas = [start(&db, new_release(&db.conn)).await, start(&db, new_release(&db.conn)).await];
    let opened = until_found(&db, "passed 2 `tally.opened` events").await;
    let raised = until_found(&db, "passed 1 `order.raised` event ").await;
    let paid = until_found(&db, "passed 1 `order.paid` event ").await;
    assert_eq!((opened.severity, db.rows("applied").await), (Severity::Warning, 0));
    let doctor = outbox(&db, &["doctor"]).await;
    assert!(doctor.stdout.contains("--run-unhandled"), "{doctor:?}");
    // The settings of a test's server can be a problem.
    assert!(doctor.code == ExitCode::SUCCESS || db.kind != Kind::Sqlite, "{doctor:?}");

    assert_eq!(follow(&db, &raised.remedy, "--run-unhandled").await, 1);
    assert_eq!(follow(&db, &opened.remedy, "--run-unhandled").await, 2);
    until_applied(&db, "raised", 1).await;
    until_applied(&db, "opened", 2).await;
    assert_eq!(reported(&db).await, [paid.found]);
    assert_eq!(follow(&db, &paid.remedy, "--dismiss").await, 1);
    assert_eq!((reported(&db).await.len(), db.rows("applied").await), (0, 3));
    for replica in replicas {
        replica.stop().await.unwrap();
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn event_of_an_aggregate_that_does_not_declare_its_type_is_found_and_run(db: TestDb) {
    prepare(&db).await;
    let old = start(&db, old_release(&db.conn)).await;
    let _ = open(&db, 1, 1).await;
    until_read(&db).await;
    old.stop().await.unwrap();
    db.run(r#"UPDATE outbox_events SET event_type = 'order.raised', payload = '{"by_cents":1}'"#).await;

    let new = start(&db, with_raises(&db.conn)).await;
    let warning = until_found(&db, "passed 1 `order.raised` event ").await;
    assert!(warning.remedy.contains("For the events of `tally`, first add"), "{warning:?}");
    new.stop().await.unwrap();

    let new = start(&db, with_raises(&db.conn).aggregates(["tally"])).await;
    db.until(r#"SELECT count(*) FROM outbox_consumer_registry WHERE record LIKE '%"tally":%'"#, 1).await;
    assert_eq!(follow(&db, &warning.remedy, "--run-unhandled").await, 1);
    until_applied(&db, "raised", 1).await;
    new.stop().await.unwrap();
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn consumer_of_a_broker_reports_its_inbox_with_or_without_the_log(db: TestDb) {
    let (_, live) = shop(&db, 1, 3).await;
    let remote = TestDb::new(Kind::Sqlite).await;
    for (inbox, has_log) in [(&db, true), (&remote, false)] {
        inbox.run("CREATE TABLE applied (consumer varchar(64) NOT NULL)").await;
        run_and_stop(old_release(&inbox.conn), &live).await;
        let (_broker, source) = Broker::new();
        let new = within(with_raises(&inbox.conn).start(source)).await.unwrap();
        let warning = until_found(inbox, "2 `order.raised` events").await;
        assert_eq!(warning.found.contains("No log in this database has 2 of them"), !has_log, "{warning:?}");
        let mut remedy = warning.remedy;
        if !has_log {
            assert!(remedy.contains("--outbox URL"), "{remedy}");
            remedy = remedy.replace("--reason", &format!("--outbox {} --reason", shell_words::quote(&db.url)));
        }
        assert_eq!(follow(inbox, &remedy, "--run-unhandled").await, 2);
        until_applied(inbox, "raised", 2).await;
        assert_eq!(finding(inbox, "before it had that handler").await, None);
        new.stop().await.unwrap();
    }
}

#[databases(sqlite)]
async fn warning_follows_the_releases_of_a_test_service_and_lasts_a_week(db: TestDb) {
    prepare(&db).await;
    let release = async |consumer: ConsumerBuilder| {
        let service = deploy(&db, [consumer]).await.unwrap();
        service.settle().await.unwrap();
        service
    };
    let service = release(old_release(&db.conn)).await;
    raise_order(&db).await;
    let _ = open(&db, 1, 1).await;
    service.settle().await.unwrap();
    assert_eq!(reported(&db).await, [""; 0]);
    drop(service);

    let service = release(with_raises(&db.conn)).await;
    assert!(matches!(&reported(&db).await[..], [only] if only.contains("passed 1 `order.raised`")));
    drop(service);
    let service = release(old_release(&db.conn).drop_event_type("order.raised")).await;
    assert_eq!(reported(&db).await, [""; 0]);
    drop(service);
    drop(release(with_raises(&db.conn)).await);

    let service = release(new_release(&db.conn)).await;
    service.advance(6 * DAY).await.unwrap();
    assert_eq!(reported(&db).await.len(), 2);
    service.advance(2 * DAY).await.unwrap();
    assert_eq!((reported(&db).await.len(), db.rows("applied").await), (0, 0));
}
