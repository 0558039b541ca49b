mod compact {
    use sea_orm::entity::prelude::*;

    #[outbox_runtime::aggregate(root = Order, name = "order", nested)]
    #[derive(Clone, Debug, PartialEq, DeriveEntityModel)]
    #[sea_orm(table_name = "orders")]
    pub struct Model {
        #[sea_orm(primary_key)]
        pub id: i64,
    }

    #[derive(Copy, Clone, Debug, EnumIter, DeriveRelation)]
    pub enum Relation {}

    impl ActiveModelBehavior for ActiveModel {}
}

mod above_compact_model {
    use sea_orm::entity::prelude::*;

    #[outbox_runtime::aggregate(root = Order, name = "order", nested)]
    #[sea_orm::compact_model]
    #[derive(Clone, Debug, PartialEq, DeriveEntityModel)]
    #[sea_orm(table_name = "orders")]
    pub struct Model {
        #[sea_orm(primary_key)]
        pub id: i64,
    }

    #[derive(Copy, Clone, Debug, EnumIter, DeriveRelation)]
    pub enum Relation {}

    impl ActiveModelBehavior for ActiveModel {}
}

mod below_compact_model {
    use sea_orm::entity::prelude::*;

    #[sea_orm::compact_model]
    #[outbox_runtime::aggregate(root = Order, name = "order", nested)]
    #[derive(Clone, Debug, PartialEq, DeriveEntityModel)]
    #[sea_orm(table_name = "orders")]
    pub struct Model {
        #[sea_orm(primary_key)]
        pub id: i64,
    }

    #[derive(Copy, Clone, Debug, EnumIter, DeriveRelation)]
    pub enum Relation {}

    impl ActiveModelBehavior for ActiveModel {}
}

fn main() {
    // Must not cause another error: the root type is still generated.
    compact::Order::from(compact::Model { id: 1 }).discard();
}
