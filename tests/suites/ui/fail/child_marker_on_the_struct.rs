use outbox_runtime::aggregate::Child;
use outbox_ui_tests::nested_children::list;

#[derive(Child)]
#[children(order_column = rank)]
pub struct List {
    row: list::Model,
}

fn main() {}
