#![allow(unused_imports)]

use outbox_runtime::aggregate;
use outbox_ui_tests::new_format_above::{OrderPaid, OrderPlaced};
use sea_orm::entity::prelude::*;

#[aggregate(root = Order, name = "order", events(OrderPlaced, Vec<OrderPaid>))]
#[sea_orm::model]
#[derive(Clone, Debug, PartialEq, DeriveEntityModel)]
#[sea_orm(table_name = "orders")]
pub struct Model {
    #[sea_orm(primary_key)]
    pub id: i64,
}

impl ActiveModelBehavior for ActiveModel {}

fn check(mut order: Order) {
    // Must not cause another error: the root type is still generated.
    order.emit(OrderPlaced { total_cents: 1 });
    order.discard();
}

fn main() {
    let _ = check;
}
