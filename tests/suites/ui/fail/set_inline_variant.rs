use outbox_runtime::EventSet;
use outbox_ui_tests::event_set::CustomerMoved;

#[derive(EventSet)]
enum CustomerEvent {
    Moved(CustomerMoved),
    Renamed { name: String },
}

fn main() {
    let raw = outbox_runtime::Envelope::new("customer.moved", 1, Default::default());
    // Must not cause another error: `EventSet` is still implemented.
    let _ = CustomerEvent::decode(&raw);
    let _ = CustomerEvent::from(CustomerMoved { address: String::new() });
}
