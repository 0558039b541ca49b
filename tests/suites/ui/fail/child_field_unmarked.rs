use outbox_runtime::aggregate::Child;
use outbox_ui_tests::nested_children::{card, list};

#[derive(Child)]
pub struct List {
    row: list::Model,
    cards: Vec<card::Model>,
}

fn main() {}
