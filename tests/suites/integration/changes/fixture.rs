//! The aggregates of these tests.

use outbox_runtime::prelude::*;
use outbox_test_support::{TestDb, log::Logged};
use sea_orm::Set;
use serde_json::{Value, json};

/// Declares an entity without relations or hooks, whose first field is an assigned key.
macro_rules! entity {
    ($module:ident, $table:tt, { $($fields:tt)* }) => {
        pub mod $module {
            use sea_orm::entity::prelude::*;

            #[derive(Clone, Debug, PartialEq, DeriveEntityModel)]
            #[sea_orm(table_name = $table)]
            pub struct Model {
                #[sea_orm(primary_key, auto_increment = false)]
                $($fields)*
            }

            #[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
            pub enum Relation {}

            impl ActiveModelBehavior for ActiveModel {}
        }
    };
}
pub(super) use entity;

pub mod tag {
    use sea_orm::{Set, entity::prelude::*};

    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "tags")]
    pub struct Model {
        #[sea_orm(primary_key)]
        pub id: i64,
        #[sea_orm(unique)]
        pub name: String,
        #[sea_orm(default_value = "grey")]
        pub colour: String,
        pub api_key: Option<String>,
        pub password_hash: Option<String>,
    }

    #[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
    pub enum Relation {}

    /// Stores names in lowercase. The colour `hidden` is returned as `***`, and `painted` is replaced with SQL.
    #[async_trait::async_trait]
    impl ActiveModelBehavior for ActiveModel {
        async fn before_save<C: ConnectionTrait>(mut self, _: &C, _: bool) -> Result<Self, DbErr> {
            if let Set(name) = &self.name {
                self.name = Set(name.to_lowercase());
            }
            Ok(self)
        }

        async fn after_save<C: ConnectionTrait>(mut model: Model, db: &C, _: bool) -> Result<Model, DbErr> {
            if model.colour == "hidden" {
                "***".clone_into(&mut model.colour);
            } else if model.colour == "painted" {
                db.execute_unprepared("UPDATE tags SET colour = 'gold' WHERE colour = 'painted'").await?;
            }
            Ok(model)
        }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "tag.promoted", version = 1)]
pub struct Promoted {}

#[aggregate(name = "tag", events(Promoted), changes(name, colour, mask(api_key)))]
#[derive(Debug)]
pub struct Tag {
    row: tag::Model,
}

pub mod page {
    use sea_orm::entity::prelude::*;

    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "pages")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub id: i64,
        pub title: String,
        pub version: i32,
    }

    #[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
    pub enum Relation {}

    impl ActiveModelBehavior for ActiveModel {}
}

pub mod note {
    use sea_orm::entity::prelude::*;

    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "notes")]
    pub struct Model {
        #[sea_orm(primary_key, auto_increment = false)]
        pub id: i64,
        pub page_id: i64,
    }

    #[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
    pub enum Relation {
        #[sea_orm(belongs_to = "super::page::Entity", from = "Column::PageId", to = "super::page::Column::Id")]
        Page,
    }

    impl Related<super::page::Entity> for Entity {
        fn to() -> RelationDef {
            Relation::Page.def()
        }
    }

    impl ActiveModelBehavior for ActiveModel {}
}

#[aggregate(name = "page", events(Promoted), version = version, changes(title))]
#[derive(Debug)]
pub struct Page {
    row: page::Model,
    #[children]
    pub notes: Vec<note::Model>,
}

entity!(member, "members", { pub id: i64, pub email: String });

#[aggregate(name = "member", sequence = "members", tenant, changes(email))]
pub struct Member {
    row: member::Model,
}

pub async fn create_tables(db: &TestDb) {
    db.create_table(tag::Entity).await;
    db.create_table(page::Entity).await;
    db.create_table(note::Entity).await;
    db.create_table(member::Entity).await;
}

pub fn named(name: &str) -> tag::ActiveModel {
    tag::ActiveModel { name: Set(name.to_owned()), ..Default::default() }
}

pub fn renamed(id: i64, name: &str) -> tag::ActiveModel {
    tag::ActiveModel { id: Set(id), ..named(name) }
}

pub fn new_page(id: i64, title: &str) -> Page {
    Page::new(page::Model { id, title: title.to_owned(), version: 1 })
}

/// Returns the change events in the log, ordered by aggregate and sequence.
pub async fn changes(db: &TestDb) -> Vec<Changed> {
    let log = db.log().await;
    log.iter().filter(|event| event.event_type == Changed::TYPE).flat_map(Logged::decode::<Changed>).collect()
}

/// Returns the columns of each change event, which also show its kind.
pub async fn trail(db: &TestDb) -> Vec<Value> {
    changes(db).await.iter().map(|change| json!(change.columns())).collect()
}

pub async fn last(db: &TestDb) -> Value {
    trail(db).await.pop().unwrap()
}

pub fn updated(column: &str, old: &str, new: &str) -> Value {
    json!({ column: { "old": old, "new": new } })
}
