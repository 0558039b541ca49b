use outbox_runtime::aggregate;
use outbox_ui_tests::nested_children::card;

#[aggregate(name = "list")]
pub struct List {
    cards: Vec<card::Model>,
}

fn main() {}
