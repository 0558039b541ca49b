use outbox_ui_tests::children::{Cart, Model};

fn check(model: Model) {
    Cart::from(model).discard();
}

fn main() {
    let _ = check;
}
