use outbox_runtime::aggregate;

#[aggregate(entity = outbox_ui_tests::version, root = Other)]
pub struct Account;

fn main() {}
