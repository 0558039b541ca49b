use outbox_ui_tests::children::Cart;

fn check(cart: &mut Cart) {
    cart.lines.clear();
}

fn main() {
    let _ = check;
}
