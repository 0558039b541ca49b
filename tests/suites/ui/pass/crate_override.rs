//! A re-exported runtime. Every generated path must use the `crate` override.

use sea_orm::entity::prelude::*;

/// Simulates a user crate that re-exports the runtime.
mod company {
    pub(super) extern crate outbox_runtime as outbox;
}

use company::outbox::{BoxError, DomainEvent, EventContext, EventSet, aggregate};

#[derive(Clone, Debug, serde::Serialize, serde::Deserialize, schemars::JsonSchema, DomainEvent)]
#[event(type = "job.queued", version = 1, crate = company::outbox)]
pub struct JobQueued {}

#[derive(Clone, Debug, serde::Serialize, serde::Deserialize, schemars::JsonSchema, DomainEvent)]
#[event(type = "job.dropped", version = 1, retired, crate = company::outbox)]
pub struct JobDropped {}

#[aggregate(root = Job, name = "job", events(JobQueued), reads(JobDropped), generated(number), crate = company::outbox)]
#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
#[sea_orm(table_name = "jobs")]
pub struct Model {
    #[sea_orm(primary_key)]
    pub id: i64,
    pub number: i32,
}

impl ActiveModelBehavior for ActiveModel {}

#[derive(Debug, EventSet)]
#[event(crate = company::outbox, split(JobDropped, with = forget))]
pub enum Queued {
    Job(JobQueued),
}

fn forget(_: JobDropped, _: &EventContext) -> Result<Vec<Queued>, BoxError> {
    Ok(Vec::new())
}

#[derive(Debug, company::outbox::aggregate::Child)]
#[child(crate = company::outbox)]
pub struct Stage {
    row: crate::nested_children::list::Model,
    #[children(order_column = rank)]
    cards: Vec<crate::nested_children::card::Model>,
}
