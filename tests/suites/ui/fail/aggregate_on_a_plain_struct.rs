use outbox_runtime::aggregate;

#[aggregate(name = "order")]
pub struct Customer {
    pub id: i64,
}

fn main() {
    // Must not cause another error: the struct is still emitted.
    let _ = Customer { id: 1 };
}
