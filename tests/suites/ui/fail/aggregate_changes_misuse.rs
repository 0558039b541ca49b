use outbox_runtime::aggregate;
use outbox_ui_tests::nested_children::{card, list};

#[aggregate(name = "list", changes(rank, mask(rank), hide(id), cache, id.value, "id"))]
pub struct List {
    row: list::Model,
    #[children]
    cards: Vec<card::Model>,
    #[transient]
    cache: String,
}

fn main() {
    // Must not cause another error: the methods are still generated.
    List::new(list::Model::default()).discard();
}
