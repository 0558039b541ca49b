use outbox_runtime::aggregate;

#[aggregate(name = "fee", key = i64, sequence = "main ledger")]
pub struct InvalidName;

#[aggregate(name = "tax", key = i64, formerly = "toll", formerly = "duty")]
pub struct Renamed;

#[aggregate(name = "outbox.shared.ledger", key = i64)]
pub struct Reserved;

fn main() {}
