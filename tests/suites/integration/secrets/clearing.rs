//! When a secret is cleared, and which copies go with it.

use outbox_runtime::{
    admin::{
        self,
        repair::{Change, EventRepair, Target},
    },
    prelude::*,
};
use outbox_test_support::{
    TestDb,
    test_service::{DAY, HOUR, deploy, settle},
    verify::AUDIT,
};
use serde_json::json;

use super::{Accepted, Invitation, Mail, NOWHERE, ONLY_IN_LOG, Seen, Server, consumer, copies, invite, invited, url};

#[databases(sqlite, postgres, mariadb)]
async fn delivered_secrets_leave_no_copy_and_keep_the_rest(db: TestDb) {
    let mail = Mail::default();
    let app = deploy(&db, [mail.consumer(&db, "mail")]).await.unwrap();
    for id in 1..=20 {
        outbox_runtime::with_headers([("user", "ada")], invite(&db, id)).await;
    }
    assert_eq!(copies(&db).await, ONLY_IN_LOG);
    app.settle().await.unwrap();
    let (mut sent, mut expected) = (mail.sent(), (1..=20).map(url).collect::<Vec<_>>());
    sent.sort();
    expected.sort();
    assert_eq!(sent, expected);
    assert_eq!(copies(&db).await, NOWHERE);
    // It is no erasure.
    let log = db.log().await;
    assert_eq!(log.len(), 20);
    for event in log {
        assert_eq!(event.payload, json!({ "guest": "Ada", "url": "" }));
    }
    let entry = Invitation::history(&db.conn, 1, None, 1).await.unwrap().entries.remove(0);
    assert_eq!(entry.context.headers["user"], "ada");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn secret_waits_for_the_first_consumer_that_handles_it(db: TestDb) {
    let other = || consumer(&db, "other").on(async |_: Accepted, _: Delivery, _: &Tx| Ok(()));
    let app = deploy(&db, [other()]).await.unwrap();
    invite(&db, 1).await;
    app.advance(DAY / 2).await.unwrap();
    assert_eq!(copies(&db).await, ONLY_IN_LOG);
    drop(app);

    let mail = Mail::default();
    settle(&db, [other(), mail.consumer(&db, "mail")]).await.unwrap();
    assert_eq!(mail.sent(), [url(1)]);
    assert_eq!(copies(&db).await, NOWHERE);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn secret_waits_for_a_consumer_that_is_stopped_or_paused(db: TestDb) {
    let (mail, seen) = (Mail::default(), Seen::default());
    let both = || [mail.consumer(&db, "mail"), seen.consumer(&db, "push")];
    settle(&db, both()).await.unwrap();
    invite(&db, 1).await;
    settle(&db, [mail.consumer(&db, "mail")]).await.unwrap();
    assert_eq!((mail.sent(), copies(&db).await), (vec![url(1)], vec!["outbox_events".to_owned()]));

    admin::unstable::pause_consumer(&db.conn, "push", AUDIT).await.unwrap();
    let app = deploy(&db, both()).await.unwrap();
    app.advance(HOUR).await.unwrap();
    assert_eq!((seen.take(), copies(&db).await), (vec![], vec!["outbox_events".to_owned()]));

    admin::unstable::resume_consumer(&db.conn, "push", AUDIT).await.unwrap();
    app.settle().await.unwrap();
    assert_eq!(seen.take(), [(url(1), false)]);
    assert_eq!(copies(&db).await, NOWHERE);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn older_release_that_passes_the_type_does_not_count(db: TestDb) {
    let (mail, seen) = (Mail::default(), Seen::default());
    let accept = async |_: Accepted, _: Delivery, _: &Tx| Ok(());
    let newer = || [mail.consumer(&db, "mail").on(accept), seen.consumer(&db, "push")];
    settle(&db, newer()).await.unwrap();

    let older = deploy(&db, [consumer(&db, "mail").on(accept), seen.consumer(&db, "push")]).await.unwrap();
    invite(&db, 1).await;
    older.expect_problem("mail").settle().await.unwrap();
    assert_eq!(seen.take(), [(url(1), false)]);
    assert_ne!(copies(&db).await, NOWHERE);
    drop(older);

    deploy(&db, newer()).await.unwrap().advance(HOUR).await.unwrap();
    assert_eq!(mail.sent(), [url(1)]);
    assert_eq!(copies(&db).await, NOWHERE);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn parked_copy_keeps_the_secret_during_an_outage(db: TestDb) {
    let mail = Mail::default();
    let app = deploy(&db, [mail.consumer(&db, "mail")]).await.unwrap();
    mail.set(Server::Down);
    invite(&db, 1).await;
    app.expect_problem("mail").advance(6 * HOUR).await.unwrap();
    let during = copies(&db).await;
    assert!(during.contains(&"outbox_consumer_parked".into()) && !during.contains(&"outbox_events".into()));

    mail.set(Server::Up);
    app.advance(2 * HOUR).await.unwrap();
    assert_eq!(mail.sent(), [url(1)]);
    assert_eq!(copies(&db).await, NOWHERE);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn skip_clears_the_parked_copy_its_errors_and_its_repair(db: TestDb) {
    let mail = Mail::default();
    let app = deploy(&db, [mail.consumer(&db, "mail")]).await.unwrap();
    mail.set(Server::Refusing);
    let id = invite(&db, 1).await;
    app.expect_problem("mail").settle().await.unwrap();
    EventRepair::new(Target::Consumer("mail"), id, Change::Retry).apply(&db.conn, AUDIT).await.unwrap();
    app.expect_problem("mail").settle().await.unwrap();
    assert_ne!(copies(&db).await, NOWHERE);

    EventRepair::new(Target::Consumer("mail"), id, Change::Skip).apply(&db.conn, AUDIT).await.unwrap();
    app.settle().await.unwrap();
    assert_eq!(copies(&db).await, NOWHERE);
    assert_eq!((mail.sent().len(), db.rows("outbox_consumer_repairs").await), (0, 2));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn giving_up_clears_the_errors(db: TestDb) {
    let (mail, seen) = (Mail::default(), Seen::default());
    let own = seen.clone();
    let give_up = async move |event: super::Invited, delivery: Delivery, _: &Tx| {
        own.add(&event.url, &delivery);
        Ok(())
    };
    let app = deploy(&db, [mail.consumer(&db, "mail").on_give_up(give_up)]).await.unwrap();
    for (id, server) in [(1, Server::Refusing), (2, Server::Down)] {
        mail.set(server);
        invite(&db, id).await;
        app.advance(DAY).await.unwrap();
        assert_eq!(seen.take(), [(url(id), false)]);
        assert_eq!(copies(&db).await, NOWHERE);
    }
}

/// An event from SQL, or from a release without the declaration, has no header that names its secrets.
#[databases(sqlite, extended(postgres, mariadb))]
async fn events_from_before_the_declaration_are_cleared(db: TestDb) {
    let mail = Mail::default();
    invite(&db, 1).await;
    db.run("UPDATE outbox_events SET headers = '{}'").await;
    settle(&db, [mail.consumer(&db, "mail")]).await.unwrap();
    assert_eq!(mail.sent(), [url(1)]);
    assert_eq!(copies(&db).await, NOWHERE);
}

/// A release without the declaration may yet apply the event, and leave its errors and responses.
#[databases(sqlite, extended(postgres, mariadb))]
async fn parked_event_from_before_the_declaration_is_watched_until_it_is_applied(db: TestDb) {
    let mail = Mail::default();
    mail.set(Server::Down);
    invite(&db, 1).await;
    db.run("UPDATE outbox_events SET headers = '{}'").await;
    let app = deploy(&db, [mail.consumer(&db, "mail")]).await.unwrap();
    app.expect_problem("mail").settle().await.unwrap();
    assert!(copies(&db).await.contains(&"outbox_events".into()));
    mail.set(Server::Up);
    app.advance(HOUR).await.unwrap();
    assert_eq!(mail.sent(), [url(1)]);
    assert_eq!(copies(&db).await, NOWHERE);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn erased_event_sends_no_empty_link(db: TestDb) {
    let mail = Mail::default();
    let app = deploy(&db, [mail.consumer(&db, "mail").effects_for_erased_events()]).await.unwrap();
    let save = async |tx: &Tx| {
        Invitation::append(tx, 1, invited(1)).await?;
        anyhow::Ok(Invitation::erase(tx, 1).await?)
    };
    transact(&db.conn, save).await.unwrap();
    app.settle().await.unwrap();
    assert_eq!(mail.sent().len(), 0);
    assert_eq!(copies(&db).await, NOWHERE);
}
