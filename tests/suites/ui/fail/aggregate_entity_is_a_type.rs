use outbox_runtime::aggregate;

#[aggregate(entity = outbox_ui_tests::version::Entity)]
pub struct Account;

fn main() {}
