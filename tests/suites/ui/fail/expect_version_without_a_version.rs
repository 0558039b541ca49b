use outbox_ui_tests::new_format_above::Order;

fn check(order: &mut Order) {
    order.expect_version(1);
}

fn main() {
    let _ = check;
}
