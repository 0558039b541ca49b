use outbox_runtime::aggregate::Child;
use outbox_ui_tests::nested_children::list;

#[derive(Child)]
pub struct List<T> {
    row: list::Model,
    #[children]
    cards: Vec<T>,
}

fn main() {}
