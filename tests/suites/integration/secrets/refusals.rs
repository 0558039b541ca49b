//! Uses of a secret that would keep it, or could not clear it.

use std::num::NonZeroU32;

use outbox_runtime::{
    admin::repair::{EventRepair, Target},
    prelude::*,
    saga::Saga,
};
use outbox_test_support::{
    TestDb, replace,
    test_service::{HOUR, deploy},
    verify::AUDIT,
};

use super::{Accepted, Invitation, Invited, Mail, Server, invite, invited};

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "locker.opened", version = 1, secret(pin))]
pub struct LockerOpened {
    pub pin: NonZeroU32,
}

#[aggregate(name = "locker", key = i64, events(LockerOpened))]
pub struct Locker;

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "onboarding.state", version = 1)]
struct Onboarding {}

#[track_caller]
fn assert_refused<T>(result: Result<T, impl Into<anyhow::Error>>, part: &str) {
    let Err(error) = result else { panic!("expected an error with {part:?}") };
    let message = format!("{:#}", error.into());
    assert!(message.contains(part) && !message.contains(super::TOKEN), "{message}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn timer_is_refused(db: TestDb) {
    let due_at = outbox_runtime::now() + HOUR;
    let schedule =
        async |tx: &Tx| anyhow::Ok(Invitation::schedule_timer_for(tx, 1, "remind", due_at, invited(1)).await?);
    assert_refused(transact(&db.conn, schedule).await, "would store the secret of `invitation.created`");
    assert_eq!(db.rows("outbox_timers").await, 0);
}

#[databases(sqlite)]
async fn secret_without_an_empty_value_fails_the_save(db: TestDb) {
    let event = LockerOpened { pin: NonZeroU32::new(4711).unwrap() };
    let append = async |tx: &Tx| anyhow::Ok(Locker::append(tx, 1, event.clone()).await?);
    assert_refused(transact(&db.conn, append).await, "make it an `Option`");
    assert_eq!(db.rows("outbox_events").await, 0);
}

#[test]
fn saga_neither_reads_nor_sends_a_secret() {
    let reads = Saga::builder("onboarding").starts_on(|_: Invited| (1, Onboarding {}));
    let reads = reads.step("accept", HOUR, |_| Accepted {}).done_on(|_: &Accepted| 1);
    assert_refused(reads.build(), "`invitation.created` has a secret field");

    let sends = Saga::builder("onboarding").starts_on(|_: Accepted| (1, Onboarding {}));
    assert_refused(sends.on_completed(|_| invited(1)).build(), "`invitation.created` has a secret field");
}

#[databases(sqlite)]
async fn consumer_outside_a_service_is_refused(db: TestDb) {
    let source = DatabaseTransport::new(db.conn.clone()).source();
    assert_refused(Mail::default().consumer(&db, "mail").start(source).await, "only a `Service` clears");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn replacement_is_refused(db: TestDb) {
    let mail = Mail::default();
    mail.set(Server::Refusing);
    let id = invite(&db, 1).await;
    deploy(&db, [mail.consumer(&db, "mail")]).await.unwrap().expect_problem("mail").settle().await.unwrap();
    let repair = EventRepair::new(Target::Consumer("mail"), id, replace(&invited(2)));
    assert_refused(repair.apply(&db.conn, AUDIT).await, "it has a secret field");
}
