//! The aggregate and the entities that the examples in rustdoc and the guide use.

pub mod order;

pub use order::{Order, OrderEvent};

/// Declares a SeaORM entity whose first field is the primary key.
#[macro_export]
macro_rules! entity {
    ($module:ident, $table:tt, { $($fields:tt)* }) => {
        mod $module {
            use sea_orm::entity::prelude::*;

            #[derive(Clone, Debug, PartialEq, DeriveEntityModel)]
            #[sea_orm(table_name = $table)]
            pub struct Model {
                #[sea_orm(primary_key)]
                $($fields)*
            }

            #[derive(Clone, Copy, Debug, EnumIter, DeriveRelation)]
            pub enum Relation {}

            impl ActiveModelBehavior for ActiveModel {}
        }
    };
}
