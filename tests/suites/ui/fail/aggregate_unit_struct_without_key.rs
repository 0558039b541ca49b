use outbox_runtime::aggregate;

#[aggregate(name = "list")]
pub struct List;

fn main() {}
