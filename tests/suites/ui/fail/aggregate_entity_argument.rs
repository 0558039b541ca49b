use outbox_runtime::aggregate;

#[aggregate(name = "list", entity = list)]
pub struct List;

fn main() {}
