use outbox_runtime::aggregate::Child;
use outbox_ui_tests::nested_children::list;

#[derive(Child)]
pub struct List {
    row: list::Model,
    #[transient]
    visits: u32,
}

fn main() {}
