use outbox_ui_tests::new_format_above::{Order, OrderPlaced};

fn check(order: &mut Order) {
    order.emit_with(|_| OrderPlaced { total_cents: 1 });
}

fn main() {
    let _ = check;
}
