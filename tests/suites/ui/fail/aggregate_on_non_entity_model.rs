#![allow(unused_imports)]

use outbox_runtime::aggregate;
use outbox_ui_tests::new_format_above::OrderPlaced;

/// Neither the attribute's keys nor the missing entity items may cause another error.
#[derive(Clone, Debug)]
#[aggregate(root = Order, name = "an order", events(OrderPlaced), version = number)]
#[derive(PartialEq)]
pub struct Model {
    pub id: i64,
}

fn main() {
    let _ = Model { id: 1 } == Model { id: 2 };
}
