use outbox_runtime::aggregate;
use outbox_ui_tests::nested_children::card;

#[aggregate(name = "list")]
pub struct List {
    #[children]
    cards: Vec<card::Model>,
}

fn main() {}
