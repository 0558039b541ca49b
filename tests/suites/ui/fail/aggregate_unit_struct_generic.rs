use outbox_runtime::aggregate;

#[aggregate(name = "account", key = i64)]
pub struct Account<const N: usize>;

fn main() {}
