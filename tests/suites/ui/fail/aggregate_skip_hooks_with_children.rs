use outbox_runtime::aggregate;
use outbox_ui_tests::children::{self as cart, line};

#[aggregate(entity = cart, skip_hooks, children(lines: Vec<line::Model>))]
struct Cart;

fn main() {}
