use outbox_runtime::aggregate;
use outbox_ui_tests::children as cart;

#[aggregate(entity = cart, events(cart::LineAdded), event_derives("Clone"))]
struct Cart;

fn main() {}
