use outbox_runtime::aggregate;
use outbox_ui_tests::children::{self as cart, line};

#[aggregate(entity = cart, children(lines: Vec<line::Model>, lines: Vec<cart::Model>))]
struct Cart;

fn main() {}
