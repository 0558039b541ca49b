//! The code that the test and `full-release` share. Each compiles it with its own features.

use std::time::Duration;

use outbox_runtime::{
    admin::{
        Cleanup,
        erasure::{self, EraseOptions},
        repair::Audit,
        unstable::examine,
    },
    prelude::*,
    testing::TestService,
};
use sea_orm::DatabaseConnection;

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "customer.ordered", version = 1)]
pub struct Ordered {
    pub order: i64,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "customer.paid", version = 1, redact(payer))]
pub struct Paid {
    pub order: i64,
    pub payer: String,
}

#[aggregate(name = "customer", key = String, events(Ordered, Paid))]
pub struct Customer;

pub async fn ignore(_: CustomerEvent, _: Delivery, _: &Tx) -> anyhow::Result<()> {
    Ok(())
}

/// Cleans up, erases two customers and a saga instance, and delivers the erasures to a consumer that no longer runs the
/// saga. Returns the result of the cleanup and the diagnosis of the sagas.
pub async fn maintain(db: &DatabaseConnection) -> anyhow::Result<String> {
    let deleted = Cleanup::older_than(Duration::from_hours(24)).run(db).await?.deleted;
    for (aggregate, id) in [("customer", "ada"), ("customer", "augusta"), ("checkout", "1")] {
        erasure::erase(db, aggregate, id, Audit::new("dpo", "requested"), EraseOptions::default()).await?;
    }
    let service =
        Service::builder(db.clone()).consumer("orders", |consumer| consumer.on(ignore).stores_no_personal_data());
    TestService::new(service).await?.settle().await?;
    let findings = examine(db).await?.into_iter().filter(|finding| finding.subject == "sagas");
    let findings: Vec<_> = findings.map(|finding| finding.found).collect();
    Ok(format!("deleted {deleted} events; {}", findings.join("; ")))
}
