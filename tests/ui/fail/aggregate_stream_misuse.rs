use outbox_runtime::aggregate;

#[aggregate(name = "fee", key = i64, stream = "main ledger")]
pub struct InvalidName;

#[aggregate(name = "tax", key = i64, stream = "ledger", formerly = "duty")]
pub struct Renamed;

#[aggregate(name = "outbox.stream.ledger", key = i64)]
pub struct Reserved;

fn main() {}
