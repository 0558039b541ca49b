//! An aggregate with a local and a published event type.

use outbox_runtime::{
    aggregate::{NotCancelSafe, with_tenant},
    event::EventOf,
    prelude::*,
    with_headers,
};
use outbox_test_support::TestDb;

pub const SECRET: &str = "hunter2";

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "patron.reset_requested", version = 1, formerly = "patron.forgot", local, redact(token))]
pub struct ResetRequested {
    pub token: String,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "patron.paid", version = 1)]
pub struct Paid {
    pub note: String,
}

#[aggregate(name = "patron", key = i64, events(ResetRequested, Paid), tenant)]
pub struct Patron;

pub fn reset() -> ResetRequested {
    ResetRequested { token: SECRET.into() }
}

pub fn paid() -> Paid {
    Paid { note: "thanks".into() }
}

/// Appends an event with a tenant and a custom header.
pub async fn save(db: &TestDb, event: impl EventOf<Patron>) {
    let tx = db.begin().await;
    let append = async { Patron::append(&NotCancelSafe(&tx), 1, event).await.unwrap() };
    with_tenant("acme", with_headers([("session", SECRET)], append)).await;
    tx.commit().await.unwrap();
}

/// Does what the `migrate` of a release that declares [`Paid`] as local would do.
pub async fn record_paid_as_local(db: &TestDb) {
    db.run("INSERT INTO outbox_local_types VALUES ('patron.paid')").await;
}
