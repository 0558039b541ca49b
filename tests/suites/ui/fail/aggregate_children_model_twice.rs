use outbox_runtime::aggregate;
use outbox_ui_tests::children::{self as cart, line};

#[aggregate(entity = cart, children(lines: Vec<line::Model>, first: Option<line::Model>))]
struct Cart;

fn main() {}
