use outbox_runtime::aggregate;
use outbox_ui_tests::nested_children::{card, list};

#[aggregate(name = "list")]
pub struct List {
    row: list::Model,
    #[children(relation = Owner)]
    cards: Vec<card::Model>,
}

fn main() {}
