use outbox_runtime::aggregate;

pub struct Details;

#[aggregate(name = "list")]
pub struct List {
    row: Details,
}

fn main() {}
