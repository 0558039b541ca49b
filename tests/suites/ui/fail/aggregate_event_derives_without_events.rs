use outbox_runtime::aggregate;
use outbox_ui_tests::children as cart;

#[aggregate(name = "cart", event_derives(Clone))]
struct Cart {
    row: cart::Model,
}

fn main() {}
