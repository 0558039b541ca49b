//! A statement that selects by an ID or a key leaves the rows of other tenants alone.

use outbox_runtime::{
    RetryPolicy,
    admin::{
        erasure::{self, EraseOptions},
        repair::{Audit, Change, EventRepair, Target},
        sagas,
        unstable::{
            events::{self, EventFilter},
            timers,
        },
    },
    aggregate::{IdempotencyError, IdempotencyKey, with_tenant},
    event::TENANT_HEADER,
    prelude::*,
    saga::Repair,
    transact_once,
    transport::PublishError,
};
use outbox_test_support::{
    TestDb,
    consumer::AUDIT,
    fixtures::{
        patient::{Admitted, Guest, admitted},
        unchecked::{append_as, as_tenant, schedule_as},
    },
    publisher::{Failing, Recorder},
    relay::long_lease_relay,
    saga::{Orchestrator, envelope, find, placed, saga},
};

use super::erasure::{Companion, Resident};

const ERASED: &str = "[erased]";

/// Erases the ID 1 of one tenant, or the one without a tenant.
async fn erase(db: &TestDb, tenant: Option<&str>, name: &str) {
    let options = EraseOptions { partial: true, ..EraseOptions::default() };
    as_tenant(tenant, erasure::erase(&db.conn, name, "1", AUDIT, options)).await.unwrap();
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn erasure_clears_only_the_audit_reasons_of_its_tenant(db: TestDb) {
    let tenants = [Some("a"), None, Some("ab"), Some("a "), Some("")];
    let decide = |event: &Envelope| {
        if event.event_type == Admitted::TYPE { Err(PublishError::rejected("invalid")) } else { Ok(()) }
    };
    let relay = long_lease_relay(&db.conn, Failing { recorder: Recorder::new(), decide });
    let relay = relay.retries(RetryPolicy::default().max_attempts(1)).start().await.unwrap();
    let quarantined = "FROM outbox_holds WHERE state = 'quarantined'";
    for tenant in tenants {
        append_as::<Resident>(&db, tenant, 1, admitted(1)).await;
        // Companions share a sequence, whose ID names no tenant.
        append_as::<Companion>(&db, tenant, 1, admitted(1)).await;
        schedule_as::<Resident>(&db, tenant, 1, "readmit", admitted(1)).await;
        db.until(&format!("SELECT count(*) {quarantined}"), 2).await;
        let actor = format!("{tenant:?}");
        let audit = Audit::new(&actor, "typo");
        for event in outbox_runtime::admin::repair::list(&db.conn, Target::Outbox, None, 2).await.unwrap() {
            EventRepair::new(Target::Outbox, event.event_id, Change::Skip).apply(&db.conn, audit).await.unwrap();
        }
        db.until("SELECT count(*) FROM outbox_pending", 0).await;
        let timer_id = timers::list(&db.conn, None, None, 1).await.unwrap()[0].timer_id;
        timers::cancel(&db.conn, timer_id, audit).await.unwrap();
    }
    relay.stop().await.unwrap();

    let mut expected = Vec::new();
    for tenant in tenants {
        for (name, entries) in [("resident", 2), ("companion", 1)] {
            erase(&db, tenant, name).await;
            expected.extend(vec![format!("{tenant:?}"); entries]);
            let mut erased = db.texts(&format!("SELECT actor FROM outbox_audit WHERE reason = '{ERASED}'")).await;
            erased.sort();
            expected.sort();
            assert_eq!(erased, expected);
        }
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn erasure_of_a_saga_clears_only_the_audit_reasons_of_its_tenant(db: TestDb) {
    let mut shop = Orchestrator::start(&db.conn, saga()).await;
    for tenant in ["a", "ab"] {
        // Once an instance has expired, another tenant can use its key.
        db.run("DELETE FROM outbox_consumer_sagas").await;
        let mut event = envelope(&placed(1));
        event.context.headers.insert(TENANT_HEADER.into(), tenant.into());
        shop.broker.settle(&event).await;
        sagas::repair(&db.conn, &find(&db.conn, 1).await, Repair::Abandon, Audit::new(tenant, "typo")).await.unwrap();
    }
    shop.stop().await;
    for (tenant, reasons) in [(None, ["typo", "typo"]), (Some("a"), [ERASED, "typo"]), (Some("ab"), [ERASED, ERASED])] {
        erase(&db, tenant, "checkout").await;
        assert_eq!(db.texts("SELECT reason FROM outbox_consumer_repairs ORDER BY actor").await, reasons, "{tenant:?}");
    }
}

/// The ID `acme/1` without a tenant has the same sequence as the ID `1` of `acme`.
#[databases(sqlite, extended(postgres, mariadb))]
async fn id_that_starts_with_a_tenant_selects_none_of_its_events(db: TestDb) {
    let saved = transact(&db.conn, async |tx: &Tx| anyhow::Ok(Guest::append(tx, "1".to_owned(), admitted(1)).await?));
    with_tenant("acme", saved).await.unwrap();
    let counts = async || {
        let mut filter = EventFilter::default();
        (filter.aggregate_type, filter.aggregate_id) = (Some("guest"), Some("acme/1"));
        let listed = events::list(&db.conn, &filter, 9).await.unwrap();
        let history = with_tenant("acme", Guest::history(&db.conn, "1".to_owned(), None, 9)).await.unwrap();
        (history.entries.len(), listed.len())
    };
    let of_tenant = counts().await;
    db.run("UPDATE outbox_events SET aggregate_id = 'acme/1', headers = '{}'").await;
    assert_eq!([of_tenant, counts().await], [(1, 0), (0, 1)]);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn search_distinguishes_a_tenant_with_a_trailing_space(db: TestDb) {
    let tenants = ["café", "café "];
    for tenant in tenants {
        let saved = transact(&db.conn, async |tx: &Tx| anyhow::Ok(Companion::append(tx, 1_i64, admitted(1)).await?));
        with_tenant(tenant, saved).await.unwrap();
    }
    for (tenant, sequence) in tenants.into_iter().zip(1_i64..) {
        let mut filter = EventFilter::default();
        (filter.aggregate_id, filter.tenant) = (Some("1"), Some(tenant));
        let listed = events::list(&db.conn, &filter, 9).await.unwrap();
        assert_eq!(listed.iter().map(|event| event.aggregate_sequence).collect::<Vec<_>>(), [sequence]);
    }
}

/// Returns `response`, unless the key already has one.
async fn respond(db: &TestDb, tenant: Option<&str>, key: &str, response: usize) -> anyhow::Result<usize> {
    let request = transact_once(&db.conn, IdempotencyKey::new(key, "body"), async move |_: &Tx| anyhow::Ok(response));
    as_tenant(tenant, request).await
}

fn is_invalid_key(result: &anyhow::Result<usize>) -> bool {
    result.as_ref().is_err_and(|error| matches!(error.downcast_ref(), Some(IdempotencyError::Key { .. })))
}

#[databases(sqlite, postgres, mariadb)]
async fn each_tenant_and_idempotency_key_has_its_own_response(db: TestDb) {
    let requests = [
        (None, "7/k"),
        (Some("7"), "k"),
        (None, "k"),
        (Some(""), "k"),
        (None, "/k"),
        (Some("7 "), "k"),
        (Some("7\u{1f}"), "k"),
        (Some("a/b"), "k"),
        (Some("a"), "b/k"),
        (Some("A"), "b/k"),
        (None, "a~1b/k"),
    ];
    for offset in [0, 100] {
        for (index, (tenant, key)) in requests.into_iter().enumerate() {
            assert_eq!(respond(&db, tenant, key, index + offset).await.unwrap(), index, "{tenant:?} {key}");
        }
    }
    for (tenant, key) in [(None, "7\u{1f}k"), (Some("7"), "\u{1f}k"), (Some("7"), ""), (Some("7"), &*"k".repeat(254))] {
        let result = respond(&db, tenant, key, 0).await;
        assert!(is_invalid_key(&result), "{tenant:?} {key:?}: {result:?}");
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn invalid_tenant_does_not_select_the_rows_without_a_tenant(db: TestDb) {
    respond(&db, None, "k", 1).await.unwrap();
    schedule_as::<Resident>(&db, None, 1, "readmit", admitted(1)).await;
    for tenant in ["a\0".to_owned(), "a".repeat(1_025)] {
        let result = respond(&db, Some(&tenant), "k", 2).await;
        let cancel =
            transact(&db.conn, async |tx: &Tx| anyhow::Ok(Resident::cancel_timer_for(tx, 1_i64, "readmit").await?));
        // PostgreSQL refuses U+0000.
        let is_cancelled = with_tenant(tenant, cancel).await.unwrap_or(false);
        assert_eq!((is_invalid_key(&result), is_cancelled, db.rows("outbox_timers").await), (true, false, 1));
    }
}
