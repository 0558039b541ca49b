//! Checks events against an arbitrary lock file. The check may fail, but must not panic or hang.
//!
//! The input is the content of the file. The seeds are the lock files of `examples/versioning`.
#![no_main]

use std::{env, fs, hint::black_box, process};

use libfuzzer_sys::fuzz_target;
use outbox_runtime::{Payload, event::EventDescriptor, schema::SchemaLock};
use versioning::{custom::ReceiptSent, retyped::InvoicePaid};

fuzz_target!(|input: &[u8]| run(input));

fn run(input: &[u8]) {
    let directory = env::temp_dir().join(format!("outbox-fuzz-{}", process::id()));
    fs::create_dir_all(&directory).expect("failed to create the lock directory");
    for event_type in [InvoicePaid::TYPE, ReceiptSent::TYPE] {
        // An event type has one descriptor for each handwritten struct.
        let events: Vec<_> = EventDescriptor::all().filter(|event| event.event_type == event_type).collect();
        assert!(!events.is_empty(), "`{event_type}` is not linked");
        let file = directory.join(format!("{event_type}.json"));
        fs::write(&file, input).expect("failed to write the lock file");

        let lock = SchemaLock::new(&directory);
        black_box(lock.schemas(event_type).is_ok());
        if let Err(error) = lock.check_events(events.iter().copied()) {
            black_box(error.to_string());
        }
        // Accepting also respells patterns, drops versions and writes the file.
        black_box(lock.accept(event_type).accept(format!("{event_type}@1")).check_events(events).is_ok());
        // The next check would report this file as the lock of a deleted event.
        fs::remove_file(&file).expect("failed to remove the lock file");
    }
}
