use outbox_runtime::aggregate;

#[aggregate(name = "account", key = i64, root = Other)]
pub struct Account;

fn main() {}
