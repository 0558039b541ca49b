use outbox_runtime::aggregate;

#[aggregate(name = "account", key = i64)]
#[derive(Debug)]
pub struct Account;

fn main() {}
