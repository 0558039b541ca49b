//! Repairs and erasures, in a halted projection and in its rebuilds.

use std::time::Duration;

use outbox_runtime::{
    admin::{
        ConsumerProgress, Rebuild, RebuildError, RebuildReport,
        erasure::{self, ConsumerErasure, EraseOptions, ErasureState},
        repair::{self, Change, Reason, Target},
        verify::{Action, EventState, Verdict, Verify},
    },
    aggregate::NotCancelSafe,
    consumer::permanent,
    event::Erased,
    prelude::*,
};
use outbox_test_support::{
    TestDb,
    consumer::{AUDIT, make_ledger, until},
    database_transport::until_read,
    projection::{
        catch_up, expire, join,
        journal::{applied, journal, without_handlers},
        rebuild, rebuild_running, start, until_progress,
    },
    replace,
    retention::published_long_ago,
    wait::within,
};
use sea_orm::ConnectionTrait as _;
use uuid::Uuid;

use super::journal::*;

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "renter.housed", version = 1, redact(street))]
pub struct Housed {
    pub street: String,
}

#[aggregate(name = "renter", key = i64, events(Housed))]
pub struct Renter;

/// Creates the table, and one event for each of the renters 1 to 3.
pub async fn house_renters(db: &TestDb) {
    make_ledger(&db.conn).await;
    let events = [(1_i64, "Ash"), (2, "Birch"), (3, "Cedar")].map(|(id, name)| (id, Housed { street: name.into() }));
    let tx = db.begin().await;
    Renter::append_all(&NotCancelSafe(&tx), events).await.unwrap();
    tx.commit().await.unwrap();
}

/// Records the street of each event for which `reject` returns no error.
fn streets(db: &TestDb, reject: fn(&str) -> Option<HandlerError>) -> ProjectionBuilder {
    without_handlers(db).on(async move |Housed { street }: Housed, _: Delivery, tx: &Tx| {
        reject(&street).map_or(Ok(()), Err)?;
        let sql = format!("INSERT INTO ledger (consumer, aggregate, seq, amount) VALUES ('', '{street}', 0, 0)");
        tx.execute_unprepared(&sql).await?;
        Ok(())
    })
}

/// Skips the event of renter 1, and moves renter 2 to another street. Returns the IDs of those events.
async fn skip_and_replace(db: &TestDb) -> (Uuid, Uuid) {
    house_renters(db).await;
    let strict = streets(db, |street| matches!(street, "Ash" | "Birch").then(|| permanent("unknown street")));
    let instance = start(db, strict).await;
    let skipped = until_halted(db, 1, Reason::Quarantined).await;
    repair_event(db, skipped, Change::Skip).await;
    let replaced = until_halted(db, 2, Reason::Quarantined).await;
    // The first replacement fails too, so only the latest one may be repeated.
    repair_event(db, replaced, replace(&Housed { street: "Ash".into() })).await;
    db.until("SELECT count(*) FROM outbox_consumer_parked WHERE reason = 'quarantined'", 1).await;
    repair_event(db, replaced, replace(&Housed { street: "Maple".into() })).await;
    until_current(db).await;
    within(instance.stop()).await.unwrap();
    assert_eq!(applied(db).await, "Maple Cedar");
    (skipped, replaced)
}

pub async fn erase(db: &TestDb, id: &str) {
    let erased = erasure::erase(&db.conn, "renter", id, AUDIT, EraseOptions::default()).await.unwrap();
    assert_eq!(erased.markers.len(), 1);
}

async fn erasure_of(db: &TestDb, id: &str) -> ConsumerErasure {
    let inboxes = [db.conn.clone()];
    let mut reports = erasure::history(&db.conn, "renter", id, None, &inboxes).await.unwrap();
    reports.remove(0).consumers.into_iter().find(|found| found.consumer == "journal").unwrap()
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rebuild_repeats_repairs_and_keeps_dismissals_until_it_forgets_them(db: TestDb) {
    let (skipped, replaced) = skip_and_replace(&db).await;
    let fixed = || streets(&db, |_| None);
    let verify = Verify::new(db.conn.clone(), "journal").outbox(db.conn.clone()).wait(Duration::ZERO);
    let rebuilt = rebuild(&db, fixed()).await.unwrap();
    assert_eq!(rebuilt.skipped, [skipped]);
    assert_eq!(rebuilt.replaced, [replaced]);
    assert_eq!(applied(&db).await, "Maple Cedar");
    let report = verify.run().await.unwrap();
    assert_eq!((report.verdict(), report.count(EventState::Skipped)), (Verdict::Lost, 1));

    assert_eq!(verify.resolve(&report, Action::Dismiss, AUDIT).await.unwrap(), 1);
    assert_eq!(rebuild(&db, fixed().batch_size(64)).await.unwrap(), rebuilt);
    assert_eq!(applied(&db).await, "Maple Cedar");
    assert_eq!(verify.run().await.unwrap().verdict(), Verdict::Complete);

    let _instance = start(&db, fixed()).await;
    for forget in [true, false] {
        let request = Rebuild::new("journal").forget_repairs(forget);
        assert_eq!(within(request.run(&db.conn, AUDIT)).await.unwrap(), RebuildReport::default());
        assert_eq!(applied(&db).await, "Ash Birch Cedar");
        assert_eq!(verify.run().await.unwrap().verdict(), Verdict::Complete);
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn repeated_replacement_restores_no_erased_data(db: TestDb) {
    let (_, replaced) = skip_and_replace(&db).await;
    // No instance is running, so the stored replacement is still intact.
    erase(&db, "2").await;
    assert_eq!(rebuild(&db, streets(&db, |_| None)).await.unwrap().replaced, [replaced]);
    let rows = applied(&db).await;
    assert!(!rows.contains("Maple") && !rows.contains("Birch"), "{rows}");
    assert_eq!(db.rows("ledger").await, 2);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn erasure_stays_confirmed_after_a_rebuild(db: TestDb) {
    let forgetful = || streets(&db, |_| None).on(async |_: Erased, _: Delivery, _: &Tx| Ok(()));
    house_renters(&db).await;
    erase(&db, "2").await;
    catch_up(&db, forgetful()).await;
    assert_eq!(erasure_of(&db, "2").await.state, Some(ErasureState::Erasing));
    rebuild(&db, forgetful()).await.unwrap();
    assert_eq!(erasure_of(&db, "2").await.state, Some(ErasureState::Erasing));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn running_instance_finishes_a_halted_rebuild_after_the_repair(db: TestDb) {
    make_ledger(&db.conn).await;
    join(&db, 1..=3).await;
    catch_up(&db, journal(&db)).await;
    let result = rebuild(&db, failing_with(&db, || permanent("injected failure")).batch_size(1)).await;
    let instance = start(&db, journal(&db)).await;
    let event = until_halted(&db, 2, Reason::Quarantined).await;
    assert!(matches!(result, Err(RebuildError::Halted { event_id, .. }) if event_id == event), "{result:?}");
    assert!(result.unwrap_err().to_string().contains(&event.to_string()));
    join(&db, 4..=4).await;
    until(&mut instance.status(), |status| status.halted_at == Some(event)).await;
    assert_eq!(applied(&db).await, "1");

    repair_event(&db, event, Change::Retry).await;
    until_current(&db).await;
    assert_eq!(applied(&db).await, "1 2 3 4");
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn halted_projection_clears_its_copy_of_an_erased_event(db: TestDb) {
    house_renters(&db).await;
    let broken = streets(&db, |street| (street != "Ash").then(|| std::io::Error::other("reset").into()));
    let instance = start(&db, broken).await;
    let event = until_halted(&db, 2, Reason::Failing).await;
    let parked = async || repair::envelope(&db.conn, Target::Consumer("journal"), event).await.unwrap().unwrap();
    assert_eq!(parked().await.payload["street"], "Birch");
    erase(&db, "3").await;
    erase(&db, "2").await;
    db.until("SELECT count(*) FROM outbox_consumer_erasures", 1).await;
    assert_ne!(parked().await.payload["street"], "Birch");
    assert_eq!(erasure_of(&db, "2").await.state, Some(ErasureState::Parked));
    assert_eq!(erasure_of(&db, "3").await.state, Some(ErasureState::NotReceived));
    within(instance.stop()).await.unwrap();
    assert_eq!(applied(&db).await, "Ash");

    catch_up(&db, streets(&db, |_| None)).await;
    let rows = applied(&db).await;
    assert!(!rows.contains("Birch") && !rows.contains("Cedar"), "{rows}");
    assert_eq!(db.rows("ledger").await, 3);
    assert_eq!(erasure_of(&db, "2").await.state, Some(ErasureState::Erasing));
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn erasure_follows_the_skip_of_the_event_that_it_erases(db: TestDb) {
    house_renters(&db).await;
    let strict = streets(&db, |street| (!matches!(street, "Ash" | "Cedar")).then(|| permanent("unknown street")));
    let _instance = start(&db, strict).await;
    let event = until_halted(&db, 2, Reason::Quarantined).await;
    erase(&db, "2").await;
    db.until("SELECT count(*) FROM outbox_consumer_parked WHERE last_error LIKE '%`is_erased`%'", 1).await;
    assert_eq!(applied(&db).await, "Ash");
    repair_event(&db, event, Change::Skip).await;
    db.until("SELECT count(*) FROM outbox_consumer_parked", 0).await;
    until_current(&db).await;
    assert_eq!(applied(&db).await, "Ash Cedar");
    let progress = erasure_of(&db, "2").await;
    assert_eq!(progress.state, Some(ErasureState::Erasing));
    assert!(progress.omissions.is_empty());
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn late_erasure_handler_keeps_the_rows_of_expired_events(db: TestDb) {
    let old = || streets(&db, |_| None);
    let new = || {
        old().on(async |_: Erased, _: Delivery, tx: &Tx| {
            tx.execute_unprepared("DELETE FROM ledger WHERE aggregate = 'Birch'").await?;
            Ok(())
        })
    };
    house_renters(&db).await;
    let instance = start(&db, old()).await;
    until_current(&db).await;
    erase(&db, "2").await;
    until_current(&db).await;
    until_read(&db).await;
    within(instance.stop()).await.unwrap();
    published_long_ago(&db).await;
    assert_eq!(expire(&db).await, 4);

    let instance = start(&db, new()).await;
    until_progress(&db, |progress| matches!(progress, ConsumerProgress::NeedsRebuild { .. })).await;
    let refusal = rebuild_running(&db, "journal").await.unwrap_err().to_string();
    assert!(refusal.contains("permanently") && refusal.contains("--accept-loss"), "{refusal}");
    let verify = Verify::new(db.conn.clone(), "journal").outbox(db.conn.clone()).wait(Duration::ZERO);
    let report = verify.run().await.unwrap();
    assert_eq!(verify.resolve(&report, Action::AcceptLoss, AUDIT).await.unwrap(), 1);

    // The waiver does not hide the missed erasure.
    let report = verify.run().await.unwrap();
    assert_eq!((report.verdict(), report.count(EventState::Unhandled)), (Verdict::Lost, 1));
    assert_eq!(erasure_of(&db, "2").await.state, Some(ErasureState::Unconfirmed));
    erase(&db, "2").await;
    until_current(&db).await;
    assert_eq!(verify.resolve(&report, Action::Dismiss, AUDIT).await.unwrap(), 1);
    within(instance.stop()).await.unwrap();

    // It survives a rollback and another deployment.
    catch_up(&db, old()).await;
    catch_up(&db, new()).await;
    assert_eq!(applied(&db).await, "Ash Cedar");
    assert_eq!(verify.run().await.unwrap().verdict(), Verdict::Complete);
}
