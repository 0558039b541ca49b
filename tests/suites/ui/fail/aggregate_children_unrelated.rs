use outbox_runtime::aggregate;
use outbox_ui_tests::children as cart;

#[aggregate(entity = cart, children(accounts: Vec<outbox_ui_tests::version::Model>))]
struct Cart;

fn main() {}
