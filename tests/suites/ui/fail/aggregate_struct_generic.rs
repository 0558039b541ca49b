use outbox_runtime::aggregate;
use outbox_ui_tests::nested_children::list;

#[aggregate(name = "list")]
pub struct List<T> {
    row: list::Model,
    #[transient]
    extra: T,
}

fn main() {}
