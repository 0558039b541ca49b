use outbox_runtime::aggregate;
use outbox_ui_tests::nested_children::{card, list};

#[aggregate(name = "list", changes(cards, mask(cards.id)))]
pub struct List {
    row: list::Model,
    #[children]
    cards: Vec<card::Model>,
}

fn main() {}
