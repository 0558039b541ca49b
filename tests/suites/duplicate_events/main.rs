//! Two structs that emit the same event type and version.
#![allow(unreachable_pub, clippy::unwrap_used)]

// Needs any program other than `area_contracts`, and shares this one to save a link step.
mod unlinked_upcaster;

use outbox_runtime::{MigrateError, Relay, relay::RelayError, testing::LocalTransport};

macro_rules! emitter {
    ($module:ident, $name:tt) => {
        mod $module {
            use outbox_runtime::prelude::*;
            use sea_orm::entity::prelude::*;

            #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
            #[event(type = "created", version = 1)]
            pub struct Created {}

            #[aggregate(root = Root, name = $name, events(Created))]
            #[derive(Clone, Debug, DeriveEntityModel)]
            #[sea_orm(table_name = $name)]
            pub struct Model {
                #[sea_orm(primary_key)]
                pub id: i64,
            }
            #[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
            pub enum Relation {}
            impl ActiveModelBehavior for ActiveModel {}
        }
    };
}
emitter!(order, "order");
emitter!(user, "user");

#[tokio::test]
async fn relay_names_both_structs() {
    let db = sea_orm::Database::connect("sqlite::memory:").await.unwrap();
    let error = Relay::builder(db, LocalTransport::new(["billing"]).unwrap()).start().await.unwrap_err();
    assert!(matches!(error, RelayError::DuplicateEvent(_)), "{error:?}");
    let expected = "`duplicate_events::order::Created` and `duplicate_events::user::Created` both emit version 1 of";
    assert!(error.to_string().starts_with(expected), "{error}");
}

#[tokio::test]
async fn migrate_reports_the_duplicate() {
    let db = sea_orm::Database::connect("sqlite::memory:").await.unwrap();
    let error = outbox_runtime::migrate(&db).await.unwrap_err();
    assert!(matches!(error, MigrateError::DuplicateEvent(_)), "{error:?}");
}
