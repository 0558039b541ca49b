//! A root that saves its children with it.

use outbox_runtime::{DomainEvent, aggregate, aggregate::Generated as _};
use schemars::JsonSchema;
use sea_orm::entity::prelude::*;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "cart.line_added", version = 1)]
pub struct LineAdded {
    pub sku: String,
}

#[aggregate(name = "cart", events(LineAdded), version = revision)]
#[derive(Clone, Debug)]
pub struct Cart {
    row: Model,
    #[children]
    lines: Vec<line::Model>,
}

#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, DeriveEntityModel)]
#[sea_orm(table_name = "carts")]
pub struct Model {
    #[sea_orm(primary_key, auto_increment = false)]
    pub id: Uuid,
    pub owner: String,
    pub revision: i32,
    #[sea_orm(has_many)]
    pub lines: HasMany<line::Entity>,
}

impl ActiveModelBehavior for ActiveModel {}

impl Cart {
    pub fn open(id: Uuid, owner: &str) -> Self {
        Cart::new(Model { id, owner: owner.into(), revision: 1 })
    }

    /// SeaORM's method names remain available to the application.
    pub fn update(&mut self, owner: &str) {
        self.owner = owner.into();
    }

    /// The row can change while the children are borrowed.
    pub fn label(&mut self) {
        for line in &self.lines {
            self.row.owner.push_str(&line.sku);
        }
    }

    pub fn add(&mut self, sku: &str) {
        self.lines.push(line::Model { id: i32::generated(), cart_id: Uuid::nil(), sku: sku.into() });
        self.emit(LineAdded { sku: sku.into() });
    }
}

pub async fn fill(db: &DatabaseConnection, row: Model) -> Result<(), outbox_runtime::aggregate::SaveError> {
    let mut cart = Cart::new(row);
    cart.save(db).await?;
    cart.expect_version(1).add("4711");
    cart.save(db).await?;
    cart.delete(db).await?;
    Ok(())
}

/// The future must be `Send`, so that callers can spawn it.
pub fn count_lines(db: &DatabaseConnection, id: Uuid) -> impl Future<Output = Result<usize, DbErr>> + Send {
    Box::pin(async move {
        let mut cart = Cart::read(db, id).await?;
        cart.save(db).await?;
        Ok(cart.lines.len())
    })
}

pub mod line {
    use sea_orm::entity::prelude::*;

    #[sea_orm::model]
    #[derive(Clone, Debug, PartialEq, DeriveEntityModel)]
    #[sea_orm(table_name = "cart_lines")]
    pub struct Model {
        #[sea_orm(primary_key)]
        pub id: i32,
        pub cart_id: Uuid,
        pub sku: String,
        #[sea_orm(belongs_to, from = "cart_id", to = "id")]
        pub cart: BelongsTo<super::Entity>,
    }

    impl ActiveModelBehavior for ActiveModel {}
}
