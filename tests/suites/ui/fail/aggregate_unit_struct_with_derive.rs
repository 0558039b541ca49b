use outbox_runtime::aggregate;

#[aggregate(entity = outbox_ui_tests::version)]
#[derive(Debug)]
pub struct Account;

fn main() {}
