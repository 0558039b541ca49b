//! `changes(…)` in both forms of a root, together with methods that have the names of `Tracked`.

use outbox_runtime::prelude::*;
use sea_orm::{DatabaseConnection, DbErr};

pub mod label {
    use outbox_runtime::aggregate;
    use sea_orm::entity::prelude::*;

    /// Implements neither `Serialize` nor `JsonSchema`.
    #[derive(Clone, Debug, PartialEq, Eq, DeriveValueType)]
    pub struct Key(pub String);

    #[aggregate(root = Label, name = "label", changes(r#type, mask, colour, mask(api_key)))]
    #[sea_orm::model]
    #[derive(Clone, Debug, PartialEq, Eq, DeriveEntityModel)]
    #[sea_orm(table_name = "labels")]
    pub struct Model {
        #[sea_orm(primary_key)]
        pub id: i64,
        pub r#type: String,
        pub mask: i32,
        #[sea_orm(enum_name = "Colour", column_name = "color")]
        pub shade: Option<String>,
        pub api_key: Key,
    }

    impl ActiveModelBehavior for ActiveModel {}
}

pub async fn replace(db: &DatabaseConnection, row: label::ActiveModel) -> Result<bool, DbErr> {
    let inserted = label::Label::insert(db, row).await?;
    let updated = label::Label::update(db, inserted.into()).await?;
    Ok(label::Label::delete_by_id(db, updated.id).await?)
}

#[aggregate(name = "sticker", changes(mask(api_key)))]
#[derive(Debug)]
pub struct Sticker {
    row: label::Model,
}

impl Sticker {
    pub fn update(&mut self, mask: i32) {
        self.mask = mask;
    }
}

#[aggregate(name = "stamp")]
#[derive(Debug)]
pub struct Stamp {
    row: label::Model,
}

pub trait Repository {
    fn insert() {}
}

impl Repository for Stamp {}

pub fn own_methods_are_called(sticker: &mut Sticker) {
    sticker.update(1);
    Sticker::update(sticker, 2);
    Stamp::insert();
}

#[derive(Debug, EventSet)]
pub enum AuditEvent {
    Changed(Changed),
    Erased(outbox_runtime::event::Erased),
}
