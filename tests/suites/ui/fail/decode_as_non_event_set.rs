use outbox_runtime::{EventSet, Envelope};

struct Plain;

fn main() {
    let _ = <Plain as EventSet>::decode(&Envelope::new("order.placed", 1, Default::default()));
}
