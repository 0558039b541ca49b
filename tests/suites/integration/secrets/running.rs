//! Clearing by running services, which have no retention.

use std::time::Duration;

use outbox_runtime::{__private::test_hooks::advance_clock, admin, prelude::*};
use outbox_test_support::{
    TestDb,
    retention::age,
    test_service::{DAY, settle},
    wait::within,
};
use sea_orm::DatabaseConnection;

use super::{Accepted, Invitation, Mail, NOWHERE, ONLY_IN_LOG, TOKEN, copies, invite, url};

async fn start(db: &TestDb, pool: DatabaseConnection, mail: &Mail) -> Service {
    let source = DatabaseTransport::new(pool.clone()).source();
    within(Service::builder(pool).add_consumer(mail.consumer(db, "mail"), source).start()).await.unwrap()
}

pub(super) async fn until_cleared(db: &TestDb) {
    let payload = db.by_kind("payload", "CAST(payload AS text)", "payload");
    db.until(&format!("SELECT count(*) FROM outbox_events WHERE {payload} LIKE '%{TOKEN}%'"), 0).await;
}

const SCANS: &str = "SELECT count(*) FROM outbox_cleanup_leases WHERE task LIKE 'secrets:%'";

#[databases(sqlite, postgres, mariadb)]
async fn two_replicas_clear_each_secret_after_sending_it(db: TestDb) {
    let mail = Mail::default();
    let replicas = [start(&db, db.connect().await, &mail).await, start(&db, db.connect().await, &mail).await];
    for id in 1..=20 {
        invite(&db, id).await;
    }
    until_cleared(&db).await;
    for replica in replicas {
        within(replica.stop()).await.unwrap();
    }
    let sent = mail.sent();
    assert!((1..=20).all(|id| sent.contains(&url(id))) && sent.iter().all(|link| link.contains(TOKEN)), "{sent:?}");
    assert_eq!(copies(&db).await, NOWHERE);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn doctor_warns_before_a_restart_clears_an_old_secret(db: TestDb) {
    settle(&db, [Mail::default().consumer(&db, "mail")]).await.unwrap();
    let id = invite(&db, 1).await;
    advance_clock(&db.conn, 2 * DAY).await.unwrap();
    let web = async || within(Service::builder(db.conn.clone()).start()).await.unwrap();
    let service = web().await;
    db.until(&format!("{SCANS} AND owner IS NOT NULL"), 1).await;
    within(service.stop()).await.unwrap();
    let findings = admin::unstable::examine(&db.conn).await.unwrap();
    let warning = findings.iter().find(|finding| finding.found.contains(&id.to_string())).unwrap();
    assert!(warning.found.contains("for `mail`, and will be cleared in 4"), "{warning:?}");
    assert_eq!(copies(&db).await, ONLY_IN_LOG);

    // The clock hook does not move the scan's progress.
    db.run("DELETE FROM outbox_cleanup_leases").await;
    advance_clock(&db.conn, 6 * DAY).await.unwrap();
    let service = web().await;
    until_cleared(&db).await;
    within(service.stop()).await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn secret_that_commits_behind_the_scan_is_cleared_after_a_week(db: TestDb) {
    const OVERDUE: &str = "task LIKE 'overdue-secrets:%'";
    settle(&db, [Mail::default().consumer(&db, "mail")]).await.unwrap();
    let web = async || within(Service::builder(db.conn.clone()).start()).await.unwrap();
    let service = web().await;
    db.until(&format!("SELECT count(*) FROM outbox_cleanup_leases WHERE {OVERDUE}"), 1).await;
    within(service.stop()).await.unwrap();

    // The clock hook moves the event behind the first scan. No consumer runs, so there is no hint.
    invite(&db, 1).await;
    advance_clock(&db.conn, 8 * DAY).await.unwrap();
    age(&db, "outbox_cleanup_leases", "next_due", 8 * 24, OVERDUE).await;
    assert_eq!(copies(&db).await, ONLY_IN_LOG);
    let service = web().await;
    until_cleared(&db).await;
    within(service.stop()).await.unwrap();
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn restart_does_not_scan_old_events_again(db: TestDb) {
    for _ in 0..12 {
        let append = async |tx: &Tx| {
            for id in 0..1_000 {
                Invitation::append(tx, id, Accepted {}).await?;
            }
            anyhow::Ok(())
        };
        transact(&db.conn, append).await.unwrap();
    }
    advance_clock(&db.conn, DAY).await.unwrap();
    let mut pages = Vec::new();
    for _ in 0..2 {
        let (pool, statements) = db.connect_recording().await;
        let service = within(Service::builder(pool).start()).await.unwrap();
        let mut count = 0;
        // A pass stores its progress after each page, and pauses for much less than this.
        for _ in 0..2 {
            tokio::time::sleep(Duration::from_secs(3)).await;
            count += statements.try_iter().filter(|next| next.sql.contains("outbox-secret")).count();
        }
        within(service.stop()).await.unwrap();
        pages.push(count);
    }
    assert!(pages[0] > 1 && pages[1] == 1, "{pages:?}");
}
