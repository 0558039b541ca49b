use outbox_runtime::aggregate;

#[aggregate(name = "account")]
pub struct Account;

fn main() {}
