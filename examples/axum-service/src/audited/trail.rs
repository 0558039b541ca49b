//! An audit trail for every aggregate with `changes(…)`.
#![allow(unreachable_pub, reason = "SeaORM's derives require a public model")]

// ANCHOR: imports
use axum::{Extension, extract::Request, middleware::Next, response::Response};
use outbox_runtime::{
    event::{Erased, TENANT_HEADER},
    prelude::*,
    with_headers,
};
use sea_orm::{NotSet, Set, prelude::*};
// ANCHOR_END: imports

/// The result of the service's authentication.
#[derive(Clone)]
pub struct User {
    pub id: String,
}

// ANCHOR: middleware
pub async fn identify(Extension(user): Extension<User>, request: Request, next: Next) -> Response {
    with_headers([("user", user.id)], next.run(request)).await
}
// ANCHOR_END: middleware

pub mod entry {
    use sea_orm::entity::prelude::*;

    // ANCHOR: table
    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "audit_entries")]
    pub struct Model {
        #[sea_orm(primary_key)]
        pub id: i64,
        #[sea_orm(indexed)]
        pub actor: Option<String>,
        #[sea_orm(indexed)]
        pub action: String, // "tag.updated"
        #[sea_orm(indexed)]
        pub occurred_at: DateTimeUtc,
        #[sea_orm(indexed)]
        pub subject: String, // "tag/7"
        pub tenant: String,
        pub details: Json, // {"name": {"old": "todo", "new": "urgent"}, "api_key": "masked"}
    }
    // ANCHOR_END: table

    #[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
    pub enum Relation {}

    impl ActiveModelBehavior for ActiveModel {}
}

// ANCHOR: record
pub async fn record(change: Changed, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
    let entry = entry::ActiveModel {
        id: NotSet,
        actor: Set(delivery.headers().get("user").cloned()),
        action: Set(format!("{}.{}", delivery.aggregate_type(), change.kind())),
        occurred_at: Set(delivery.occurred_at()),
        subject: Set(subject(&delivery)),
        tenant: Set(delivery.headers().get(TENANT_HEADER).cloned().unwrap_or_default()),
        details: Set(serde_json::to_value(change.columns())?),
    };
    entry.insert(tx).await?;
    Ok(())
}

/// Uses the name of the aggregate's sequence, which stays the same if you rename the aggregate.
fn subject(delivery: &Delivery) -> String {
    let sequence = delivery.ordering_key().name;
    let name = if sequence.starts_with("outbox.shared.") { delivery.aggregate_type() } else { sequence };
    format!("{name}/{}", delivery.aggregate_id())
}
// ANCHOR_END: record

// ANCHOR: forget
pub async fn forget(_: Erased, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
    entry::Entity::update_many()
        .col_expr(entry::Column::Details, Expr::value(serde_json::json!({})))
        .filter(entry::Column::Subject.eq(subject(&delivery)))
        .filter(entry::Column::Tenant.eq(delivery.headers().get(TENANT_HEADER).map_or("", String::as_str)))
        .exec(tx)
        .await?;
    Ok(())
}
// ANCHOR_END: forget
