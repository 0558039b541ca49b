use outbox_ui_tests::new_format_above::Order;

fn check(draft: &outbox_runtime::aggregate::Draft<Order>) {
    let _ = draft.total_cents;
}

fn main() {
    let _ = check;
}
