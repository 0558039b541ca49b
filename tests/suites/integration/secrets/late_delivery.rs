//! Deliveries of an event whose secret is already cleared.

use std::time::Duration;

use outbox_runtime::admin::{
    self,
    verify::{Action, Verify},
};
use outbox_test_support::{
    TestDb,
    cli::outbox_ok,
    test_service::{DAY, deploy, settle},
    verify::{counts, resolve},
};

use super::{Mail, NOWHERE, ONLY_IN_LOG, Seen, copies, invite, url};

fn verification(db: &TestDb, consumer: &str) -> Verify {
    Verify::new(db.conn.clone(), consumer).outbox(db.conn.clone()).wait(Duration::ZERO)
}

async fn findings(db: &TestDb, consumer: &str) -> Vec<String> {
    counts(&verification(db, consumer).run().await.unwrap())
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn new_consumer_runs_handlers_once_and_no_effects(db: TestDb) {
    let (first, late, seen) = (Mail::default(), Mail::default(), Seen::default());
    invite(&db, 1).await;
    settle(&db, [first.consumer(&db, "mail")]).await.unwrap();

    let app = deploy(&db, [late.consumer(&db, "late"), seen.consumer(&db, "push")]).await.unwrap();
    app.settle().await.unwrap();
    assert_eq!((late.sent(), seen.take()), (vec![], vec![(String::new(), true)]));
    assert_eq!(findings(&db, "mail").await, NOWHERE);
    for name in ["late", "push"] {
        assert_eq!(findings(&db, name).await, ["1 unhandled"]);
        let since = verification(&db, name).since(chrono::DateTime::UNIX_EPOCH);
        assert_eq!(resolve(&since, Action::RunUnhandled).await.1, 1);
        app.settle().await.unwrap();
        assert_eq!(resolve(&since, Action::Dismiss).await.1, 1);
        assert_eq!(findings(&db, name).await, NOWHERE);
    }
    assert_eq!((late.sent(), seen.take()), (vec![], vec![]));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn replay_after_the_inbox_has_expired_sends_no_mail(db: TestDb) {
    let mail = Mail::default();
    let app = deploy(&db, [mail.consumer(&db, "mail").unordered()]).await.unwrap();
    invite(&db, 1).await;
    app.settle().await.unwrap();
    db.run("DELETE FROM outbox_consumer_processed").await;
    db.run("DELETE FROM outbox_consumer_effects").await;
    outbox_ok(&db, &["replay", "--all-consumers", "--to", "database", "--yes"]).await;
    app.settle().await.unwrap();
    assert_eq!(mail.sent(), [url(1)]);
    assert_eq!(findings(&db, "mail").await, ["1 unhandled"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn stopped_consumer_loses_the_secret_after_a_week(db: TestDb) {
    let (mail, seen) = (Mail::default(), Seen::default());
    settle(&db, [mail.consumer(&db, "mail"), seen.consumer(&db, "push")]).await.unwrap();
    let app = deploy(&db, [seen.consumer(&db, "push")]).await.unwrap();
    invite(&db, 1).await;
    app.advance(6 * DAY).await.unwrap();
    assert_eq!(copies(&db).await, ONLY_IN_LOG);
    app.advance(2 * DAY).await.unwrap();
    assert_eq!(copies(&db).await, NOWHERE);
    assert_eq!(findings(&db, "mail").await, ["1 missing"]);
    let all = admin::unstable::examine(&db.conn).await.unwrap();
    assert!(all.iter().all(|finding| !finding.found.contains("the secret of")), "{all:?}");
    drop(app);

    settle(&db, [mail.consumer(&db, "mail")]).await.unwrap();
    assert_eq!(mail.sent().len(), 0);
    assert_eq!(findings(&db, "mail").await, ["1 unhandled"]);
}
