use outbox_runtime::aggregate;
use outbox_ui_tests::children as cart;

#[aggregate(entity = cart, children(lines, line::Model))]
struct Cart;

fn main() {}
