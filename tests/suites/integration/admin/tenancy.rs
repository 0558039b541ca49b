//! An aggregate must declare its tenancy inside `with_tenant`, and `tenant = false` reaches its earlier sequences.

use std::fmt::Debug;

use chrono::{DateTime, TimeDelta, Utc};
use outbox_runtime::{
    admin::{self, erasure},
    aggregate::{NotCancelSafe, with_tenant},
    event::{Erased, TENANT_HEADER},
    prelude::*,
};
use outbox_test_support::{
    Kind, TestDb,
    cli::outbox_ok,
    consumer::Broker,
    fixtures::{
        patient::{Admitted, Patient, admitted, publish},
        tally::{self, Tally},
        unchecked::{append_as, as_tenant, schedule_as},
    },
    wait::within,
};
use sea_orm::{ConnectionTrait as _, EntityTrait as _};

use super::erasure::{Outpatient, leaks};

#[aggregate(name = "locum", events(Admitted), silent(delete), tenant = false)]
#[derive(Clone, Debug)]
pub struct Locum {
    row: tally::Model,
}

#[aggregate(name = "courier", key = String, events(Admitted), tenant = false)]
pub struct Courier;

#[aggregate(name = "chaplain", key = i64, sequence = "chapel", events(Admitted), tenant = false)]
pub struct Chaplain;

const NOWHERE: [&str; 0] = [];

fn tomorrow() -> DateTime<Utc> {
    Utc::now() + TimeDelta::days(1)
}

fn locum() -> Locum {
    Locum::new(tally::Model { id: 42, total: 0, paid: false })
}

async fn sorted(db: &TestDb, sql: &str) -> Vec<String> {
    let mut texts = db.texts(sql).await;
    texts.sort();
    texts
}

#[track_caller]
fn assert_names_both_fixes<T: Debug, E: Debug>(result: &Result<T, E>) {
    let text = format!("{result:?}");
    assert!(result.is_err() && text.contains("add `tenant`") && text.contains("`tenant = false`"), "{text}");
}

#[databases(sqlite)]
async fn undeclared_aggregate_is_refused_inside_with_tenant(db: TestDb) {
    db.create_table(tally::Entity).await;
    let mut tally = Tally::open(1, 0);
    let mut emitted_inside = with_tenant("acme", async { Tally::open(2, 0) }).await;
    assert_names_both_fixes(&emitted_inside.save(&db.conn).await);
    emitted_inside.discard();
    Box::pin(with_tenant("acme", async {
        assert_names_both_fixes(&tally.save(&db.conn).await);
        assert_names_both_fixes(&Tally::history(&db.conn, 1, None, 1).await.map(drop));
        let unchanged = |_: &mut Tally| {};
        assert_names_both_fixes(&Tally::modify_each(&db.conn, tally::Entity::find(), unchanged).await.map(drop));
        assert_names_both_fixes(
            &transact(&db.conn, async |tx: &Tx| anyhow::Ok(Patient::append(tx, 1, admitted(1)).await?)).await,
        );
        assert_names_both_fixes(&transact(&db.conn, async |tx: &Tx| anyhow::Ok(Patient::erase(tx, 1).await?)).await);
        assert_names_both_fixes(
            &transact(&db.conn, async |tx: &Tx| anyhow::Ok(Patient::timers_for(tx, 1).await?)).await,
        );
        assert_names_both_fixes(
            &transact(&db.conn, async |tx: &Tx| anyhow::Ok(Patient::cancel_timer_for(tx, 1, "a").await?)).await,
        );
        let schedule =
            async |tx: &Tx| anyhow::Ok(Patient::schedule_timer_for(tx, 1, "a", tomorrow(), admitted(1)).await?);
        assert_names_both_fixes(&transact(&db.conn, schedule).await);
        let tx = db.begin().await;
        assert_names_both_fixes(&admin::copy_sequence::<Patient>(&tx, &tx, 1).await);
        tx.rollback().await.unwrap();
    }))
    .await;
    assert_eq!((db.rows("tallies").await, db.rows("outbox_sequences").await), (0, 0));
    tally.save(&db.conn).await.unwrap();
    assert_names_both_fixes(&with_tenant("acme", tally.delete(&db.conn)).await);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn aggregate_without_tenants_has_one_sequence_in_every_scope(db: TestDb) {
    db.create_table(tally::Entity).await;
    let mut root = locum();
    for (emitted, saved) in [(Some("acme"), Some("acme")), (Some("globex"), None), (None, Some("globex"))] {
        as_tenant(emitted, async {
            root.emit(admitted(1));
            root.schedule_timer("visit", tomorrow(), admitted(1));
        })
        .await;
        as_tenant(saved, root.save(&db.conn)).await.unwrap();
        assert_eq!(db.texts("SELECT aggregate_key FROM outbox_timers").await, ["42"]);
    }
    assert_eq!(with_tenant("acme", Locum::history(&db.conn, 42, None, 9)).await.unwrap().entries.len(), 3);
    with_tenant("acme", transact(&db.conn, async |tx: &Tx| anyhow::Ok(Locum::erase(tx, 42).await?))).await.unwrap();
    assert_eq!(db.texts("SELECT sequence_id FROM outbox_sequences").await, ["42"]);
    assert_eq!(leaks(&db).await, NOWHERE);
    for table in ["outbox_events", "outbox_timers"] {
        assert_eq!(db.rows(&format!("{table} WHERE CAST(headers AS text) LIKE '%{TENANT_HEADER}%'")).await, 0);
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn erasure_clears_earlier_sequences_and_notifies_each(kind: Kind) {
    let db = TestDb::new(kind).await;
    for tenant in [Some("acme"), Some("g/~é"), None] {
        append_as::<Locum>(&db, tenant, 42, admitted(1)).await;
    }
    schedule_as::<Locum>(&db, Some("timer"), 42, "visit", admitted(1)).await;
    let mut events = publish(&db, 3).await;
    let erased = transact(&db.conn, async |tx: &Tx| anyhow::Ok(Locum::erase(tx, 42).await?)).await.unwrap();
    assert_eq!((erased.events, erased.markers.len()), (3, 4));
    assert_eq!(leaks(&db).await, NOWHERE);
    let marked = sorted(&db, "SELECT sequence_id FROM outbox_events WHERE event_type = 'outbox.erased'").await;
    assert_eq!(marked, ["42", "acme/42", "g~1~0é/42", "timer/42"]);
    let report = erasure::report(&db.conn, "locum", "42", Some("acme"), &[]).await.unwrap().unwrap();
    assert_eq!(report.unpublished, erased.markers);

    // The marker of the plain sequence overtakes the originals of the others.
    events.extend(publish(&db, 4).await);
    events.sort_by_key(|event| (event.context.headers.get(TENANT_HEADER).cloned(), event.context.aggregate_sequence));
    let inbox = TestDb::new(Kind::Sqlite).await;
    inbox.run("CREATE TABLE contacts (email text)").await;
    let consumer = Consumer::builder(inbox.conn.clone(), "contacts")
        .on(async |event: Admitted, _: Delivery, tx: &Tx| {
            tx.execute_unprepared(&format!("INSERT INTO contacts VALUES ('{}')", event.email)).await?;
            Ok(())
        })
        .on(async |_: Erased, _: Delivery, tx: &Tx| {
            tx.execute_unprepared("DELETE FROM contacts").await?;
            Ok(())
        });
    let (mut broker, source) = Broker::new();
    let running = tokio::spawn(consumer.run(source));
    for event in &events {
        broker.settle(event).await;
    }
    drop(broker);
    within(running).await.unwrap().unwrap();
    assert_eq!((inbox.rows("outbox_consumer_erasures").await, inbox.rows("contacts").await), (4, 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn command_erases_every_earlier_tenant(db: TestDb) {
    for tenant in ["acme", "globex"] {
        append_as::<Locum>(&db, Some(tenant), 42, admitted(1)).await;
        append_as::<Chaplain>(&db, Some(tenant), 42, admitted(1)).await;
    }
    schedule_as::<Chaplain>(&db, Some("timer"), 42, "visit", admitted(1)).await;
    for name in ["locum", "chaplain"] {
        outbox_ok(&db, &["erase", name, "42", "--actor=ada", "--reason=requested", "--yes"]).await;
    }
    assert_eq!(leaks(&db).await, NOWHERE);
    assert_eq!(db.rows("outbox_events WHERE event_type = 'outbox.erased'").await, 3 + 4);
}

#[databases(sqlite, postgres, mariadb)]
async fn erasure_is_refused_if_the_earlier_tenants_may_have_other_aggregates(db: TestDb) {
    append_as::<Patient>(&db, Some("acme"), 1, admitted(1)).await;
    schedule_as::<Patient>(&db, Some("acme"), 2, "visit", admitted(1)).await;
    append_as::<Outpatient>(&db, Some("acme"), 1, admitted(1)).await;
    append_as::<Locum>(&db, Some("acme"), 1, admitted(1)).await;
    assert_names_both_fixes(&transact(&db.conn, async |tx: &Tx| anyhow::Ok(Patient::erase(tx, 1).await?)).await);
    assert_names_both_fixes(&transact(&db.conn, async |tx: &Tx| anyhow::Ok(Patient::erase(tx, 2).await?)).await);
    assert_names_both_fixes(&transact(&db.conn, async |tx: &Tx| anyhow::Ok(Outpatient::erase(tx, 1).await?)).await);

    db.migrate().await;
    db.run("UPDATE outbox_aggregates SET requires_tenant = true WHERE aggregate_type = 'locum'").await;
    let error = transact(&db.conn, async |tx: &Tx| anyhow::Ok(Locum::erase(tx, 1).await?)).await.unwrap_err();
    assert!(error.to_string().contains("was declared with `tenant`"), "{error}");
    assert_eq!((db.rows("outbox_audit").await, db.rows("outbox_events").await), (0, 3));
    transact(&db.conn, async |tx: &Tx| anyhow::Ok(Patient::erase(tx, 3).await?)).await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn history_continues_with_earlier_sequences(db: TestDb) {
    for (tenant, ward) in [(Some("acme"), 1), (Some("globex"), 2), (Some("acme"), 3), (None, 4), (None, 5)] {
        append_as::<Locum>(&db, tenant, 42, admitted(ward)).await;
        // SQLite's clock counts milliseconds.
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
    }
    append_as::<Locum>(&db, Some("acme"), 142, admitted(9)).await;
    for limit in 1..=6 {
        let mut wards = Vec::new();
        let mut before = None;
        loop {
            let page = Locum::history(&db.conn, 42, before, limit).await.unwrap();
            assert!(page.entries.len() <= limit as usize && !page.has_expired, "{page:?}");
            for entry in page.entries {
                let LocumEvent::Admitted(event) = entry.event.unwrap();
                wards.push(event.ward);
            }
            before = page.next;
            if before.is_none() {
                break;
            }
        }
        assert_eq!(wards, [5, 4, 3, 2, 1], "{limit}");
    }
    publish(&db, 6).await;
    db.run("DELETE FROM outbox_events WHERE sequence_id = 'globex/42'").await;
    assert!(Locum::history(&db.conn, 42, None, 9).await.unwrap().has_expired);
}

#[databases(sqlite, postgres, mariadb)]
async fn earlier_timers_are_listed_cancelled_replaced_and_deleted(db: TestDb) {
    db.create_table(tally::Entity).await;
    for (tenant, id, name) in [("acme", 42, "a"), ("globex", 42, "a"), ("acme", 42, "b"), ("globex", 42, "c")] {
        schedule_as::<Locum>(&db, Some(tenant), id, name, admitted(1)).await;
    }
    schedule_as::<Locum>(&db, Some("acme"), 7, "a", admitted(1)).await;
    let keys = "SELECT aggregate_key FROM outbox_timers";
    assert_eq!(
        transact(&db.conn, async |tx: &Tx| anyhow::Ok(Locum::timers_for(tx, 42).await?)).await.unwrap().len(),
        4
    );

    let mut root = locum();
    root.emit(admitted(1));
    root.cancel_timer("a");
    root.schedule_timer("b", tomorrow(), admitted(2));
    assert_eq!(root.save(&db.conn).await.unwrap().cancelled_timers, ["a"]);
    assert_eq!(sorted(&db, keys).await, ["42", "acme/7", "globex/42"]);
    root.delete(&db.conn).await.unwrap();
    assert_eq!(db.texts(keys).await, ["acme/7"]);
}

#[databases(sqlite, postgres, mariadb)]
async fn text_id_is_not_the_id_of_a_tenant(db: TestDb) {
    schedule_as::<Courier>(&db, Some("acme"), "1".to_owned(), "visit", admitted(1)).await;
    schedule_as::<Courier>(&db, None, "acme/2".to_owned(), "visit", admitted(1)).await;
    append_as::<Courier>(&db, None, "acme/2".to_owned(), admitted(1)).await;
    for id in ["acme/1", "2"] {
        let transaction = db.begin().await;
        let tx = NotCancelSafe(&transaction);
        assert!(Courier::timers_for(&tx, id.to_owned()).await.unwrap().is_empty());
        assert!(!Courier::cancel_timer_for(&tx, id.to_owned(), "visit").await.unwrap());
        assert!(Courier::history(&transaction, id.to_owned(), None, 9).await.unwrap().entries.is_empty());
        assert_eq!(Courier::erase(&tx, id.to_owned()).await.unwrap().markers.len(), 1);
        transaction.commit().await.unwrap();
    }
    let replace = async |tx: &Tx| {
        anyhow::Ok(Courier::schedule_timer_for(tx, "acme/1".to_owned(), "visit", tomorrow(), admitted(2)).await?)
    };
    let error = transact(&db.conn, replace).await.unwrap_err();
    assert!(format!("{error:?}").contains("would replace a timer"), "{error:?}");
    let intact = "SELECT aggregate_id FROM outbox_timers WHERE CAST(payload AS text) LIKE '%s3cr3t%'";
    assert_eq!(sorted(&db, intact).await, ["1", "acme/2"]);
}
