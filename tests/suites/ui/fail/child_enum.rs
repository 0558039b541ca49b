use outbox_runtime::aggregate::Child;

#[derive(Child)]
pub enum List {
    Empty,
}

fn main() {}
