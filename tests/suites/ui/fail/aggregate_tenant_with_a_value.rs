use outbox_runtime::aggregate;

#[aggregate(name = "fee", key = i64, tenant = "acme")]
pub struct Fee;

fn main() {}
