use outbox_runtime::aggregate;

#[aggregate(name = "login", key = i64, changes(name))]
pub struct Login;

fn main() {}
