use outbox_runtime::aggregate;
use outbox_ui_tests::nested_children::list;

#[aggregate(name = "list", children(cards: Vec<card::Model>))]
pub struct List {
    row: list::Model,
}

fn main() {
    // Must not cause another error: the methods are still generated.
    List::new(list::Model::default()).discard();
}
