use outbox_ui_tests::nested::Cart;

fn build(cart: Cart) {
    let _ = cart.set_id(1);
    let _ = cart.add_line(cart.lines[0].clone());
}

fn main() {
    let _ = build;
}
