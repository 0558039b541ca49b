//! Reading an aggregate's events from the log.

use outbox_runtime::{
    aggregate::{History, LoadError, NotCancelSafe, find_cause, with_tenant},
    event::DecodeError,
    prelude::*,
};
use outbox_test_support::{
    TestDb, assert_error,
    database_transport::{open, raise},
    fixtures::{
        ledger::Wallet,
        patient::{Guest, GuestEvent, Patient, PatientEvent, admit, admitted, erase},
        tally::{self, Closed, Opened, Paid, Raised, Tally, TallyEvent},
        unchecked::append_as,
    },
};
use sea_orm::DbErr;
use serde_json::json;

#[aggregate(name = "chit", key = i64, formerly = "slate", events(Opened, Paid), reads(split(Closed, with = split)))]
pub struct Chit;

#[allow(clippy::needless_pass_by_value, clippy::unnecessary_wraps, reason = "`split` requires this signature")]
fn split(old: Closed, _: &EventContext) -> Result<Vec<ChitEvent>, BoxError> {
    Ok(vec![Opened { total: old.total }.into(), Paid { total: old.total }.into()])
}

/// Returns the page's sequence numbers, `next` and `has_expired`.
fn outline<E>(page: &History<E>) -> (Vec<i64>, Option<i64>, bool) {
    (page.entries.iter().map(|entry| entry.sequence).collect(), page.next, page.has_expired)
}

async fn read(db: &TestDb, before: Option<i64>, limit: u32) -> (Vec<i64>, Option<i64>, bool) {
    outline(&Tally::history(&db.conn, 1, before, limit).await.unwrap())
}

#[databases(sqlite, postgres, mariadb)]
async fn pages_are_newest_first_and_unaffected_by_later_events(db: TestDb) {
    db.create_table(tally::Entity).await;
    let _ = open(&db, 2, 6).await;
    admit(&db, 1, &[1]).await;
    assert_eq!(read(&db, None, 2).await, (vec![], None, false));
    let mut tally = open(&db, 1, 4).await;
    assert_eq!(read(&db, None, 2).await, (vec![4, 3], Some(3), false));
    let event_id = raise(&db, &mut tally).await;
    assert_eq!(read(&db, Some(3), 2).await, (vec![2, 1], None, false));
    assert_eq!(read(&db, Some(i64::MAX), 1).await, (vec![5], Some(5), false));
    for before in [1, i64::MIN] {
        assert_eq!(read(&db, Some(before), 2).await, (vec![], None, false));
    }

    let conn = db.conn.clone();
    let page = tokio::spawn(async move { Tally::history(&conn, 1, None, 1).await }).await.unwrap().unwrap();
    assert_eq!(page.entries[0].context.event_id, event_id);
    assert!(matches!(page.entries[0].event, Ok(TallyEvent::Raised(Raised { by: 1, total: 4 }))), "{page:?}");
}

#[databases(sqlite)]
async fn limit_is_clamped(db: TestDb) {
    db.create_table(tally::Entity).await;
    let _ = open(&db, 1, 1_001).await;
    assert_eq!(read(&db, None, 0).await, (vec![1_001], Some(1_001), false));
    assert_eq!(read(&db, None, u32::MAX).await.1, Some(2));
}

#[databases(sqlite, postgres, mariadb)]
async fn expired_events_are_reported_by_their_page(db: TestDb) {
    db.create_table(tally::Entity).await;
    let _ = open(&db, 1, 7).await;
    db.run("DELETE FROM outbox_pending").await;
    db.run("DELETE FROM outbox_events WHERE aggregate_sequence IN (1, 5)").await;
    assert_eq!(read(&db, None, 2).await, (vec![7, 6], Some(6), false));
    assert_eq!(read(&db, Some(6), 2).await, (vec![4, 3], Some(3), true));
    assert_eq!(read(&db, Some(3), 2).await, (vec![2], None, true));
    db.run("DELETE FROM outbox_events").await;
    assert_eq!(read(&db, None, 2).await, (vec![], None, true));
}

#[databases(sqlite, postgres, mariadb)]
async fn repairs_apply_and_an_undecodable_event_hides_no_other(db: TestDb) {
    db.create_table(tally::Entity).await;
    let _ = open(&db, 1, 3).await;
    db.run("UPDATE outbox_events SET schema_version = 9").await;
    for (sequence, repair) in [(1, r#"'replace', '{"total": 7}'"#), (3, "'skip', '{}'")] {
        db.run(&format!(
            "INSERT INTO outbox_repairs (event_id, kind, payload, schema_version, actor, reason) \
             SELECT event_id, {repair}, 1, 'ada', 'wrong' FROM outbox_events WHERE aggregate_sequence = {sequence}"
        ))
        .await;
    }
    assert_eq!(read(&db, None, 1).await, (vec![], Some(3), false));
    let page = Tally::history(&db.conn, 1, None, 10).await.unwrap();
    assert_eq!(outline(&page), (vec![2, 1], None, false));
    assert!(matches!(page.entries[0].event, Err(DecodeError::NewerVersion { found: 9, .. })), "{page:?}");
    assert!(matches!(page.entries[1].event, Ok(TallyEvent::Opened(Opened { total: 7 }))), "{page:?}");
}

#[databases(sqlite, postgres, mariadb)]
async fn old_version_is_upcast_before_and_after_an_erasure(db: TestDb) {
    admit(&db, 1, &[1]).await;
    let address = json!({ "street": "High Street", "floor": 1 });
    let old = json!({ "mail": "ada", "nickname": null, "address": address, "insurance": "Unknown", "ward": 1 });
    db.run(&format!("UPDATE outbox_events SET schema_version = 2, payload = '{old}'")).await;
    for email in ["ada", ""] {
        let page = Patient::history(&db.conn, 1, None, 10).await.unwrap();
        assert_eq!(outline(&page), (vec![1], None, false));
        let Ok(PatientEvent::Admitted(event)) = &page.entries[0].event else { panic!("{page:?}") };
        assert_eq!(json!(event)["email"], email);
        assert_eq!(page.entries[0].context.headers.contains_key("user"), !email.is_empty());
        erase(&db.conn, 1).await.unwrap();
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn split_event_from_before_a_rename_stays_on_one_page(db: TestDb) {
    let tx = db.begin().await;
    Chit::append_all(&NotCancelSafe(&tx), [1, 2].map(|total| (1_i64, Paid { total }))).await.unwrap();
    tx.commit().await.unwrap();
    db.run("UPDATE outbox_events SET aggregate_type = 'slate', event_type = 'tally.closed'").await;
    let page = Chit::history(&db.conn, 1, None, 1).await.unwrap();
    assert_eq!(outline(&page), (vec![2, 2], Some(2), false));
    assert!(matches!(page.entries[0].event, Ok(ChitEvent::Paid(Paid { total: 2 }))), "{page:?}");
    assert!(matches!(page.entries[1].event, Ok(ChitEvent::Opened(Opened { total: 2 }))), "{page:?}");
}

#[databases(sqlite, postgres, mariadb)]
async fn tenant_reads_only_its_own_events(db: TestDb) {
    append_as::<Guest>(&db, None, "1".to_owned(), admitted(0)).await;
    let tx = db.begin().await;
    let tenants = [("acme", 1), ("Acme", 2), ("a/b", 3)];
    for (tenant, ward) in tenants {
        with_tenant(tenant, Guest::append(&NotCancelSafe(&tx), "1".to_owned(), admitted(ward))).await.unwrap();
    }
    for (tenant, ward) in tenants {
        let page = with_tenant(tenant, Guest::history(&tx, "1".to_owned(), None, 10)).await.unwrap();
        assert_eq!(outline(&page), (vec![1], None, false));
        assert!(matches!(&page.entries[0].event, Ok(GuestEvent::Admitted(event)) if event.ward == ward), "{page:?}");
    }
    let invalid = with_tenant("\0", Guest::history(&tx, "1".to_owned(), None, 10)).await;
    assert_error!(invalid, Err(LoadError::Invalid), "cannot read the history");
    tx.rollback().await.unwrap();
}

#[databases(sqlite)]
async fn shared_sequence_missing_tenant_and_invalid_key_are_refused(db: TestDb) {
    let error = DbErr::from(Wallet::history(&db.conn, 1, None, 10).await.unwrap_err());
    assert!(
        matches!(find_cause::<LoadError>(&error), Some(LoadError::Refused(why)) if why.contains("shared sequence")),
        "{error:?}"
    );
    let error = Guest::history(&db.conn, "ada".to_owned(), None, 10).await.unwrap_err();
    assert_error!(error, LoadError::Refused, "requires a tenant", "`guest`");
    let error = with_tenant("acme", Guest::history(&db.conn, "\0".to_owned(), None, 10)).await.unwrap_err();
    assert_error!(error, LoadError::Invalid, "cannot read the history");
}
