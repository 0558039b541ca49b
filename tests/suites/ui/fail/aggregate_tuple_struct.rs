use outbox_runtime::aggregate;
use outbox_ui_tests::nested_children::list;

#[aggregate(name = "list")]
pub struct List(list::Model);

fn main() {}
