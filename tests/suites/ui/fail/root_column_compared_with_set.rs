use outbox_ui_tests::new_format_above::Order;

fn check(order: &Order) {
    let _ = order.paid == sea_orm::Set(true);
}

fn main() {
    let _ = check;
}
