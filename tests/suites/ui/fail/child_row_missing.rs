use outbox_runtime::aggregate::Child;
use outbox_ui_tests::nested_children::card;

#[derive(Child)]
pub struct List {
    #[children]
    cards: Vec<card::Model>,
}

fn main() {}
